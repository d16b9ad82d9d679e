//! Generates the program of a seed while it runs on direct connections.
//!
//! PostgreSQL's replies tell the generator which clients are in a transaction. It never lets more
//! of them need a server connection than the pool has, so no step waits for another client.

use std::collections::VecDeque;

use quorate_servers::proxied_postgres::{PASSWORD, USER};

use crate::actions::{ActionChooser, query};
use crate::cluster::{GUEST, POOL_SIZE, create_guest};
use crate::random::Random;
use crate::reply::Reply;
use crate::request::Request;
use crate::session::Session;
use crate::statements::{Feature, OPTIONAL_FEATURES};
use crate::step::{Action, Login, Step, Usage};

pub const CLIENTS: usize = 5;
const RANDOM_STEPS: usize = 200;

const TABLE_CONTENTS: &str = "TABLE abandoned; TABLE items ORDER BY 1, 2; TABLE counters ORDER BY 1; \
                              TABLE copied ORDER BY 1; TABLE shape ORDER BY 1, 2; TABLE number_state";

pub struct Generator {
    random: Random,
    pub features: Vec<Feature>,
    sessions: [Option<Session>; CLIENTS],
    steps: usize,
    epilogue: VecDeque<Step>,
}

/// The features that the environment chooses instead of a random subset.
fn chosen_features() -> Option<Vec<Feature>> {
    let names = std::env::var("QUORATE_DIFFERENTIAL_FEATURES").ok().filter(|n| !n.is_empty())?;
    let features = names.split(',').map(|name| {
        let known = OPTIONAL_FEATURES.into_iter().find(|feature| format!("{feature:?}") == name);
        known.unwrap_or_else(|| {
            panic!("QUORATE_DIFFERENTIAL_FEATURES has {name:?}; choose from {OPTIONAL_FEATURES:?}")
        })
    });
    Some(features.collect())
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        let mut random = Random(seed);
        let share = random.pick(&[10, 20, 20, 50]);
        let mut features = vec![Feature::Basic];
        features.extend(OPTIONAL_FEATURES.into_iter().filter(|feature| {
            random.percent(if *feature == Feature::Extended { 70 } else { share })
        }));
        if let Some(chosen) = chosen_features() {
            features.truncate(1);
            features.extend(chosen);
        }
        let (sessions, epilogue) = Default::default();
        Generator { random, features, sessions, steps: 0, epilogue }
    }

    pub fn usage(&self) -> Usage {
        let sessions = || self.sessions.iter().flatten();
        Usage {
            connected: sessions().count(),
            busy: sessions().filter(|session| session.is_busy()).count(),
            pinned: sessions().filter(|session| session.may_be_pinned).count(),
        }
    }

    pub fn next_step(&mut self) -> Option<Step> {
        self.steps += 1;
        if self.steps == 1 && self.features.contains(&Feature::Functions) {
            let action = Action::Administer(include_str!("functions.sql").to_owned());
            return Some(Step { client: 0, action });
        }
        if self.steps <= RANDOM_STEPS {
            return Some(self.random_step());
        }
        if self.steps == RANDOM_STEPS + 1 {
            self.plan_epilogue();
        }
        self.epilogue.pop_front()
    }

    fn uses(&mut self, feature: Feature, chance: usize) -> bool {
        self.features.contains(&feature) && self.random.percent(chance)
    }

    fn random_step(&mut self) -> Step {
        let busy = self.usage().busy;
        let eligible: Vec<_> = (0..CLIENTS)
            .filter(|c| {
                busy < POOL_SIZE || self.sessions[*c].as_ref().is_some_and(Session::is_busy)
            })
            .collect();
        let client = self.random.pick(&eligible);
        if self.uses(Feature::RoleChanges, 6) {
            return Step { client, action: Action::Administer(self.role_change()) };
        }
        let action = match &mut self.sessions[client] {
            None => Action::Connect(self.login(client)),
            Some(session) => {
                let (random, features) = (&mut self.random, &self.features[..]);
                ActionChooser { random, features, client, session, alone: busy == 0 }.action()
            }
        };
        Step { client, action }
    }

    fn login(&mut self, client: usize) -> Login {
        let user = if self.uses(Feature::RoleChanges, 60) { GUEST } else { USER };
        let password = if self.uses(Feature::RoleChanges, 5) { "wrong" } else { PASSWORD };
        let mut parameters = Vec::new();
        if self.random.percent(70) {
            parameters.push(("application_name", format!("client {client}")));
        }
        if self.uses(Feature::StartupOptions, 40) {
            parameters.push(("options", self.random.expand("-c {work_mem=12MB|app.tenant=a|app.other=a|app.other=b} {|--search_path=tenant_a,\\ public}")));
        }
        if self.uses(Feature::StartupOptions, 30) {
            parameters.push(("TimeZone", "Europe/Berlin".to_owned()));
        }
        Login { user, password, parameters }
    }

    fn role_change(&mut self) -> String {
        if self.random.percent(25) {
            let role = self.random.pick(&[USER, GUEST]);
            let style = self.random.expand("{iso_8601|sql_standard|DEFAULT}");
            return format!("ALTER ROLE {role} SET IntervalStyle = {style}");
        }
        let mut has_sessions = false;
        for session in self.sessions.iter_mut().flatten().filter(|s| s.user == GUEST) {
            (session.retired, has_sessions) = (true, true);
        }
        let create = create_guest(self.steps);
        match self.random.below(8) {
            0 if !has_sessions => format!("DROP OWNED BY {GUEST}; DROP ROLE {GUEST}; {create}"),
            0 | 1 => format!("ALTER ROLE {GUEST} RENAME TO {GUEST}_{}; {create}", self.steps),
            2 => format!("REVOKE CONNECT ON DATABASE postgres FROM {GUEST}"),
            3 => self.random.expand(&format!(
                "ALTER ROLE {GUEST} {{NOLOGIN|CONNECTION LIMIT 0|VALID UNTIL '2000-01-01'}}"
            )),
            _ => self.random.expand(&format!(
                "ALTER ROLE {GUEST} {{|NO}}SUPERUSER LOGIN CONNECTION LIMIT -1 VALID UNTIL 'infinity'; \
                 GRANT CONNECT ON DATABASE postgres TO {GUEST}"
            )),
        }
    }

    /// All clients leave. New ones then fill the pool, which proves that it has lost no slot, and
    /// read the tables.
    fn plan_epilogue(&mut self) {
        let leave = || Action::Disconnect { unanswered: vec![Request::Terminate], cut: 0 };
        let mut push = |client, action| self.epilogue.push_back(Step { client, action });
        for client in (0..CLIENTS).filter(|client| self.sessions[*client].is_some()) {
            push(client, leave());
        }
        for client in 0..POOL_SIZE {
            let login = Login { user: USER, password: PASSWORD, parameters: Vec::new() };
            push(client, Action::Connect(login));
            push(client, query(&format!("BEGIN; {TABLE_CONTENTS}")));
        }
        for client in 0..POOL_SIZE {
            push(client, query("COMMIT"));
            push(client, leave());
        }
    }

    /// Takes note of PostgreSQL's replies to a step.
    pub fn observe(&mut self, step: &Step, replies: &[Reply]) {
        let session = &mut self.sessions[step.client];
        match &step.action {
            Action::Administer(_) => return,
            Action::Disconnect { .. } => *session = None,
            Action::Connect(login) if replies.last().is_some_and(Reply::is_ready) => {
                *session = Some(Session { user: login.user, ..Session::default() });
            }
            _ => {}
        }
        if let Some(session) = session {
            session.observe(&step.action, replies);
        }
    }
}

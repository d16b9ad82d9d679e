//! Checks and repairs the logins that a failover needs: for the agent, standbys, rewinds and
//! clones.
//!
//! The checks run on the writable primary, from which all other members replicate their roles. A
//! broken internal role is repaired at once through a session that is still open. Anything that
//! Quorate must not change, or cannot fix, raises an alarm. Real logins are also attempted, because
//! only they reveal a wrong password.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_postgres::auth::credentials::{Credentials, Login};
use quorate_postgres::auth::internal_roles::{
    self, LoginDatabaseState, RoleProblem, RoleProblemKind,
};
use quorate_postgres::auth::login_fallback::DEFAULT_DATABASE;
use quorate_postgres::sql::connection::{Error, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::{remote, slot_xmin};
use quorate_types::MemberName;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{DriverState, PgDatabase};

/// Interval between test logins as the internal roles, and between retries after a failure.
const TEST_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between login tests while the primary waits for standbys.
const URGENT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for creating the internal database.
const CREATE_DATABASE_TIMEOUT: Duration = Duration::from_secs(60);

/// State of the periodic test logins as the internal roles that a failover needs.
#[derive(Default)]
pub(crate) struct LoginState {
    /// Time of the last login test, and a fingerprint of the internal roles' passwords at that
    /// time.
    last_test: Option<(Instant, String)>,
    /// Whether a login test of the internal roles is in progress.
    running: bool,
    /// Problems found by the last login test of the internal roles.
    alarms: Vec<Alarm>,
}

impl PgDatabase {
    /// Checks the attributes and privileges of the internal roles, and restores missing ones.
    pub(crate) async fn maintain_logins(&self, session: &mut SqlSession) -> Result<Vec<Alarm>> {
        let found = internal_roles::login_database_state(session).await.map_err(error::sql)?;
        let (entrance, others, here) = found;
        self.access.record_databases(others);
        let mut alarms = Vec::new();
        if entrance == LoginDatabaseState::Open {
            if !here {
                // The internal database did not exist when these sessions were opened. The user may
                // want to drop or copy the database that they are connected to.
                session.close();
                self.observer_session.close();
                self.probes.reset();
            }
            let (credentials, major) =
                (self.settings.keyring.logins.target(), self.binaries.major());
            let repaired = repair_roles(session, &credentials, major, &self.state).await;
            alarms = repaired.map_err(error::sql)?;
        }
        let credentials = self.settings.keyring.logins.target();
        let fingerprint = internal_roles::password_fingerprint(session, &credentials)
            .await
            .map_err(error::sql)?;
        let state = &mut self.state.lock_unpoisoned().process.logins;
        let interval = if state.alarms.is_empty() { TEST_INTERVAL } else { RETRY_INTERVAL };
        let tried = state.last_test.as_ref();
        let due = tried.is_none_or(|(at, of)| *of != fingerprint || at.elapsed() >= interval);
        if !state.running && (due || entrance != LoginDatabaseState::Open) {
            state.running = true;
            state.last_test = Some((Instant::now(), fingerprint));
            self.spawn_login_test();
        }
        alarms.extend(state.alarms.iter().cloned());
        Ok(alarms)
    }

    /// Repairs the standbys' login in the background while the primary is not writable yet. Without
    /// standbys it would never become writable, so the regular check would never run.
    pub(crate) fn repair_standby_logins(&self) {
        let state = &mut self.state.lock_unpoisoned().process.logins;
        let early =
            state.last_test.as_ref().is_some_and(|(at, _)| at.elapsed() < URGENT_RETRY_INTERVAL);
        if !state.running && !early {
            state.running = true;
            state.last_test = Some((Instant::now(), String::new()));
            self.spawn_login_test();
        }
    }

    /// Repairs the internal roles through a session that is still open, when new sessions are
    /// rejected.
    pub(crate) async fn repair_agent_login(&self) {
        let Some(mut session) =
            self.observer_session.take_open().or_else(|| self.probes.take_open())
        else {
            return;
        };
        let (credentials, major) = (self.settings.keyring.logins.target(), self.binaries.major());
        match repair_roles(&mut session, &credentials, major, &self.state).await {
            Ok(alarms) => self.state.lock_unpoisoned().process.logins.alarms = alarms,
            Err(error) => warn!(%error, "could not check the internal roles"),
        }
    }

    fn spawn_login_test(&self) {
        let (target, memory) = (self.target(), self.state.clone());
        let (credentials, major) = (self.settings.keyring.logins.target(), self.binaries.major());
        let member = self.settings.member.clone();
        // The task is bounded by its own timeouts, and its connections close when the server exits.
        tokio::spawn(async move {
            let mut alarms = Vec::new();
            match ensure_internal_database(&target, &credentials, major, &memory).await {
                Ok(refused) => alarms.extend(refused),
                Err(e) => {
                    let text = format!(
                        "could not prepare database {DEFAULT_DATABASE}, which rewinding and \
                             cloning need: {e}"
                    );
                    alarms.push(login_alarm(DEFAULT_DATABASE, &text));
                }
            }
            for (login, consequence) in [
                (&credentials.replication, "standbys can neither stream nor be cloned"),
                (&credentials.rewind, "members can be neither rewound nor cloned"),
            ] {
                let tried = try_login(&target, &credentials, login, &memory).await;
                alarms.extend(
                    tried
                        .err()
                        .and_then(|e| diagnose_login_failure(login, &member, consequence, &e)),
                );
            }
            let state = &mut memory.lock_unpoisoned().process.logins;
            state.alarms = alarms;
            state.running = false;
        });
    }
}

/// Restores what the internal roles are missing. Returns alarms for the repairs that failed.
async fn repair_roles(
    session: &mut SqlSession,
    credentials: &Credentials,
    major: u32,
    memory: &Mutex<DriverState>,
) -> std::result::Result<Vec<Alarm>, Error> {
    let mut alarms = Vec::new();
    for RoleProblem { role, kind, description, fix_sql } in
        internal_roles::find_problems(session, credentials, major).await?
    {
        let text = match session.query(&fix_sql).await {
            Ok(_) if kind == RoleProblemKind::Settings => {
                info!(%role, "applied the settings of an internal role");
                continue;
            }
            Ok(_) if kind == RoleProblemKind::Missing => {
                format!("created missing role {role}, which failover requires")
            }
            Ok(_) => {
                format!(
                    "role {role} {description}; repaired it, because failover requires this role"
                )
            }
            Err(e) => {
                let text = format!("role {role} {description}, and could not be repaired: {e}");
                alarms.push(login_alarm(&role, &text));
                continue;
            }
        };
        memory.lock_unpoisoned().queue_notice(NoticeCode::SettingsRepaired, text);
    }
    Ok(alarms)
}

fn login_alarm(subject: &str, text: &str) -> Alarm {
    Alarm::with_subject(AlarmCode::ObjectsMissing, format!("login {subject}"), text)
}

/// Recreates or reopens the database that the internal roles connect to, and restores their
/// privileges in it.
async fn ensure_internal_database(
    target: &LocalTarget,
    credentials: &Credentials,
    major: u32,
    memory: &Mutex<DriverState>,
) -> std::result::Result<Vec<Alarm>, Error> {
    let mut session = SqlSession::new(target.clone(), CREATE_DATABASE_TIMEOUT);
    session
        .query(&format!("SET statement_timeout = {}", CREATE_DATABASE_TIMEOUT.as_millis()))
        .await?;
    let (entrance, ..) = internal_roles::login_database_state(&mut session).await?;
    let grantees = match entrance {
        LoginDatabaseState::Closed => internal_roles::login_database_grantees(&mut session).await?,
        LoginDatabaseState::Open | LoginDatabaseState::Missing => Vec::new(),
    };
    for statement in internal_roles::reopen_login_database(&entrance, &grantees, credentials) {
        match session.query(&statement).await {
            // duplicate_database: it was created concurrently.
            Err(Error::Server { code, .. }) if code == "42P04" => {}
            done => drop(done?),
        }
    }
    if entrance != LoginDatabaseState::Open {
        let was = if entrance == LoginDatabaseState::Missing {
            "missing"
        } else {
            "not accepting connections"
        };
        let text = format!(
            "database {DEFAULT_DATABASE} was {was}; restored it, with access for superusers and \
             Quorate's internal roles only, because rewinding and cloning need it"
        );
        memory.lock_unpoisoned().queue_notice(NoticeCode::SettingsRepaired, text);
    }
    // The first session may be connected to another database.
    let mut session = SqlSession::new(target.with_database(DEFAULT_DATABASE), LOGIN_TIMEOUT);
    repair_roles(&mut session, credentials, major, memory).await
}

/// Tests an internal role's login as another member would use it. A wrong password is reset to the
/// managed one.
async fn try_login(
    target: &LocalTarget,
    credentials: &Credentials,
    login: &Login,
    memory: &Mutex<DriverState>,
) -> std::result::Result<(), Error> {
    let replicates = login.user() == credentials.replication.user();
    let attempt = || async {
        match replicates {
            true => slot_xmin::test_replication_login(target, login, LOGIN_TIMEOUT).await,
            false => remote::test_rewind_login(target, login, LOGIN_TIMEOUT).await,
        }
    };
    match attempt().await {
        Err(Error::Server { code, .. }) if code == "28P01" => {}
        other => return other,
    }
    SqlSession::new(target.clone(), LOGIN_TIMEOUT)
        .query(&internal_roles::reset_password_sql(login))
        .await?;
    let text = format!(
        "reset the password of role {}, which differed from the one that members log in with",
        login.user()
    );
    memory.lock_unpoisoned().queue_notice(NoticeCode::SettingsRepaired, text);
    attempt().await
}

/// Converts a failed login to an alarm, unless the error is inconclusive.
fn diagnose_login_failure(
    login: &Login,
    member: &MemberName,
    consequence: &str,
    error: &Error,
) -> Option<Alarm> {
    let hint = match error {
        // A server without free connections is reported elsewhere, and says nothing about this
        // login.
        Error::TooManyConnections(reason) if !reason.contains("for ") => return None,
        Error::TooManyConnections(_) => {
            format!("ALTER DATABASE {DEFAULT_DATABASE} CONNECTION LIMIT -1")
        }
        Error::Server { code, message } if code == "53300" && !message.contains("for ") => {
            return None;
        }
        Error::Server { code, .. } if code == "53300" => {
            format!("ALTER DATABASE {DEFAULT_DATABASE} CONNECTION LIMIT -1")
        }
        Error::Server { code, .. } if code.starts_with("57P") => return None,
        Error::Server { code, .. } if code == "58P01" => {
            "install that library on this node, or remove it from session_preload_libraries"
                .to_owned()
        }
        Error::Server { .. } => {
            "revert the most recent change that affects all roles or databases".to_owned()
        }
        // Unknown or transient error.
        _ => return None,
    };
    let user = login.user();
    Some(login_alarm(
        user,
        &format!("role {user} cannot log in to {member}, so {consequence}: {error}; hint: {hint}"),
    ))
}

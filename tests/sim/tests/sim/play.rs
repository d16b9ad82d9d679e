//! Tests of complete runs: the runner, clients, checkers and counters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_sim::database::Databases;
use quorate_sim::run::play::{Played, Told, play, play_with};
use quorate_world::check::Value;
use quorate_world::clients::{Backend, Commit, Refused, Role, Servers};
use quorate_world::schedule::{Fault, Kind, Node, Plan, Profile, Topology, Who, generate};

/// Faulty servers that lose rows: each shows only the rows that were written on it.
#[derive(Clone)]
struct Apart {
    databases: Databases,
    written_on: Arc<Mutex<BTreeMap<Value, Node>>>,
}

impl Servers for Apart {
    fn rows(&self, node: Node, session: Backend) -> Result<(Role, Vec<(Value, Value)>), Refused> {
        let (role, ranges) = self.databases.rows(node, session)?;
        let written_on = self.written_on.lock().unwrap();
        let rows = ranges.into_iter().flat_map(|(from, to)| from..=to);
        let own = rows.filter(|row| written_on.get(row) == Some(&node));
        Ok((role, own.map(|row| (row, row)).collect()))
    }

    async fn insert(&self, node: Node, session: Backend, value: Value) -> Result<Commit, Refused> {
        self.written_on.lock().unwrap().insert(value, node);
        self.databases.insert(node, session, value).await
    }

    fn open(&self, node: Node, rude: bool) -> Result<Backend, Refused> {
        self.databases.open(node, rude)
    }

    fn role(&self, node: Node, session: Backend) -> Result<Role, Refused> {
        self.databases.role(node, session)
    }

    fn cancel(&self, node: Node, session: Backend) {
        self.databases.cancel(node, session);
    }

    fn close(&self, node: Node, session: Backend) {
        self.databases.close(node, session);
    }

    async fn ended(&self, node: Node, session: Backend) {
        self.databases.ended(node, session).await;
    }
}

/// Builds a plan with three nodes in which the primary's machine loses power once.
fn plan() -> Plan {
    let mut plan = generate(3, Profile::Calm);
    plan.topology = Topology::of(3);
    plan.settings.spec =
        quorate_domain::state::ClusterSpec::of((0..3).map(Topology::member_name).collect());
    plan.operations.clear();
    plan.horizon_ms = 30_000;
    let kind = Kind::CrashMachine { node: Who::Holder, torn: false };
    plan.faults = vec![Fault::at(12_000, kind).lasting(4000)];
    plan
}

#[test]
fn a_run_is_judged_counted_and_told() {
    let Played { outcome, story, trace } = play(&plan(), Told::Story);
    assert_eq!(outcome.found, None, "{story}");
    assert_eq!(outcome.takeovers, 1);
    assert!(outcome.acknowledged > 50 && outcome.healed_ms.is_some(), "{outcome:?}");
    assert!(story.contains("the machine n0 loses power") || story.contains("loses power"));
    assert!(story.contains("opens for writes in epoch"), "{story}");
    assert!(story.lines().count() < 110 && trace.is_empty());
    // The outcome does not depend on the verbosity.
    let again = play(&plan(), Told::Nothing).outcome;
    assert_eq!(again, outcome);
    let traced = play(&plan(), Told::Trace);
    assert_eq!(traced.outcome.hash, outcome.hash);
    assert!(traced.trace.len() > 100);
}

#[test]
fn servers_that_lose_rows_are_found() {
    let apart = |databases| Apart { databases, written_on: Arc::default() };
    let Played { outcome, story, .. } = play_with(&plan(), Told::Story, apart);
    let found = outcome.found.expect("rows are missing");
    assert_eq!(found.rule, "acknowledged-kept", "{story}");
    assert!(story.contains("Broken: ") && story.contains("VIOLATION"), "{story}");
    assert!(story.contains("  write "), "{story}");
}

//! Tests of complete runs: the runner, clients, checkers and counters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_sim::database::SimMachines;
use quorate_sim::run::runner::{FinishedRun, Verbosity, run_plan, run_plan_with};
use quorate_world::check::RowId;
use quorate_world::clients::{BackendId, CommitResult, Servers, SessionError, SessionRole};
use quorate_world::schedule::{
    Fault, FaultKind, FaultPlan, NodeIndex, NodeSelector, Profile, Topology, generate,
};

/// Faulty servers that lose rows: each shows only the rows that were written on it.
#[derive(Clone)]
struct UnreplicatedServers {
    databases: SimMachines,
    written_on: Arc<Mutex<BTreeMap<RowId, NodeIndex>>>,
}

impl Servers for UnreplicatedServers {
    fn rows(
        &self,
        node: NodeIndex,
        session: BackendId,
    ) -> Result<(SessionRole, Vec<(RowId, RowId)>), SessionError> {
        let (role, ranges) = self.databases.rows(node, session)?;
        let written_on = self.written_on.lock().unwrap();
        let rows = ranges.into_iter().flat_map(|(from, to)| from..=to);
        let own = rows.filter(|row| written_on.get(row) == Some(&node));
        Ok((role, own.map(|row| (row, row)).collect()))
    }

    async fn insert(
        &self,
        node: NodeIndex,
        session: BackendId,
        value: RowId,
    ) -> Result<CommitResult, SessionError> {
        self.written_on.lock().unwrap().insert(value, node);
        self.databases.insert(node, session, value).await
    }

    fn open(&self, node: NodeIndex, override_read_only: bool) -> Result<BackendId, SessionError> {
        self.databases.open(node, override_read_only)
    }

    fn role(&self, node: NodeIndex, session: BackendId) -> Result<SessionRole, SessionError> {
        self.databases.role(node, session)
    }

    fn cancel(&self, node: NodeIndex, session: BackendId) {
        self.databases.cancel(node, session);
    }

    fn close(&self, node: NodeIndex, session: BackendId) {
        self.databases.close(node, session);
    }

    async fn ended(&self, node: NodeIndex, session: BackendId) {
        self.databases.ended(node, session).await;
    }
}

/// Builds a plan with three nodes in which the primary's machine loses power once.
fn plan() -> FaultPlan {
    let mut plan = generate(3, Profile::Calm);
    plan.topology = Topology::uniform(3);
    plan.settings.spec =
        quorate_domain::state::ClusterSpec::new((0..3).map(Topology::member_name).collect());
    plan.operations.clear();
    plan.horizon_ms = 30_000;
    let kind = FaultKind::CrashMachine { node: NodeSelector::Holder, torn: false };
    plan.faults = vec![Fault::at(12_000, kind).lasting(4000)];
    plan
}

#[test]
fn run_produces_verdict_counters_and_report() {
    let FinishedRun { outcome, report, trace } = run_plan(&plan(), Verbosity::Report);
    assert_eq!(outcome.found, None, "{report}");
    assert_eq!(outcome.takeovers, 1);
    assert!(outcome.acknowledged > 50 && outcome.healed_ms.is_some(), "{outcome:?}");
    assert!(report.contains("the machine n0 loses power") || report.contains("loses power"));
    assert!(report.contains("accepts writes in epoch"), "{report}");
    assert!(report.lines().count() < 110 && trace.is_empty());
    // The outcome does not depend on the verbosity.
    let again = run_plan(&plan(), Verbosity::OutcomeOnly).outcome;
    assert_eq!(again, outcome);
    let traced = run_plan(&plan(), Verbosity::Trace);
    assert_eq!(traced.outcome.hash, outcome.hash);
    assert!(traced.trace.len() > 100);
}

#[test]
fn lost_rows_are_detected() {
    let unreplicated = |databases| UnreplicatedServers { databases, written_on: Arc::default() };
    let FinishedRun { outcome, report, .. } =
        run_plan_with(&plan(), Verbosity::Report, unreplicated);
    let found = outcome.found.expect("the lost rows are detected");
    assert_eq!(found.rule, "acknowledged-kept", "{report}");
    assert!(report.contains("Broken: ") && report.contains("VIOLATION"), "{report}");
    assert!(report.contains("  write "), "{report}");
}

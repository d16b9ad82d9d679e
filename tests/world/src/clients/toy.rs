//! Tests of the clients against toy servers that are plain lists of rows. Correct servers pass the
//! checker, and each injected bug is detected.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, Mutex};

use super::*;
use crate::check::{CheckRule, Convergence};
use crate::exec::World;
use crate::net::Network;
use crate::schedule::{Guarantees, Workload};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedBug {
    None,
    /// Every tenth write is acknowledged but not stored.
    LosesWrites,
    /// A refused write is stored anyway.
    StoresRefused,
    /// The standby also accepts writes.
    TwoWriters,
    /// The standby applies rows in the wrong order.
    OutOfOrder,
}

#[derive(Debug, Default)]
struct ToyState {
    rows: Vec<u64>,
    sessions: BTreeSet<u64>,
    next: u64,
    down: bool,
}

/// Two servers. The first accepts writes, and the second sees its rows immediately.
#[derive(Clone)]
struct ToyServers(Arc<Mutex<ToyState>>, InjectedBug);

impl ToyServers {
    fn alive(&self, session: u64) -> Result<(), SessionError> {
        let state = self.0.lock().unwrap();
        if state.sessions.contains(&session) { Ok(()) } else { Err(SessionError::Gone) }
    }
}

impl Servers for ToyServers {
    fn open(&self, _: NodeIndex, _: bool) -> Result<BackendId, SessionError> {
        let mut state = self.0.lock().unwrap();
        if state.down {
            return Err(SessionError::Rejected("the database system is starting up".to_owned()));
        }
        state.next += 1;
        let session = state.next;
        state.sessions.insert(session);
        Ok(session)
    }

    fn role(&self, node: NodeIndex, session: BackendId) -> Result<SessionRole, SessionError> {
        self.alive(session)?;
        let standby = node != 0 && self.1 != InjectedBug::TwoWriters;
        Ok(SessionRole { standby, read_only: standby, timeline: 2 })
    }

    fn rows(
        &self,
        node: NodeIndex,
        session: BackendId,
    ) -> Result<(SessionRole, Vec<(u64, u64)>), SessionError> {
        let role = self.role(node, session)?;
        let mut rows = self.0.lock().unwrap().rows.clone();
        if node == 1 && self.1 == InjectedBug::OutOfOrder && rows.len() > 5 {
            let earlier = rows.len() - 3;
            rows.remove(earlier);
        }
        Ok((role, rows.into_iter().map(|v| (v, v)).collect()))
    }

    async fn insert(
        &self,
        _: NodeIndex,
        session: BackendId,
        value: u64,
    ) -> Result<CommitResult, SessionError> {
        self.alive(session)?;
        exec::sleep(Duration::from_millis(1)).await;
        let mut state = self.0.lock().unwrap();
        if self.1 == InjectedBug::LosesWrites && value % 10 == 9 {
            return Ok(CommitResult::Acknowledged(2));
        }
        state.rows.push(value);
        if self.1 == InjectedBug::StoresRefused && value == 30 {
            return Ok(CommitResult::Refused("a read-only transaction".to_owned()));
        }
        Ok(CommitResult::Acknowledged(2))
    }

    fn cancel(&self, _: NodeIndex, _: BackendId) {}

    fn close(&self, _: NodeIndex, session: BackendId) {
        self.0.lock().unwrap().sessions.remove(&session);
    }

    fn ended(&self, node: NodeIndex, session: BackendId) -> impl Future<Output = ()> + Send {
        let toy = self.clone();
        async move {
            while toy.role(node, session).is_ok() {
                exec::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

#[derive(Clone)]
struct TestRecorder(Arc<Mutex<RunChecker>>);

impl Recorder for TestRecorder {
    fn with_checker<R>(&self, f: impl FnOnce(&mut RunChecker) -> R) -> R {
        f(&mut self.0.lock().unwrap())
    }

    fn log(&self, _: Option<NodeIndex>, _: Option<RowId>, text: impl FnOnce() -> String) {
        assert!(!text().is_empty());
    }
}

fn run_clients(bug: InjectedBug, with_faults: bool) -> (RunChecker, Vec<FinalState>) {
    let world = World::new(1);
    let network = Network::new();
    let toy = ToyServers(Arc::default(), bug);
    let servers: Vec<(NodeIndex, MachineId)> =
        (0..2).map(|n| (n, world.machine(&format!("n{n}"), 0))).collect();
    for (node, machine) in &servers {
        start_listener(&toy, *node, *machine);
    }
    let all = Guarantees {
        one_writer: true,
        one_open: true,
        durable: true,
        heals: true,
        agreed: true,
        faulty_follower: None,
    };
    let recorder = TestRecorder(Arc::new(Mutex::new(RunChecker::new(all))));
    let client_machine = world.machine("clients", 0);
    let scope = world.scope(client_machine, "clients");
    let workload = Workload { write_every_ms: 20, read_every_ms: 50, ..Workload::default() };
    let clients = Clients::start(scope, &workload, &servers, recorder.clone());
    if with_faults {
        let state = toy.0.clone();
        // Terminate all sessions and reject connections for a while.
        exec::at(2_000_000_000, move || {
            let mut state = state.lock().unwrap();
            state.sessions.clear();
            state.down = true;
        });
        let state = toy.0.clone();
        exec::at(3_000_000_000, move || state.lock().unwrap().down = false);
        crate::net::cut(client_machine, servers[1].1, true);
        exec::at(4_000_000_000, move || crate::net::cut(client_machine, servers[1].1, false));
    }
    world.run_until(6_000_000_000, &mut || true);
    clients.stop_writers();
    world.run_until(9_000_000_000, &mut || true);
    assert_eq!(clients.active_writers(), 0);
    let final_states = world.block_on(clients.query_all()).unwrap();
    recorder.with_checker(|checker| checker.check_final_states(now(), &final_states));
    drop(world);
    let _: Network = network;
    let checker = recorder.0.lock().unwrap().clone();
    assert_eq!(clients.acknowledged(), checker.counts().acknowledged);
    (checker, final_states)
}

#[test]
fn correct_servers_pass() {
    for with_faults in [false, true] {
        let (checker, final_states) = run_clients(InjectedBug::None, with_faults);
        assert_eq!(checker.violation(), None);
        assert_eq!(Convergence::evaluate(&final_states), Convergence::Healed);
        let counts = checker.counts();
        assert!(counts.acknowledged > 400, "{counts:?}");
        assert_eq!(counts.refused, 0);
    }
}

#[test]
fn every_injected_bug_is_detected() {
    for (bug, rule) in [
        (InjectedBug::LosesWrites, CheckRule::AcknowledgedKept),
        (InjectedBug::StoresRefused, CheckRule::RefusedAbsent),
        (InjectedBug::TwoWriters, CheckRule::EpochsInOrder),
        (InjectedBug::OutOfOrder, CheckRule::InOrder),
    ] {
        let (checker, _) = run_clients(bug, false);
        assert_eq!(checker.violation().map(|v| v.rule), Some(rule), "{bug:?}");
    }
}

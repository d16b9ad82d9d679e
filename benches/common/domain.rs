//! Microbenchmarks of the pure domain logic, without clock, disk or network.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::time::{Duration, Instant};

use quorate_domain::fixture::{self, SYSTEM};
use quorate_domain::member::desired::desired;
use quorate_domain::plan::plan;
use quorate_domain::protocol::lease::LeaderLedger;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::command::{Change, Grant, GrantBasis};
use quorate_domain::state::observation::{
    ConfirmedSync, MemberCondition, MemberReport, Observations, PrimaryView, PromotionProgress,
    ReportSequence, SealedState, StandbyProgress, StandbyView,
};
use quorate_domain::state::{ClusterSpec, invariants};
use quorate_domain::{Command, CommandReply, ControlState, RaftPosition, apply};
use quorate_types::{BootTime, ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, WallMillis};
use serde_json::{Value, json};

use crate::stats::Table;

const TERM: u64 = 1;
const WALL: WallMillis = WallMillis(1_700_000_000_000);
const MEMBERS: [&str; 3] = ["a", "b", "c"];
/// Approximate time for which each measurement is repeated.
const MEASURE_DURATION: Duration = Duration::from_millis(800);

fn member(name: &str) -> MemberName {
    MemberName::new(name).expect("a valid name")
}

fn cluster_name(i: usize) -> ClusterName {
    ClusterName::new(format!("cluster-{i}")).expect("a valid name")
}

fn guard(name: &str) -> GuardId {
    GuardId::from_bytes([name.as_bytes()[0]; 16])
}

fn sync(epoch: u64, seq: u64) -> SyncConfig {
    SyncConfig {
        epoch: Epoch(epoch),
        seq,
        w: 1,
        members: MEMBERS[1..].iter().map(|m| member(m)).collect::<BTreeSet<_>>(),
        order: Vec::new(),
        private: false,
    }
}

fn spec() -> ClusterSpec {
    ClusterSpec::new(MEMBERS.map(member).to_vec())
}

fn register(name: &str, priority: i32) -> Change {
    Change::RegisterMember {
        member: member(name),
        node: NodeName::new(format!("node-{name}")).expect("a valid name"),
        address: format!("{name}.example:5432"),
        agent_address: None,
        priority,
        tags: Default::default(),
        system_id: None,
    }
}

/// Control state with commands applied in order.
struct Fixture {
    state: ControlState,
    index: u64,
}

impl Fixture {
    /// Creates `count` clusters, each with an active primary and two synchronous standbys.
    fn with_clusters(count: usize) -> Fixture {
        let mut fixture = Fixture { state: ControlState::default(), index: 0 };
        for i in 0..count {
            fixture.create_cluster(&cluster_name(i));
        }
        fixture
    }

    fn apply(&mut self, cluster: &ClusterName, change: Change) -> CommandReply {
        self.index += 1;
        let command = Command { cluster: cluster.clone(), at: WALL, change };
        apply(&mut self.state, RaftPosition { term: TERM, index: self.index }, &command)
    }

    fn must_apply(&mut self, cluster: &ClusterName, change: Change) {
        let reply = self.apply(cluster, change);
        assert!(matches!(reply, CommandReply::Applied { .. }), "{reply:?}");
    }

    fn create_cluster(&mut self, cluster: &ClusterName) {
        self.must_apply(cluster, Change::CreateCluster { spec: spec() });
        for name in MEMBERS {
            self.must_apply(cluster, register(name, 0));
        }
        self.must_apply(cluster, Change::BeginBootstrap { member: member("a") });
        let finish_bootstrap =
            Change::FinishBootstrap { member: member("a"), system_id: SYSTEM, epoch: Epoch(1) };
        self.must_apply(cluster, finish_bootstrap);
        let state = self.state.cluster(cluster).expect("the cluster exists");
        let seq = state.next_sync;
        let evidence = SealedState {
            no_room: false,
            replaying: false,
            system_id: None,
            member: member("a"),
            guard: guard("a"),
            promised: Epoch(2),
            wal_epoch: Epoch(1),
            lsn: Lsn(100),
            held: Epoch(1),
            lineage: Lineage::root(Epoch(1)),
        };
        let stopped = state.tenure.as_ref().is_some_and(|t| t.stopped);
        let grant = Grant {
            expect_epoch: state.epoch,
            expect_syncs: state.syncs.clone(),
            member: member("a"),
            guard: guard("a"),
            basis: if stopped { GrantBasis::Stopped } else { GrantBasis::Expired { term: TERM } },
            evidence: vec![evidence],
            sync: sync(2, seq),
            accept_data_loss: None,
            witnesses: Default::default(),
            within_lag_of: None,
            uncounted: Default::default(),
        };
        self.must_apply(cluster, Change::Grant(grant));
        let lineage = self.state.cluster(cluster).expect("the cluster exists").lineage.clone();
        let promotion = Change::RecordPromotion {
            expect_epoch: Epoch(2),
            guard: guard("a"),
            lineage: lineage.with(Epoch(2), Lsn(200)),
        };
        self.must_apply(cluster, promotion);
        let expect_syncs = self.state.cluster(cluster).expect("the cluster exists").syncs.clone();
        let activation = Change::Activate {
            expect_epoch: Epoch(2),
            guard: guard("a"),
            expect_syncs,
            postmaster_start_us: 1,
        };
        self.must_apply(cluster, activation);
    }
}

fn report(name: &str, condition: MemberCondition) -> MemberReport {
    MemberReport {
        guard: Some(guard(name)),
        sequence: ReportSequence { run: 1, number: 1 },
        ..fixture::report(name, condition)
    }
}

/// Returns the leader's observations of a healthy cluster.
fn observations(syncs: &[SyncConfig], now: BootTime) -> Observations {
    let progress = StandbyProgress { streaming: true, flushed: Lsn(500), replayed: Lsn(500) };
    let primary = PrimaryView {
        epoch: Epoch(2),
        progress: PromotionProgress::Promoted {
            lineage: Lineage::root(Epoch(1)).with(Epoch(2), Lsn(200)),
        },
        flushed: Some(Lsn(500)),
        standbys: MEMBERS[1..].iter().map(|s| (member(s), progress.clone())).collect(),
        confirmed: Some(ConfirmedSync { syncs: syncs.to_vec(), postmaster_start_us: 1 }),
        failsafe: false,
        commits: Default::default(),
    };
    let standby = StandbyView {
        streaming: Some(Epoch(2)),
        replay: Lsn(500),
        flushed: Lsn(500),
        wal_epoch: Epoch(2),
        held: Epoch(0),
        sealed: None,
        counts: true,

        primary_end: None,
        upstream: None,
        gone: None,
    };
    let mut observed = Observations::default();
    observed.record(member("a"), report("a", MemberCondition::Primary(primary)), now);
    for name in &MEMBERS[1..] {
        observed.record(member(name), report(name, MemberCondition::Standby(standby.clone())), now);
    }
    observed
}

/// Returns the median duration of `round` in microseconds, timing each call separately.
fn time_us(mut round: impl FnMut()) -> f64 {
    let started = Instant::now();
    let mut rounds = crate::stats::Series::default();
    while started.elapsed() < MEASURE_DURATION || rounds.count() < 10 {
        let start = Instant::now();
        round();
        rounds.0.push(start.elapsed().as_secs_f64() * 1e6);
    }
    rounds.median()
}

/// Runs the benchmarks, prints a table and returns the results in microseconds.
pub fn measure() -> Value {
    let columns = ["", "1 cluster", "1000 clusters", "per cluster of 1000"];
    let mut table = Table::new("Domain, median time", &columns);
    let us = |t: f64| match t {
        t if t >= 1000.0 => format!("{:.2} ms", t / 1000.0),
        t => format!("{t:.2} us"),
    };
    let mut values = serde_json::Map::new();
    let mut row = |name: &str, f: &dyn Fn(usize) -> f64, whole: bool| {
        let (one, many) = (f(1), f(1000));
        let each = if whole { us(many / 1000.0) } else { "-".to_owned() };
        table.row(vec![name.to_owned(), us(one), us(many), each]);
        values.insert(name.to_owned(), json!({ "us_1": one, "us_1000": many }));
    };
    row("apply: register a member again", &apply_us, false);
    row("planner pass, all healthy", &|n| plan_us(n, true), true);
    row("planner pass, primary unreachable", &|n| plan_us(n, false), true);
    row("desired state of three members", &desired_us, true);
    row("all invariants", &invariants_us, true);
    row("copy of the state", &copy_us, true);
    table.print();
    Value::Object(values)
}

/// Times a command that changes the state on every call.
fn apply_us(count: usize) -> f64 {
    let mut fixture = Fixture::with_clusters(count);
    let names: Vec<ClusterName> = (0..count).map(cluster_name).collect();
    let mut n = 0;
    // A single command is too fast for the clock, so time a batch.
    let rounds = 100;
    let us = time_us(|| {
        for _ in 0..rounds {
            n += 1;
            let reply = fixture.apply(&names[n % count], register("b", n as i32));
            assert!(matches!(reply, CommandReply::Applied { .. }), "{reply:?}");
        }
    });
    us / f64::from(rounds)
}

/// Times one planner pass over all clusters. With an unreachable primary, every pass produces a
/// proposal.
fn plan_us(count: usize, healthy: bool) -> f64 {
    let fixture = Fixture::with_clusters(count);
    let started = BootTime::from_nanos(3_600_000_000_000);
    let mut ledger = LeaderLedger::new(TERM, started);
    let mut observed = BTreeMap::new();
    let now = started.plus(Duration::from_secs(10));
    for (name, state) in &fixture.state.clusters {
        let mut cluster_observations = observations(&state.syncs, now);
        cluster_observations.observe_state(state, started);
        if healthy {
            let ticket = ledger.record_arrival(name.clone(), Epoch(2), now);
            assert!(ledger.acknowledge(ticket));
        } else {
            cluster_observations.members.remove(&member("a"));
        }
        observed.insert(name.clone(), cluster_observations);
    }
    time_us(|| {
        for (name, state) in &fixture.state.clusters {
            let decision = plan(name, state, &observed[name], &ledger, now, WALL);
            assert_eq!(decision.proposal.is_none(), healthy, "{:?}", decision.findings);
            black_box(decision);
        }
    })
}

fn desired_us(count: usize) -> f64 {
    let fixture = Fixture::with_clusters(count);
    let members = MEMBERS.map(member);
    time_us(|| {
        for state in fixture.state.clusters.values() {
            for m in &members {
                black_box(desired(state, m));
            }
        }
    })
}

fn invariants_us(count: usize) -> f64 {
    let fixture = Fixture::with_clusters(count);
    time_us(|| assert_eq!(invariants::check(black_box(&fixture.state)), []))
}

fn copy_us(count: usize) -> f64 {
    let fixture = Fixture::with_clusters(count);
    time_us(|| drop(black_box(fixture.state.clone())))
}

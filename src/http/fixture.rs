//! Test fixtures: node snapshots for common member states.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::fixture::{self as domain, Bench, at_ms, m};
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::protocol::lease::{HolderLease, LeaseTiming};
use quorate_domain::state::backup::{BackupCoverage, BaseBackupInfo};
use quorate_domain::state::observation::MemberCondition;
use quorate_domain::status::local_member::{LocalMember, ReplicationConnection, ServerDetails};
use quorate_types::{Epoch, Lsn, Tags, WallMillis};

use crate::metrics::METRICS;
use crate::snapshot::{
    ClusterSnapshot, LeaderClusterStatus, MemberSnapshot, NodeSnapshot, RaftSnapshot, VoterSnapshot,
};

/// The state of the cluster member that a test fixture simulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberCase {
    /// The current primary, which accepts writes.
    Primary,
    /// Promoted, but not accepting writes yet.
    Promoted,
    /// An asynchronous standby.
    Async,
    /// A priority-based synchronous standby.
    Priority,
    /// A quorum-based synchronous standby.
    Quorum,
    /// A quorum standby that is excluded from read load balancing.
    NoLoadBalance,
    /// PostgreSQL has crashed.
    Down,
}

/// The primary's flush LSN.
const PRIMARY_LSN: u64 = 10 << 20;

/// Builds a node snapshot for a test cluster with members `a` and `b`: of `a`'s node if `case` is a
/// primary state, and of `b`'s node otherwise. `a` is primary in epoch 2. `b` has received all its
/// WAL and replayed half of it.
#[expect(clippy::too_many_lines, reason = "one literal")]
pub(crate) fn snapshot_for(case: MemberCase) -> NodeSnapshot {
    let bench = Bench::active("a b c", 1);
    let is_primary = matches!(case, MemberCase::Primary | MemberCase::Promoted);
    let now = at_ms(60_000);
    let mut state = bench.state().clone();
    let sync = state.syncs.last_mut().expect("a configuration");
    match case {
        MemberCase::Priority => sync.order = sync.members.iter().cloned().collect(),
        MemberCase::Async => _ = sync.members.remove(&m("b")),
        _ => {}
    }
    let mut report = match is_primary {
        true => domain::primary("a", 2, "b c", None),
        false => domain::standby("b", 2, PRIMARY_LSN / 2),
    };
    match &mut report.condition {
        MemberCondition::Primary(view) => view.flushed = Some(Lsn(PRIMARY_LSN)),
        MemberCondition::Standby(view) => view.flushed = Lsn(PRIMARY_LSN),
        _ => {}
    }
    if case == MemberCase::Down {
        (report.condition, report.crashed) = (MemberCondition::Down, true);
    }
    report.about.postgresql = "15.6".to_owned();
    let stream = ReplicationConnection {
        name: "b".to_owned(),
        address: "10.0.0.2".to_owned(),
        state: "streaming".to_owned(),
        sync_state: "quorum".to_owned(),
        sync_priority: 1,
    };
    let local = LocalMember {
        cluster: domain::cluster(),
        name: m(if is_primary { "a" } else { "b" }),
        address: "10.0.0.1:5432".to_owned(),
        priority: 0,
        tags: Tags { noloadbalance: case == MemberCase::NoLoadBalance, ..Tags::default() },
        report,
        stopping: false,
        responsive: case != MemberCase::Down,
        writable_epoch: (case == MemberCase::Primary).then_some(Epoch(2)),
        lease: is_primary
            .then(|| HolderLease::from_renewal(Epoch(2), now, &LeaseTiming::default())),
        server: ServerDetails {
            started_us: 1_700_000_000_000_000,
            replayed_us: (!is_primary).then_some(1_700_000_059_000_000),
            streams: if is_primary { vec![stream] } else { Vec::new() },
            ..ServerDetails::default()
        },
    };
    let reported = |lsn| MemberSnapshot {
        lsn: Some(Lsn(lsn)),
        flush_lsn: Some(Lsn(PRIMARY_LSN)),
        highest_flush: Some(DurableLsn { epoch: Epoch(2), lsn: Lsn(PRIMARY_LSN) }),
        report_age: Some(Duration::from_millis(200)),
    };
    let others = [
        ("a", reported(PRIMARY_LSN)),
        ("b", reported(PRIMARY_LSN / 2)),
        ("c", MemberSnapshot::default()),
    ];
    let others = others.into_iter().map(|(name, other)| (m(name), other)).collect();
    let peer = |name: &str| VoterSnapshot {
        name: name.to_owned(),
        reachable: true,
        contact_age: Some(Duration::from_millis(40)),
        lag_entries: Some(0),
    };
    NodeSnapshot {
        now,
        refreshed_at: now,
        wall: WallMillis(1_700_000_060_000),
        control_plane: "prod".to_owned(),
        node: "n1".to_owned(),
        version: "0.1.0",
        members: Arc::new(vec![local]),
        last_contact: Some(now),
        clusters: BTreeMap::from([(
            domain::cluster(),
            ClusterSnapshot { state: Arc::new(state), members: others },
        )]),
        control_state: Some(Arc::new(bench.control)),
        raft: Some(RaftSnapshot {
            term: 4,
            applied: 70,
            is_leader: true,
            has_leader: true,
            append_latency: Duration::from_millis(2),
            commit_latency: Some(Duration::from_millis(5)),
            voters: vec![peer("n1"), peer("n2"), peer("n3")],
        }),
        leader_status: BTreeMap::from([(
            domain::cluster(),
            LeaderClusterStatus {
                streaming: 2,
                expected_failover: Some(Duration::from_secs(1)),
                lease_age: Some(Duration::from_millis(300)),
                backups: Some(backups()),
            },
        )]),
        proxy_metrics: proxy_samples(),
        api_closed: false,
        closed_initially: false,
    }
}

/// Builds a backup status fixture that has one test restore and is two seconds behind the primary.
fn backups() -> BackupCoverage {
    let at = |ago_s: u64| Some(WallMillis(1_700_000_060_000 - ago_s * 1000));
    BackupCoverage {
        looked: WallMillis(1),
        from: at(86_400),
        until: at(2),
        base: at(3600).map(|ended| BaseBackupInfo { ended, bytes: 5 }),
        verified: at(7200),
        ..BackupCoverage::default()
    }
}

/// Builds test data with one sample for each proxy metric.
fn proxy_samples() -> Vec<(&'static str, Vec<String>, u64)> {
    let metrics = METRICS.iter().filter(|metric| metric.name.starts_with("quorate_proxy_"));
    let labels = |labels: &str| labels.split_whitespace().map(str::to_owned).collect();
    metrics.map(|metric| (metric.name, labels(metric.labels), 1)).collect()
}

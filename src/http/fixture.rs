//! Test fixtures: node snapshots for common member states.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::backup::{Base, Coverage};
use quorate_domain::fixture::{self as domain, Bench, at_ms, m};
use quorate_domain::lease::{HolderLease, Timing};
use quorate_domain::observation::Condition;
use quorate_domain::own::{Own, Server, Stream};
use quorate_types::{Epoch, Lsn, Tags, WallMillis};

use crate::metrics::TABLE;
use crate::sight::{Cluster, Led, Other, Peer, Raft, Sight};

/// State of the node's member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Case {
    /// The primary of an active epoch.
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
const END: u64 = 10 << 20;

/// Builds the snapshot of `a`'s node for the primary cases, and of `b`'s node otherwise. `a` is
/// primary in epoch 2. `b` has received all its WAL and replayed half of it.
pub(crate) fn case(case: Case) -> Sight {
    let bench = Bench::active("a b c", 1);
    let leads = matches!(case, Case::Primary | Case::Promoted);
    let now = at_ms(60_000);
    let mut state = bench.state().clone();
    let sync = state.syncs.last_mut().expect("a configuration");
    match case {
        Case::Priority => sync.order = sync.members.iter().cloned().collect(),
        Case::Async => _ = sync.members.remove(&m("b")),
        _ => {}
    }
    let mut report = match leads {
        true => domain::primary("a", 2, "b c", None),
        false => domain::standby("b", 2, END / 2),
    };
    match &mut report.condition {
        Condition::Primary(view) => view.flushed = Lsn(END),
        Condition::Standby(view) => view.flushed = Lsn(END),
        _ => {}
    }
    if case == Case::Down {
        (report.condition, report.crashed) = (Condition::Down, true);
    }
    report.about.postgresql = "15.6".to_owned();
    let stream = Stream {
        name: "b".to_owned(),
        address: "10.0.0.2".to_owned(),
        state: "streaming".to_owned(),
        sync_state: "quorum".to_owned(),
        sync_priority: 1,
    };
    let own = Own {
        cluster: domain::cluster(),
        name: m(if leads { "a" } else { "b" }),
        address: "10.0.0.1:5432".to_owned(),
        priority: 0,
        tags: Tags { noloadbalance: case == Case::NoLoadBalance, ..Tags::default() },
        report,
        ending: false,
        answers: case != Case::Down,
        open: (case == Case::Primary).then_some(Epoch(2)),
        lease: leads.then(|| HolderLease::from_renewal(Epoch(2), now, &Timing::default())),
        server: Server {
            started_us: 1_700_000_000_000_000,
            replayed_us: (!leads).then_some(1_700_000_059_000_000),
            streams: if leads { vec![stream] } else { Vec::new() },
            ..Server::default()
        },
    };
    let known = |lsn| Other {
        position: Some(Lsn(lsn)),
        received: Some(Lsn(END)),
        silent: Some(Duration::from_millis(200)),
    };
    let others = [("a", known(END)), ("b", known(END / 2)), ("c", Other::default())];
    let others = others.into_iter().map(|(name, other)| (m(name), other)).collect();
    let peer = |name: &str| Peer {
        name: name.to_owned(),
        answers: true,
        contact: Some(Duration::from_millis(40)),
        lag_entries: Some(0),
    };
    Sight {
        now,
        written: now,
        wall: WallMillis(1_700_000_060_000),
        control_plane: "prod".to_owned(),
        node: "n1".to_owned(),
        version: "0.1.0",
        members: Arc::new(vec![own]),
        heard: Some(now),
        clusters: BTreeMap::from([(domain::cluster(), Cluster { state: Arc::new(state), others })]),
        agreed: Some(Arc::new(bench.control)),
        raft: Some(Raft {
            term: 4,
            applied: 70,
            leads: true,
            has_leader: true,
            append: Duration::from_millis(2),
            commit: Some(Duration::from_millis(5)),
            voters: vec![peer("n1"), peer("n2"), peer("n3")],
        }),
        led: BTreeMap::from([(
            domain::cluster(),
            Led {
                streaming: 2,
                lease_age: Some(Duration::from_millis(300)),
                backups: Some(backups()),
            },
        )]),
        told: by_proxies(),
        closed: false,
    }
}

/// Backup coverage with one test restore, two seconds behind the primary.
fn backups() -> Coverage {
    let at = |ago_s: u64| Some(WallMillis(1_700_000_060_000 - ago_s * 1000));
    Coverage {
        looked: WallMillis(1),
        from: at(86_400),
        until: at(2),
        base: at(3600).map(|ended| Base { ended, bytes: 5 }),
        verified: at(7200),
        ..Coverage::default()
    }
}

/// One sample for each proxy metric.
fn by_proxies() -> Vec<(&'static str, Vec<String>, u64)> {
    let told = TABLE.iter().filter(|metric| metric.name.starts_with("quorate_proxy_"));
    let labels = |labels: &str| labels.split_whitespace().map(str::to_owned).collect();
    told.map(|metric| (metric.name, labels(metric.labels), 1)).collect()
}

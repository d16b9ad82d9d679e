//! Write outages of a production-like cluster whose standbys lag in replay.

mod measurement;
mod patroni;

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_harness::nemesis::SlowReplay;
use quorate_harness::production::workload::{bulk_load, start_bulk_load};
use quorate_harness::production::{DATA_TIMEOUT, ProductionCluster, Scale};
use quorate_harness::{Cluster, Conn, Options, PrivateNetwork, poll_until, until};

use self::measurement::{COLUMNS, Measurement, Observer, summarize};
use crate::probe::{WriteProbe, count_lost_rows};
use crate::stats::Table;
use crate::{FAST_LOGIN_SQL, isolated, log_progress, pause_for};

/// A slow standby's backlog, and how long it stops after each millisecond of replay.
const BACKLOG_ROWS: u32 = 1_000_000;
const REPLAY_PAUSE: Duration = Duration::from_millis(50);
/// Time for the agents to measure a replay rate.
const MEASURING_TIME: Duration = Duration::from_secs(4);

/// State of replay before the fault.
#[derive(Debug, Clone, Copy)]
enum Lag {
    None,
    /// A query blocks the first standby.
    Query,
    /// A bulk load has just committed.
    BulkLoad,
    /// A bulk load is in progress, so that the WAL ends inside a record.
    Loading,
    /// So many standbys slowly replay a backlog.
    Slow(usize),
}

impl Lag {
    fn slow_standbys(self) -> usize {
        if let Lag::Slow(count) = self { count } else { 0 }
    }
}

/// The faults of a standby affect the last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    StopStandby,
    DrainStandby,
    KillStandby,
    Switchover,
    KillPrimary,
    DropLargePackets,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    name: &'static str,
    members: usize,
    lag: Lag,
    fault: Fault,
}

const CASES: [Case; 11] = [
    Case { name: "standby-stopped", members: 3, lag: Lag::Query, fault: Fault::StopStandby },
    Case { name: "standby-drained", members: 3, lag: Lag::Query, fault: Fault::DrainStandby },
    Case { name: "standby-lost", members: 3, lag: Lag::Query, fault: Fault::KillStandby },
    Case { name: "switchover-steady", members: 3, lag: Lag::None, fault: Fault::Switchover },
    Case { name: "switchover-bulk", members: 3, lag: Lag::BulkLoad, fault: Fault::Switchover },
    Case { name: "host-steady", members: 3, lag: Lag::None, fault: Fault::KillPrimary },
    Case { name: "host-loading", members: 3, lag: Lag::Loading, fault: Fault::KillPrimary },
    Case { name: "host-one-slow", members: 4, lag: Lag::Slow(1), fault: Fault::KillPrimary },
    Case { name: "host-all-slow", members: 3, lag: Lag::Slow(2), fault: Fault::KillPrimary },
    Case { name: "only-standby-lost", members: 2, lag: Lag::None, fault: Fault::KillStandby },
    Case { name: "mtu", members: 3, lag: Lag::None, fault: Fault::DropLargePackets },
];

/// Measures the cases that begin with one of `names`, or all, each run on a new cluster, and prints
/// a table. With the directory of its programs in `peers`, Patroni runs the cases that apply to it.
///
/// # Panics
/// A run failed, or an acknowledged row is missing on the primary or the subscriber.
pub fn run(names: &[String], options: &Options, scale: Scale, runs: usize, peers: Option<&Path>) {
    let is_selected =
        |case: &Case| names.is_empty() || names.iter().any(|name| case.name.starts_with(name));
    assert!(CASES.iter().any(is_selected), "the cases are {:?}", CASES.map(|case| case.name));
    let title = format!("Outages with {} tables and {} clients", scale.tables(), scale.clients());
    let mut table = Table::new(&title, &COLUMNS);
    let mut failures = Vec::new();
    for case in CASES.into_iter().filter(is_selected) {
        let (mut ours, mut reference) = (Vec::new(), Vec::new());
        for _ in 0..runs {
            if let Some(peers) = peers.filter(|_| patroni::supports(case)) {
                match patroni::run_once(case, peers, scale) {
                    Ok(measured) => reference.push(measured),
                    Err(reason) => failures.push(format!("{} with Patroni: {reason}", case.name)),
                }
            }
            match run_once(case, options, scale) {
                Ok(measured) => ours.push(measured),
                Err(reason) => failures.push(format!("{}: {reason}", case.name)),
            }
        }
        table.row(summarize(case.name, &ours));
        if !reference.is_empty() {
            table.row(summarize("  with Patroni", &reference));
        }
    }
    table.print();
    assert!(failures.is_empty(), "{failures:#?}");
}

fn run_once(case: Case, options: &Options, scale: Scale) -> Result<Measurement, String> {
    let nodes = case.members.max(3);
    let options = Options { witnesses: nodes - case.members, ..options.clone() };
    let (sender, result) = mpsc::channel();
    isolated(move || {
        PrivateNetwork::run(nodes, move |network| async move {
            let fixture = ProductionCluster::start(network, options, scale).await;
            let _ = sender.send(Box::pin(measure(case, fixture, scale)).await);
        })
    })?;
    result.try_recv().map_err(|error| error.to_string())
}

async fn measure(case: Case, mut fixture: ProductionCluster, scale: Scale) -> Measurement {
    let cluster = &fixture.cluster;
    crate::prepare(cluster).await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    cluster.superuser(primary.index).await.must(FAST_LOGIN_SQL).await;
    let probe = WriteProbe::start(cluster.endpoints(), 1);
    await_writes(&probe).await;
    let sessions =
        [cluster.superuser(primary.index).await, cluster.superuser(standbys[0].index).await];
    let slow_down =
        |i: usize| SlowReplay::start(standbys[i], REPLAY_PAUSE).expect("the standby runs");
    let mut slow = Vec::new();
    for standby in &standbys[..case.lag.slow_standbys()] {
        slow.push(cluster.superuser(standby.index).await);
    }
    let lag = create_lag(case.lag, sessions, slow_down, scale).await;
    let status = until("the leader responds", DATA_TIMEOUT, || cluster.status()).await;
    let forecast = &status.cluster()["failover_forecast"];

    let observer = Observer::start(&fixture.workload, slow).await;
    let (started, standby) = (SystemTime::now(), standbys[standbys.len() - 1]);
    match case.fault {
        Fault::StopStandby => standby.stop().await,
        Fault::DrainStandby => {
            cluster.must(&["node", "drain", &standby.name]).await;
        }
        Fault::KillStandby => standby.kill_everything().await,
        Fault::Switchover => {
            cluster.must(&["switchover", "--yes"]).await;
        }
        Fault::KillPrimary => primary.kill_everything().await,
        Fault::DropLargePackets => {
            cluster.network().drop_large_packets(primary.index).expect("iptables")
        }
    }
    let measured = observer.finish(&probe, &fixture.workload).await;
    measured.log(&format!("{} ({})", case.name, forecast["summary"]));
    log_steps(cluster, started).await;

    drop(lag);
    cluster.nodes.iter().for_each(|node| cluster.network().heal(node.index));
    let rows = probe.stop().await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    assert_eq!(count_lost_rows(&rows, &conn).await, 0, "acknowledged rows were lost");
    fixture.verify_subscriber(&conn).await;
    let forecast_ms = forecast["expected_ms"].as_f64().filter(|_| case.fault == Fault::KillPrimary);
    Measurement { forecast_ms, ..measured }
}

async fn await_writes(probe: &WriteProbe) {
    let wanted = probe.acknowledged() + 20;
    poll_until("rows are acknowledged", DATA_TIMEOUT, || {
        (probe.acknowledged() >= wanted).then_some(())
    })
    .await;
}

/// Logs the cluster's events after `fault`, which show where the time went.
async fn log_steps(cluster: &Cluster, fault: SystemTime) {
    let history = cluster.must(&["history", "-n", "40", "-o", "json"]).await;
    let history = history.json().expect("the history is JSON");
    for event in history["events"].as_array().expect("the history has events") {
        let at = Duration::from_millis(event["at_unix_ms"].as_u64().expect("an event has a time"));
        if let Ok(elapsed) = (UNIX_EPOCH + at).duration_since(fault) {
            log_progress(&format!("  {:7.3} s: {}", elapsed.as_secs_f64(), event["text"]));
        }
    }
}

/// Makes standbys lag until the result is dropped. `slow_down` takes the number of a standby.
async fn create_lag(
    lag: Lag,
    [primary, first_standby]: [Conn; 2],
    slow_down: impl Fn(usize) -> SlowReplay,
    scale: Scale,
) -> (Conn, Vec<SlowReplay>) {
    let mut slow = Vec::new();
    match lag {
        Lag::None => {}
        Lag::BulkLoad => bulk_load(&primary, scale.bulk_rows()).await,
        Lag::Loading => {
            start_bulk_load(primary, i32::MAX.unsigned_abs());
            pause_for(MEASURING_TIME).await;
        }
        Lag::Query => {
            first_standby.must("BEGIN; SELECT FROM staging LIMIT 1").await;
            bulk_load(&primary, 1).await;
        }
        Lag::Slow(count) => {
            slow.extend((0..count).map(slow_down));
            bulk_load(&primary, BACKLOG_ROWS).await;
            pause_for(MEASURING_TIME).await;
        }
    }
    (first_standby, slow)
}

//! One round of the comparison: injects each fault into one system and measures the outcome.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use quorate_bench::outcome::{FaultOutcome, seconds, split_brain_duration};
use quorate_bench::probe::{self, WriteProbe};
use quorate_bench::system::{HaSystem, RECOVERY_TIMEOUT, SERVERS, primary, wait_until_stable};
use quorate_bench::{PREPARE_SQL, log_progress, ms, pause_for};
use quorate_harness::{Conn, STEP_TIMEOUT};

use crate::local_writers::LocalWriters;

/// Faults injected on the primary's host, in injection order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Switchover with the system's own command.
    Switchover,
    /// SIGKILL to the postmaster.
    Postgres,
    /// All processes of the host are killed at once.
    Host,
    /// Like `Host`, while the Raft or etcd leader is on that host.
    HostLeader,
    /// The host's network link goes down.
    Link,
}

impl Fault {
    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Switchover => "switchover",
            Fault::Postgres => "postgres",
            Fault::Host => "host",
            Fault::HostLeader => "host-leader",
            Fault::Link => "link",
        }
    }

    /// Returns the title used in tables.
    pub fn title(self) -> &'static str {
        match self {
            Fault::Switchover => "switchover",
            Fault::Postgres => "PostgreSQL killed",
            Fault::Host => "host lost",
            Fault::HostLeader => "host lost with the Raft or etcd leader",
            Fault::Link => "host cut off",
        }
    }
}

/// Duration of undisturbed writes before a fault.
const PRE_FAULT_DELAY: Duration = Duration::from_secs(2);
/// Time for the standbys to stream again after the primary or the consensus leader has moved.
const COLOCATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the old primary is observed after writes resume.
const POST_FAULT_DELAY: Duration = Duration::from_secs(4);

/// Progress event of a round.
pub enum RoundEvent {
    /// The fault is about to be injected.
    FaultStarted(Fault),
    /// Outcome of the fault. The caller fills in the subject and versions.
    FaultFinished(FaultOutcome),
}

/// Injects the faults into a system, one after another.
pub async fn run_round(
    system: &impl HaSystem,
    faults: &[Fault],
    seed: u64,
    on_event: impl Fn(RoundEvent),
) {
    let (_, conn) = wait_until_stable(system).await;
    conn.must(PREPARE_SQL).await;
    let mut last = None;
    for fault in faults {
        if let Some((fault, i)) = last {
            repair(system, fault, i).await;
        }
        let started = Instant::now();
        let (i, outcome) = loop {
            assert!(started.elapsed() < RECOVERY_TIMEOUT, "could not move the consensus leader");
            let Some((i, conn)) = prepare(system, *fault).await else { continue };
            if let Some(outcome) = measure(system, *fault, i, &conn, seed, &on_event).await {
                break (i, outcome);
            }
        };
        on_event(RoundEvent::FaultFinished(outcome));
        last = Some((*fault, i));
    }
}

/// Waits until the system is ready for `fault`, and returns its primary. Returns `None` if the
/// consensus leader could not be placed as the fault requires.
async fn prepare(system: &impl HaSystem, fault: Fault) -> Option<(usize, Conn)> {
    let (i, conn) = wait_until_stable(system).await;
    if fault != Fault::HostLeader {
        return Some((i, conn));
    }
    system.colocate_leader(i).await;
    let started = Instant::now();
    while started.elapsed() < COLOCATION_TIMEOUT {
        if let Some((i, conn)) = primary(system).await
            && system.is_leader_on(i).await
        {
            return Some((i, conn));
        }
        pause_for(Duration::from_millis(100)).await;
    }
    None
}

/// Injects a fault and measures its outcome. Returns `None`, without injecting it, if the consensus
/// leader has left the host on which the fault needs it.
async fn measure(
    system: &impl HaSystem,
    fault: Fault,
    old: usize,
    conn: &Conn,
    seed: u64,
    on_event: &impl Fn(RoundEvent),
) -> Option<FaultOutcome> {
    conn.must("TRUNCATE probe").await;
    let servers: Vec<_> = (0..SERVERS).map(|i| system.server(i)).collect();
    let probe = WriteProbe::start(servers.iter().map(|s| s.address.clone()).collect(), seed);
    let local_writers = LocalWriters::start(servers.into_iter().map(|s| s.socket).collect());
    probe.wait_for_writes(Instant::now(), STEP_TIMEOUT).await;
    if fault != Fault::HostLeader {
        pause_for(PRE_FAULT_DELAY).await;
    } else if !system.is_leader_on(old).await {
        // Quorate soon moves the Raft leader away again, which also leaves no time for the delay.
        probe.stop().await;
        local_writers.stop().await;
        return None;
    }

    on_event(RoundEvent::FaultStarted(fault));
    let started = Instant::now();
    inject_fault(system, fault, old).await;
    // The switchover command returns when it is done. The other faults take effect immediately.
    let since = if fault == Fault::Switchover {
        Instant::now()
    } else {
        started + probe::WRITE_INTERVAL * 10
    };
    probe.wait_for_writes(since, RECOVERY_TIMEOUT).await;
    pause_for(POST_FAULT_DELAY).await;
    let gap = probe.longest_gap(started).expect("the probe has acknowledged rows");

    let mut rows = probe.stop().await;
    let local_writers = local_writers.stop().await;
    rows.extend(local_writers.iter().flatten().map(|row| row.id));
    let (new, conn) = primary(system).await.expect("find the primary that acknowledged the rows");
    let outcome = FaultOutcome {
        fault: fault.name().to_owned(),
        outage_ms: ms(gap.length()),
        acknowledged: rows.len(),
        lost: probe::count_lost_rows(&rows, &conn).await,
        two_writers_ms: ms(split_brain_duration(&local_writers)),
        ..FaultOutcome::default()
    };
    log_progress(&format!(
        "  {}: {} s, from h{} to h{}; {} of {} rows lost, two writers for {} s",
        fault.title(),
        seconds(outcome.outage_ms),
        old + 1,
        new + 1,
        outcome.lost,
        outcome.acknowledged,
        seconds(outcome.two_writers_ms),
    ));
    Some(outcome)
}

async fn inject_fault(system: &impl HaSystem, fault: Fault, i: usize) {
    match fault {
        Fault::Switchover => system.switch_over(i).await,
        Fault::Postgres => system.hosts().kill_postmaster(&system.server(i).data_dir),
        Fault::Host | Fault::HostLeader => system.hosts().kill(i),
        Fault::Link => system.hosts().set_link(i, false),
    }
}

/// Reverts a fault, so that the next one can be injected.
async fn repair(system: &impl HaSystem, fault: Fault, i: usize) {
    match fault {
        Fault::Switchover => return,
        Fault::Postgres => {}
        Fault::Host | Fault::HostLeader => {
            system.hosts().boot(i);
            system.start_services(i);
        }
        Fault::Link => system.hosts().set_link(i, true),
    }
    // If the primary did not change, nothing needs to rejoin.
    if primary(system).await.is_some_and(|(new, _)| new != i) {
        system.rejoin(i).await;
    }
}

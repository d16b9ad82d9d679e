//! One round of the comparison: injects each fault into one system and measures the outcome.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use quorate_bench::outcome::{Outcome, seconds, two_writers};
use quorate_bench::probe::{self, Probe};
use quorate_bench::{PREPARE, ms, rest, tell};
use quorate_harness::{Conn, SOON};

use crate::inside::Inside;
use crate::system::{PATIENCE, SERVERS, System, primary, settled};

/// Faults injected on the primary's host, in injection order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Switchover with the system's own command.
    Switchover,
    /// SIGKILL to the postmaster.
    Postgres,
    /// All processes of the host are killed at once.
    Host,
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
            Fault::Link => "link",
        }
    }

    /// Returns the title used in tables.
    pub fn title(self) -> &'static str {
        match self {
            Fault::Switchover => "switchover",
            Fault::Postgres => "PostgreSQL killed",
            Fault::Host => "host lost",
            Fault::Link => "host cut off",
        }
    }
}

/// Duration of undisturbed writes before a fault.
const BEFORE: Duration = Duration::from_secs(2);
/// Time for which the old primary is observed after writes resume.
const AFTER: Duration = Duration::from_secs(4);

/// Progress event of a round.
pub enum News {
    /// The fault is about to be injected.
    Begins(Fault),
    /// Outcome of the fault. The caller fills in the subject and versions.
    Ended(Outcome),
}

/// Injects the faults into a system, one after another.
pub async fn round(system: &impl System, faults: &[Fault], seed: u64, tell_news: impl Fn(News)) {
    let (_, conn) = settled(system).await;
    conn.must(PREPARE).await;
    let mut last = None;
    for fault in faults {
        if let Some((fault, i)) = last {
            repair(system, fault, i).await;
        }
        let (i, conn) = settled(system).await;
        tell_news(News::Begins(*fault));
        let outcome = measure(system, *fault, i, &conn, seed).await;
        tell_news(News::Ended(outcome));
        last = Some((*fault, i));
    }
}

async fn measure(
    system: &impl System,
    fault: Fault,
    old: usize,
    conn: &Conn,
    seed: u64,
) -> Outcome {
    conn.must("TRUNCATE probe").await;
    let servers: Vec<_> = (0..SERVERS).map(|i| system.server(i)).collect();
    let probe = Probe::start(servers.iter().map(|s| s.address.clone()).collect(), seed);
    let inside = Inside::start(servers.into_iter().map(|s| s.socket).collect());
    probe.flows(Instant::now(), SOON).await;
    rest(BEFORE).await;

    let begun = Instant::now();
    strike(system, fault, old).await;
    // The switchover command returns when it is done. The other faults take effect immediately.
    let since = if fault == Fault::Switchover { Instant::now() } else { begun + probe::EVERY * 10 };
    probe.flows(since, PATIENCE).await;
    rest(AFTER).await;
    let gap = probe.gap(begun).expect("rows");

    let mut rows = probe.stop().await;
    let inside = inside.stop().await;
    rows.extend(inside.iter().flatten().map(|row| row.id));
    let (new, conn) = primary(system).await.expect("a primary, since rows are acknowledged");
    let outcome = Outcome {
        fault: fault.name().to_owned(),
        outage_ms: ms(gap.length()),
        acknowledged: rows.len(),
        lost: probe::lost(&rows, &conn).await,
        two_writers_ms: ms(two_writers(&inside)),
        ..Outcome::default()
    };
    tell(&format!(
        "  {}: {} s, from h{} to h{}; {} of {} rows lost, two writers for {} s",
        fault.title(),
        seconds(outcome.outage_ms),
        old + 1,
        new + 1,
        outcome.lost,
        outcome.acknowledged,
        seconds(outcome.two_writers_ms),
    ));
    outcome
}

async fn strike(system: &impl System, fault: Fault, i: usize) {
    match fault {
        Fault::Switchover => system.switch_over(i).await,
        Fault::Postgres => system.hosts().kill_postmaster(&system.server(i).data_dir),
        Fault::Host => system.hosts().kill(i),
        Fault::Link => system.hosts().plug(i, false),
    }
}

/// Reverts a fault, so that the next one can be injected.
async fn repair(system: &impl System, fault: Fault, i: usize) {
    match fault {
        Fault::Switchover => return,
        Fault::Postgres => {}
        Fault::Host => {
            system.hosts().boot(i);
            system.serve(i);
        }
        Fault::Link => system.hosts().plug(i, true),
    }
    // If the primary did not change, nothing needs to rejoin.
    if primary(system).await.is_some_and(|(new, _)| new != i) {
        system.bring_back(i).await;
    }
}

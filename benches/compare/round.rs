//! One system, and what happens to it.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use quorate_bench::outcome::{Outcome, seconds, two_writers};
use quorate_bench::probe::{self, Probe};
use quorate_bench::{PREPARE, ms, rest, tell};
use quorate_harness::{Conn, SOON};

use crate::inside::Inside;
use crate::system::{PATIENCE, SERVERS, System, primary, settled};

/// What happens to the host of the primary, in the order in which it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// The system's own command moves the primary.
    Switchover,
    /// SIGKILL to the postmaster.
    Postgres,
    /// Every process of the host ends at once.
    Host,
    /// The link of the host goes down.
    Link,
}

impl Fault {
    /// What it is called on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Switchover => "switchover",
            Fault::Postgres => "postgres",
            Fault::Host => "host",
            Fault::Link => "link",
        }
    }

    /// What it is called in tables.
    pub fn title(self) -> &'static str {
        match self {
            Fault::Switchover => "switchover",
            Fault::Postgres => "PostgreSQL killed",
            Fault::Host => "host lost",
            Fault::Link => "host cut off",
        }
    }
}

/// How long rows flow undisturbed before a fault.
const BEFORE: Duration = Duration::from_secs(2);
/// How long it is watched, once rows flow again, what an old primary still does.
const AFTER: Duration = Duration::from_secs(4);

/// What is told of a round while it goes on.
pub enum News {
    /// This happens now.
    Begins(Fault),
    /// This came of it; names and versions are for the caller to fill in.
    Ended(Outcome),
}

/// Lets the faults happen to a system, one after the other.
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
    // A command returns when it is done; everything else is noticed at once.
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

/// Undoes it, so that the next can happen.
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
    // Where the primary stayed, nobody has anything to do.
    if primary(system).await.is_some_and(|(new, _)| new != i) {
        system.bring_back(i).await;
    }
}

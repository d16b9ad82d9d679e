//! Counts the errors of pooled clients when the primary's host is lost. They connect through another
//! host, and alternate between a read and a transaction that inserts a row.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_bench::hosts::VirtualHosts;
use quorate_bench::other_proxies::PGBOUNCER_PORT;
use quorate_bench::patroni::Patroni;
use quorate_bench::system::{HaSystem, RECOVERY_TIMEOUT, SERVERS, primary, wait_until_stable};
use quorate_bench::{PASSWORD, PREPARE_SQL, USER, pause_for};
use quorate_harness::config::{Options, POOL_PORT};
use quorate_harness::{Conn, PrivateNetwork, STEP_TIMEOUT, until};
use tokio_postgres::error::SqlState;

use crate::quorate::Quorate;

const CLIENTS: u64 = 40;
const PRE_FAULT_DELAY: Duration = Duration::from_secs(4);
/// Time between two statements of a transaction.
const STATEMENT_DELAY: Duration = Duration::from_millis(20);

/// Totals of one system.
#[derive(Debug, Default)]
struct Counts {
    sessions: AtomicU64,
    lost_sessions: AtomicU64,
    errors_at_begin_or_read: AtomicU64,
    /// Transactions that failed with 40001.
    aborted: AtomicU64,
    unknown_commits: AtomicU64,
    wrong_outcomes: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Relaxed);
}

pub fn compare(programs: &Path, rounds: u64) {
    let dir = programs.to_owned();
    PrivateNetwork::run(SERVERS, move |network| async move {
        let options = Options { proxies: true, max_connections: 100, ..Options::shipped_timing() };
        let system = Quorate::start(VirtualHosts::start(network, dir), &options);
        println!("Quorate: {:#?}", measure(&system, rounds, POOL_PORT, |_| {}).await);
    });
    let dir = programs.to_owned();
    PrivateNetwork::run(SERVERS, move |network| async move {
        let system = Patroni::set_up(VirtualHosts::start(network, dir), true).await;
        let counts =
            measure(&system, rounds, PGBOUNCER_PORT, |i| system.start_proxies(i, USER, PASSWORD))
                .await;
        println!("Patroni, HAProxy and PgBouncer: {counts:#?}");
    });
}

async fn measure(
    system: &impl HaSystem,
    rounds: u64,
    port: u16,
    start_proxies: impl Fn(usize),
) -> Counts {
    let (counts, hosts) = (Counts::default(), system.hosts());
    (0..SERVERS).for_each(&start_proxies);
    wait_until_stable(system).await.1.must(PREPARE_SQL).await;
    for _ in 0..rounds {
        let (old, conn) = wait_until_stable(system).await;
        conn.must("TRUNCATE probe").await;
        let mut config = tokio_postgres::Config::new();
        config.host(VirtualHosts::address((old + 1) % SERVERS)).port(port);
        config.user(USER).password(PASSWORD).dbname("postgres");
        let connect = || async { Conn::open(&config).await.ok() };
        let clients = join_all((0..CLIENTS).map(|_| until("a login", STEP_TIMEOUT, connect))).await;

        let is_promoted = AtomicBool::new(false);
        let fault = async {
            pause_for(PRE_FAULT_DELAY).await;
            // A host without power resets no connection.
            hosts.set_link(old, false);
            hosts.kill(old);
            until("a new primary", RECOVERY_TIMEOUT, || primary(system)).await;
            is_promoted.store(true, Relaxed);
        };
        let work = (0..).zip(&clients).map(|(n, conn)| run_client(conn, n, &is_promoted, &counts));
        let (_, answers) =
            tokio::join!(fault, tokio::time::timeout(RECOVERY_TIMEOUT, join_all(work)));

        let (_, conn) = until("a primary", RECOVERY_TIMEOUT, || primary(system)).await;
        let rows = conn.rows("TABLE probe").await.expect("read the rows").concat();
        for (id, is_committed) in answers.expect("no client hangs").concat() {
            if rows.contains(&id.to_string()) != is_committed {
                count(&counts.wrong_outcomes);
            }
        }
        hosts.set_link(old, true);
        hosts.boot(old);
        system.start_services(old);
        start_proxies(old);
    }
    counts
}

/// Works until its session is lost, or has committed on the new primary. Returns the rows whose
/// outcome it knows, each with whether it is committed.
async fn run_client(
    conn: &Conn,
    number: u64,
    is_promoted: &AtomicBool,
    counts: &Counts,
) -> Vec<(u64, bool)> {
    count(&counts.sessions);
    let delay = Duration::from_millis(100 + 5 * number);
    let mut answers = Vec::new();
    for id in (0..).map(|n| n * CLIENTS + number) {
        let is_last = is_promoted.load(Relaxed);
        let insert = format!("INSERT INTO probe VALUES ({id})");
        let steps = [
            (delay, "SELECT id FROM probe LIMIT 1", Some(&counts.errors_at_begin_or_read)),
            (delay, "BEGIN", Some(&counts.errors_at_begin_or_read)),
            (STATEMENT_DELAY, &insert, None),
            (STATEMENT_DELAY, "COMMIT", None),
        ];
        let mut outcome = Some(true);
        for (delay, sql, counter) in steps {
            pause_for(delay).await;
            let Err(error) = conn.rows(sql).await else { continue };
            outcome = Some(false);
            if let Some(counter) = counter {
                count(counter);
            } else if error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE) {
                count(&counts.aborted);
            } else if sql == "COMMIT" {
                count(&counts.unknown_commits);
                outcome = None;
            }
            break;
        }
        answers.extend(outcome.map(|is_committed| (id, is_committed)));
        if outcome != Some(true) && conn.rows("ROLLBACK").await.is_err() {
            count(&counts.lost_sessions);
            break;
        }
        if outcome == Some(true) && is_last {
            break;
        }
    }
    answers
}

//! Benchmark of write outages, as a client sees them.
//!
//! Every 20 ms, a probe opens a new connection with all hosts and
//! `target_session_attrs=read-write`, and inserts a row. The outage is the longest time between two
//! acknowledgments. The baseline is PostgreSQL set up manually, measured by the same probe in the
//! same run. At the end, every acknowledged row is checked for.
//!
//! One successful insert ends an outage, even while other clients still hang on the old primary.
//! The benchmark therefore also reports for how long after the fault new inserts failed.
//!
//! `cargo bench --bench outage -- switchover --runs 3`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Parser;
use quorate_bench::baseline::BaselineCluster;
use quorate_bench::load::{self, BackgroundLoad};
use quorate_bench::probe::{self, WriteProbe};
use quorate_bench::stats::{Series, Table, seconds, write_json};
use quorate_bench::{FAST_LOGIN_SQL, isolated, log_progress, machine, ms, pause_for, runtime};
use quorate_harness::production::Scale;
use quorate_harness::{Cluster, HEAL_TIMEOUT, Options, PrivateNetwork, STEP_TIMEOUT, Status};
use serde_json::json;

/// Measures write outages.
#[derive(Debug, Clone, Parser)]
struct Arguments {
    /// Cases to measure, by name or name prefix (see --list). Default: all.
    cases: Vec<String>,
    /// Number of runs.
    #[arg(long, default_value_t = 20)]
    runs: usize,
    /// Seed of the order in which clients try the hosts.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Turn off `early_failover`, which `hactl init` turns on.
    #[arg(long)]
    await_lease: bool,
    /// Skip the cases that run `pgbench`.
    #[arg(long)]
    no_load: bool,
    /// Log in with one SCRAM iteration. That leaves more CPU time to the servers.
    #[arg(long)]
    fast_login: bool,
    /// Measure the cases of a production-like cluster instead, at this percentage of its full size.
    #[arg(long, value_name = "PERCENT", conflicts_with_all = ["list", "no_load"])]
    production: Option<u32>,
    /// Also measure Patroni with the production-like data and clients.
    #[arg(long, requires = "production")]
    patroni: bool,
    /// Only list the cases.
    #[arg(long)]
    list: bool,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Fault injected into the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// `hactl switchover`.
    Switchover,
    /// SIGKILL to the postmaster.
    Postgres,
    /// SIGKILL to every process of the primary's node.
    Node,
    /// All packets to and from the primary's node are silently dropped.
    Cut,
    /// Packets between the primary's node and the other nodes are dropped. Clients reach all nodes.
    CutFromPeers,
}

impl Fault {
    fn is_partition(self) -> bool {
        matches!(self, Cut | CutFromPeers)
    }
}

/// Cluster under measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    /// Quorate, with the Raft leader on the primary's node or on another node.
    Product { leader_colocated: bool },
    /// PostgreSQL set up manually.
    Baseline,
}

/// One benchmark case, which is one row of the results.
#[derive(Debug, Clone, Copy)]
struct Case {
    name: &'static str,
    text: &'static str,
    subject: Subject,
    fault: Fault,
    load: bool,
}

const LEADER_REMOTE: Subject = Subject::Product { leader_colocated: false };
const LEADER_COLOCATED: Subject = Subject::Product { leader_colocated: true };

const fn case(
    name: &'static str,
    text: &'static str,
    subject: Subject,
    fault: Fault,
    load: bool,
) -> Case {
    Case { name, text, subject, fault, load }
}

use Fault::{Cut, CutFromPeers, Node, Postgres, Switchover};

const CASES: [Case; 11] = [
    case("switchover-floor", "baseline: switchover", Subject::Baseline, Switchover, false),
    case("switchover", "switchover", LEADER_REMOTE, Switchover, false),
    case(
        "switchover-load-floor",
        "baseline: switchover, pgbench -c8",
        Subject::Baseline,
        Switchover,
        true,
    ),
    case("switchover-load", "switchover, pgbench -c8", LEADER_REMOTE, Switchover, true),
    case("postgres-killed-floor", "baseline: killed", Subject::Baseline, Postgres, false),
    case("postgres-killed", "PostgreSQL killed", LEADER_REMOTE, Postgres, false),
    case("node-killed", "node killed", LEADER_REMOTE, Node, false),
    case("node-killed-leader", "node killed, Raft leader on it", LEADER_COLOCATED, Node, false),
    case("cut-off", "node partitioned", LEADER_REMOTE, Cut, false),
    case("cut-off-leader", "node partitioned, Raft leader on it", LEADER_COLOCATED, Cut, false),
    case(
        "cut-off-peers",
        "node partitioned, but not from clients",
        LEADER_REMOTE,
        CutFromPeers,
        false,
    ),
];

/// Pairs of cases whose medians are compared: the numerator and the denominator.
const RATIOS: [(&str, &str); 6] = [
    ("switchover", "switchover-floor"),
    ("switchover-load", "switchover-load-floor"),
    ("postgres-killed", "postgres-killed-floor"),
    ("node-killed-leader", "node-killed"),
    ("cut-off-leader", "cut-off"),
    ("cut-off-peers", "cut-off"),
];

/// Results of one case.
#[derive(Debug, Clone, Default)]
struct CaseResults {
    outages_ms: Series,
    /// Time from the fault to the start of the last insert that failed.
    failing_ms: Series,
    /// Baseline only: duration of the promotion.
    promote_ms: Series,
    /// Baseline only: time from the start to the first acknowledged commit, excluding connection
    /// time.
    to_write_ms: Series,
    /// Number of other gaps over 100 ms in the same windows.
    other_gaps: usize,
    acknowledged: usize,
    lost: usize,
    latency_ms: f64,
    tps: Option<f64>,
    /// Reason why the results are missing or incomplete.
    skipped: Option<String>,
}

fn main() {
    let arguments = Arguments::parse();
    if let Some(scale) = arguments.production.map(Scale) {
        let options =
            Options { early_failover: !arguments.await_lease, ..Options::shipped_timing() };
        machine::describe(&[]);
        let peers = arguments.patroni.then(quorate_bench::peer_programs);
        return quorate_bench::busy_outage::run(
            &arguments.cases,
            &options,
            scale,
            arguments.runs,
            peers.as_deref(),
        );
    }
    let chosen = |c: &&Case| {
        let is_named = arguments.cases.iter().any(|a| c.name.starts_with(a.as_str()));
        (is_named || arguments.cases.is_empty()) && !(c.load && arguments.no_load)
    };
    let cases: Vec<Case> = CASES.iter().filter(chosen).copied().collect();
    if arguments.list {
        cases.iter().for_each(|c| println!("{:<24}{}", c.name, c.text));
        return;
    }
    if cases.is_empty() {
        eprintln!("no such case; --list shows them");
        std::process::exit(2);
    }
    let mut results: Vec<(Case, CaseResults)> = Vec::new();
    for case in cases {
        log_progress(&format!("{}: {} runs", case.name, arguments.runs));
        let outcome = measure(case, &arguments);
        if let Some(reason) = &outcome.skipped {
            println!("{}: {reason}", case.name);
        }
        results.push((case, outcome));
    }
    print_results(&results, &arguments);
}

/// Measures one case. Each partition gets a new cluster, because a cluster deliberately reacts more
/// slowly to a second one within a minute.
fn measure(case: Case, arguments: &Arguments) -> CaseResults {
    if !case.fault.is_partition() {
        return measure_cluster(case, arguments);
    }
    let mut all = CaseResults::default();
    for seed in (arguments.seed..).take(arguments.runs) {
        let run = measure_cluster(case, &Arguments { runs: 1, seed, ..arguments.clone() });
        all.outages_ms.0.extend(run.outages_ms.0);
        all.failing_ms.0.extend(run.failing_ms.0);
        all.other_gaps += run.other_gaps;
        all.acknowledged += run.acknowledged;
        all.lost += run.lost;
        all.latency_ms = run.latency_ms;
        all.skipped = run.skipped.or(all.skipped);
    }
    all
}

/// Measures all runs on one cluster. Results gathered before a failure are kept.
fn measure_cluster(case: Case, arguments: &Arguments) -> CaseResults {
    let (sender, results) = mpsc::channel();
    let arguments = arguments.clone();
    let result = isolated(move || match (case.subject, case.fault) {
        (Subject::Baseline, _) => runtime().block_on(measure_baseline(case, &arguments, &sender)),
        (_, Cut | CutFromPeers) => {
            _ = PrivateNetwork::run(3, move |network| async move {
                let options = options(!arguments.await_lease);
                let cluster = Cluster::prepare_on(case.name, network, &options);
                raise_max_connections(&cluster);
                cluster.bring_up(&options).await;
                measure_product(case, &arguments, cluster, &sender).await;
            })
        }
        _ => runtime().block_on(async {
            let cluster = Cluster::start(case.name, &options(!arguments.await_lease)).await;
            measure_product(case, &arguments, cluster, &sender).await;
        }),
    });
    let mut outcome = results.try_iter().last().unwrap_or_else(|| CaseResults {
        skipped: Some("skipped: network namespaces or iptables are not permitted here".to_owned()),
        ..CaseResults::default()
    });
    if let Err(reason) = result {
        outcome.skipped = Some(format!("failed: {}", reason.lines().next().unwrap_or_default()));
    }
    outcome
}

/// Raises the limit on crash failovers, because one crash per run exceeds the default.
fn options(early: bool) -> Options {
    let cluster = vec!["crash_failovers_max = 1000".to_owned()];
    Options { cluster, early_failover: early, prepared: false, ..Options::shipped_timing() }
}

/// Makes room for the inserts that hang on a partitioned primary. If it ran out of connections, it
/// would turn clients away and so hide the hang.
fn raise_max_connections(cluster: &Cluster) {
    for node in &cluster.nodes {
        let text = std::fs::read_to_string(node.config()).expect("read the configuration file");
        let raised = text.replace("max_connections = 60", "max_connections = 250");
        assert_ne!(raised, text, "the configuration file sets max_connections");
        quorate_harness::write_file(&node.config(), &raised, 0o644);
    }
}

/// Duration of undisturbed writes before and after a fault.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

/// Minimum duration of a partition: the old primary's lease, plus the probe's timeout for an insert.
const PARTITION_DURATION: Duration = Duration::from_secs(5);

async fn measure_product(
    case: Case,
    arguments: &Arguments,
    cluster: Cluster,
    sender: &mpsc::Sender<CaseResults>,
) {
    let Subject::Product { leader_colocated } = case.subject else { return };
    quorate_bench::prepare(&cluster).await;
    if arguments.fast_login {
        cluster.superuser(cluster.primary().await.index).await.must(FAST_LOGIN_SQL).await;
    }
    let load = match case.load {
        true => Some(BackgroundLoad::start(&cluster.endpoints()).await),
        false => None,
    };
    let probe = WriteProbe::start(cluster.endpoints(), arguments.seed);
    probe.wait_for_writes(Instant::now(), STEP_TIMEOUT).await;
    let mut outcome = CaseResults::default();
    let _ = sender.send(outcome.clone());
    for run in 1..=arguments.runs {
        cluster.wait_healthy().await;
        pause_for(SETTLE_DELAY).await;
        let status = arrange_leader(&cluster, leader_colocated, case.fault).await;
        if outcome.latency_ms == 0.0 {
            outcome.latency_ms = probe.latencies().median();
        }
        let primary = cluster.node_of(&status.primary().expect("the cluster has a primary")).index;
        probe.wait_for_writes(Instant::now(), STEP_TIMEOUT).await;
        let started = Instant::now();
        inject_fault(&cluster, case.fault, primary).await;
        // Send no requests to the cluster here, so that the failover is undisturbed.
        probe.wait_for_writes(started + Duration::from_millis(200), HEAL_TIMEOUT).await;
        if case.fault.is_partition() {
            pause_for(PARTITION_DURATION.saturating_sub(started.elapsed())).await;
        }
        let repaired = Instant::now();
        repair_fault(&cluster, case.fault, primary);
        let healed = cluster.wait_healthy().await;
        pause_for(SETTLE_DELAY).await;
        let gap = probe.longest_gap(started).expect("the probe has acknowledged rows");
        let length = ms(gap.length());
        log_progress(&format!(
            "  {run}: {} ({} to {}, epoch {}, {:.0} ms after it began); recovered after {}",
            seconds(length),
            status.primary().unwrap_or_default(),
            healed.primary().unwrap_or_default(),
            healed.epoch(),
            ms(gap.from.saturating_duration_since(started)),
            seconds(quorate_bench::since_ms(started) - ms(SETTLE_DELAY)),
        ));
        outcome.outages_ms.0.push(length);
        outcome.failing_ms.0.push(ms(probe.failing_for(started..repaired)));
        outcome.other_gaps += gap.others;
        let _ = sender.send(outcome.clone());
    }
    cluster.wait_healthy().await;
    let primary = cluster.superuser(cluster.primary().await.index).await;
    if let Some(load) = load {
        outcome.tps = Some(load.stop(&primary).await);
    }
    let acknowledged = probe.stop().await;
    outcome.acknowledged = acknowledged.len();
    outcome.lost = probe::count_lost_rows(&acknowledged, &primary).await;
    let _ = sender.send(outcome);
}

/// Moves the primary to the Raft leader's node, or waits until Quorate has separated the two
/// automatically. A switchover is measured wherever the leader is.
async fn arrange_leader(cluster: &Cluster, leader_colocated: bool, fault: Fault) -> Status {
    let started = Instant::now();
    loop {
        let status = cluster.wait_healthy().await;
        let leader = status.raft_leader().unwrap_or_default();
        let member = cluster.nodes.iter().find(|n| n.name == leader).map(|n| n.member.clone());
        let is_colocated = member.is_some() && member == status.primary();
        if is_colocated == leader_colocated || fault == Switchover {
            return status;
        }
        assert!(
            started.elapsed() < 2 * HEAL_TIMEOUT,
            "could not move the Raft leader to the required node"
        );
        match member {
            Some(member) if leader_colocated => {
                let output = cluster.hactl(&["switchover", "--yes", "--to", &member]).await;
                if output.code != 0 {
                    log_progress(&format!("  switchover to {member}: {}", output.stderr.trim()));
                }
            }
            _ => pause_for(Duration::from_millis(300)).await,
        }
    }
}

async fn inject_fault(cluster: &Cluster, fault: Fault, primary: usize) {
    let node = &cluster.nodes[primary];
    match fault {
        Switchover => {
            let output = cluster.hactl(&["switchover", "--yes"]).await;
            assert_eq!(output.code, 0, "{}", output.stderr);
        }
        Postgres => node.tree().postmaster().signal(libc::SIGKILL),
        Node => node.kill_everything().await,
        Cut => drop_packets(cluster.network().namespace(primary)),
        CutFromPeers => cluster.network().cut_from_peers(primary),
    }
}

/// Silently drops all packets that enter or leave a network namespace.
fn drop_packets(namespace: std::os::fd::RawFd) {
    use std::os::unix::process::CommandExt;
    let rules = "iptables -w -A INPUT -i eth0 -j DROP && iptables -w -A OUTPUT -o eth0 -j DROP";
    let mut command = std::process::Command::new("sh");
    command.args(["-c", rules]);
    // SAFETY: setns is async-signal-safe, and the descriptor is open in the child.
    unsafe {
        command.pre_exec(move || match libc::setns(namespace, libc::CLONE_NEWNET) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        })
    };
    let output = command.output().expect("sh");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn repair_fault(cluster: &Cluster, fault: Fault, primary: usize) {
    match fault {
        Switchover | Postgres => {}
        Node => cluster.nodes[primary].start(),
        Cut | CutFromPeers => cluster.network().heal(primary),
    }
}

async fn measure_baseline(case: Case, arguments: &Arguments, sender: &mpsc::Sender<CaseResults>) {
    let mut baseline = BaselineCluster::start().await;
    if arguments.fast_login {
        baseline.superuser().await.must(FAST_LOGIN_SQL).await;
    }
    let load = match case.load {
        true => Some(BackgroundLoad::start(&baseline.endpoints()).await),
        false => None,
    };
    let probe = WriteProbe::start(baseline.endpoints(), arguments.seed);
    probe.wait_for_writes(Instant::now(), STEP_TIMEOUT).await;
    let mut outcome = CaseResults::default();
    for run in 1..=arguments.runs {
        pause_for(SETTLE_DELAY).await;
        if outcome.latency_ms == 0.0 {
            outcome.latency_ms = probe.latencies().median();
        }
        let timing = match case.fault {
            Postgres => baseline.crash().await,
            _ => baseline.switch_over().await,
        };
        probe.wait_for_writes(timing.started + Duration::from_millis(200), HEAL_TIMEOUT).await;
        let gap = probe.longest_gap(timing.started).expect("the probe has acknowledged rows");
        baseline.start_stopped().await;
        let (length, promote) = (ms(gap.length()), timing.promote_ms);
        log_progress(&format!(
            "  {run}: {}; to the first acknowledged commit {}, pg_promote() {promote:.0} ms",
            seconds(length),
            seconds(timing.to_write_ms),
        ));
        outcome.outages_ms.0.push(length);
        outcome.failing_ms.0.push(ms(probe.failing_for(timing.started..gap.to)));
        outcome.promote_ms.0.push(promote);
        outcome.to_write_ms.0.push(timing.to_write_ms);
        outcome.other_gaps += gap.others;
        let _ = sender.send(outcome.clone());
    }
    let primary = baseline.superuser().await;
    if let Some(load) = load {
        outcome.tps = Some(load.stop(&primary).await);
    }
    let acknowledged = probe.stop().await;
    outcome.acknowledged = acknowledged.len();
    outcome.lost = probe::count_lost_rows(&acknowledged, &primary).await;
    let _ = sender.send(outcome);
}

/// Prints the ratios of the medians of related cases, and returns them as JSON.
fn print_ratios(results: &[(Case, CaseResults)]) -> Vec<serde_json::Value> {
    let find = |name: &str| results.iter().find(|(case, _)| case.name == name);
    let mut table =
        Table::new("Ratios of medians, same client", &["", "outage", "inserts fail for"]);
    let mut records = Vec::new();
    for (name, reference) in RATIOS {
        let (Some((_, a)), Some((case, b))) = (find(name), find(reference)) else { continue };
        let outage = a.outages_ms.median() / b.outages_ms.median();
        let failing =
            case.fault.is_partition().then(|| a.failing_ms.median() / b.failing_ms.median());
        table.row(vec![
            format!("{name} / {reference}"),
            format!("{outage:.2}"),
            failing.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}")),
        ]);
        records.push(
            json!({ "case": name, "reference": reference, "outage": outage, "failing": failing }),
        );
    }
    if !records.is_empty() {
        table.print();
    }
    records
}

fn print_results(results: &[(Case, CaseResults)], arguments: &Arguments) {
    let columns = ["", "runs", "median", "max", "inserts fail for", "lost", "rows"];
    let mut table =
        Table::new("Write outage, as a client with fresh connections sees it", &columns);
    let mut records = Vec::new();
    for (case, outcome) in results {
        let outages = &outcome.outages_ms;
        table.row(vec![
            case.text.to_owned(),
            outages.count().to_string(),
            seconds(outages.median()),
            seconds(outages.max()),
            seconds(outcome.failing_ms.median()),
            outcome.lost.to_string(),
            outcome.acknowledged.to_string(),
        ]);
        records.push(json!({
            "case": case.name, "text": case.text, "outage_ms": outages.json(),
            "failing_ms": outcome.failing_ms.json(),
            "acknowledged": outcome.acknowledged, "lost": outcome.lost,
            "promote_ms": outcome.promote_ms.json(), "to_write_ms": outcome.to_write_ms.json(),
            "other_gaps_over_100_ms": outcome.other_gaps, "row_ms": outcome.latency_ms,
            "transactions_per_second": outcome.tps, "skipped": outcome.skipped,
        }));
    }
    table.print();
    let ratios = print_ratios(results);
    let columns = ["", "median", "max"];
    let mut parts = Table::new("Baseline: no Raft, no lease, no fence, no agent", &columns);
    for (case, outcome) in results.iter().filter(|(_, o)| o.promote_ms.count() > 0) {
        let name = case.text.trim_start_matches("baseline: ");
        for (what, series) in [
            ("to the first acknowledged commit", &outcome.to_write_ms),
            ("pg_promote() alone", &outcome.promote_ms),
        ] {
            let (median, max) = (seconds(series.median()), seconds(series.max()));
            parts.row(vec![format!("{name}: {what}"), median, max]);
        }
    }
    if results.iter().any(|(_, o)| o.promote_ms.count() > 0) {
        parts.print();
    }
    let mut more = Table::new(
        "Secondary metrics",
        &["", "insert latency", "other gaps > 0.1 s", "pgbench, outages included"],
    );
    for (case, outcome) in results {
        let tps = outcome.tps.map_or_else(|| "-".to_owned(), |t| format!("{t:.0} tps"));
        let row = format!("{:.1} ms", outcome.latency_ms);
        more.row(vec![case.text.to_owned(), row, outcome.other_gaps.to_string(), tps]);
    }
    more.print();
    let lost: usize = results.iter().map(|(_, o)| o.lost).sum();
    let rows: usize = results.iter().map(|(_, o)| o.acknowledged).sum();
    println!("\nLost acknowledged writes: {lost} of {rows}");
    for (case, outcome) in results {
        if let Some(reason) = &outcome.skipped {
            println!("{}: {reason}", case.text);
        }
    }
    let settings = [
        ("nodes", "3, each with controller and member, on one machine".to_owned()),
        ("lease", "ttl 3 s, renewal 0.5 s, Raft heartbeat 0.1 s, election 0.5 to 1 s".to_owned()),
        ("synchronous", "ANY 1 of 2 standbys".to_owned()),
        ("probe", "a row every 20 ms, fresh connection, connect_timeout 1 s, SCRAM".to_owned()),
        ("SCRAM iterations", if arguments.fast_login { "1" } else { "4096" }.to_owned()),
        ("load", format!("pgbench -c{}, scale {}", load::CLIENTS, load::SCALE)),
        ("seed", arguments.seed.to_string()),
    ];
    let machine = machine::describe(&settings);
    let json = json!({ "cases": records, "ratios": ratios, "lost": lost, "machine": machine });
    write_json("outage", &json);
}

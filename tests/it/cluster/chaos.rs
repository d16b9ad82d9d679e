//! Chaos test: overlapping faults of all kinds, drawn from a seed, after which the cluster must
//! heal.
//!
//! `make chaos` runs it for longer, adds a disk that fills up, and saves the results. A seed
//! reproduces the schedule, but real processes never behave exactly the same.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_harness::config::{AUTO_PORT, POOL_PORT, RW_PORT};
use quorate_harness::linearizability::{self, Call, CallOutcome, RegisterWorkload};
use quorate_harness::nemesis::{self, ActiveFault, Fault, Target};
use quorate_harness::{
    Cluster, Endpoint, HEAL_TIMEOUT, HangingDisk, ListWorkload, Mode, Node, Options,
    PrivateNetwork, Status, Writer, restored,
};

/// Interval for starting and ending faults and for restarting daemons.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// The timeline and artifacts of a run.
struct RunRecord<'a> {
    cluster: &'a Cluster,
    started: Instant,
    text: String,
    /// Output directory; `None` if no output was requested.
    dir: Option<PathBuf>,
    lists: ListWorkload,
    /// Fault kinds that have not been injected yet.
    unused_faults: Vec<Fault>,
}

impl RunRecord<'_> {
    fn log(&mut self, what: &str) {
        let line = format!("{:8.2} {what}", self.started.elapsed().as_secs_f32());
        eprintln!("{line}");
        let _ = writeln!(self.text, "{line}");
    }

    fn save(&self, name: &str, text: &str) {
        let Some(dir) = &self.dir else { return };
        std::fs::write(dir.join(name), text).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    }
}

impl Drop for RunRecord<'_> {
    /// Also writes the artifacts after a failure, when they are needed most.
    fn drop(&mut self) {
        let Some(dir) = &self.dir else { return };
        let verdict = if std::thread::panicking() { "FAILED" } else { "passed" };
        let _ = std::fs::write(dir.join("timeline.txt"), format!("{}{verdict}\n", self.text));
        let _ = std::fs::write(dir.join("history.edn"), self.lists.history());
        for node in &self.cluster.nodes {
            let _ = std::fs::copy(node.log_path(), dir.join(format!("{}.log", node.name)));
            let _ = std::fs::write(dir.join(format!("{}.log", node.member)), node.postgres_log());
        }
    }
}

/// Resolves the target of a fault from the current status. Falls back to the first node.
async fn resolve_target(cluster: &Cluster, target: Target) -> &Node {
    let status = match target {
        Target::Node(at) => return &cluster.nodes[at % cluster.nodes.len()],
        _ => cluster.status().await.filter(Status::is_from_leader),
    };
    let of = |status: Status| match target {
        Target::Leader => {
            cluster.nodes.iter().find(|n| Some(&n.name) == status.raft_leader().as_ref())
        }
        _ => cluster.nodes.iter().find(|n| Some(&n.member) == status.primary().as_ref()),
    };
    status.and_then(of).unwrap_or(&cluster.nodes[0])
}

async fn is_healthy(cluster: &Cluster) -> bool {
    cluster
        .status()
        .await
        .is_some_and(|status| status.unhealthy_reason(cluster.nodes.len()).is_none())
}

/// Restarts daemons that have exited, like a service manager, unless a fault keeps them down.
fn supervise(cluster: &Cluster, active: &[(Instant, ActiveFault)]) {
    for node in &cluster.nodes {
        let is_down = active.iter().any(|(_, fault)| fault.is_down && fault.node() == node.index);
        if !is_down && node.exit_status().is_some() {
            node.start();
        }
    }
}

/// Runs a fault schedule to its end. Faults that only a healthy cluster tolerates wait until it is
/// healthy.
async fn run(record: &mut RunRecord<'_>, steps: &[nemesis::Step], disks: &[Option<HangingDisk>]) {
    let cluster = record.cluster;
    let last = steps.last().map_or(Duration::ZERO, |step| step.at);
    let mut steps = steps.iter().peekable();
    let mut active: Vec<(Instant, ActiveFault)> = Vec::new();
    let mut waiting: Vec<&nemesis::Step> = Vec::new();
    // The schedule is delayed by the time that operator actions take.
    let mut delay = Duration::ZERO;
    while steps.peek().is_some() || !active.is_empty() || !waiting.is_empty() {
        let now = Instant::now();
        let (expired, rest) = active.into_iter().partition(|(until, _)| *until <= now);
        active = rest;
        for (_, fault) in expired {
            let node = fault.node();
            fault.end(cluster, disks).await;
            record.log(&format!("    {}: fault ended", cluster.nodes[node].name));
            if let Some(reason) = cluster.journal.find_split_brain() {
                panic!("split brain: {reason}");
            }
        }
        supervise(cluster, &active);
        let due = steps.next_if(|step| step.at + delay <= record.started.elapsed());
        let step = match due {
            Some(step) if step.fault.is_destructive() => {
                waiting.push(step);
                continue;
            }
            None if active.is_empty() && !waiting.is_empty() && is_healthy(cluster).await => {
                waiting.pop()
            }
            due => due,
        };
        let Some(step) = step else {
            assert!(
                record.started.elapsed() < last + delay + 2 * HEAL_TIMEOUT,
                "the cluster did not recover in time"
            );
            tokio::time::sleep(TICK_INTERVAL).await;
            continue;
        };
        let node = match step.fault {
            // Only the first node has a disk that supports faults.
            fault if fault.is_of_disk() => &cluster.nodes[0],
            Fault::CatalogLocked => resolve_target(cluster, Target::Primary).await,
            _ => resolve_target(cluster, step.target).await,
        };
        let is_hung = active.iter().any(|(_, fault)| fault.is_hung && fault.node() == node.index);
        let from = Instant::now();
        let injected = match is_hung {
            true => None,
            false => nemesis::inject(cluster, node, step.fault, step.choice, disks).await,
        };
        // Taking a catalog lock waits for logins, which the previous one may still block.
        if step.fault.is_destructive() || step.fault == Fault::CatalogLocked {
            delay += from.elapsed();
        }
        let note = injected.as_ref().map_or(Some("skipped"), |fault| fault.detail.as_deref());
        let note = note.map(|note| format!(" ({note})")).unwrap_or_default();
        record.log(&format!("{}: {}{note}", node.name, step.fault.text()));
        record.unused_faults.retain(|fault| injected.is_none() || *fault != step.fault);
        let injected = injected.filter(ActiveFault::needs_cleanup);
        active.extend(injected.map(|fault| (Instant::now() + step.duration, fault)));
    }
}

/// The faults that `QUORATE_CHAOS_FAULTS` names, or all of them.
fn selected_faults() -> Vec<Fault> {
    let names = std::env::var("QUORATE_CHAOS_FAULTS").unwrap_or_default();
    let parse = |name: &str| {
        let found = Fault::ALL.iter().copied().find(|fault| format!("{fault:?}") == name);
        found
            .unwrap_or_else(|| panic!("FAULTS: unknown fault {name}; choose from {:?}", Fault::ALL))
    };
    let selected: Vec<Fault> = names.split_whitespace().map(parse).collect();
    if selected.is_empty() { Fault::ALL.to_vec() } else { selected }
}

#[test]
fn cluster_recovers_from_random_faults() {
    let number = |name: &str| std::env::var(name).ok().and_then(|v| v.parse::<u64>().ok());
    let seed = number("QUORATE_CHAOS_SEED").unwrap_or(2);
    let seconds = number("QUORATE_CHAOS_SECONDS").unwrap_or(30);
    let dir = std::env::var_os("QUORATE_CHAOS_OUT").map(PathBuf::from);
    eprintln!("QUORATE_CHAOS_SEED={seed}");
    let nodes = number("QUORATE_CHAOS_NODES").unwrap_or(3) as usize;
    let released =
        std::env::var_os("QUORATE_CHAOS_RELEASED").map(|dir| PathBuf::from(dir).join("hanode"));
    // Every other long run has no early failover. Not every release supports it.
    let early = released.is_none() && (dir.is_none() || seed % 2 == 1);
    let is_requested = dir.is_some();
    let ran = PrivateNetwork::run(nodes, move |network| async move {
        // A long run also has backups and proxies, which the released version does not support.
        let repository = restored::repository_dir();
        let backup = restored::backup_section(repository.path(), 1);
        let is_long = dir.is_some() && released.is_none();
        let options = Options {
            cluster: vec!["crash_failovers_max = 1000".to_owned()],
            early_failover: early,
            member: if is_long { vec![backup.clone()] } else { Vec::new() },
            proxies: is_long,
            nodes,
            ..Options::shipped_timing()
        };
        let cluster = Cluster::prepare_on("chaos", network, &options);
        if dir.is_some() {
            nemesis::install_promotion_hook(&cluster);
        }
        // A disk that can fill up or hang. A short run uses only real disks.
        let image = cluster.dir().join("disk.image");
        let disk =
            dir.as_ref().and_then(|_| HangingDisk::mount(&image, &cluster.nodes[0].state_dir()));
        let disks = [disk, None, None];
        if dir.is_some() && !cluster.nodes.iter().all(|node| node.set_clock(0)) {
            quorate_testkit::skip_part!("clock faults need libfaketime");
        }
        cluster.nodes.iter().for_each(|node| node.install(released.clone()));
        cluster.bring_up(&options).await;
        let length = Duration::from_secs(seconds);
        let fits = |fault: &Fault| match fault {
            Fault::Upgraded => false,
            Fault::PromotionFails => dir.is_some(),
            // Controllers are not replaced during an upgrade.
            Fault::StoreDamaged => released.is_none(),
            // This fault would take up all of a short run.
            Fault::DiskLies | Fault::LargePacketsDropped => is_long,
            Fault::RepliesSlow | Fault::ReplicationBlocked | Fault::ControllerReverted => is_long,
            fault if fault.removes_a_witness() => is_long,
            // Not every release can fail over while a catalog is locked.
            Fault::CatalogLocked => is_long,
            // These faults would also affect tests running in parallel.
            Fault::ProcessorsBusy | Fault::DiskBusy => dir.is_some(),
            _ => true,
        };
        let faults: Vec<Fault> = selected_faults().into_iter().filter(fits).collect();
        let mut steps = nemesis::plan(seed, length, nodes, &faults);
        // Upgrade the first node at the start and the last at the end, so that both versions run
        // throughout.
        for node in (0..nodes).filter(|_| released.is_some()) {
            let (at, target) = (length * node as u32 / (nodes as u32 - 1), Target::Node(node));
            steps.push(nemesis::Step {
                at,
                target,
                fault: Fault::Upgraded,
                duration: Duration::ZERO,
                choice: 0,
            });
        }
        steps.sort_by_key(|step| step.at);
        let started = Instant::now();
        let lists = ListWorkload::start(&cluster, 3, seed).await;
        let mut record = RunRecord {
            cluster: &cluster,
            started,
            text: String::new(),
            dir,
            lists,
            unused_faults: faults,
        };
        let head = format!("seed {seed}, {seconds} s, early failover: {early}");
        record.save("schedule.txt", &format!("{head}\n{steps:#?}\n"));
        let mut writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        if is_long {
            let routes = [RW_PORT, POOL_PORT, AUTO_PORT].into_iter().zip(&cluster.nodes);
            let at = |(port, node): (u16, &Node)| Endpoint { host: node.host.clone(), port };
            let through =
                |route| Writer::start(Mode::Held, vec![at(route)], cluster.journal.clone());
            writers.extend(routes.map(through));
        }
        let register = RegisterWorkload::start(&cluster);

        run(&mut record, &steps, &disks).await;
        record.log(&format!("all faults ended; never injected: {:?}", record.unused_faults));
        // A daemon that the last fault told to stop may not have exited yet.
        let supervisor = async {
            loop {
                supervise(&cluster, &[]);
                tokio::time::sleep(TICK_INTERVAL).await;
            }
        };
        let heals = async {
            cluster.wait_for_rows(20).await;
            cluster.wait_healthy().await
        };
        let healthy = tokio::select! {
            healthy = heals => healthy,
            never = supervisor => never,
        };
        record.log(&format!("the cluster recovered in epoch {}", healthy.epoch()));
        record.lists.stop().await;
        let calls = register.stop().await;
        let written = linearizability::check_linearizable(&calls)
            .unwrap_or_else(|reason| panic!("API calls are not linearizable: {reason}"));
        record.log(&format!(
            "{} API calls are linearizable, including {written} writes",
            calls.len()
        ));
        let verdict = cluster.verify_rows(writers, started).await;
        let fit =
            record.lists.check(&cluster).await.unwrap_or_else(|reason| panic!("lists: {reason}"));
        record.log(&format!("{verdict:?}, lists: {fit:?}"));
        if is_long {
            restored::wait_for_archive(&cluster).await;
            restored::assert_restores_all_rows(&cluster, repository.path(), &backup).await;
            record.log("all acknowledged rows were restored from the backup");
        }
        let history = cluster.hactl(&["history", "-n", "10000"]).await;
        record.save("history.txt", &history.stdout);
    });
    assert!(ran || !is_requested, "chaos needs network namespaces and iptables: run it as root");
}

#[test]
fn checker_detects_non_linearizable_calls() {
    use CallOutcome::{Read, Refused, Unknown, Written};
    let now = Instant::now();
    let fit = |calls: &[(u64, CallOutcome, u64, u64)]| {
        let call = |&(second, answer, revision, value)| {
            let started = now + Duration::from_secs(second);
            Call { started, ended: started + TICK_INTERVAL, outcome: answer, revision, value }
        };
        linearizability::check_linearizable(&calls.iter().map(call).collect::<Vec<_>>()).is_ok()
    };
    assert!(fit(&[(1, Written, 2, 7), (2, Unknown, 3, 8), (3, Read, 2, 7), (4, Read, 4, 8)]));
    assert!(
        fit(&[(1, Written, 2, 7), (2, Written, 3, 8), (2, Read, 2, 7)]),
        "a read concurrent with a write"
    );
    assert!(!fit(&[(1, Written, 2, 7), (2, Written, 3, 8), (3, Read, 2, 7)]), "a stale read");
    assert!(!fit(&[(1, Written, 2, 7), (2, Written, 3, 8), (3, Read, 4, 7)]), "a lost write");
    assert!(!fit(&[(1, Written, 2, 7), (1, Written, 2, 8)]), "two writes of the same revision");
    assert!(!fit(&[(1, Refused, 2, 7), (2, Read, 2, 7)]), "a refused write that took effect");
    assert!(!fit(&[(1, Read, 2, 7), (2, Unknown, 2, 7)]), "a value read before it was written");
}

//! Chaos test: overlapping faults of all kinds, drawn from a seed, after which the cluster must
//! heal.
//!
//! `make chaos` runs it for longer, adds a disk that fills up, and saves the results. A seed
//! reproduces the schedule, but real processes never behave exactly the same.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_harness::config::{AUTO_PORT, POOL_PORT, RW_PORT};
use quorate_harness::nemesis::{self, Fault, Struck, Target};
use quorate_harness::register::{self, Answer, Call, Register};
use quorate_harness::{
    Cluster, Endpoint, HEAL, HangingDisk, Lists, Mode, Node, Options, PrivateNetwork, Status,
    Writer, restored,
};

/// Interval for starting and ending faults and for restarting daemons.
const TICK: Duration = Duration::from_millis(50);

/// The timeline and artifacts of a run.
struct Record<'a> {
    cluster: &'a Cluster,
    begun: Instant,
    text: String,
    /// Output directory; `None` if no output was requested.
    dir: Option<PathBuf>,
    lists: Lists,
    /// Fault kinds that have not been injected yet.
    spared: Vec<Fault>,
}

impl Record<'_> {
    fn say(&mut self, what: &str) {
        let line = format!("{:8.2} {what}", self.begun.elapsed().as_secs_f32());
        eprintln!("{line}");
        let _ = writeln!(self.text, "{line}");
    }

    fn keep(&self, name: &str, text: &str) {
        let Some(dir) = &self.dir else { return };
        std::fs::write(dir.join(name), text).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    }
}

impl Drop for Record<'_> {
    /// Also writes the artifacts after a failure, when they are needed most.
    fn drop(&mut self) {
        let Some(dir) = &self.dir else { return };
        let verdict = if std::thread::panicking() { "FAILED" } else { "passed" };
        let _ = std::fs::write(dir.join("timeline.txt"), format!("{}{verdict}\n", self.text));
        let _ = std::fs::write(dir.join("history.edn"), self.lists.history());
        for node in &self.cluster.nodes {
            let _ = std::fs::copy(node.log(), dir.join(format!("{}.log", node.name)));
            let _ = std::fs::write(dir.join(format!("{}.log", node.member)), node.postgres_log());
        }
    }
}

/// Resolves the target of a fault from the current status. Falls back to the first node.
async fn whom(cluster: &Cluster, target: Target) -> &Node {
    let status = match target {
        Target::Node(at) => return &cluster.nodes[at % cluster.nodes.len()],
        _ => cluster.status().await.filter(Status::is_leaders),
    };
    let of = |status: Status| match target {
        Target::Leader => {
            cluster.nodes.iter().find(|n| Some(&n.name) == status.raft_leader().as_ref())
        }
        _ => cluster.nodes.iter().find(|n| Some(&n.member) == status.primary().as_ref()),
    };
    status.and_then(of).unwrap_or(&cluster.nodes[0])
}

async fn is_whole(cluster: &Cluster) -> bool {
    cluster.status().await.is_some_and(|status| status.unhealthy(cluster.nodes.len()).is_none())
}

/// Restarts daemons that have exited, like a service manager, unless a fault keeps them down.
fn supervise(cluster: &Cluster, struck: &[(Instant, Struck)]) {
    for node in &cluster.nodes {
        let is_down = struck.iter().any(|(_, fault)| fault.is_down && fault.node() == node.index);
        if !is_down && node.ended().is_some() {
            node.start();
        }
    }
}

/// Runs a fault schedule to its end. Faults that only a healthy cluster tolerates wait until it is
/// healthy.
async fn run(record: &mut Record<'_>, steps: &[nemesis::Step], disks: &[Option<HangingDisk>]) {
    let cluster = record.cluster;
    let last = steps.last().map_or(Duration::ZERO, |step| step.at);
    let mut steps = steps.iter().peekable();
    let mut struck: Vec<(Instant, Struck)> = Vec::new();
    let mut waiting: Vec<&nemesis::Step> = Vec::new();
    // The schedule is delayed by the time that operator actions take.
    let mut late = Duration::ZERO;
    while steps.peek().is_some() || !struck.is_empty() || !waiting.is_empty() {
        let now = Instant::now();
        let (over, rest) = struck.into_iter().partition(|(until, _)| *until <= now);
        struck = rest;
        for (_, fault) in over {
            let node = fault.node();
            fault.end(cluster, disks).await;
            record.say(&format!("    {} goes on", cluster.nodes[node].name));
            if let Some(why) = cluster.journal.second_writer() {
                panic!("two writers: {why}");
            }
        }
        supervise(cluster, &struck);
        let due = steps.next_if(|step| step.at + late <= record.begun.elapsed());
        let step = match due {
            Some(step) if step.fault.is_grave() => {
                waiting.push(step);
                continue;
            }
            None if struck.is_empty() && !waiting.is_empty() && is_whole(cluster).await => {
                waiting.pop()
            }
            due => due,
        };
        let Some(step) = step else {
            assert!(record.begun.elapsed() < last + late + 2 * HEAL, "it does not heal");
            tokio::time::sleep(TICK).await;
            continue;
        };
        let node = match step.fault {
            // Only the first node has a disk that supports faults.
            fault if fault.is_of_disk() => &cluster.nodes[0],
            _ => whom(cluster, step.target).await,
        };
        let is_hung = struck.iter().any(|(_, fault)| fault.is_hung && fault.node() == node.index);
        let from = Instant::now();
        let begun = match is_hung {
            true => None,
            false => nemesis::strike(cluster, node, step.fault, step.choice, disks).await,
        };
        if step.fault.is_grave() {
            late += from.elapsed();
        }
        let not = if begun.is_some() { "" } else { " (not now)" };
        record.say(&format!("{}: {}{not}", node.name, step.fault.text()));
        record.spared.retain(|fault| begun.is_none() || *fault != step.fault);
        let begun = begun.filter(Struck::lasts);
        struck.extend(begun.map(|fault| (Instant::now() + step.lasts, fault)));
    }
}

/// The faults that `QUORATE_CHAOS_FAULTS` names, or all of them.
fn selected_faults() -> Vec<Fault> {
    let names = std::env::var("QUORATE_CHAOS_FAULTS").unwrap_or_default();
    let parse = |name: &str| {
        let found = Fault::ALL.iter().copied().find(|fault| format!("{fault:?}") == name);
        found.unwrap_or_else(|| panic!("FAULTS: unknown fault {name}; choose of {:?}", Fault::ALL))
    };
    let selected: Vec<Fault> = names.split_whitespace().map(parse).collect();
    if selected.is_empty() { Fault::ALL.to_vec() } else { selected }
}

#[test]
fn it_survives_and_heals() {
    let number = |name: &str| std::env::var(name).ok().and_then(|v| v.parse::<u64>().ok());
    let seed = number("QUORATE_CHAOS_SEED").unwrap_or(2);
    let seconds = number("QUORATE_CHAOS_SECONDS").unwrap_or(30);
    let dir = std::env::var_os("QUORATE_CHAOS_OUT").map(PathBuf::from);
    eprintln!("QUORATE_CHAOS_SEED={seed}");
    let nodes = number("QUORATE_CHAOS_NODES").unwrap_or(3) as usize;
    let released =
        std::env::var_os("QUORATE_CHAOS_RELEASED").map(|dir| PathBuf::from(dir).join("hanode"));
    // Enable early failover in every other long run. The released version does not support it.
    let early = dir.is_some() && released.is_none() && seed % 2 == 1;
    let is_asked_for = dir.is_some();
    let ran = PrivateNetwork::run(nodes, move |network| async move {
        // A long run also has backups and proxies, which the released version does not support.
        let site = restored::place();
        let backup = restored::section(site.path(), 1);
        let is_long = dir.is_some() && released.is_none();
        let mut keys = vec!["crash_failovers_max = 1000".to_owned()];
        keys.extend(early.then(|| "early_takeover = true".to_owned()));
        let options = Options {
            cluster: keys,
            member: if is_long { vec![backup.clone()] } else { Vec::new() },
            proxies: is_long,
            nodes,
            ..Options::default()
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
            Fault::DiskLies => is_long,
            Fault::RepliesSlow | Fault::ReplicationBlocked | Fault::ControllerReverted => is_long,
            fault if fault.removes_a_witness() => is_long,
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
                lasts: Duration::ZERO,
                choice: 0,
            });
        }
        steps.sort_by_key(|step| step.at);
        let begun = Instant::now();
        let lists = Lists::start(&cluster, 3, seed).await;
        let mut record =
            Record { cluster: &cluster, begun, text: String::new(), dir, lists, spared: faults };
        let head = format!("seed {seed}, {seconds} s, early takeovers: {early}");
        record.keep("schedule.txt", &format!("{head}\n{steps:#?}\n"));
        let mut writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        if is_long {
            let ways = [RW_PORT, POOL_PORT, AUTO_PORT].into_iter().zip(&cluster.nodes);
            let at = |(port, node): (u16, &Node)| Endpoint { host: node.host.clone(), port };
            let through = |way| Writer::start(Mode::Held, vec![at(way)], cluster.journal.clone());
            writers.extend(ways.map(through));
        }
        let register = Register::start(&cluster);

        run(&mut record, &steps, &disks).await;
        record.say(&format!("the faults end; these never struck: {:?}", record.spared));
        // A daemon that the last fault told to stop may not have exited yet.
        let supervisor = async {
            loop {
                supervise(&cluster, &[]);
                tokio::time::sleep(TICK).await;
            }
        };
        let heals = async {
            cluster.rows_flow(20).await;
            cluster.healed().await
        };
        let whole = tokio::select! {
            whole = heals => whole,
            never = supervisor => never,
        };
        record.say(&format!("it has healed, in epoch {}", whole.epoch()));
        record.lists.stop().await;
        let calls = register.stop().await;
        let written = register::judge(&calls).unwrap_or_else(|why| panic!("the API: {why}"));
        record.say(&format!(
            "{} calls of the API are linearizable, {written} changes among them",
            calls.len()
        ));
        let verdict = cluster.judge(writers, begun).await;
        let fit = record.lists.judge(&cluster).await.unwrap_or_else(|why| panic!("lists: {why}"));
        record.say(&format!("{verdict:?}, lists: {fit:?}"));
        if is_long {
            restored::is_sent(&cluster).await;
            restored::has_all_rows(&cluster, site.path(), &backup).await;
            record.say("all of it can be restored");
        }
        let told = cluster.hactl(&["history", "-n", "10000"]).await;
        record.keep("history.txt", &told.stdout);
    });
    assert!(ran || !is_asked_for, "chaos needs network namespaces and iptables: run it as root");
}

#[test]
fn calls_that_fit_no_order_are_found() {
    use Answer::{Read, Refused, Unknown, Written};
    let now = Instant::now();
    let fit = |calls: &[(u64, Answer, u64, u64)]| {
        let call = |&(second, answer, revision, value)| {
            let begun = now + Duration::from_secs(second);
            Call { begun, ended: begun + TICK, answer, revision, value }
        };
        register::judge(&calls.iter().map(call).collect::<Vec<_>>()).is_ok()
    };
    assert!(fit(&[(1, Written, 2, 7), (2, Unknown, 3, 8), (3, Read, 2, 7), (4, Read, 4, 8)]));
    assert!(fit(&[(1, Written, 2, 7), (2, Written, 3, 8), (2, Read, 2, 7)]), "at the same time");
    assert!(!fit(&[(1, Written, 2, 7), (2, Written, 3, 8), (3, Read, 2, 7)]), "a stale read");
    assert!(!fit(&[(1, Written, 2, 7), (2, Written, 3, 8), (3, Read, 4, 7)]), "a lost write");
    assert!(!fit(&[(1, Written, 2, 7), (1, Written, 2, 8)]), "two have won");
    assert!(!fit(&[(1, Refused, 2, 7), (2, Read, 2, 7)]), "a refusal with an effect");
    assert!(!fit(&[(1, Read, 2, 7), (2, Unknown, 2, 7)]), "read before it was written");
}

//! Starts and ends each kind of fault.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::catalog_lock::{CATALOGS, lock_catalog, streaming_standbys};
use super::{FailingPromotion, Fault, degraded, replay, witnesses};
use crate::address::{API_PORT, SQL_PORT};
use crate::client::{self, Conn};
use crate::cluster::Cluster;
use crate::disk::{HangingDisk, SlowDiskGuard};
use crate::latency::DelayedLink;
use crate::net::PrivateNetwork;
use crate::node::Node;
use crate::operator;
use crate::process::Proc;
use crate::tree::Tree;

/// Timeout for an action that a degraded cluster may never complete.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Length of each up and down phase of a flapping link.
const FLAP_INTERVAL: Duration = Duration::from_millis(700);

/// Clock offsets in seconds.
const CLOCK_OFFSETS_SECS: [i64; 6] = [-86_400, -3_600, -7, 7, 3_600, 86_400];

/// A fault that is in effect.
pub struct ActiveFault {
    node: usize,
    /// Whether the daemon stays down until the fault ends.
    pub is_down: bool,
    /// The variant that the seed chose, for the timeline.
    pub detail: Option<String>,
    frozen: Vec<Proc>,
    programs: Vec<Child>,
    held: Vec<Conn>,
    /// Nodes with network rules to remove.
    cut: Vec<usize>,
    is_full: bool,
    /// Whether the node's disk is frozen. Its processes can then be neither stopped nor started.
    pub is_hung: bool,
    slow: Option<SlowDiskGuard>,
    is_clock_set: bool,
    line: Option<DelayedLink>,
    flaps: Option<tokio::task::JoinHandle<()>>,
    is_paused: bool,
    promotion: Option<FailingPromotion>,
    slow_replay: Option<replay::SlowReplay>,
}

impl ActiveFault {
    fn new(node: &Node) -> ActiveFault {
        ActiveFault {
            node: node.index,
            is_down: false,
            detail: None,
            frozen: Vec::new(),
            programs: Vec::new(),
            held: Vec::new(),
            cut: Vec::new(),
            is_full: false,
            is_hung: false,
            slow: None,
            is_clock_set: false,
            line: None,
            flaps: None,
            is_paused: false,
            promotion: None,
            slow_replay: None,
        }
    }

    /// Returns the index of the affected node.
    pub fn node(&self) -> usize {
        self.node
    }

    /// Checks whether anything has to be undone.
    pub fn needs_cleanup(&self) -> bool {
        let disk = self.is_full || self.is_hung || self.slow_replay.is_some();
        let person = self.promotion.is_some() || self.is_paused || self.is_clock_set;
        let network = !self.cut.is_empty() || self.line.is_some();
        let others = self.is_down || network || disk || person;
        others || !(self.frozen.is_empty() && self.programs.is_empty() && self.held.is_empty())
    }

    /// Ends the fault. The caller must restart a daemon that was kept down.
    pub async fn end(self, cluster: &Cluster, disks: &[Option<HangingDisk>]) {
        drop(self.line);
        drop(self.promotion);
        drop(self.slow_replay);
        if let Some(flaps) = self.flaps {
            flaps.abort();
        }
        self.cut.iter().for_each(|node| cluster.network().heal(*node));
        if let Some(Some(disk)) = disks.get(self.node) {
            // A slow disk thaws when its guard is dropped.
            if self.is_hung && self.slow.is_none() {
                disk.thaw();
            }
            if self.is_full {
                disk.remove_ballast();
            }
        }
        for process in self.frozen {
            process.thaw();
        }
        for mut program in self.programs {
            let _ = program.kill();
            let _ = program.wait();
        }
        if self.is_clock_set {
            cluster.nodes[self.node].set_clock(0);
        }
        if self.is_paused {
            let _ = cluster.hactl(&["--timeout", "5s", "resume"]).await;
        }
    }
}

/// Starts `fault` on `node`. Returns `None` if that is not possible now.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
pub async fn inject(
    cluster: &Cluster,
    node: &Node,
    fault: Fault,
    choice: u64,
    disks: &[Option<HangingDisk>],
) -> Option<ActiveFault> {
    let mut active = ActiveFault::new(node);
    let runs = node.exit_status().is_none();
    let tree = node.find_tree();
    match fault {
        Fault::PostmasterKilled => signal(tree, &["postgres -D"], libc::SIGKILL)?,
        Fault::PostmasterInterrupted => signal(tree, &["postgres -D"], libc::SIGINT)?,
        Fault::BackendKilled => signal(tree, &[": app "], libc::SIGKILL)?,
        Fault::WalsenderKilled => signal(tree, &[": walsender "], libc::SIGKILL)?,
        Fault::WalreceiverKilled => signal(tree, &[": walreceiver"], libc::SIGKILL)?,
        Fault::StartupKilled => signal(tree, &[": startup "], libc::SIGKILL)?,
        Fault::CheckpointerKilled => signal(tree, &[": checkpointer"], libc::SIGKILL)?,
        Fault::AnyKilled => any(&tree?, choice)?.signal(libc::SIGKILL),
        Fault::GuardKilled => tree?.guard.signal(libc::SIGKILL),
        Fault::InitKilled => tree?.init.signal(libc::SIGKILL),
        Fault::DaemonKilled | Fault::DaemonGone if runs => {
            node.daemon().signal(libc::SIGKILL);
            active.is_down = fault == Fault::DaemonGone;
        }
        Fault::DaemonRestarted if runs => node.daemon().signal(libc::SIGTERM),
        Fault::PowerLost if runs => {
            node.kill_everything().await;
            active.is_down = true;
        }
        Fault::NodeStopped if runs => {
            let config = node.config();
            let mut stop = node.hanode(&["stop", "--config", config.to_str()?]);
            stop.stdout(Stdio::null()).stderr(Stdio::null());
            active.programs.push(stop.spawn().ok()?);
            active.is_down = true;
        }
        Fault::PostmasterFrozen => {
            active.frozen = freeze(processes_titled(&tree?, &["postgres -D"])).await?
        }
        Fault::WalsendersFrozen => {
            active.frozen = freeze(processes_titled(&tree?, &[": walsender "])).await?
        }
        Fault::WalreceiverFrozen => {
            active.frozen = freeze(processes_titled(&tree?, &[": walreceiver"])).await?
        }
        Fault::StartupFrozen => {
            active.frozen = freeze(processes_titled(&tree?, &[": startup "])).await?
        }
        Fault::CheckpointerFrozen => {
            active.frozen = freeze(processes_titled(&tree?, &[": checkpointer"])).await?;
        }
        Fault::AnyFrozen => active.frozen = freeze(vec![any(&tree?, choice)?]).await?,
        Fault::PostgresFrozen => active.frozen = freeze(postgres_processes(&tree?)).await?,
        Fault::GuardFrozen => active.frozen = freeze(vec![tree?.guard]).await?,
        Fault::DaemonFrozen if runs => active.frozen = freeze(vec![node.daemon()]).await?,
        Fault::NodeFrozen if runs => {
            let mut all = vec![node.daemon()];
            if let Some(tree) = tree {
                all.push(tree.guard);
                all.extend(postgres_processes(&tree));
            }
            active.frozen = freeze(all).await?;
        }
        Fault::DaemonKilled
        | Fault::DaemonGone
        | Fault::DaemonRestarted
        | Fault::PowerLost
        | Fault::NodeStopped
        | Fault::DaemonFrozen
        | Fault::NodeFrozen => return None,
        Fault::Flapping => {
            active.cut = vec![node.index];
            active.flaps = Some(flap(cluster, node.index));
        }
        Fault::Unplugged
        | Fault::CutFromPeers
        | Fault::LinkCut
        | Fault::Mute
        | Fault::Deaf
        | Fault::Lossy
        | Fault::ControlCut
        | Fault::ReplicationCut
        | Fault::ConnectionsReset => {
            active.cut = vec![node.index];
            if cut(cluster.network(), node.index, fault, choice).is_err() {
                cluster.network().heal(node.index);
                return None;
            }
        }
        Fault::Split | Fault::Ring => active.cut = partition(cluster.network(), node.index, fault)?,
        Fault::Slow => {
            let delay = Duration::from_millis(1 + choice % 80);
            active.line = Some(DelayedLink::install(node.index, delay, delay / 2).ok()?);
        }
        Fault::RepliesSlow => {
            let delay = Duration::from_millis(225);
            active.line = Some(DelayedLink::install(node.index, delay, Duration::ZERO).ok()?);
        }
        Fault::ReplicationBlocked => degraded::block_replication(cluster).await,
        Fault::LargePacketsDropped => degraded::drop_large_packets(cluster).await,
        Fault::ReplaySlow => active.slow_replay = Some(replay::slow_down(cluster, node).await?),
        Fault::ReplayConflict => active.held.push(replay::hold_up(cluster, node).await?),
        Fault::ControllerReverted => degraded::revert_controller(cluster, choice).await?,
        Fault::ProcessorsBusy => {
            let busy = || shell("while :; do :; done", cluster);
            active.programs = (0..4).filter_map(|_| busy()).collect();
        }
        Fault::DiskBusy => {
            // Use `exec`, so that killing the one PID stops the load.
            let text = "exec python3 -c 'import os\nwhile True:\n f = open(\"busy\", \"wb\")\n \
                        f.write(bytes(16 << 20)); f.flush(); os.fsync(f.fileno())'";
            active.programs = shell(text, cluster).into_iter().collect();
        }
        Fault::DiskFull => {
            disks.get(node.index)?.as_ref()?.fill();
            active.is_full = true;
        }
        Fault::DiskHangs => {
            disks.get(node.index)?.as_ref()?.freeze();
            active.is_hung = true;
        }
        Fault::DiskSlow => {
            let delay = Duration::from_millis(50 + choice % 400);
            active.slow = Some(disks.get(node.index)?.as_ref()?.stutter(delay));
            active.is_hung = true;
        }
        Fault::DiskLies => lose_synced_wal(cluster, choice).await?,
        Fault::WalDamaged => witnesses::damage_acknowledged_wal(cluster).await?,
        Fault::MemberReverted => witnesses::revert_member(cluster).await?,
        Fault::StandbyCloned => witnesses::clone_standby(cluster).await?,
        Fault::ClockSet => {
            let offset = CLOCK_OFFSETS_SECS[choice as usize % CLOCK_OFFSETS_SECS.len()];
            active.is_clock_set = node.has_clock() && node.set_clock(offset);
            active.is_clock_set.then_some(())?;
        }
        Fault::StoreDamaged => {
            node.kill_everything().await;
            damage(&node.state_dir().join("raft"), choice)?;
            // The node may or may not read the damaged bytes. It must do no harm in either case.
            node.start();
            tokio::time::sleep(ATTEMPT_TIMEOUT).await;
            node.kill_everything().await;
            operator::replace_controller(cluster, node).await;
        }
        Fault::DataLost => {
            // Kill first, because PostgreSQL would keep using the unlinked files.
            node.kill_everything().await;
            // A rewind or clone may still be writing, and a partial removal is another fault.
            crate::poll_until("the data directory is removed", crate::STEP_TIMEOUT, || {
                let _ = std::fs::remove_dir_all(node.data_dir());
                let entries = std::fs::read_dir(node.data_dir());
                entries.into_iter().flatten().next().is_none().then_some(())
            })
            .await;
        }
        Fault::ConnectionsTaken => active.held = exhaust_connections(node).await,
        Fault::SessionsEnded => {
            let all = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                       WHERE pid <> pg_backend_pid()";
            run_as_superuser(node, all).await?;
        }
        Fault::TableLocked => {
            let lock = "BEGIN; LOCK TABLE q_rows IN SHARE MODE";
            active.held.push(run_as_superuser(node, lock).await?);
        }
        Fault::CatalogLocked => active = lose_primary_with_lock(cluster, node, choice).await?,
        Fault::SlotsDropped => {
            let all = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
                       WHERE NOT active";
            run_as_superuser(node, all).await?;
        }
        Fault::PromotedByHand => drop(run_as_superuser(node, "SELECT pg_promote(false)").await?),
        Fault::PromotionFails => {
            let primary = cluster.node_of(&cluster.status().await?.primary()?);
            let standby = match node.index == primary.index {
                true => cluster.member_nodes().iter().find(|other| other.index != node.index)?,
                false => node,
            };
            active.promotion = Some(FailingPromotion::new(cluster, standby));
            signal(primary.find_tree(), &["postgres -D"], libc::SIGKILL)?;
        }
        Fault::Switchover => {
            try_hactl(cluster, &["switchover", "--to", &node.member, "--yes"]).await
        }
        Fault::Failover => try_hactl(cluster, &["failover", "--yes", "--no-wait"]).await,
        Fault::MemberRestarted => {
            try_hactl(cluster, &["restart", &node.member, "--yes", "--no-wait"]).await;
        }
        Fault::AllRestarted => {
            try_hactl(cluster, &["restart", "--rolling", "--yes", "--no-wait"]).await
        }
        Fault::Reloaded => try_hactl(cluster, &["reload"]).await,
        Fault::SettingChanged => {
            let setting = format!("parameters.work_mem={}MB", 1 + choice % 16);
            try_hactl(cluster, &["config", "set", &setting, "--yes"]).await;
        }
        Fault::Paused => {
            try_hactl(cluster, &["pause", "--for", "1m", "--yes"]).await;
            active.is_paused = true;
        }
        Fault::Upgraded => {
            node.install(None);
            if runs {
                node.daemon().signal(libc::SIGTERM);
            }
        }
        Fault::CopiedAnew => {
            try_hactl(cluster, &["reinit", &node.member, "--yes", "--no-wait"]).await;
        }
    }
    Some(active)
}

/// Returns the processes whose title contains one of `words`.
pub(super) fn processes_titled(tree: &Tree, words: &[&str]) -> Vec<Proc> {
    let named = |p: &Proc| {
        let title = p.title();
        words.iter().any(|word| title.contains(word))
    };
    tree.processes().into_iter().filter(named).collect()
}

/// Returns all processes of the tree except init, which ignores signals.
fn postgres_processes(tree: &Tree) -> Vec<Proc> {
    tree.processes().into_iter().filter(|p| *p != tree.init).collect()
}

fn any(tree: &Tree, choice: u64) -> Option<Proc> {
    let all = postgres_processes(tree);
    all.get(choice as usize % all.len().max(1)).copied()
}

fn signal(tree: Option<Tree>, words: &[&str], signal: i32) -> Option<()> {
    processes_titled(&tree?, words).first()?.signal(signal);
    Some(())
}

async fn freeze(processes: Vec<Proc>) -> Option<Vec<Proc>> {
    for process in &processes {
        process.freeze().await;
    }
    (!processes.is_empty()).then_some(processes)
}

/// Applies a network fault to node `i`. Fails if the kernel does not support the rule.
fn cut(network: &PrivateNetwork, i: usize, fault: Fault, choice: u64) -> Result<(), String> {
    let peers: Vec<usize> = (0..network.count()).filter(|p| *p != i).collect();
    let for_each = |rule: &dyn Fn(&str) -> String| {
        peers.iter().try_for_each(|p| network.filter(i, &rule(&PrivateNetwork::host(*p))))
    };
    match fault {
        Fault::Unplugged => network.unplug(i),
        Fault::CutFromPeers => network.cut_from_peers(i),
        Fault::LinkCut => network.cut(i, peers[choice as usize % peers.len()]),
        Fault::Mute => for_each(&|peer| format!("-A OUTPUT -d {peer} -j DROP"))?,
        Fault::Deaf => for_each(&|peer| format!("-A INPUT -s {peer} -j DROP"))?,
        Fault::ControlCut => {
            for_each(&|peer| format!("-A INPUT -s {peer} -p tcp --dport {API_PORT} -j DROP"))?;
        }
        Fault::ReplicationCut => {
            for_each(&|peer| format!("-A INPUT -s {peer} -p tcp --dport {SQL_PORT} -j DROP"))?;
        }
        Fault::Lossy => {
            network.filter(i, "-A INPUT -m statistic --mode random --probability 0.2 -j DROP")?;
        }
        _ => {
            let reset = "-j REJECT --reject-with tcp-reset";
            network.filter(i, &format!("-A INPUT -p tcp --dport {SQL_PORT} {reset}"))?;
        }
    }
    Ok(())
}

/// Partitions the network relative to node `i` and returns the affected nodes. Needs more than
/// three nodes: with three it would isolate one node or none.
fn partition(network: &PrivateNetwork, i: usize, fault: Fault) -> Option<Vec<usize>> {
    let count = network.count();
    (count > 3).then_some(())?;
    let is_cut = |a: usize, b: usize| match fault {
        Fault::Ring => b - a != 1 && b - a != count - 1,
        _ => (a < 2) != (b < 2),
    };
    for a in 0..count {
        for b in (a + 1..count).filter(|b| is_cut(a, *b)) {
            network.cut((i + a) % count, (i + b) % count);
        }
    }
    Some((0..count).collect())
}

/// Restarts a standby with the data it had a moment earlier. A commit that is on no other disk
/// cannot be saved, so no other fault starts until the standby has caught up.
async fn lose_synced_wal(cluster: &Cluster, choice: u64) -> Option<()> {
    let standbys = cluster.standbys().await;
    let node = standbys.get(choice as usize % standbys.len().max(1))?;
    let (data, earlier) = (node.data_dir(), node.data_dir().with_extension("earlier"));
    let frozen = freeze(postgres_processes(&node.find_tree()?)).await?;
    let copied = Command::new("cp").arg("-a").args([&data, &earlier]).status();
    frozen.iter().for_each(|process| process.thaw());
    let is_copied = copied.is_ok_and(|status| status.success());
    if is_copied {
        cluster.wait_for_rows(20).await;
        node.kill_everything().await;
        std::fs::remove_dir_all(&data).expect("remove the data directory");
        std::fs::rename(&earlier, &data).expect("restore the earlier data directory");
        node.start();
        cluster.wait_healthy().await;
        cluster.wait_for_rows(20).await;
    }
    let _ = std::fs::remove_dir_all(&earlier);
    is_copied.then_some(())
}

/// Kills the primary's postmaster or its whole node, once the standbys that stream have replayed a
/// catalog lock.
async fn lose_primary_with_lock(
    cluster: &Cluster,
    primary: &Node,
    choice: u64,
) -> Option<ActiveFault> {
    // The status can still name a primary that was just killed.
    primary.find_tree()?;
    let standbys = streaming_standbys(cluster, primary).await?;
    let catalog = CATALOGS[(choice >> 1) as usize % CATALOGS.len()];
    let lock = lock_catalog(cluster, primary, &standbys, catalog);
    let session = tokio::time::timeout(ATTEMPT_TIMEOUT, lock).await.ok()?.ok()?;
    let mut active = ActiveFault::new(primary);
    // The session must outlast the server, or the standbys would replay its rollback.
    active.held.push(session);
    let loss = if choice & 1 == 0 {
        signal(primary.find_tree(), &["postgres -D"], libc::SIGKILL)?;
        Fault::PostmasterKilled
    } else {
        primary.kill_everything().await;
        active.is_down = true;
        Fault::PowerLost
    };
    active.detail = Some(format!("{catalog}, {}", loss.text()));
    Some(active)
}

/// Spawns a task that toggles the node's link until aborted.
fn flap(cluster: &Cluster, i: usize) -> tokio::task::JoinHandle<()> {
    let switch = cluster.network().switch(i);
    tokio::spawn(async move {
        for on in [false, true].into_iter().cycle() {
            switch(on);
            tokio::time::sleep(FLAP_INTERVAL).await;
        }
    })
}

/// Inverts up to 64 bytes in one non-empty file of the store, like a failing disk.
fn damage(store: &Path, choice: u64) -> Option<()> {
    let entries = std::fs::read_dir(store).ok()?.flatten();
    let mut files: Vec<_> = entries.map(|e| e.path()).collect();
    files.retain(|path| path.metadata().is_ok_and(|m| m.is_file() && m.len() > 0));
    files.sort();
    let path = files.get(choice as usize % files.len().max(1))?;
    let mut content = std::fs::read(path).ok()?;
    let at = (choice >> 8) as usize % content.len();
    let end = (at + 64).min(content.len());
    content[at..end].iter_mut().for_each(|byte| *byte = !*byte);
    std::fs::write(path, content).ok()
}

/// Runs a shell command in the cluster's directory, so that it is killed with the cluster.
fn shell(text: &str, cluster: &Cluster) -> Option<Child> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", text]).current_dir(cluster.dir());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
}

async fn exhaust_connections(node: &Node) -> Vec<Conn> {
    let config = client::application(&[node.sql()], false);
    let mut held = Vec::new();
    while let Ok(Ok(conn)) = tokio::time::timeout(ATTEMPT_TIMEOUT, Conn::open(&config)).await {
        held.push(conn);
    }
    held
}

/// Runs `sql` as the superuser on the node and returns the session, still open.
pub(super) async fn run_as_superuser(node: &Node, sql: &str) -> Option<Conn> {
    let conn = tokio::time::timeout(ATTEMPT_TIMEOUT, Conn::open(&client::superuser(node)))
        .await
        .ok()?
        .ok()?;
    tokio::time::timeout(ATTEMPT_TIMEOUT, conn.rows(sql)).await.ok()?.ok()?;
    Some(conn)
}

async fn try_hactl(cluster: &Cluster, words: &[&str]) {
    // Refusals and timeouts are ignored, as they are expected under faults.
    let words = [&["--timeout", "5s"], words].concat();
    let _ = tokio::time::timeout(ATTEMPT_TIMEOUT * 2, cluster.hactl(&words)).await;
}

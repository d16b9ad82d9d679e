//! Faults that leave a standby without WAL that it acknowledged.
//!
//! Each fault freezes the other standbys, so that its standby is the only witness of some commits,
//! and then kills the primary. It returns when the cluster is healthy again.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::process::{self, Proc};
use crate::{STEP_TIMEOUT, postgres_program, until};

/// Time for a wrong failover to happen before the primary returns.
const PRIMARY_RESTART_DELAY: Duration = Duration::from_secs(10);
/// Time for the primary's report to reach the leader.
const REPORT_DELAY: Duration = Duration::from_secs(2);
const MARKER: &str = "WAL-TO-BE-DAMAGED";

/// Copies a directory with its owners and modes. Returns whether that succeeded.
pub fn copy_directory(from: &Path, to: &Path) -> bool {
    Command::new("cp").arg("-a").args([from, to]).status().is_ok_and(|status| status.success())
}

/// Replaces `directory` with `snapshot`, which may be on another file system.
pub fn revert_directory(snapshot: &Path, directory: &Path) {
    std::fs::remove_dir_all(directory).expect("remove the directory to revert");
    assert!(copy_directory(snapshot, directory));
    std::fs::remove_dir_all(snapshot).expect("remove the snapshot");
}

/// Changes one byte of the first `marker` in a stopped member's WAL. Returns whether there was one.
pub fn damage_wal(node: &Node, marker: &str) -> bool {
    let entries = std::fs::read_dir(node.data_dir().join("pg_wal")).expect("pg_wal");
    entries.flatten().map(|entry| entry.path()).any(|path| {
        let content = std::fs::read(&path).unwrap_or_default();
        // An unoptimized search in Rust takes seconds for each segment.
        // SAFETY: both pointers are valid for the lengths that accompany them.
        let start = unsafe {
            libc::memmem(
                content.as_ptr().cast(),
                content.len(),
                marker.as_ptr().cast(),
                marker.len(),
            )
        };
        let found = (!start.is_null()).then(|| start.addr() - content.as_ptr().addr());
        found.is_some_and(|at| {
            let file =
                std::fs::OpenOptions::new().write(true).open(&path).expect("open the WAL segment");
            file.write_all_at(b"X", at as u64).is_ok()
        })
    })
}

/// Builds the command that runs PostgreSQL on a copied data directory, listening only on a Unix
/// socket for port 5599 in that directory.
pub fn postgres_on_copy(data: &Path) -> Command {
    let owner = std::fs::metadata(data).expect("stat the copied data directory");
    let _ = std::fs::remove_file(data.join("postmaster.pid"));
    let mut command = Command::new(postgres_program("postgres"));
    command.arg("-D").arg(data).arg("-k").arg(data).args(["-p", "5599", "-c", "listen_addresses="]);
    command.args(["-c", "logging_collector=off"]).current_dir(data);
    command.uid(owner.uid()).gid(owner.gid()).stdin(Stdio::null()).stderr(Stdio::null());
    command
}

/// Picks a standby that is not on the leader's node.
async fn choose_standby(cluster: &Cluster) -> Option<&Node> {
    let leader = cluster.stable_leader().await.index;
    cluster.standbys().await.into_iter().find(|node| node.index != leader)
}

/// Stops the WAL receivers of all members but `witness`.
pub async fn freeze_other_receivers(cluster: &Cluster, witness: &Node) -> Vec<Proc> {
    let others = cluster.member_nodes().iter().filter(|node| node.index != witness.index);
    let processes = others.filter_map(Node::find_tree).flat_map(|tree| tree.processes());
    let receivers: Vec<Proc> = processes.filter(|p| p.title().contains(": walreceiver")).collect();
    for receiver in &receivers {
        receiver.freeze().await;
    }
    receivers
}

/// Kills the primary's node and the stopped receivers, and starts the node again later.
async fn lose_primary(cluster: &Cluster, receivers: Vec<Proc>) {
    let primary = cluster.primary().await;
    primary.kill_everything().await;
    receivers.iter().for_each(|receiver| receiver.signal(libc::SIGKILL));
    tokio::time::sleep(PRIMARY_RESTART_DELAY).await;
    primary.start();
    cluster.wait_healthy().await;
    cluster.wait_for_rows(20).await;
}

/// Damages a record that a standby has acknowledged and not replayed.
pub(super) async fn damage_acknowledged_wal(cluster: &Cluster) -> Option<()> {
    let node = choose_standby(cluster).await?;
    cluster.superuser(node.index).await.must("SELECT pg_wal_replay_pause()").await;
    let receivers = freeze_other_receivers(cluster, node).await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let marker = format!("{MARKER}-{}", conn.must("SELECT pg_current_wal_lsn()").await);
    conn.must(&format!("SELECT pg_logical_emit_message(true, 'test', repeat('{marker}', 2))"))
        .await;
    cluster.wait_for_rows(20).await;
    let is_damaged = damage_wal(node, &marker);
    lose_primary(cluster, receivers).await;
    is_damaged.then_some(())
}

/// Reverts a standby's data directory together with its record.
pub(super) async fn revert_member(cluster: &Cluster) -> Option<()> {
    let node = choose_standby(cluster).await?;
    let directories = [node.data_dir(), node.member_dir()];
    let snapshot = |i: usize| cluster.dir().join(format!("snapshot{i}"));
    node.stop().await;
    for (i, directory) in directories.iter().enumerate() {
        assert!(copy_directory(directory, &snapshot(i)));
    }
    node.start();
    cluster.wait_healthy().await;
    let receivers = freeze_other_receivers(cluster, node).await;
    cluster.wait_for_rows(20).await;
    tokio::time::sleep(REPORT_DELAY).await;
    // A failover must be attempted, so the primary's controller has to continue voting. Its
    // PostgreSQL cannot restart without the control file.
    let primary = cluster.primary().await;
    let control = primary.data_dir().join("global/pg_control");
    let hidden = control.with_extension("hidden");
    let tree = primary.tree();
    tree.freeze_inside().await;
    node.kill_everything().await;
    std::fs::rename(&control, &hidden).expect("pg_control");
    tree.init.signal(libc::SIGKILL);
    receivers.iter().for_each(|receiver| receiver.signal(libc::SIGKILL));
    for (i, directory) in directories.iter().enumerate() {
        revert_directory(&snapshot(i), directory);
    }
    node.start();
    tokio::time::sleep(PRIMARY_RESTART_DELAY).await;
    std::fs::rename(&hidden, &control).expect("pg_control");
    cluster.wait_healthy().await;
    cluster.wait_for_rows(20).await;
    Some(())
}

/// Starts a copy of a standby's data directory while the standby is stopped, so that the copy could
/// take its slot.
pub(super) async fn clone_standby(cluster: &Cluster) -> Option<()> {
    let node = choose_standby(cluster).await?;
    let data = cluster.dir().join("clone");
    node.stop().await;
    assert!(copy_directory(&node.data_dir(), &data));
    let mut copy = postgres_on_copy(&data).spawn().expect("postgres");
    until("PostgreSQL has started on the copied data directory", STEP_TIMEOUT, || async {
        data.join(".s.PGSQL.5599").exists().then_some(())
    })
    .await;
    node.start();
    cluster.wait_healthy().await;
    let receivers = freeze_other_receivers(cluster, node).await;
    cluster.wait_for_rows(20).await;
    lose_primary(cluster, receivers).await;
    process::kill_directory(&data);
    let _ = copy.wait();
    std::fs::remove_dir_all(&data).ok()
}

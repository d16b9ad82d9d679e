//! Faults that take longer than usual to have an effect. Each function returns after its fault has
//! ended.

use std::time::Duration;

use super::witnesses::{copy_directory, revert_directory};
use crate::address::SQL_PORT;
use crate::cluster::Cluster;

/// Longer than a failover for blocked replication takes, unless its rate limit applies.
const BLOCK_DURATION: Duration = Duration::from_secs(30);

/// Drops the connections of all other nodes to PostgreSQL on the primary.
pub(super) async fn block_replication(cluster: &Cluster) {
    let primary = cluster.primary().await;
    for peer in cluster.nodes.iter().filter(|node| node.index != primary.index) {
        let rule = format!("-A INPUT -s {} -p tcp --dport {SQL_PORT} -j DROP", peer.host);
        cluster.network().filter(primary.index, &rule).expect("iptables");
    }
    tokio::time::sleep(BLOCK_DURATION).await;
    cluster.network().heal(primary.index);
    cluster.wait_healthy().await;
}

/// Drops the primary's large packets on the way to the other nodes.
pub(super) async fn drop_large_packets(cluster: &Cluster) {
    let primary = cluster.primary().await;
    cluster.network().drop_large_packets(primary.index).expect("iptables");
    // The clients' rows may all fit into small packets.
    let large = "SELECT pg_logical_emit_message(false, 'test', repeat('x', 20000))";
    super::inject::run_as_superuser(primary, large).await;
    tokio::time::sleep(BLOCK_DURATION).await;
    cluster.nodes.iter().for_each(|node| cluster.network().heal(node.index));
    cluster.wait_healthy().await;
}

/// Reverts the Raft store of a follower to a copy taken before a configuration change.
pub(super) async fn revert_controller(cluster: &Cluster, choice: u64) -> Option<()> {
    let leader = cluster.stable_leader().await.index;
    let node = cluster.standbys().await.into_iter().find(|node| node.index != leader)?;
    let (store, snapshot) = (node.state_dir().join("raft"), cluster.dir().join("raft-snapshot"));
    node.kill_daemon().await;
    assert!(copy_directory(&store, &snapshot));
    node.start();
    let setting = format!("parameters.work_mem={}kB", 1025 + choice % 1000);
    cluster.hactl(&["config", "set", &setting, "--yes"]).await;
    cluster.wait_healthy().await;
    node.kill_everything().await;
    revert_directory(&snapshot, &store);
    node.start();
    cluster.wait_healthy().await;
    Some(())
}

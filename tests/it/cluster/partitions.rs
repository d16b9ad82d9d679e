//! Tests of network partitions between nodes.

use std::time::{Duration, Instant};

use quorate_harness::{Cluster, Mode, Node, Options, PrivateNetwork};

/// How the primary is partitioned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Partition {
    /// From the other nodes only. Clients still reach it and write.
    FromPeers,
    /// From nodes and clients.
    Unplugged,
    /// It receives from the other nodes, but they receive nothing from it.
    OneWay,
}

fn cut(cluster: &Cluster, node: &Node, partition: Partition) {
    let network = cluster.network();
    match partition {
        Partition::FromPeers => network.cut_from_peers(node.index),
        Partition::Unplugged => network.unplug(node.index),
        Partition::OneWay => {
            for peer in cluster.nodes.iter().filter(|n| n.index != node.index) {
                network.cut_one_way(node.index, peer.index);
            }
        }
    }
}

#[test]
fn partitioned_primary_is_fenced_and_replaced() {
    PrivateNetwork::run(3, |network| async {
        let cluster = Cluster::start_on(
            "the_primary_is_cut_off",
            network,
            &Options { early_failover: false, ..Options::shipped_timing() },
        )
        .await;
        for partition in [Partition::FromPeers, Partition::Unplugged, Partition::OneWay] {
            eprintln!("-- the primary is partitioned: {partition:?}");
            let since = Instant::now();
            let mut writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
            writers.extend(cluster.probes());
            cluster.wait_for_rows(20).await;
            let before = cluster.wait_healthy().await;
            let node = cluster.primary().await;
            let tree = node.tree();
            let end = tree.watch_exit();
            cut(&cluster, node, partition);
            cluster.wait_for_new_epoch(before.epoch()).await;
            cluster.wait_for_rows(20).await;
            cluster.assert_fenced_first(end, before.epoch()).await;
            cluster.network().heal(node.index);
            cluster.verify_rows(writers, since).await;
        }
    });
}

/// Partitions that must not affect the primary.
#[test]
fn partitions_of_other_nodes_cause_no_failover() {
    PrivateNetwork::run(3, |network| async {
        // Failsafe would keep a primary running that cannot renew its lease.
        let options = Options { failsafe: false, ..Options::shipped_timing() };
        let cluster = Cluster::start_on("others_are_cut_off", network, &options).await;
        let cluster = &cluster;
        for scenario in ["Raft leader", "other standby", "link between the standbys"] {
            eprintln!("-- partitioned: {scenario}");
            let since = Instant::now();
            let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
            cluster.wait_for_rows(20).await;
            let before = cluster.wait_healthy().await;
            // Any election may make the primary's node the Raft leader for a few seconds.
            let leader = cluster.stable_leader().await.index;
            let primary = cluster.primary().await.index;
            let third = (0..3).find(|i| *i != leader && *i != primary).expect("a third node");
            match scenario {
                "Raft leader" => cluster.network().unplug(leader),
                "other standby" => cluster.network().unplug(third),
                _ => cluster.network().cut(leader, third),
            }
            // Sleep for longer than two leases. There is no event to wait for.
            tokio::time::sleep(Duration::from_secs(7)).await;
            cluster.wait_for_rows(20).await;
            let during = cluster.leader_status().await;
            assert_eq!(during.epoch(), before.epoch(), "no failover happened: {during:?}");
            for i in [leader, third] {
                cluster.network().heal(i);
            }
            let after = cluster.wait_healthy().await;
            assert_eq!(after.epoch(), before.epoch(), "no failover happened");
            cluster.verify_rows(writers, since).await;
        }
    });
}

//! Tests of early failover, which does not wait for the old primary's lease to expire.

use std::time::Instant;

use quorate_harness::{Cluster, Mode, Node, Options, PrivateNetwork};

/// The primary is partitioned from the other nodes, while clients still reach it and write.
#[test]
fn failover_completes_before_the_old_lease_expires() {
    PrivateNetwork::run(3, |network| async {
        // Long enough for the slowest machine to fail over before the lease expires.
        let timing = vec!["ttl_ms = 10000".to_owned()];
        let options = Options { timing, ..Options::shipped_timing() };
        let cluster = Cluster::start_on("early_failover", network, &options).await;
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Fresh)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(20).await;
        let before = cluster.wait_healthy().await;
        assert_eq!(before.cluster()["sync_policy"]["early_takeover"], true);
        let node = cluster.primary().await;
        cluster.network().cut_from_peers(node.index);
        cluster.wait_for_new_epoch(before.epoch()).await;
        cluster.wait_for_rows(20).await;
        cluster.network().heal(node.index);
        // No row is lost, and the old primary acknowledged none after the new one started.
        let verdict = cluster.verify_rows(writers, since).await;
        eprintln!("write outage: {:?}", verdict.outage);
        let logged_early_failover =
            |n: &Node| n.daemon_log().contains("can no longer acknowledge commits");
        assert!(
            cluster.nodes.iter().any(logged_early_failover),
            "the failover must not wait for the lease to expire"
        );

        eprintln!("-- the primary's whole node is lost");
        let (since, writers) = (Instant::now(), vec![cluster.writer(Mode::Fresh)]);
        cluster.wait_for_rows(20).await;
        let (before, node) = (cluster.wait_healthy().await, cluster.primary().await);
        node.kill_everything().await;
        cluster.wait_for_new_epoch(before.epoch()).await;
        cluster.wait_for_rows(20).await;
        node.start();
        cluster.verify_rows(writers, since).await;
    });
}

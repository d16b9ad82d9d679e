//! Takeovers that do not wait for the lease of the primary before.

use std::time::Instant;

use quorate_harness::{Cluster, Mode, Node, Options, PrivateNetwork};

/// A primary that is cut off from the other nodes, with clients that still reach it and write there.
#[test]
fn a_primary_is_followed_before_its_lease_ends() {
    PrivateNetwork::run(3, |network| async {
        let cluster = vec!["early_takeover = true".to_owned()];
        // So long that the slowest machine has taken over by then.
        let timing = vec!["ttl_ms = 10000".to_owned()];
        let options = Options { cluster, timing, ..Options::default() };
        let cluster = Cluster::start_on("a_primary_is_followed_early", network, &options).await;
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Fresh)];
        writers.extend(cluster.probes());
        cluster.rows_flow(20).await;
        let before = cluster.healed().await;
        assert_eq!(before.cluster()["sync_policy"]["early_takeover"], true);
        let node = cluster.primary().await;
        cluster.network().cut_from_peers(node.index);
        cluster.new_epoch(before.epoch()).await;
        cluster.rows_flow(20).await;
        cluster.network().heal(node.index);
        // No row is lost, and none was acknowledged by the old one after the new one had begun.
        let verdict = cluster.judge(writers, since).await;
        eprintln!("no row for {:?}", verdict.outage);
        let said = |n: &Node| n.daemon_log().contains("can acknowledge no commit any more");
        assert!(cluster.nodes.iter().any(said), "the end of the lease was waited for");

        eprintln!("-- the whole node of the primary is lost");
        let (since, writers) = (Instant::now(), vec![cluster.writer(Mode::Fresh)]);
        cluster.rows_flow(20).await;
        let (before, node) = (cluster.healed().await, cluster.primary().await);
        node.kill_everything().await;
        cluster.new_epoch(before.epoch()).await;
        cluster.rows_flow(20).await;
        node.start();
        cluster.judge(writers, since).await;
    });
}

//! Network faults that leave most links working: slow replies, one broken link, blocked
//! replication.

use std::time::{Duration, Instant};

use quorate_harness::{Cluster, DelayedLink, HEAL_TIMEOUT, Mode, Options, PrivateNetwork, until};

/// Longer than the lease in these tests, so a primary that cannot renew has stopped by then.
const LEASE_EXPIRY_WAIT: Duration = Duration::from_secs(7);

/// One-way delay of a slow link.
const DELAY: Duration = Duration::from_millis(225);

/// Failsafe is off, because it would keep a primary running that cannot renew its lease.
fn options() -> Options {
    let timing = vec!["ttl_ms = 6000".to_owned(), "suspect_ms = 5000".to_owned()];
    Options { timing, failsafe: false, early_failover: false, ..Options::shipped_timing() }
}

/// One lost packet can cost a connection, so a link is usable only if new ones succeed on it.
#[test]
fn node_reconnects_over_a_slow_link() {
    PrivateNetwork::run(3, |network| async {
        let cluster = Cluster::start_on("slow_reconnect", network, &Options::default()).await;
        let leader = cluster.stable_leader().await.index;
        let node = cluster.standbys().await.into_iter().find(|node| node.index != leader).unwrap();
        node.kill_daemon().await;
        let _line = DelayedLink::install(node.index, DELAY, Duration::ZERO).unwrap();
        node.start();
        // Only reports from after the restart count.
        cluster.wait_healthy().await;
    });
}

#[test]
fn only_blocked_replication_causes_a_failover() {
    PrivateNetwork::run(3, |network| async {
        let cluster = Cluster::start_on("slow_and_broken_links", network, &options()).await;
        let leader = cluster.stable_leader().await.index;
        let primary = cluster.primary().await.index;
        let epoch = cluster.wait_healthy().await.epoch();
        let (since, writers) = (Instant::now(), vec![cluster.writer(Mode::Held)]);

        eprintln!("-- every round trip to the Raft leader takes 0.45 s");
        let line = DelayedLink::install(leader, DELAY, Duration::ZERO).unwrap();
        tokio::time::sleep(LEASE_EXPIRY_WAIT).await;
        drop(line);
        assert_eq!(cluster.wait_healthy().await.epoch(), epoch, "slow replies caused a failover");

        eprintln!("-- the link between the primary and the Raft leader is cut");
        let leader = cluster.stable_leader().await.index;
        cluster.network().cut(primary, leader);
        tokio::time::sleep(LEASE_EXPIRY_WAIT).await;
        cluster.wait_for_rows(20).await;
        let during = cluster.leader_status().await;
        assert_eq!(during.epoch(), epoch, "one broken link caused a failover: {during:?}");
        assert!(!during.is_closed(), "{during:?}");
        cluster.network().heal(primary);

        eprintln!(
            "-- the primary's large packets are dropped, so only handshakes and renewals pass"
        );
        assert_eq!(cluster.wait_healthy().await.epoch(), epoch);
        let old = cluster.primary().await;
        let conn = cluster.superuser(old.index).await;
        cluster.network().drop_large_packets(old.index).unwrap();
        conn.must("SELECT pg_logical_emit_message(false, 'test', repeat('x', 20000))").await;
        let after = cluster.wait_for_new_epoch(epoch).await;
        assert_ne!(after.primary(), Some(old.member.clone()));
        cluster.wait_for_rows(20).await;
        until("the history records that the primary was unreachable", HEAL_TIMEOUT, || async {
            let history = cluster.history().await;
            history
                .iter()
                .any(|e| e["kind"]["epoch_closed"]["reason"] == "unreachable")
                .then_some(())
        })
        .await;
        (0..3).for_each(|node| cluster.network().heal(node));
        cluster.verify_rows(writers, since).await;
    });
}

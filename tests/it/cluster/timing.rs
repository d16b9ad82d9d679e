//! Tests of lease timing changes on a running cluster.

use std::time::Instant;

use quorate_harness::{Cluster, Mode, Options, PrivateNetwork};
use serde_json::Value;

/// Runs `hactl config`, and returns the timing in the cluster's status afterwards.
async fn change(cluster: &Cluster, arguments: &[&str]) -> Value {
    let done = cluster.hactl(&[&["config"][..], arguments, &["--yes"]].concat()).await;
    assert_eq!(done.code, 0, "{arguments:?}: {done:?}");
    let has_waited = !arguments.contains(&"--no-wait");
    assert_eq!(done.stderr.contains("lease timing is in effect"), has_waited, "{done:?}");
    let timing = cluster.leader_status().await.cluster()["timing"].clone();
    assert_eq!(timing["change"].is_null(), has_waited, "{timing}");
    timing
}

#[test]
fn lease_is_lengthened_and_shortened_while_clients_write() {
    PrivateNetwork::run(3, |network| async {
        let timing = vec!["ttl_ms = 6000".to_owned(), "suspect_ms = 5000".to_owned()];
        let options = Options { timing, early_failover: false, ..Options::shipped_timing() };
        let cluster = Cluster::start_on("timing", network, &options).await;
        let since = Instant::now();
        // These sessions would notice a failover or a restart.
        let writers = vec![cluster.writer(Mode::Held), cluster.writer(Mode::Stateful)];
        cluster.wait_for_rows(20).await;
        let (before, primary) = (cluster.wait_healthy().await, cluster.primary().await);
        let guard = primary.tree().guard;

        eprintln!("-- unsafe timing is refused with the reason");
        for (assignment, reason) in [
            ("timing.ttl_ms=2000", "election_max_ms"),
            ("timing.suspect_ms=5900", "must be less than ttl_ms - fence_margin_ms"),
        ] {
            let refused = cluster.hactl(&["config", "set", assignment, "--yes"]).await;
            assert!(refused.code == 2 && refused.stderr.contains(reason), "{refused:?}");
        }
        assert_eq!(cluster.leader_status().await.cluster()["spec_revision"], 1);

        eprintln!("-- the lease is lengthened, and a file with the old timing does not undo that");
        let longer = change(&cluster, &["set", "timing.ttl_ms=8s"]).await;
        assert_eq!([&longer["ttl_ms"], &longer["suspect_ms"]], [8000, 7000]);
        let standby = cluster.standbys().await[0];
        standby.kill_daemon().await;
        standby.start();
        let status = cluster.wait_healthy().await;
        assert_eq!(status.cluster()["timing"], longer);

        eprintln!("-- a rollback shortens it");
        assert_eq!(change(&cluster, &["rollback", "1"]).await, before.cluster()["timing"]);
        let status = cluster.wait_healthy().await;
        let problems = status.member(&standby.member).expect("the standby is listed").problems;
        assert!(!problems.iter().any(|problem| problem.contains("timing")), "{problems:?}");
        assert_eq!((status.epoch(), guard.is_alive()), (before.epoch(), true));
        let verdict = cluster.verify_rows(writers, since).await;
        assert_eq!((verdict.unknown, verdict.refused), (0, 0));

        eprintln!("-- the primary is cut off while it holds a lease from before the change");
        change(&cluster, &["set", "timing.ttl_ms=10000"]).await;
        let writers = cluster.probes();
        let pending = change(&cluster, &["set", "timing.ttl_ms=3500", "--no-wait"]).await;
        assert_eq!([&pending["ttl_ms"], &pending["takeover_wait_ms"]], [3500, 10_202]);
        cluster.network().cut_from_peers(primary.index);
        cluster.wait_for_new_epoch(before.epoch()).await;
        assert!(!guard.is_alive(), "the failover must wait for the longer lease");
        cluster.network().heal(primary.index);
        cluster.verify_rows(writers, since).await;
        let history = cluster.history().await;
        let applied =
            history.iter().filter_map(|e| e["kind"]["timing_applied"]["revision"].as_u64());
        assert_eq!(applied.take(3).collect::<Vec<_>>(), [2, 3, 4]);
    });
}

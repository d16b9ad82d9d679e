//! Tests of `hanode run --container`. `make test-packages` runs it in real containers.

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Options, STEP_TIMEOUT, hanode_bin, until, write_file,
};

#[tokio::test(flavor = "multi_thread")]
async fn sighup_keeps_postgres_and_sigterm_switches_over() {
    let options = Options::default();
    let cluster = Cluster::start("container", &options).await;
    let node = &cluster.nodes[(cluster.primary().await.index + 1) % 3];
    let text = std::fs::read_to_string(node.config()).unwrap();
    let text = text.replace(&format!("\"{}\"", node.name), "\"${env:NODE}\"");
    write_file(&node.config(), &text, 0o644);
    let entrypoint = node.config().with_extension("sh");
    let script =
        format!("#!/bin/sh\nNODE={} exec '{}' \"$@\" --container\n", node.name, hanode_bin());
    write_file(&entrypoint, &script, 0o755);
    let has_started = |times: usize| {
        until("the daemon is running", STEP_TIMEOUT, move || async move {
            (node.daemon_log().matches("hanode is running").count() == times).then_some(())
        })
    };
    let postmaster = node.tree().postmaster();
    node.terminate_daemon().await;
    node.install(Some(entrypoint));
    node.start();
    has_started(2).await;

    write_file(&node.config(), &text.replace("NODE}", "UNSET_NODE}"), 0o644);
    node.daemon().signal(libc::SIGHUP);
    until("the invalid file is refused", STEP_TIMEOUT, || async {
        node.daemon_log().contains("UNSET_NODE is not set").then_some(())
    })
    .await;
    write_file(&node.config(), &text, 0o644);
    node.daemon().signal(libc::SIGHUP);
    has_started(3).await;
    cluster.wait_healthy().await;
    assert!(postmaster.is_alive());

    cluster.switchover(&node.member).await;
    cluster.wait_healthy().await;
    // The request to stop reaches a daemon that is still starting.
    node.daemon().signal(libc::SIGHUP);
    node.daemon().signal(libc::SIGTERM);
    assert!(node.wait_for_exit(HEAL_TIMEOUT).await.success());
    assert!(!postmaster.is_alive());
    assert!(node.daemon_log().contains("shutting down PostgreSQL for the switchover"));
    assert_ne!(cluster.primary().await.index, node.index);
}

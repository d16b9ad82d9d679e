//! Tests in which PostgreSQL refuses logins, either of clients or of the roles that a failover
//! needs.

use std::time::Instant;

use quorate_harness::{
    APP_USER, Cluster, Conn, HEAL_TIMEOUT, Mode, Node, Options, SUPERUSER_PASSWORD, until,
};

/// Connects as the agent's superuser, bypassing `session_preload_libraries`.
async fn connect_as_agent(node: &Node) -> Conn {
    let mut config = quorate_harness::superuser(node);
    config.user("quorate_agent").options("-c session_preload_libraries=");
    until("a session as the agent", HEAL_TIMEOUT, || async { Conn::open(&config).await.ok() }).await
}

/// A primary that refuses all clients is replaced if another member would accept them.
#[tokio::test(flavor = "multi_thread")]
async fn primary_that_refuses_clients_is_replaced() {
    let options = Options::default();
    let cluster = Cluster::start("clients_that_are_refused", &options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let old = cluster.primary().await;
    let conn = connect_as_agent(old).await;
    conn.must("ALTER SYSTEM SET session_preload_libraries = 'gone'").await;
    conn.must("SELECT pg_reload_conf()").await;
    let after = cluster.wait_for_new_epoch(before.epoch()).await;
    assert_ne!(after.primary(), before.primary(), "another member is promoted");
    cluster.wait_for_rows(10).await;
    // The old primary rejoins as a standby although it still refuses clients.
    let healed = cluster.wait_healthy().await;
    assert_eq!(healed.epoch(), after.epoch(), "no second failover happened");
    let conn = connect_as_agent(old).await;
    conn.must("ALTER SYSTEM RESET session_preload_libraries").await;
    conn.must("SELECT pg_reload_conf()").await;
    cluster.verify_rows(writers, since).await;
}

/// After an administrator locks down the roles, the cluster still survives a crash and the old
/// primary rejoins.
#[tokio::test(flavor = "multi_thread")]
async fn failover_works_after_logins_are_revoked() {
    let cluster = Cluster::start("a_crash_after_logins", &Options::default()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh)];
    cluster.wait_for_rows(10).await;
    let conn = connect_as_agent(cluster.primary().await).await;
    for sql in [
        "ALTER ROLE postgres PASSWORD 'another' VALID UNTIL '2020-01-01'",
        "ALTER ROLE quorate_rewind VALID UNTIL '2020-01-01'",
        "ALTER ROLE quorate_replication CONNECTION LIMIT 1",
        &format!("GRANT CONNECT ON DATABASE postgres TO {APP_USER}"),
        "REVOKE CONNECT ON DATABASE postgres FROM PUBLIC, quorate_rewind",
    ] {
        conn.must(sql).await;
    }
    until("the internal roles are repaired", HEAL_TIMEOUT, || async {
        let sql = "SELECT count(*) FROM pg_roles WHERE rolname LIKE 'quorate%' \
                   AND (rolconnlimit <> -1 OR rolvaliduntil < now())";
        (conn.must(sql).await == "0").then_some(())
    })
    .await;
    drop(conn);
    let before = cluster.wait_healthy().await;
    cluster.primary().await.tree().postmaster().signal(libc::SIGKILL);
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(10).await;
    cluster.wait_healthy().await;
    let conn = connect_as_agent(cluster.primary().await).await;
    let back =
        format!("ALTER ROLE postgres PASSWORD '{SUPERUSER_PASSWORD}' VALID UNTIL 'infinity'");
    conn.must(&back).await;
    cluster.verify_rows(writers, since).await;
}

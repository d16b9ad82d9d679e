//! Tests in which PostgreSQL refuses logins, either of clients or of the roles that a failover
//! needs.

use std::time::Instant;

use quorate_harness::{
    APP_USER, Cluster, Conn, HEAL, Mode, Node, Options, SUPERUSER_PASSWORD, until,
};

/// Connects as the agent's superuser, bypassing `session_preload_libraries`.
async fn agent(node: &Node) -> Conn {
    let mut config = quorate_harness::superuser(node);
    config.user("quorate_agent").options("-c session_preload_libraries=");
    until("a session as the agent", HEAL, || async { Conn::open(&config).await.ok() }).await
}

/// A primary that refuses all clients is replaced if another member would accept them.
#[tokio::test(flavor = "multi_thread")]
async fn clients_that_are_refused_find_another_primary() {
    let cluster = Cluster::start("clients_that_are_refused", &Options::default()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh)];
    cluster.rows_flow(10).await;
    let before = cluster.healed().await;
    let old = cluster.primary().await;
    let conn = agent(old).await;
    conn.must("ALTER SYSTEM SET session_preload_libraries = 'gone'").await;
    conn.must("SELECT pg_reload_conf()").await;
    let after = cluster.new_epoch(before.epoch()).await;
    assert_ne!(after.primary(), before.primary(), "another takes over");
    cluster.rows_flow(10).await;
    // The old primary rejoins as a standby although it still refuses clients.
    let healed = cluster.healed().await;
    assert_eq!(healed.epoch(), after.epoch(), "and there it ends");
    let conn = agent(old).await;
    conn.must("ALTER SYSTEM RESET session_preload_libraries").await;
    conn.must("SELECT pg_reload_conf()").await;
    cluster.judge(writers, since).await;
}

/// After an administrator locks down the roles, the cluster still survives a crash and the old
/// primary rejoins.
#[tokio::test(flavor = "multi_thread")]
async fn a_crash_after_logins_were_taken_away() {
    let cluster = Cluster::start("a_crash_after_logins", &Options::default()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh)];
    cluster.rows_flow(10).await;
    let conn = agent(cluster.primary().await).await;
    for sql in [
        "ALTER ROLE postgres PASSWORD 'another' VALID UNTIL '2020-01-01'",
        "ALTER ROLE quorate_rewind VALID UNTIL '2020-01-01'",
        "ALTER ROLE quorate_replication CONNECTION LIMIT 1",
        &format!("GRANT CONNECT ON DATABASE postgres TO {APP_USER}"),
        "REVOKE CONNECT ON DATABASE postgres FROM PUBLIC, quorate_rewind",
    ] {
        conn.must(sql).await;
    }
    until("the roles are put right", HEAL, || async {
        let sql = "SELECT count(*) FROM pg_roles WHERE rolname LIKE 'quorate%' \
                   AND (rolconnlimit <> -1 OR rolvaliduntil < now())";
        (conn.must(sql).await == "0").then_some(())
    })
    .await;
    drop(conn);
    let before = cluster.healed().await;
    cluster.primary().await.tree().postmaster().signal(libc::SIGKILL);
    cluster.new_epoch(before.epoch()).await;
    cluster.rows_flow(10).await;
    cluster.healed().await;
    let conn = agent(cluster.primary().await).await;
    let back =
        format!("ALTER ROLE postgres PASSWORD '{SUPERUSER_PASSWORD}' VALID UNTIL 'infinity'");
    conn.must(&back).await;
    cluster.judge(writers, since).await;
}

//! Tests of in-place point-in-time recovery (PITR) of a whole cluster, including to an abandoned
//! timeline.

use quorate_harness::config::POOL_PORT;
use quorate_harness::{
    Cluster, Conn, Endpoint, HEAL_TIMEOUT, HactlOutput, Options, application, restored, until,
};

use crate::terminal::Terminal;

/// Restores the cluster in place from this member's node.
async fn restore(cluster: &Cluster, member: &str, target: &[&str]) -> HactlOutput {
    let file = cluster.node_of(member).config();
    let file = file.to_str().expect("UTF-8");
    let command =
        [&["restore", "--in-place", "--config", file, "--cluster", "main"], target].concat();
    let dry_run = cluster.must(&[&command[..], &["--dry-run"]].concat()).await;
    assert!(dry_run.stdout.contains("Unlogged"), "{dry_run:?}");
    let output = cluster.hactl(&[&command[..], &["--yes"]].concat()).await;
    assert_eq!(output.code, 0, "{output:?}");
    let status = cluster.wait_healthy().await;
    assert_eq!(status.primary().as_deref(), Some(member));
    output
}

/// Waits until every member has exactly these rows.
async fn wait_for_rows(cluster: &Cluster, rows: &str) {
    for node in &cluster.nodes {
        let query = "SELECT string_agg(word, ' ' ORDER BY word) FROM story";
        cluster.wait_for_result(node, query, rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_restored_in_place_to_a_point_in_time() {
    let repository = tempfile::tempdir().expect("create a temporary directory");
    let backup =
        format!("[backup]\n[[backup.site]]\naddress = \"{}\"", repository.path().display());
    let options = Options { member: vec![backup], proxies: true, ..Options::default() };
    let cluster = Cluster::start("back_in_time", &options).await;
    let primary = cluster.primary().await;
    let other = cluster.standbys().await[0].member.clone();
    let file = primary.config();
    let file = file.to_str().expect("UTF-8");
    eprintln!("-- take the first base backup");
    cluster.must(&["backup", "now", "--fast", "--config", file]).await;

    eprintln!("-- a member is cloned from the backup and then streams from the primary");
    // With this many segments, the clone replays them itself.
    let conn = cluster.superuser(primary.index).await;
    for _ in 0..6 {
        conn.must("SELECT pg_logical_emit_message(false, 'test', ''), pg_switch_wal()").await;
    }
    drop(conn);
    restored::wait_for_archive(&cluster).await;
    let copied = cluster.hactl(&["reinit", &other, "--yes"]).await;
    assert_eq!(copied.code, 0, "{copied:?}");
    until("the history records the clone from the backup repository", HEAL_TIMEOUT, || async {
        let history = cluster.hactl(&["history", "-n", "60"]).await;
        history.stdout.contains("cloned from the backup repository").then_some(())
    })
    .await;
    let first_epoch = cluster.wait_healthy().await.epoch();
    let conn = cluster.superuser(primary.index).await;
    let write = async |word: &str| {
        conn.must(&format!("INSERT INTO story VALUES ('{word}')")).await;
        conn.must("SELECT clock_timestamp() FROM pg_sleep(0.01)").await
    };
    conn.must("CREATE TABLE story (word text)").await;
    let before = write("a").await;
    let between = write("b").await;
    write("c").await;
    drop(conn);

    eprintln!("-- restore to the first commit, on a standby's node");
    let pool = Endpoint { host: primary.host.clone(), port: POOL_PORT };
    let pooled = Conn::open(&application(&[pool], false)).await.expect("log in");
    pooled.must("SELECT").await;
    restore(&cluster, &other, &["--time", &before]).await;
    wait_for_rows(&cluster, "a").await;
    until("the idle session is terminated", HEAL_TIMEOUT, || async {
        pooled.is_closed().then_some(())
    })
    .await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    conn.must("INSERT INTO story VALUES ('x')").await;
    drop(conn);
    wait_for_rows(&cluster, "a x").await;

    eprintln!("-- restore to the abandoned timeline, on the first primary's node");
    let epoch = first_epoch.to_string();
    restore(&cluster, &primary.member, &["--time", &between, "--timeline", &epoch]).await;
    wait_for_rows(&cluster, "a b").await;

    eprintln!("-- restore to a time after the last commit");
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let now = conn.must("SELECT clock_timestamp() FROM pg_sleep(0.01)").await;
    drop(conn);
    restore(&cluster, &other, &["--time", &now]).await;
    wait_for_rows(&cluster, "a b").await;
    until("the data from before the restore is listed", HEAL_TIMEOUT, || async {
        cluster.hactl(&["aside"]).await.stdout.contains("before_restore").then_some(())
    })
    .await;

    eprintln!("-- a replication extension would skip the discarded rows");
    // A library that does not load would be rolled back.
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let libdir = conn.must("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'").await;
    let library = cluster.dir().join("pglogical.so");
    std::os::unix::fs::symlink(format!("{libdir}/plpgsql.so"), &library).expect("link the library");
    let preload = format!("shared_preload_libraries={}", library.display());
    cluster.must(&["config", "set", &preload, "--yes"]).await;
    let restore =
        ["restore", "--in-place", "--config", file, "--cluster", "main", "--time", &now, "--yes"];
    let refused = cluster.hactl(&restore).await;
    assert!(refused.code != 0 && refused.stderr.contains("would skip rows"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_does_not_replace_one_that_has_overtaken_it() {
    let repository = restored::repository_dir();
    let member = vec![restored::backup_section(repository.path(), 0)];
    let cluster = Cluster::start("overtaken", &Options { member, ..Options::default() }).await;
    let (primary, slow) = (cluster.primary().await, cluster.standbys().await[0]);
    let [file, slow_file] = [primary, slow].map(|node| node.config().display().to_string());
    cluster.must(&["backup", "now", "--fast", "--config", &file]).await;
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE story AS SELECT 'a' AS word").await;
    let time = conn.must("SELECT clock_timestamp() FROM pg_sleep(0.01)").await;
    conn.must("INSERT INTO story VALUES ('b')").await;
    restored::wait_for_archive(&cluster).await;

    let arguments = ["restore", "--in-place", "--config", &slow_file, "--time", &time];
    let mut prompt = Terminal::run(cluster.hactl_command(&arguments), 300);
    prompt.wait_for_text("to confirm").await;
    restore(&cluster, &primary.member, &["--time", &time]).await;
    cluster.superuser(primary.index).await.must("INSERT INTO story VALUES ('x')").await;
    prompt.type_text("main\n");
    let (status, text) = prompt.finish_within(HEAL_TIMEOUT).await;
    assert!(!status.success() && text.contains("meanwhile"), "{text}");
    wait_for_rows(&cluster, "a x").await;
}

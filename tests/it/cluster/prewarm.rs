//! Tests the cache warming before a switchover: the disk reads that it saves, and what ends it.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::time::Instant;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use quorate_harness::config::{POOL_PORT, RW_PORT};
use quorate_harness::{
    Cluster, Conn, Endpoint, Mode, Node, Options, STEP_TIMEOUT, Writer, poll_until,
};

/// One row per block, 51 MB in all. They are frozen, because replay would cache the blocks in which
/// a lookup sets hint bits.
const TABLE_SQL: &str = "CREATE TABLE big (n int, pad text DEFAULT repeat('x', 500)) \
    WITH (fillfactor = 10, autovacuum_enabled = off); \
    COPY big (n) FROM PROGRAM 'seq 0 6499' (FREEZE); CREATE INDEX ON big (n); ANALYZE big";
/// Looks up 600 scattered rows. Replay has left only later ones in a standby's shared buffers.
const HOT_SET_SQL: &str = "SELECT count((SELECT pad FROM big WHERE n = i * 997 % 3000)) \
    FROM generate_series(1, 600) i";
const HOT_SET_BYTES: u64 = 600 * 8192;

async fn connect(cluster: &Cluster, node: &Node) -> Conn {
    cluster.superuser(cluster.nodes.iter().position(|n| n.name == node.name).unwrap()).await
}

/// Empties the cache of `target`, switches over to it, and returns the bytes that it then reads from
/// disk for the hot set.
async fn reads_after_switchover(cluster: &Cluster, target: &Node) -> u64 {
    let primary = connect(cluster, cluster.primary().await).await;
    primary.must(HOT_SET_SQL).await;
    let end = primary.must("SELECT pg_current_wal_flush_lsn()").await;
    let is_current = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
    cluster.wait_for_result(target, &is_current, "t").await;
    for relation in ["big", "big_n_idx"] {
        let path = primary.must(&format!("SELECT pg_relation_filepath('{relation}')")).await;
        let file = File::open(target.data_dir().join(path)).unwrap();
        file.sync_all().unwrap();
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    }
    let old = cluster.primary().await;
    let count_logged = || old.daemon_log().matches("action=HandOver").count();
    let logged = count_logged();
    cluster.must(&["switchover", "--to", &target.member, "--yes"]).await;
    assert!((1..10).contains(&(count_logged() - logged)), "the wait for the target floods the log");
    let session = connect(cluster, target).await;
    let read_bytes = async || {
        let sql = r"SELECT substring(pg_read_file('/proc/self/io') FROM 'read_bytes: (\d+)')";
        session.must(sql).await.parse::<u64>().unwrap()
    };
    let before = read_bytes().await;
    assert_eq!(session.must(HOT_SET_SQL).await, "600");
    read_bytes().await - before
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_warms_the_cache_of_its_target() {
    // The usual test directory is a tmpfs, which is never cold.
    let disk = tempfile::tempdir_in("/var/tmp").unwrap();
    fs::set_permissions(disk.path(), Permissions::from_mode(0o755)).unwrap();
    let options = Options { proxies: true, data_dir: "on-disk/data", ..Options::default() };
    let cluster = Cluster::prepare("prewarm", &options);
    for node in &cluster.nodes {
        let dir = disk.path().join(&node.name);
        fs::create_dir(&dir).unwrap();
        let link = node.data_dir().parent().unwrap().to_owned();
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(dir, link).unwrap();
    }
    cluster.bring_up(&options).await;
    cluster.wait_for_feature_level().await;
    let primary = connect(&cluster, cluster.primary().await).await;
    primary.must(TABLE_SQL).await;
    let (since, standbys) = (Instant::now(), cluster.standbys().await);
    let writers = [RW_PORT, POOL_PORT].map(|port| {
        let proxy = Endpoint { host: standbys[1].host.clone(), port };
        Writer::start(Mode::Held, vec![proxy], cluster.journal.clone())
    });
    cluster.wait_for_rows(20).await;
    let warm = reads_after_switchover(&cluster, standbys[0]).await;
    cluster.wait_for_rows(20).await;
    let verdict = cluster.verify_rows(writers.into(), since).await;
    assert_eq!((verdict.refused, verdict.unknown), (0, 0), "no client saw an error");
    eprintln!("read {warm} bytes with warming");
    assert!(warm < HOT_SET_BYTES / 10, "read {warm} bytes");

    cluster.wait_healthy().await;
    cluster.must(&["config", "set", "prewarm_ms=0", "--yes"]).await;
    let cold = reads_after_switchover(&cluster, standbys[1]).await;
    eprintln!("read {cold} bytes without warming");
    if statfs(disk.path()).unwrap().filesystem_type() == TMPFS_MAGIC {
        quorate_testkit::skip!("/var/tmp is not on a disk");
    }
    assert!(cold > HOT_SET_BYTES / 2 && warm < cold / 10, "read {warm} and {cold} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn warming_holds_up_no_client_shutdown_or_failover() {
    let cluster =
        Cluster::start("endless_prewarm", &Options { proxies: true, ..Options::default() }).await;
    cluster.wait_for_feature_level().await;
    cluster.must(&["config", "set", "prewarm_ms=10min", "--yes"]).await;
    let (first, standbys) = (cluster.primary().await, cluster.standbys().await);
    let primary = connect(&cluster, first).await;
    primary.must(TABLE_SQL).await;
    if first.data_major() >= Some(17) {
        quorate_testkit::skip_version!(
            "event triggers cannot block the agent from PostgreSQL 17 on"
        );
    }
    // Listing the hot blocks creates a function, and so never ends.
    let sql = "CREATE FUNCTION hang() RETURNS event_trigger LANGUAGE plpgsql \
         AS 'BEGIN PERFORM pg_sleep(600); END'; \
        CREATE EVENT TRIGGER hang ON ddl_command_start WHEN TAG IN ('CREATE FUNCTION') \
         EXECUTE FUNCTION hang(); ALTER EVENT TRIGGER hang ENABLE ALWAYS";
    primary.must(sql).await;
    let (since, proxy) = (Instant::now(), Endpoint { host: first.host.clone(), port: RW_PORT });
    let writer = Writer::start(Mode::Held, vec![proxy], cluster.journal.clone());
    let start_warming = async |from: &Node, command: &[&str]| {
        let epoch = cluster.wait_healthy().await.epoch();
        cluster.must(&[command, &["--yes", "--no-wait"]].concat()).await;
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        cluster.wait_for_result(from, sql, "1").await;
        cluster.wait_for_rows(50).await;
        assert_eq!(cluster.leader_status().await.epoch(), epoch);
        epoch
    };

    eprintln!("-- another standby's node shuts down");
    let epoch = start_warming(first, &["switchover", "--to", &standbys[0].member]).await;
    standbys[1].stop().await;
    assert!(!standbys[1].daemon_log().contains("the handover timed out"));
    standbys[1].start();
    cluster.wait_for_new_epoch(epoch).await;

    eprintln!("-- replication to the target is blocked");
    let epoch = start_warming(standbys[0], &["switchover", "--to", &first.member]).await;
    let sql =
        format!("SELECT pid FROM pg_stat_replication WHERE application_name ~ '^{}'", first.member);
    let pid = connect(&cluster, standbys[0]).await.must(&sql).await.parse().unwrap();
    let tree = standbys[0].tree();
    tree.find_by_inner_pid(pid).expect("a walsender").freeze().await;
    let has_ended = || standbys[0].daemon_log().contains("stopped warming").then_some(());
    poll_until("the warming ends", STEP_TIMEOUT, has_ended).await;
    tree.thaw();
    cluster.wait_for_new_epoch(epoch).await;

    eprintln!("-- the primary crashes in a rolling restart");
    let epoch = start_warming(first, &["restart", "--rolling"]).await;
    first.tree().postmaster().signal(libc::SIGKILL);
    cluster.wait_for_new_epoch(epoch).await;
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(vec![writer], since).await;
}

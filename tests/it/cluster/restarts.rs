//! Tests of clean and unclean restarts of daemons and whole clusters.

use std::fs;
use std::time::Instant;

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Mode, Options, STEP_TIMEOUT, poll_until, postgres_program, until,
};

use super::failovers::LogWatch;

/// A rolling restart of all daemons causes no outage and restarts no PostgreSQL server.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_daemon_restart_causes_no_outage() {
    // Long enough that a daemon is back before its member's lease expires, even on a slow machine.
    let timing = vec!["ttl_ms = 60000".to_owned(), "suspect_ms = 50000".to_owned()];
    let options = Options { timing, ..Options::default() };
    let cluster = Cluster::start("every_daemon_is_restarted", &options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    let inits: Vec<_> = cluster.nodes.iter().map(|n| n.tree().init).collect();
    for node in &cluster.nodes {
        node.terminate_daemon().await;
        assert!(node.tree().init.is_alive(), "PostgreSQL keeps running without the daemon");
        node.start();
        cluster.wait_healthy().await;
        cluster.wait_for_rows(10).await;
    }
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "the epoch is unchanged");
    let now: Vec<_> = cluster.nodes.iter().map(|n| n.tree().init).collect();
    assert_eq!(now, inits, "no PostgreSQL server was restarted");
    let verdict = cluster.verify_rows(writers, since).await;
    assert_eq!((verdict.refused, verdict.unknown), (0, 0), "no client saw an error");
}

/// All nodes shut down cleanly at once, leave no process behind, and restart with their data. The
/// second round kills them instead, as in a power failure.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_full_shutdown_and_power_loss() {
    let cluster = Cluster::start("everything_stops", &Options::default()).await;
    for clean in [true, false] {
        eprintln!("-- all nodes stop, cleanly: {clean}");
        let since = Instant::now();
        let writer = cluster.writer(Mode::Held);
        cluster.wait_for_rows(20).await;
        let before = cluster.wait_healthy().await;
        let trees: Vec<_> = cluster.nodes.iter().map(|n| n.tree()).collect();
        if clean {
            let [a, b, c] = cluster.nodes.as_slice() else { panic!("three nodes") };
            tokio::join!(a.stop(), b.stop(), c.stop());
            for node in &cluster.nodes {
                assert!(node.find_tree().is_none(), "PostgreSQL is still running on {}", node.name);
                assert!(!node.data_dir().join("postmaster.pid").exists(), "{}", node.name);
            }
        } else {
            for node in &cluster.nodes {
                node.daemon().signal(libc::SIGKILL);
            }
            for tree in &trees {
                tree.guard.signal(libc::SIGKILL);
            }
            for node in &cluster.nodes {
                node.wait_for_exit(STEP_TIMEOUT).await;
            }
        }
        for tree in &trees {
            tree.wait_for_exit(STEP_TIMEOUT).await;
        }
        for node in &cluster.nodes {
            node.start();
        }
        cluster.wait_for_rows(15).await;
        let after = cluster.wait_healthy().await;
        assert_eq!(after.system_id(), before.system_id(), "the system identifier is unchanged");
        assert!(after.epoch() > before.epoch(), "a new epoch has started");
        cluster.verify_rows(vec![writer], since).await;
    }
}

/// Missing or foreign data on a node is detected and never silently replaced.
#[tokio::test(flavor = "multi_thread")]
async fn lost_or_foreign_data_is_detected() {
    let options = Options::default();
    let cluster = Cluster::start("data_is_lost_or_foreign", &options).await;
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;

    eprintln!("-- PGDATA of a standby is lost: the standby is re-cloned");
    let standby = cluster.standbys().await[0];
    standby.stop().await;
    fs::remove_dir_all(standby.data_dir()).expect("remove the directory");
    standby.start();
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");

    eprintln!("-- PGDATA of a standby is another cluster's: it is left alone");
    standby.stop().await;
    let own = standby.state_dir().join("own");
    fs::rename(standby.data_dir(), &own).expect("move the data directory away");
    let foreign = init_foreign_cluster(&standby.data_dir());
    standby.start();
    let problem = until("the foreign data is reported", STEP_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        let member = status.member(&standby.member)?;
        member.problems.into_iter().find(|p| p.contains("system identifier"))
    })
    .await;
    assert!(problem.contains(&before.system_id().expect("a system identifier")), "{problem}");
    let identifier = system_identifier(&standby.data_dir());
    assert_eq!(identifier, foreign, "the foreign data is still there");
    assert!(standby.find_tree().is_none(), "PostgreSQL was not started on the foreign data");
    standby.stop().await;
    fs::remove_dir_all(standby.data_dir()).expect("remove the directory");
    fs::rename(&own, standby.data_dir()).expect("move the data directory back");
    standby.start();
    cluster.wait_healthy().await;

    eprintln!("-- a whole node is wiped, its Raft store too: it must not vote again");
    let wiped = standby;
    wiped.stop().await;
    fs::remove_dir_all(wiped.state_dir()).expect("remove the directory");
    wiped.start();
    let ended = poll_until("the wiped node is refused", HEAL_TIMEOUT, || wiped.exit_status()).await;
    assert!(!ended.success(), "{ended}");
    let log = fs::read_to_string(wiped.log_path()).expect("read the daemon log");
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("wiped or replaced"), "{last}");
    assert!(last.contains("assigns a new ID"), "the error has a hint: {last}");
    cluster.wait_for_rows(20).await;
    let primary = cluster.primary().await.member.clone();
    assert_eq!(Some(primary), before.primary(), "the primary is unchanged");
    writer.stop().await;
}

/// After all Raft stores are wiped, no new cluster is bootstrapped next to the surviving data.
#[tokio::test(flavor = "multi_thread")]
async fn wiped_control_plane_does_not_bootstrap_over_data() {
    let cluster = Cluster::start("the_control_plane_is_wiped", &Options::default()).await;
    let before = cluster.wait_healthy().await.system_id().expect("a system identifier");
    let [a, b, c] = cluster.nodes.as_slice() else { panic!("three nodes") };
    tokio::join!(a.stop(), b.stop(), c.stop());
    for node in &cluster.nodes {
        fs::remove_dir_all(node.state_dir().join("raft")).expect("remove the directory");
        node.start();
    }
    for node in &cluster.nodes {
        let what = format!("{} logs why the bootstrap is refused", node.name);
        poll_until(&what, HEAL_TIMEOUT, || {
            fs::read_to_string(node.log_path())
                .ok()?
                .contains("data.no-bootstrap-beside")
                .then_some(())
        })
        .await;
    }
    let status = cluster.leader_status().await;
    assert_eq!((status.epoch(), status.system_id()), (0, None), "{status:?}");
    for node in &cluster.nodes {
        assert_eq!(system_identifier(&node.data_dir()), before, "{}", node.name);
        assert!(node.find_tree().is_none(), "PostgreSQL must stay stopped");
    }
}

/// The source server crashes while a standby clones it.
#[tokio::test(flavor = "multi_thread")]
async fn clone_survives_loss_of_its_source() {
    let cluster = Cluster::start("the_source_of_a_copy_is_lost", &Options::default()).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE bulk AS SELECT generate_series(1, 1000000) AS n").await;
    cluster.wait_healthy().await;
    let standby = cluster.standbys().await[0];
    standby.stop().await;
    fs::remove_dir_all(standby.data_dir()).expect("remove the directory");
    let logs = LogWatch::new([standby]);
    standby.start();
    logs.wait_for(&["action=Clone"]);
    primary.tree().postmaster().signal(libc::SIGKILL);
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.verify_rows(vec![writer], since).await;
}

/// Runs `initdb` in `pgdata` to create an unrelated cluster, and returns its system identifier.
fn init_foreign_cluster(pgdata: &std::path::Path) -> String {
    fs::create_dir(pgdata).expect("mkdir");
    let user = lookup_user("postgres");
    std::os::unix::fs::chown(pgdata, Some(user.0), Some(user.1)).expect("chown");
    use std::os::unix::process::CommandExt;
    let status = std::process::Command::new(postgres_program("initdb"))
        .args(["-D"])
        .arg(pgdata)
        .args(["-N", "-A", "scram-sha-256", "--pwfile=/dev/stdin"])
        .stdin(std::process::Stdio::from(password_file()))
        .stdout(std::process::Stdio::null())
        .current_dir("/")
        .gid(user.1)
        .uid(user.0)
        .status()
        .expect("initdb");
    assert!(status.success(), "initdb: {status}");
    system_identifier(pgdata)
}

/// Returns a file with a throwaway password.
fn password_file() -> fs::File {
    use std::io::{Seek, Write};
    let mut file = tempfile::tempfile().expect("create a temporary file");
    file.write_all(b"another password\n").and_then(|()| file.rewind()).expect("write the password");
    // `initdb` opens the file as `/dev/stdin`, under another user.
    use std::os::unix::fs::PermissionsExt;
    file.set_permissions(fs::Permissions::from_mode(0o644)).expect("chmod");
    file
}

fn system_identifier(pgdata: &std::path::Path) -> String {
    let output = std::process::Command::new(postgres_program("pg_controldata"))
        .arg(pgdata)
        .env("LC_ALL", "C")
        .output()
        .expect("pg_controldata");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text.lines().find_map(|l| l.strip_prefix("Database system identifier:"));
    line.unwrap_or_else(|| panic!("{text}")).trim().to_owned()
}

/// Looks up the UID and GID of a user in `/etc/passwd`.
fn lookup_user(name: &str) -> (u32, u32) {
    let text = fs::read_to_string("/etc/passwd").expect("/etc/passwd");
    let line = text
        .lines()
        .find(|l| l.split(':').next() == Some(name))
        .expect("find the user in /etc/passwd");
    let fields: Vec<&str> = line.split(':').collect();
    (fields[2].parse().expect("a number"), fields[3].parse().expect("a number"))
}

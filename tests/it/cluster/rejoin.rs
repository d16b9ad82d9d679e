//! Tests of members rejoining the cluster, and of member tags: cascading replication, clone source
//! and replay delay.

use std::fs;
use std::io::Write;
use std::time::Instant;

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Mode, Node, Options, STEP_TIMEOUT, Status, restored, until,
};

use super::failovers::{LogWatch, log_size};

/// Starts a cluster with member tags, given as pairs of node index and configuration line.
async fn start_with_tags(name: &str, options: &Options, tags: &[(usize, &str)]) -> Cluster {
    let cluster = Cluster::prepare(name, options);
    for (i, line) in tags {
        let path = cluster.nodes[*i].config();
        let mut file = fs::File::options().append(true).open(path).expect("read the configuration");
        // `[[member]]` is the last section of the file.
        writeln!(file, "{line}").expect("append the member tag");
    }
    cluster.bring_up(options).await;
    cluster
}

/// Switches over to `member` unless it is already the primary.
async fn make_primary(cluster: &Cluster, member: &str) -> Status {
    let before = cluster.wait_healthy().await;
    if before.primary().as_deref() == Some(member) {
        return before;
    }
    let answer = cluster.switchover(member).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    let after = cluster.wait_healthy().await;
    assert_eq!(after.primary().as_deref(), Some(member));
    after
}

/// Returns the standby that `member` streams from, an empty string for the primary, or `None` if it
/// is not streaming.
async fn upstream(cluster: &Cluster, member: &str) -> Option<String> {
    let status = cluster.leader_status().await;
    let members = status.0["clusters"][0]["members"].as_array().cloned()?;
    let found = members.into_iter().find(|m| m["name"] == member)?;
    let streams = found["streaming"] == true && found["role"] == "standby";
    streams.then(|| found["upstream"].as_str().unwrap_or_default().to_owned())
}

async fn wait_for_upstream(cluster: &Cluster, member: &str, from: &str) {
    let what = format!("{member} streams from {from:?}");
    until(&what, HEAL_TIMEOUT, || async {
        (upstream(cluster, member).await.as_deref() == Some(from)).then_some(())
    })
    .await;
}

/// Waits for a history event about `member` that contains all of `words`.
async fn wait_for_event(cluster: &Cluster, member: &str, words: &[&str]) {
    let what = format!("{words:?} of {member} in the history");
    until(&what, HEAL_TIMEOUT, || async {
        // A daemon that has just started may have no history yet.
        let answer = cluster.hactl(&["history", "-n", "400", "-o", "json"]).await.json()?;
        let events = answer.as_array().or(answer["events"].as_array())?.clone();
        let found = events.iter().map(ToString::to_string);
        found
            .filter(|e| e.contains(&format!("\"{member}\"")))
            .any(|e| words.iter().all(|w| e.contains(w)))
            .then_some(())
    })
    .await;
}

fn log_since(node: &Node, log_offset: usize) -> String {
    let log = fs::read(node.log_path()).expect("read the daemon log");
    String::from_utf8_lossy(&log[log_offset.min(log.len())..]).into_owned()
}

/// The third member streams from the second. It falls back to the primary while the second is down,
/// and keeps streaming when the second is promoted.
#[tokio::test(flavor = "multi_thread")]
async fn cascading_standby_follows_its_upstream() {
    // Only two members can be synchronous, as in a two-node cluster, so each must be able to
    // continue alone.
    let options = Options {
        cluster: vec!["write_quorum_min = 0".into(), "shrink_after_ms = 2000".into()],
        ..Options::default()
    };
    let cluster =
        start_with_tags("a_standby_behind_a_standby", &options, &[(2, "replicatefrom = \"b\"")]);
    let cluster = cluster.await;
    make_primary(&cluster, "a").await;
    let [a, b, c] = cluster.nodes.as_slice() else { panic!("three nodes") };
    wait_for_upstream(&cluster, "c", "b").await;

    eprintln!("-- the upstream standby is killed and restarted");
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(15).await;
    b.kill_everything().await;
    wait_for_upstream(&cluster, "c", "").await;
    until("the upstream-lost alarm is raised", HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await.0.to_string();
        status.contains("upstream-lost").then_some(())
    })
    .await;
    cluster.wait_for_rows(15).await;
    b.start();
    wait_for_upstream(&cluster, "c", "b").await;
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;

    eprintln!("-- the upstream standby becomes the primary");
    let log_offset = log_size(c);
    a.kill_everything().await;
    let after = cluster.wait_for_new_epoch(before.epoch()).await;
    assert_eq!(after.primary().as_deref(), Some("b"));
    wait_for_upstream(&cluster, "c", "").await;
    cluster.wait_for_rows(15).await;
    a.start();
    cluster.wait_healthy().await;

    eprintln!("-- cascading resumes after a switchover back");
    make_primary(&cluster, "a").await;
    wait_for_upstream(&cluster, "c", "b").await;
    cluster.verify_rows(vec![writer], since).await;
    let log = log_since(c, log_offset);
    assert!(!log.contains("action=Clone") && !log.contains("action=Rewind"), "{log}");

    eprintln!("-- the upstream standby is promoted manually: its writes are discarded");
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    let before = cluster.wait_healthy().await;
    cluster.superuser(b.index).await.must_or_disconnect("SELECT pg_promote(false)").await;
    // The history already has the regular promotion of b.
    wait_for_event(&cluster, "b", &["promoted-by-hand"]).await;
    wait_for_upstream(&cluster, "c", "b").await;
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");
    cluster.verify_rows(writers, since).await;
}

/// A member is cloned from a standby tagged `clonefrom`, or from the primary if that standby
/// crashes during the clone.
#[tokio::test(flavor = "multi_thread")]
async fn member_is_cloned_from_a_standby() {
    let options = Options::default();
    let tags = [(1, "clonefrom = true")];
    let cluster = start_with_tags("a_copy_is_taken_from_a_standby", &options, &tags).await;
    make_primary(&cluster, "a").await;
    let [a, b, c] = cluster.nodes.as_slice() else { panic!("three nodes") };
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(15).await;
    let conn = cluster.superuser(a.index).await;
    conn.must("CREATE TABLE bulk AS SELECT generate_series(1, 1000000) AS n").await;
    let before = cluster.wait_healthy().await;
    let wipe = || async {
        c.stop().await;
        fs::remove_dir_all(c.data_dir()).expect("remove the data directory");
        c.start();
    };

    eprintln!("-- clone from the tagged standby");
    wipe().await;
    cluster.wait_healthy().await;
    wait_for_event(&cluster, "c", &["cloned from b"]).await;

    eprintln!("-- the source standby crashes during the clone");
    let logs = LogWatch::new([c]);
    let tree = b.tree();
    wipe().await;
    logs.wait_for(&["cloning started", "source=b"]);
    tree.guard.signal(libc::SIGKILL);
    tree.init.signal(libc::SIGKILL);
    cluster.wait_healthy().await;
    wait_for_event(&cluster, "c", &["cloned from a"]).await;

    eprintln!("-- the daemon is killed during the clone");
    let logs = LogWatch::new([c]);
    wipe().await;
    logs.wait_for(&["cloning started"]).daemon().signal(libc::SIGKILL);
    c.wait_for_exit(STEP_TIMEOUT).await;
    c.start();
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");
    cluster.verify_rows(vec![writer], since).await;
}

/// A standby is promoted outside the control plane, once with its daemon running and once without.
/// It acknowledges no commit, is rewound without a re-clone, and can later be the target of a
/// switchover.
#[tokio::test(flavor = "multi_thread")]
async fn manually_promoted_standby_is_rewound() {
    let options = Options::default();
    let cluster = Cluster::start("a_standby_is_promoted_by_hand", &options).await;
    for daemon_running in [true, false] {
        eprintln!("-- the daemon is running: {daemon_running}");
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(15).await;
        let before = cluster.wait_healthy().await;
        let standby = cluster.standbys().await[0];
        let log_offset = log_size(standby);
        let conn = cluster.superuser(standby.index).await;
        if !daemon_running {
            standby.terminate_daemon().await;
        }
        conn.must_or_disconnect("SELECT pg_promote(true)").await;
        // A write forced with `synchronous_commit = local` is discarded later. A synchronous commit
        // would not be acknowledged.
        let forced = "SET default_transaction_read_only = off; SET synchronous_commit = local; \
                      CREATE TABLE forced (n int)";
        let _ = conn.rows(forced).await;
        if !daemon_running {
            // Kill PostgreSQL and its guard before the daemon returns.
            let tree = standby.tree();
            tree.postmaster().signal(libc::SIGKILL);
            tree.guard.signal(libc::SIGKILL);
            tree.wait_for_exit(STEP_TIMEOUT).await;
            standby.start();
        }
        wait_for_event(&cluster, &standby.member, &["promoted"]).await;
        wait_for_event(&cluster, &standby.member, &["rewound"]).await;
        let after = cluster.wait_healthy().await;
        assert_eq!(after.epoch(), before.epoch(), "no failover happened");
        cluster.wait_for_rows(15).await;
        cluster.verify_rows(writers, since).await;
        let log = log_since(standby, log_offset);
        assert!(log.contains("action=Rewind") && !log.contains("action=Clone"), "{log}");

        // The next epoch has the timeline ID that the manual promotion used.
        let writer = cluster.writer(Mode::Held);
        make_primary(&cluster, &standby.member).await;
        cluster.verify_rows(vec![writer], since).await;
        let conn = cluster.superuser(standby.index).await;
        assert_eq!(conn.must("SELECT to_regclass('forced') IS NULL").await, "t");
    }
}

/// A rewind is interrupted, once by a daemon crash and once by a failover.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_rewind_recovers() {
    let options =
        Options { cluster: vec!["crash_failovers_max = 100".into()], ..Options::default() };
    let cluster = Cluster::start("a_rewind_is_cut_off", &options).await;
    for with_failover in [false, true] {
        eprintln!("-- with a failover: {with_failover}");
        let since = Instant::now();
        let writer = cluster.writer(Mode::Held);
        cluster.wait_for_rows(15).await;
        let before = cluster.wait_healthy().await;
        let primary = cluster.primary().await;
        let standby = cluster.standbys().await[0];
        let conn = cluster.superuser(standby.index).await;
        let logs = LogWatch::new([standby]);
        // Promote the standby so that it needs a rewind.
        let promote =
            tokio::spawn(async move { conn.must_or_disconnect("SELECT pg_promote(false)").await });
        logs.wait_for(&["action=Rewind"]);
        if with_failover {
            primary.tree().postmaster().signal(libc::SIGKILL);
        } else {
            standby.daemon().signal(libc::SIGKILL);
        }
        promote.await.expect("no panic");
        if with_failover {
            cluster.wait_for_new_epoch(before.epoch()).await;
        } else {
            standby.wait_for_exit(STEP_TIMEOUT).await;
            standby.start();
        }
        cluster.wait_for_rows(15).await;
        cluster.verify_rows(vec![writer], since).await;
    }
}

/// A delayed standby has its replay delay set, is never synchronous and is never promoted.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_standby_is_never_promoted() {
    let options = Options {
        cluster: vec!["crash_failovers_max = 100".into(), "write_quorum_min = 0".into()],
        ..Options::default()
    };
    let cluster = start_with_tags("a_standby_is_late", &options, &[(2, "delay_ms = 1500")]).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    let c = &cluster.nodes[2];
    for _ in 0..3 {
        cluster.wait_for_rows(15).await;
        let before = cluster.wait_healthy().await;
        assert_ne!(before.primary().as_deref(), Some("c"));
        assert!(!before.synchronous().contains(&"c".to_owned()));
        let conn = cluster.superuser(c.index).await;
        let sql = "SELECT current_setting('recovery_min_apply_delay')";
        assert_eq!(conn.must(sql).await, "1500ms");
        cluster.primary().await.tree().postmaster().signal(libc::SIGKILL);
        cluster.wait_for_new_epoch(before.epoch()).await;
    }
    cluster.verify_rows(vec![writer], since).await;
}

/// A delayed standby can be without a WAL receiver, and unverified, for as long as its delay.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_standby_stalls_no_operation() {
    let cluster = Cluster::start("delayed_operations", &Options::default()).await;
    make_primary(&cluster, "a").await;
    let delayed = &cluster.nodes[2];
    let mut file = fs::File::options().append(true).open(delayed.config()).unwrap();
    writeln!(file, "delay_ms = \"1h\"").unwrap();
    delayed.stop().await;
    delayed.start();
    cluster.wait_for_result(delayed, "SHOW recovery_min_apply_delay", "1h").await;
    let _writer = cluster.writer(Mode::Held);
    for [command, target] in [["reinit", "c"], ["restart", "c"], ["restart", "--rolling"]] {
        cluster.wait_for_rows(15).await;
        cluster.must(&[command, target, "--yes", "--timeout", "90s"]).await;
    }
    cluster.wait_for_rows(15).await;
    until("doctor accepts the delayed standby", HEAL_TIMEOUT, || async {
        // It rightly warns that only one standby can be promoted.
        let report = cluster.hactl(&["doctor"]).await.stdout;
        (report.contains("0 problems, 1 warning") && report.contains("cluster.candidates"))
            .then_some(())
    })
    .await;
}

/// Starts a cluster whose standbys are both delayed, and then appends `section` to every node's file.
async fn start_with_delayed_standbys(name: &str, section: &str) -> Cluster {
    let settings = ["write_quorum_min = 0", "slot_ttl_ms = 10000"].map(str::to_owned).to_vec();
    let cluster = Cluster::start(name, &Options { cluster: settings, ..Options::default() }).await;
    make_primary(&cluster, "a").await;
    let append = async |node: &Node, text: &str| {
        let mut file = fs::File::options().append(true).open(node.config()).unwrap();
        writeln!(file, "{text}").unwrap();
        node.terminate_daemon().await;
        node.start();
    };
    for standby in &cluster.nodes[1..] {
        append(standby, "delay_ms = \"1h\"").await;
        cluster.wait_for_result(standby, "SHOW recovery_min_apply_delay", "1h").await;
    }
    for node in cluster.nodes.iter().filter(|_| !section.is_empty()) {
        append(node, section).await;
        cluster.wait_healthy().await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_standby_keeps_its_wal_but_no_dead_rows() {
    let cluster = start_with_delayed_standbys("delayed_slot", "").await;
    let [a, b, c] = cluster.nodes.as_slice() else { panic!("three nodes") };
    let slot = |member: &str, value: &str| {
        format!("SELECT {value} FROM pg_replication_slots WHERE slot_name = 'quorate_{member}'")
    };
    let conn = cluster.superuser(a.index).await;
    conn.must("CREATE TABLE late (n int)").await;
    let is_waiting =
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay'";
    cluster.wait_for_result(c, is_waiting, "1").await;
    conn.must(&slot("c", "pg_terminate_backend(active_pid)")).await;
    cluster.wait_for_result(a, &slot("c", "active"), "f").await;
    let retained = conn.must(&slot("c", "restart_lsn")).await;
    conn.must("CHECKPOINT").await;
    cluster.wait_for_result(a, &slot("b", "active AND xmin IS NULL"), "t").await;
    // The slot of a member that is lost later shows that the TTL has passed.
    b.kill_everything().await;
    cluster.wait_for_result(a, &slot("b", "count(*)"), "0").await;
    assert_eq!(conn.must(&slot("c", "max(restart_lsn)")).await, retained);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn delayed_standby_takes_only_the_backups_that_others_miss() {
    let dir = restored::repository_dir();
    let roles = dir.path().join("roles");
    fs::write(&roles, "").unwrap();
    fs::set_permissions(&roles, std::os::unix::fs::PermissionsExt::from_mode(0o666)).unwrap();
    let script = format!("echo $QUORATE_ROLE >>{}; [ $QUORATE_ROLE = standby ]", roles.display());
    let command = format!("[backup]\ncommand = \"{script}\"");
    let section = restored::backup_section(dir.path(), 1).replace("[backup]", &command);
    let cluster = start_with_delayed_standbys("delayed_backup", &section).await;
    let config = cluster.nodes[0].config();
    let list = ["backup", "list", "--config", config.to_str().unwrap(), "-o", "json"];
    let taken = until("both kinds of backup are taken", 2 * HEAL_TIMEOUT, || async {
        let from_standby =
            cluster.hactl(&list).await.json()?[0]["backups"][0]["standby"].as_bool()?;
        Some((from_standby, fs::read_to_string(&roles).ok()?.lines().next()?.to_owned()))
    });
    assert_eq!(taken.await, (false, "primary".to_owned()));
    until(
        "a delayed standby runs the command that the primary cannot",
        2 * HEAL_TIMEOUT,
        || async { fs::read_to_string(&roles).ok()?.contains("standby").then_some(()) },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn a_primary_that_waits_for_its_standby_raises_alarms_after_a_restart_of_its_daemon() {
    let cluster = vec!["write_quorum_min = 1".to_owned()];
    let options =
        Options { witnesses: 1, dedicated_controllers: true, cluster, ..Options::default() };
    let cluster = Cluster::start("unconfirmed", &options).await;
    cluster.wait_healthy().await;
    let (primary, standby) = (cluster.primary().await, cluster.standbys().await[0]);
    standby.kill_everything().await;
    primary.kill_daemon().await;
    primary.start();
    let conn = cluster.superuser(primary.index).await;
    // The first may still be found before the primary has a lease again.
    for name in ["max_files_per_process", "max_pred_locks_per_transaction"] {
        conn.must(&format!("ALTER SYSTEM SET {name} = 99")).await;
        conn.must("SELECT pg_reload_conf()").await;
        until("maintenance reports the setting", HEAL_TIMEOUT, || async {
            cluster.hactl(&["status"]).await.stdout.contains(name).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_an_abandoned_restore_can_be_reinitialized() {
    let cluster = Cluster::start("abandoned_restore", &Options::default()).await;
    cluster.wait_healthy().await;
    let standby = cluster.standbys().await[0];
    standby.stop().await;
    fs::remove_file(standby.data_dir().join("global/pg_control")).unwrap();
    let marker = fs::File::create(standby.data_dir().join("quorate.restore")).unwrap();
    marker.lock().unwrap();
    standby.start();
    let await_problem = async |text: &str| {
        until(text, HEAL_TIMEOUT, || async {
            cluster.hactl(&["status", "-o", "json"]).await.stdout.contains(text).then_some(())
        })
        .await;
    };
    await_problem("a restore is writing").await;
    drop(marker);
    await_problem("was interrupted").await;
    cluster.must(&["reinit", &standby.member, "--yes"]).await;
    cluster.wait_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_switchover_goes_to_a_standby_that_cannot_reload_its_files() {
    let cluster = Cluster::start("unreloadable", &Options::default()).await;
    cluster.wait_healthy().await;
    let standby = cluster.standbys().await[0];
    let path = standby.data_dir().join("postgresql.base.conf");
    let intact = fs::read_to_string(&path).unwrap();
    let dry_run = ["switchover", "--to", &standby.member, "--dry-run"];
    for (text, is_refused) in [(format!("{intact}\nwork_mme = 1\n"), true), (intact, false)] {
        fs::write(&path, text).unwrap();
        until("the dry run shows the state of the file", STEP_TIMEOUT, || async {
            let checked = cluster.hactl(&dry_run).await;
            (checked.stdout.contains("work_mme") == is_refused && (checked.code != 0) == is_refused)
                .then_some(())
        })
        .await;
    }
}

//! Failed promotions, replaced binaries, and the failover readiness checks.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_domain::member::readiness::{AUTOMATIC_RESTART, PROMOTION_FAILED};
use quorate_harness::nemesis::{FailingPromotion, install_promotion_hook};
use quorate_harness::{Cluster, HEAL_TIMEOUT, Node, Options, postgres_program, until, write_file};

/// Waits until the output of a command has all of these texts.
async fn wait_for_output(cluster: &Cluster, command: &[&str], texts: &[&str]) {
    until(&format!("hactl {command:?} shows {texts:?}"), HEAL_TIMEOUT, || async {
        let result = cluster.hactl(command).await;
        let words: Vec<&str> =
            result.stdout.split_whitespace().chain(result.stderr.split_whitespace()).collect();
        let output = words.join(" ");
        texts.iter().all(|text| output.contains(text)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_catches_up_from_one_that_cannot_be_promoted() {
    let options = Options::default();
    let cluster = Cluster::prepare("catch_up", &options);
    install_promotion_hook(&cluster);
    cluster.bring_up(&options).await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let (ahead, behind) = (standbys[0], standbys[1]);
    let slot = format!("FROM pg_replication_slots WHERE slot_name = 'quorate_{}'", behind.member);
    let source = cluster.superuser(ahead.index).await;
    until("the standbys have slots for each other", HEAL_TIMEOUT, || async {
        (source.must(&format!("SELECT count(*) {slot}")).await == "1").then_some(())
    })
    .await;
    drop(source);
    let _always = FailingPromotion::new(&cluster, ahead);
    let at_first = FailingPromotion::new(&cluster, behind);

    eprintln!("-- only the standby that cannot be promoted acknowledges the last commit");
    let conn = cluster.superuser(primary.index).await;
    let sender = conn.must(&format!("SELECT active_pid {slot}")).await.parse().expect("a pid");
    primary.tree().find_by_inner_pid(sender).expect("the WAL sender").freeze().await;
    conn.must("CREATE TABLE acknowledged AS SELECT generate_series(1, 1000)").await;
    primary.kill_everything().await;

    eprintln!("-- both promotions fail, and their errors are shown");
    wait_for_output(&cluster, &["doctor"], &[PROMOTION_FAILED, "before_promotion"]).await;
    wait_for_output(&cluster, &["explain"], &[PROMOTION_FAILED]).await;
    until("an epoch is granted to the standby that was behind", HEAL_TIMEOUT, || async {
        let events = cluster.history().await;
        events.iter().any(|e| e["kind"]["granted"]["member"] == behind.member).then_some(())
    })
    .await;

    drop(at_first);
    assert_eq!(cluster.primary().await.member, behind.member);
    let conn = cluster.superuser(behind.index).await;
    assert_eq!(conn.must("SELECT count(*) FROM acknowledged").await, "1000");
    wait_for_output(&cluster, &["history", "-o", "json"], &["\"caught-up\""]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_expected_failover_time_names_the_query_that_blocks_replay() {
    let cluster = Cluster::start("forecast", &Options::default()).await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    conn.must("CREATE TABLE disputed (n int)").await;
    let standby = cluster.standbys().await[0];
    let (bystander, reader) =
        (cluster.superuser(standby.index).await, cluster.superuser(standby.index).await);
    until("the table exists on the standby", HEAL_TIMEOUT, || async {
        (reader.must("SELECT to_regclass('disputed') IS NOT NULL").await == "t").then_some(())
    })
    .await;
    bystander.must("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    let pid = format!("PID {} ", reader.must("SELECT pg_backend_pid()").await);
    reader.must("SET application_name = monthly; BEGIN; SELECT count(*) FROM disputed").await;
    conn.must("ALTER TABLE disputed ADD COLUMN m int").await;

    let named = ["expected failover time", &pid, "monthly"];
    wait_for_output(&cluster, &["switchover", "--dry-run"], &named).await;
    wait_for_output(&cluster, &["status", "-o", "json"], &named).await;
    wait_for_output(&cluster, &["doctor"], &named).await;

    drop((reader, bystander));
    until("the backlog is gone", HEAL_TIMEOUT, || async {
        let preview = cluster.hactl(&["switchover", "--dry-run"]).await.stdout;
        (preview.contains("expected failover time") && !preview.contains("replay")).then_some(())
    })
    .await;
}

/// A per-node PostgreSQL installation: symlinks to the machine's, except for the files that tests
/// replace.
pub(super) struct Installation {
    pub(super) server: PathBuf,
    libdir: PathBuf,
}

impl Installation {
    pub(super) fn link(cluster: &Cluster, node: &Node) -> Installation {
        let original = postgres_program("postgres").canonicalize().expect("postgres");
        let prefix = original.ancestors().nth(2).expect("a prefix");
        let root = cluster.dir().join(format!("pg-{}", node.name));
        // PostgreSQL finds its other directories relative to the executable. Debian keeps the
        // shared files outside of the prefix.
        let own = match prefix.ancestors().nth(3).filter(|_| !prefix.join("share").exists()) {
            Some(usr) => {
                std::fs::create_dir(&root).expect("mkdir");
                symlink(usr.join("share"), root.join("share")).expect("create a symlink");
                root.join(prefix.strip_prefix(usr).expect("an ancestor"))
            }
            None => root,
        };
        std::fs::create_dir_all(own.parent().expect("a parent")).expect("mkdir");
        let linked = Command::new("cp").arg("-rs").arg(prefix).arg(&own).status().expect("cp");
        assert!(linked.success());
        let libdirs = ["lib", "lib/postgresql"].map(|dir| own.join(dir));
        let libdir = libdirs.into_iter().find(|dir| dir.join("libpqwalreceiver.so").exists());
        let server = own.join("bin/postgres");
        replace(&server);

        let config = std::fs::read_to_string(node.config()).expect("read the configuration");
        let kept: Vec<&str> = config.lines().filter(|line| !line.starts_with("bin_dir")).collect();
        let config = format!("{}\nbin_dir = \"{}/bin\"\n", kept.join("\n"), own.display());
        write_file(&node.config(), &config, 0o644);
        Installation { server, libdir: libdir.expect("PostgreSQL's libraries") }
    }
}

/// Replaces a file with a copy of itself, as a package manager would.
fn replace(file: &Path) {
    let new = file.with_extension("new");
    // Copy in a separate process. If a child inherited our open file, executing it would fail with
    // "text file busy".
    assert!(Command::new("cp").arg(file).arg(&new).status().expect("cp").success());
    std::fs::rename(&new, file).expect("rename");
}

#[tokio::test(flavor = "multi_thread")]
async fn standbys_check_readiness_and_restart_after_an_update() {
    let options = Options { prepared: false, ..Options::default() };
    let cluster = Cluster::prepare("readiness", &options);
    let installations: Vec<_> =
        cluster.nodes.iter().map(|node| Installation::link(&cluster, node)).collect();
    cluster.bring_up(&options).await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let (lacking, paused) = (standbys[0], standbys[1]);
    let servers: Vec<_> = cluster.nodes.iter().map(|node| node.tree().postmaster()).collect();

    eprintln!("-- an update is installed everywhere, and one standby lacks a library");
    // Not every build finds its libraries relative to the executable. A relative path starts at PGDATA.
    for node in [primary, paused] {
        let library = installations[node.index].libdir.join("citext.so");
        symlink(library, node.data_dir().join("citext.so")).expect("create a symlink");
    }
    let sql = "CREATE FUNCTION citext_hash(text) RETURNS int LANGUAGE c AS './citext'";
    cluster.superuser(primary.index).await.must(sql).await;
    for installation in &installations {
        replace(&installation.server);
    }
    until("both standbys have restarted", HEAL_TIMEOUT, || async {
        standbys.iter().all(|node| !servers[node.index].is_alive()).then_some(())
    })
    .await;
    cluster.wait_healthy().await;
    wait_for_output(&cluster, &["history"], &[AUTOMATIC_RESTART]).await;
    let replaced = format!("{}: binaries-replaced", primary.member);
    wait_for_output(&cluster, &["doctor"], &[&replaced, "could not access file", "citext"]).await;
    let to_lacking = ["switchover", "--to", &lacking.member, "--dry-run"];
    wait_for_output(&cluster, &to_lacking, &["switchover.target-ready", "citext"]).await;

    eprintln!("-- a switchover is refused while the target's replay is paused");
    let conn = cluster.superuser(paused.index).await;
    conn.must("SELECT pg_wal_replay_pause()").await;
    let to_paused = ["switchover", "--to", &paused.member, "--dry-run"];
    wait_for_output(&cluster, &to_paused, &["WAL replay is paused"]).await;
    conn.must("SELECT pg_wal_replay_resume()").await;
    until("the leader knows that replay has resumed", HEAL_TIMEOUT, || async {
        (cluster.hactl(&to_paused).await.code == 0).then_some(())
    })
    .await;

    eprintln!("-- a rolling restart finishes the update and switches over to the ready standby");
    assert!(servers[primary.index].is_alive(), "the primary was restarted automatically");
    let answer = cluster.hactl(&["restart", "--rolling", "--pending", "--yes"]).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    assert_eq!(cluster.primary().await.member, paused.member);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sized_cluster_starts_on_a_host_without_pg_stat_statements() {
    let options = Options {
        prepared: false,
        cluster: vec!["sizing = { memory = \"1Gi\", cpus = 2 }".to_owned()],
        parameters: vec!["max_parallel_workers = 1024".to_owned()],
        ..Options::default()
    };
    let cluster = Cluster::prepare("sized", &options);
    let lacking = &cluster.nodes[2];
    let library = Installation::link(&cluster, lacking).libdir.join("pg_stat_statements.so");
    let hidden = library.with_extension("hidden");
    std::fs::rename(&library, &hidden).expect("hide the library");
    cluster.bring_up(&options).await;
    for (index, preloaded) in [(0, "pg_stat_statements"), (2, "")] {
        let conn = cluster.superuser(index).await;
        assert_eq!(conn.must("SHOW effective_cache_size").await, "768MB");
        assert_eq!(conn.must("SHOW shared_preload_libraries").await, preloaded);
    }
    let missing = format!("{}: pg_stat_statements is not installed", lacking.member);
    wait_for_output(&cluster, &["doctor"], &[&missing, "= 1024 is far too large"]).await;
    std::fs::rename(&hidden, &library).expect("install the library");
    wait_for_output(&cluster, &["doctor"], &["pending-restart", "shared_preload_libraries"]).await;
}

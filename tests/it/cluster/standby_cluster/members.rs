//! Single members of a standby cluster: operations on them, and hosts that they share.

use std::path::Path;
use std::process::Command;

use quorate_harness::{Cluster, HEAL_TIMEOUT, Options, poll_until, restored, until};
use quorate_postgres::files::ensure_dir;
use quorate_postgres::process::os_user::OsUser;

use super::{
    back_up, demote, files, on_primary, options, prepare_pair, promote, wait_for_first_member,
    wait_for_replay, wait_for_result,
};
use crate::cluster::verification::archive_damaged_wal;
use crate::proxy::collations::OTHER_LIBRARIES;

/// Checks that each operation on a member takes effect, or is refused with its own rule.
async fn assert_operations_work(cluster: &Cluster) {
    let (node, port) = (&cluster.nodes[0], cluster.nodes[0].sql().port);
    wait_for_replay(cluster).await;
    let auto = node.data_dir().join("postgresql.auto.conf");
    std::fs::write(&auto, "work_mem = 7MB").expect("write the file");
    cluster.must(&["reload", "x"]).await;
    wait_for_result(node, port, "SHOW work_mem", "7MB").await;
    std::fs::write(&auto, "max_files_per_process = 99").expect("write the file");
    cluster.must(&["restart", "x", "--yes"]).await;
    wait_for_result(node, port, "SHOW max_files_per_process", "99").await;
    for (command, rule) in [
        (&["reinit", "x"][..], "reinitialise.standby-cluster"),
        (&["restart", "--rolling"], "operation.standby-cluster"),
        (&["switchover", "--to", "x"], "operation.standby-cluster"),
        (&["failover", "--to", "x"], "operation.standby-cluster"),
    ] {
        let refused = cluster.hactl(&[command, &["--yes"]].concat()).await;
        assert!(refused.code == 1 && refused.stderr.contains(rule), "{command:?}: {refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_shares_its_host_and_obeys_operations() {
    let dir = restored::repository_dir();
    let one_host = Options { nodes: 1, isolated: false, ..options("one", String::new()) };
    let (first, second) = prepare_pair(dir.path(), one_host, None).await;

    eprintln!("-- a busy port stops reads, but not replay");
    let (node, port) = (&second.nodes[0], second.nodes[0].sql().port);
    let other = std::net::TcpListener::bind((node.host.as_str(), port)).expect("bind the port");
    node.start();
    wait_for_first_member(&second, "the member replays, and reports the port", |member| {
        member["following"]["serves_reads"] == false
            && member["problems"].to_string().contains("could not bind")
    })
    .await;
    on_primary(&first, "CREATE TABLE later ()").await;
    let file =
        node.data_dir().join(on_primary(&first, "SELECT pg_relation_filepath('later')").await);
    poll_until("the table is replayed", HEAL_TIMEOUT, || file.exists().then_some(())).await;
    drop(other);
    wait_for_result(node, port, "SELECT to_regclass('later')", "later").await;
    assert_operations_work(&second).await;

    eprintln!("-- a new tablespace is not replayed into the primary's files");
    let space = dir.path().join("space");
    ensure_dir(&space, 0o700, &OsUser::resolve(None).expect("an OS user")).expect("mkdir");
    on_primary(&first, &format!("CREATE TABLESPACE s LOCATION '{}'", space.display())).await;
    on_primary(&first, "CREATE TABLE t TABLESPACE s AS SELECT generate_series(1, 1000)").await;
    wait_for_first_member(&second, "the member names the other server", |member| {
        let shared = files(&node.data_dir().join("pg_tblspc"));
        assert!(shared.is_empty(), "the member uses the primary's {shared:?}");
        member
            .to_string()
            .contains(&format!("files of the server in {}", first.nodes[0].data_dir().display()))
    })
    .await;
    assert_eq!(on_primary(&first, "SELECT count(*) FROM t").await, "1000");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_collations_stop_reads_and_a_planned_promotion() {
    let dir = restored::repository_dir();
    let mut base = Options { nodes: 1, ..options("one", String::new()) };
    base.cluster.push("initdb.locale = 'C'".to_owned());
    let (first, second) = prepare_pair(dir.path(), base, None).await;
    if first
        .superuser(0)
        .await
        .must("SELECT count(*) FROM pg_collation WHERE collname = 'sv-x-icu'")
        .await
        == "0"
    {
        quorate_testkit::skip_version!("this PostgreSQL was built without ICU");
    }
    let (node, port) = (&second.nodes[0], second.nodes[0].sql().port);
    node.start();
    wait_for_first_member(&second, "the member serves reads", |member| {
        member["following"]["serves_reads"] == true
    })
    .await;

    on_primary(&first, OTHER_LIBRARIES).await;
    wait_for_first_member(&second, "even an unused library stops reads", |member| {
        member["following"]["serves_reads"] == false
            && member["alarms"].to_string().contains("an unused collation library differs")
    })
    .await;
    on_primary(&first, r#"CREATE TABLE names (name text COLLATE "sv-x-icu" PRIMARY KEY)"#).await;
    wait_for_first_member(&second, "the member gets no reads", |member| {
        member["following"]["serves_reads"] == false
            && member["alarms"].to_string().contains("collation version mismatch: the library")
    })
    .await;
    poll_until("the member refuses direct connections", HEAL_TIMEOUT, || {
        let options = std::fs::read_to_string(node.data_dir().join("postmaster.opts")).ok()?;
        let is_restarted = options.contains("\"listen_addresses=\"");
        std::net::TcpStream::connect((node.host.as_str(), port)).err().filter(|_| is_restarted)
    })
    .await;
    let file = node.data_dir().join("postmaster.opts");
    node.stop().await;
    std::fs::remove_file(&file).expect("remove postmaster.opts");
    node.start();
    let read = || std::fs::read_to_string(&file).ok().filter(|text| text.ends_with('\n'));
    let options = poll_until("PostgreSQL starts", HEAL_TIMEOUT, read).await;
    assert!(options.contains("\"listen_addresses=\""), "the port is open after a restart");
    wait_for_replay(&second).await;

    let config = first.nodes[0].config();
    let text = std::fs::read_to_string(&config).expect("read the configuration file");
    std::fs::write(config, text.replace("[backup]", "follow = true\n[backup]")).expect("write it");
    let token = demote(&first).await;
    let refused = promote(&second, &["--token", &token]).await;
    assert!(refused.code == 1 && refused.stderr.contains("version mismatch"), "{refused:?}");
    let forced = promote(&second, &["--accept-data-loss"]).await;
    assert!(forced.code == 0 && forced.stderr.contains("on the primary; indexes"), "{forced:?}");
    wait_for_result(node, port, "SELECT to_regclass('names')", "names").await;

    eprintln!("-- the forced promotion has voided the unused token");
    let refused = promote(&first, &["--token", &token]).await;
    assert!(refused.code == 1 && refused.stderr.contains("token"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_stops_a_cluster_that_knows_of_no_standby_cluster() {
    let dir = restored::repository_dir();
    let base = Options { nodes: 1, ..options("one", String::new()) };
    let (first, second) = prepare_pair(dir.path(), base, None).await;
    second.nodes[0].start();
    wait_for_replay(&second).await;
    let node = &first.nodes[0];
    node.backup_scheduler().expect("find the backup process").freeze().await;
    on_primary(&first, "CREATE TABLE unarchived ()").await;
    node.kill_everything().await;
    let promoted = promote(&second, &["--accept-data-loss"]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    node.start();
    until("the first data center stops", HEAL_TIMEOUT, || async {
        let list = first.hactl(&["cluster", "list", "-o", "json"]).await.json()?;
        list["clusters"].as_array()?.is_empty().then_some(())?;
        std::net::TcpStream::connect((node.host.as_str(), node.sql().port)).err()
    })
    .await;

    eprintln!("-- the operator returns to its data");
    second.must(&["cluster", "remove", "main", "--force", "--yes"]).await;
    let (config, other) = (node.config(), restored::repository_dir());
    let [config, old, new] =
        [config.as_path(), dir.path(), other.path()].map(|path| path.to_str().expect("UTF-8"));
    let stored = first.hactl(&["backup", "config", "--config", config]).await;
    assert_eq!(stored.code, 0, "{stored:?}");
    let (spec, members) = (format!("{old}/spec.toml"), [&node.member]);
    std::fs::write(&spec, format!("bootstrap_members = {members:?}\n{}", stored.stdout))
        .expect("write it");
    node.stop().await;
    let text = std::fs::read_to_string(config).expect("read the configuration file");
    let text = text.replace(old, new).replace("[backup]", "adopt = true\n[backup]");
    std::fs::write(config, text).expect("write it");
    node.start();
    until("the control plane responds", HEAL_TIMEOUT, || async {
        (first.hactl(&["cluster", "list"]).await.code == 0).then_some(())
    })
    .await;
    first.must(&["cluster", "create", "main", "--file", &spec]).await;
    until("the data is adopted", HEAL_TIMEOUT, || async {
        let adopted = first.hactl(&["cluster", "adopt", "--primary", &node.member, "--yes"]).await;
        (adopted.code == 0).then_some(())
    })
    .await;
    on_primary(&first, "INSERT INTO unarchived DEFAULT VALUES").await;
    back_up(&first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_is_neither_demoted_nor_promoted() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 24);
    let cluster =
        Cluster::start("last_primary", &Options { nodes: 3, ..options("one", backup) }).await;
    back_up(&cluster).await;
    let former = cluster.primary().await;
    former.stop().await;
    until("another member is the primary", HEAL_TIMEOUT, || async {
        (cluster.primary().await.index != former.index).then_some(())
    })
    .await;
    let config = former.config();
    let text = std::fs::read_to_string(&config).expect("read the configuration file");
    std::fs::write(&config, text.replace("[backup]", "follow = true\n[backup]")).expect("write it");
    let config = config.to_str().expect("UTF-8");
    let run = async |arguments: &[&str]| {
        cluster
            .hactl(&[&["cluster"], arguments, &["main", "--yes", "--config", config]].concat())
            .await
    };
    // This is how far an interrupted demotion gets.
    cluster.must(&["cluster", "remove", "main", "--force", "--yes"]).await;
    let refused = run(&["demote"]).await;
    assert_eq!(refused.code, 1, "{refused:?}");

    eprintln!("-- owning the repository is no reason to promote outdated data");
    cluster.must(&["cluster", "create", "main", "--file", config]).await;
    for (token, reason) in
        [(&[][..], "no demotion token"), (&["--token", "2:0/1"], "earlier demotion")]
    {
        let refused = run(&[&["promote"], token].concat()).await;
        assert!(refused.code == 1 && refused.stderr.contains(reason), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logical_slot_survives_a_demotion_but_not_another_primary() {
    const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'";
    let dir = restored::repository_dir();
    let mut base = Options { nodes: 1, ..options("one", String::new()) };
    base.parameters.push("wal_level = 'logical'".to_owned());
    base.cluster.push("failover_slots = true".to_owned());
    let (first, second) = prepare_pair(dir.path(), base, None).await;
    second.nodes[0].start();
    let node = &first.nodes[0];
    on_primary(&first, "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')").await;
    let text = std::fs::read_to_string(node.config()).expect("read the configuration file");
    std::fs::write(node.config(), text.replace("[backup]", "follow = true\n[backup]")).unwrap();
    node.terminate_daemon().await;
    node.start();
    first.wait_healthy().await;
    let switch = async |from: &Cluster, to: &Cluster| {
        let token = demote(from).await;
        wait_for_replay(to).await;
        let promoted = promote(to, &["--token", &token]).await;
        assert_eq!(promoted.code, 0, "{promoted:?}");
        to.wait_healthy().await;
    };
    switch(&first, &first).await;
    assert_eq!(on_primary(&first, SLOTS).await, "1");

    let (slot, saved) = (node.data_dir().join("pg_replslot/feed"), first.dir().join("feed"));
    let copy = |from: &Path, to: &Path| {
        assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };
    copy(&slot, &saved);
    switch(&first, &second).await;
    wait_for_result(node, node.sql().port, SLOTS, "0").await;

    // This stands for a member that is promoted before it has dropped the slot.
    if on_primary(&second, "SHOW server_version_num").await.parse::<u32>().unwrap() < 160_000 {
        copy(&saved, &slot);
        switch(&second, &first).await;
        assert_eq!(on_primary(&first, SLOTS).await, "0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_promotes_one_of_two_sides_with_separate_repositories() {
    let (shared, other) = (restored::repository_dir(), restored::repository_dir());
    let base = Options { nodes: 1, ..options("one", String::new()) };
    let (first, second) = prepare_pair(shared.path(), base, None).await;
    second.nodes[0].start();
    let (node, config) = (&first.nodes[0], first.nodes[0].config());
    let text = std::fs::read_to_string(&config).expect("read the configuration file");
    let text = text.replace("[backup]", "follow = true\n[backup]");
    let [shared, other] = [&shared, &other].map(|dir| dir.path().to_str().expect("UTF-8"));
    let section = format!("[[backup.repository]]\naddress = '{other}/site'");
    let text = text.replace("backup.site", "backup.repository");
    node.stop().await;
    std::fs::write(&config, format!("{text}\n{section}")).expect("write it");
    node.start();
    first.wait_healthy().await;
    back_up(&first).await;
    wait_for_replay(&second).await;
    let token = demote(&first).await;

    node.stop().await;
    std::fs::write(&config, text.replace(shared, other)).expect("write it");
    node.start();
    let promoted = promote(&second, &["--token", &token]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    let refused = promote(&first, &["--token", &token]).await;
    assert!(refused.code == 1 && refused.stderr.contains("already used"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn a_repository_that_has_missed_the_promotion_does_not_stop_the_cluster() {
    let (shared, other) = (restored::repository_dir(), restored::repository_dir());
    let base = Options { nodes: 1, ..options("one", String::new()) };
    let (first, second) = prepare_pair(shared.path(), base, None).await;
    let edit = |cluster: &Cluster, from: &str, to: &str| {
        let config = cluster.nodes[0].config();
        let text = std::fs::read_to_string(&config).expect("read the configuration file");
        std::fs::write(config, text.replace(from, to)).expect("write it");
    };
    // Only an owner that was itself promoted deposes others.
    edit(&first, "[backup]", "follow = true\n[backup]");
    first.nodes[0].stop().await;
    first.nodes[0].start();
    first.wait_healthy().await;
    let token = demote(&first).await;
    wait_for_replay(&first).await;
    let site = shared.path().join("site");
    let copy_repository = |name: &str| {
        let copy = other.path().join(name);
        let copied = std::process::Command::new("cp").arg("-aT").args([&site, &copy]).status();
        assert!(copied.expect("run cp").success());
        copy
    };
    let released = copy_repository("released");
    let promoted = promote(&first, &["--token", &token]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    restored::wait_for_archive(&first).await;

    eprintln!("-- a demotion that reaches only such a repository is refused");
    let config = first.nodes[0].config();
    let [from, to, config] = [&site, &released, &config].map(|path| path.to_str().expect("UTF-8"));
    edit(&first, from, to);
    let refused = first.hactl(&["cluster", "demote", "main", "--yes", "--config", config]).await;
    assert!(refused.code == 1 && refused.stderr.contains("lack recent WAL"), "{refused:?}");
    first.nodes[0].kill_everything().await;
    let stale = copy_repository("site");
    let node = &second.nodes[0];
    node.start();
    wait_for_replay(&second).await;
    let promoted = promote(&second, &["--accept-data-loss"]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    restored::wait_for_archive(&second).await;

    node.stop().await;
    std::fs::remove_dir_all(site.join("main")).expect("empty the current repository");
    edit(
        &second,
        "[[backup.site]]",
        &format!("[[backup.site]]\naddress = {stale:?}\n[[backup.site]]"),
    );
    node.start();
    poll_until("the node distrusts the other owner", HEAL_TIMEOUT, || {
        let log = node.daemon_log();
        assert!(!log.contains("removing it from this control plane"));
        log.contains("name an earlier owner").then_some(())
    })
    .await;
    on_primary(&second, "CREATE TABLE later ()").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_reports_the_invalid_record_at_which_it_is_stuck() {
    let dir = restored::repository_dir();
    let one_node = Options { nodes: 1, ..options("one", String::new()) };
    let (first, second) = prepare_pair(dir.path(), one_node, None).await;
    restored::wait_for_archive(&first).await;
    archive_damaged_wal(&first, 100).await;
    second.nodes[0].start();
    // The member looks for the cause after a minute without progress.
    until("the member reports the record and its lag", 4 * HEAL_TIMEOUT, || async {
        let status = second.hactl(&["status", "-o", "json"]).await;
        let lag = status.json()?["clusters"][0]["members"][0]["following"]["lag_ms"].as_u64()?;
        (lag > 0 && status.stdout.contains("stopped at an invalid record")).then_some(())
    })
    .await;
    let promoted = promote(&second, &["--accept-data-loss"]).await;
    assert!(format!("{promoted:?}").contains("stopped at an invalid record"), "{promoted:?}");
}

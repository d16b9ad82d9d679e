//! Upgrades with a standby that is down, behind, delayed, kept back or without the new binaries.

use quorate_harness::{Mode, write_file};

use super::dataset;
use super::fixture::{Fixture, freeze_wal_receiver, options};

/// Changes one row without changing the size of any file.
async fn commit_one_update(fixture: &mut Fixture) {
    let primary = fixture.cluster.primary().await;
    let conn = fixture.cluster.superuser(primary.index).await;
    conn.must("UPDATE shop.late SET n = -n WHERE n = 99").await;
    fixture.checksums = dataset::checksums(primary).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn cleanly_stopped_standby_that_lacks_one_commit_is_recloned() {
    let Some(mut fixture) = Fixture::start("lacks_one_commit", options()).await else { return };
    fixture.verify(fixture.from).await;
    let index = fixture.cluster.standbys().await[1].index;
    fixture.cluster.nodes[index].stop().await;
    commit_one_update(&mut fixture).await;
    fixture.must_upgrade(&[]).await;
    let late = &fixture.cluster.nodes[index];
    late.start();
    fixture.verify(fixture.to).await;
    assert_eq!(fixture.recloned(), [late.member.as_str()]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn crashed_standby_that_returns_after_a_switchover_is_recloned() {
    let Some(fixture) = Fixture::start("returns_later", options()).await else { return };
    let cluster = &fixture.cluster;
    let [other, late] = cluster.standbys().await[..] else { panic!("two standbys") };
    late.kill_everything().await;
    fixture.write_rows().await;
    fixture.must_upgrade(&[]).await;
    let output = cluster.switchover(&other.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    fixture.write_rows().await;
    late.start();
    fixture.verify(fixture.to).await;
    assert_eq!(fixture.recloned(), [late.member.as_str()]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn clones_use_the_primarys_version_whatever_else_is_installed() {
    let Some(fixture) = Fixture::start("clone_binaries", options()).await else { return };
    let late = fixture.cluster.standbys().await[1];
    eprintln!("-- without data, the newest installed version is not the primary's");
    late.stop().await;
    for dir in [late.data_dir(), late.private_disk()] {
        std::fs::remove_dir_all(dir).expect("remove the member's data");
    }
    dataset::create_tablespace_dir(late);
    late.start();
    fixture.verify(fixture.from).await;

    eprintln!("-- the binaries of the member's data are uninstalled while it is down");
    late.stop().await;
    fixture.write_rows().await;
    fixture.must_upgrade(&[]).await;
    late.uninstall_postgres(fixture.from);
    late.start();
    fixture.verify(fixture.to).await;
}

/// The standby may fetch the missing WAL or be re-cloned, but must not be linked as it is.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn running_standby_that_lacks_one_commit_gets_it() {
    let Some(mut fixture) = Fixture::start("stalled_standby", options()).await else { return };
    let standby = fixture.cluster.standbys().await[1];
    let receiver = freeze_wal_receiver(&fixture.cluster, standby).await;
    commit_one_update(&mut fixture).await;
    fixture.must_upgrade(&[]).await;
    receiver.thaw();
    fixture.verify(fixture.to).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn delayed_standby_is_linked() {
    let Some(fixture) = Fixture::prepare("delayed_standby", options()) else { return };
    let config = fixture.cluster.nodes[2].config();
    let text = std::fs::read_to_string(&config).expect("read the configuration");
    write_file(&config, &format!("{text}delay_ms = \"20s\"\n"), 0o644);
    let fixture = fixture.bring_up().await;
    fixture.cluster.install_postgres(fixture.to);
    let writer = fixture.cluster.writer(Mode::Held);
    fixture.must_upgrade(&[]).await;
    writer.stop().await;
    fixture.verify(fixture.to).await;
    assert!(fixture.recloned().is_empty(), "{:?} were re-cloned", fixture.recloned());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn member_without_the_new_binaries_is_named() {
    let Some(fixture) = Fixture::prepare("missing_binaries", options()) else { return };
    let fixture = fixture.bring_up().await;
    let (cluster, to) = (&fixture.cluster, fixture.to);
    cluster.nodes[..2].iter().for_each(|node| node.install_postgres(to));
    let epoch = cluster.wait_healthy().await.epoch();
    for arguments in [&["--check"][..], &[]] {
        let refused = fixture.upgrade(arguments).await;
        let text = format!("{}{}", refused.stdout, refused.stderr);
        let is_named =
            |line: &str| line.contains("c: ") && line.contains(&format!("PostgreSQL {to}"));
        assert!(refused.code != 0 && text.lines().any(is_named), "{refused:?}");
    }
    assert_eq!(cluster.wait_healthy().await.epoch(), epoch);
    cluster.nodes[2].install_postgres(to);
    fixture.must_upgrade(&[]).await;
    fixture.verify(to).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn finish_links_the_kept_back_member() {
    let Some(fixture) = Fixture::start("finish", options()).await else { return };
    let kept = fixture.cluster.standbys().await[0];
    fixture.must_upgrade(&["--keep-back", &kept.member]).await;
    fixture.write_rows().await;
    kept.kill_daemon().await;
    kept.start();
    // The WAL that the kept-back member needs must survive checkpoints.
    let conn = fixture.cluster.superuser(fixture.cluster.primary().await.index).await;
    for _ in 0..3 {
        fixture.write_rows().await;
        conn.must("SELECT pg_switch_wal(); CHECKPOINT").await;
    }
    assert_eq!(kept.data_major(), Some(fixture.from));
    let finished = fixture.run(&["--finish"]).await;
    assert_eq!(finished.code, 0, "{finished:?}");
    fixture.verify(fixture.to).await;
    assert!(fixture.recloned().is_empty(), "{:?} were re-cloned", fixture.recloned());
    assert_ne!(fixture.run(&["--back"]).await.code, 0);
}

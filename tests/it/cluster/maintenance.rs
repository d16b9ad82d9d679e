//! Tests of automatic maintenance: replication slots, changed settings and weakened commit
//! durability.

use std::fs;
use std::time::Instant;

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Options, STEP_TIMEOUT, until};

/// Waits until the leader's status has an alarm `code` that contains `part`. If `part` is `None`,
/// waits until it has no such alarm.
async fn wait_for_alarm(cluster: &Cluster, code: &str, part: Option<&str>) {
    until(&format!("the alarm {code} about {part:?}"), HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        let members = status.0["clusters"][0]["members"].as_array().cloned().unwrap_or_default();
        let alarms = members.iter().filter_map(|m| m["alarms"].as_array()).flatten();
        let mut of_kind = alarms.map(ToString::to_string).filter(|a| a.contains(code));
        let fits = match part {
            Some(part) => of_kind.any(|a| a.contains(part)),
            None => of_kind.next().is_none(),
        };
        fits.then_some(())
    })
    .await;
}

/// Manual changes that bypass the control plane are detected and cause no outage or data loss.
#[tokio::test(flavor = "multi_thread")]
async fn manual_changes_are_detected_and_reverted() {
    let cluster = Cluster::start("hands_are_noticed", &Options::default()).await;
    let before = cluster.wait_healthy().await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let on_primary = cluster.superuser(primary.index).await;

    eprintln!("-- a slot is dropped");
    let standby = standbys[0];
    let conn = cluster.superuser(standby.index).await;
    let name = format!("quorate_{}", primary.member);
    // Wait until the agent has observed the slot.
    let count_sql = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'");
    until("the replication slot exists", HEAL_TIMEOUT, || async {
        (conn.must(&count_sql).await == "1").then_some(())
    })
    .await;
    conn.must("SELECT pg_sleep(6)").await;
    // A slot is in use while the agent advances it.
    let drop_slot = format!("SELECT pg_drop_replication_slot('{name}')");
    until("the slot is dropped", STEP_TIMEOUT, || async { conn.rows(&drop_slot).await.ok() }).await;
    until("the slot is recreated", STEP_TIMEOUT, || async {
        (conn.must(&count_sql).await == "1").then_some(())
    })
    .await;
    cluster.wait_for_event(&["slot", &primary.member]).await;

    eprintln!("-- synchronous_standby_names is overridden");
    // All nodes run the current version, so standbys soon get private names.
    let names =
        until("synchronous_standby_names has the private standby names", HEAL_TIMEOUT, || async {
            let names = on_primary.must("SHOW synchronous_standby_names").await;
            names.contains('.').then_some(names)
        })
        .await;
    assert!(names.starts_with("ANY 1"), "{names}");
    for reload in [false, true] {
        on_primary.must("ALTER SYSTEM SET synchronous_standby_names = ''").await;
        if reload {
            on_primary.must("SELECT pg_reload_conf()").await;
        }
        until("synchronous_standby_names is restored", HEAL_TIMEOUT, || async {
            let conn = cluster.superuser(primary.index).await;
            let overridden = "SELECT count(*) FROM pg_file_settings \
                 WHERE name = 'synchronous_standby_names' AND sourcefile LIKE '%auto.conf'";
            let right = conn.must("SHOW synchronous_standby_names").await == names;
            (right && conn.must(overridden).await == "0").then_some(())
        })
        .await;
    }
    cluster.wait_for_event(&["settings", "synchronous_standby_names"]).await;

    eprintln!("-- pg_hba.conf is edited on the primary and on a standby");
    let files = [primary, standby].map(|node| {
        let hba = node.data_dir().join("pg_hba.conf");
        let good = fs::read_to_string(&hba).expect("read pg_hba.conf");
        // These rules would lock out every standby.
        fs::write(&hba, "local all all scram-sha-256\n").expect("write pg_hba.conf");
        (node, hba, good)
    });
    for (node, hba, good) in files {
        until("pg_hba.conf is restored", HEAL_TIMEOUT, || async {
            (fs::read_to_string(&hba).ok()? == good).then_some(())
        })
        .await;
        assert!(node.data_dir().join("pg_hba.conf.edited").exists());
    }
    cluster.wait_for_event(&["settings", "pg_hba.conf"]).await;

    eprintln!("-- a role sets synchronous_commit = off");
    on_primary.must("CREATE ROLE lax").await;
    on_primary.must("ALTER ROLE lax IN DATABASE postgres SET synchronous_commit = off").await;
    wait_for_alarm(&cluster, "weakened", Some("role lax in database postgres")).await;
    on_primary.must("ALTER ROLE lax IN DATABASE postgres RESET synchronous_commit").await;
    wait_for_alarm(&cluster, "weakened", None).await;

    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");
    cluster.verify_rows(writers, since).await;
}

/// The slot of a member that is down stops holding back vacuum and, later, retaining WAL. The
/// member still rejoins automatically.
#[tokio::test(flavor = "multi_thread")]
async fn slot_of_a_long_absent_member_expires() {
    let options = Options {
        cluster: vec!["slot_ttl_ms = 50000".to_owned()],
        parameters: vec!["wal_keep_size = 0".to_owned(), "max_wal_size = \"64MB\"".to_owned()],
        ..Options::default()
    };
    let cluster = Cluster::start("a_member_is_away", &options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let (primary, absent) = (cluster.primary().await, cluster.standbys().await[0]);
    let conn = cluster.superuser(primary.index).await;
    let slot = |column: &str| {
        format!(
            "SELECT coalesce(({column})::text, '-') FROM pg_replication_slots \
             WHERE slot_name = 'quorate_{}'",
            absent.member
        )
    };
    until("the standby's slot has an xmin", HEAL_TIMEOUT, || async {
        (conn.must(&slot("xmin")).await != "-").then_some(())
    })
    .await;
    absent.stop().await;
    let restart_lsn = conn.must(&slot("restart_lsn")).await;
    until("the slot's xmin is cleared", HEAL_TIMEOUT, || async {
        (conn.must(&slot("xmin")).await == "-").then_some(())
    })
    .await;
    assert_eq!(conn.must(&slot("restart_lsn")).await, restart_lsn, "the slot still retains WAL");
    cluster.wait_for_event(&["slot-released", &absent.member]).await;
    until("the stopped standby's slot is dropped", HEAL_TIMEOUT, || async {
        conn.must(&slot("slot_name")).await.is_empty().then_some(())
    })
    .await;
    cluster.wait_for_event(&["slot-dropped", &absent.member]).await;
    // Recycle the WAL that the member needs.
    for _ in 0..3 {
        cluster.wait_for_rows(5).await;
        conn.must("SELECT pg_switch_wal()").await;
        conn.must("CHECKPOINT").await;
    }
    absent.start();
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");
    cluster.wait_for_event(&["has already been removed on", &absent.member]).await;
    cluster.wait_for_event(&["slot-made", &absent.member]).await;
    until("the standby's slot is active again", HEAL_TIMEOUT, || async {
        (conn.must(&slot("active")).await == "true").then_some(())
    })
    .await;
    cluster.verify_rows(writers, since).await;
}

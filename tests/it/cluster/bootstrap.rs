//! Tests of bootstrapping a cluster: what is created, with which permissions, and with which
//! PostgreSQL settings.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_harness::{Cluster, Mode, Options, STEP_TIMEOUT, until};

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_has_expected_settings_slots_and_permissions() {
    let cluster = Cluster::bootstrap("bootstrap", &Options::default()).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Fresh);

    // One member runs initdb, once, and the others are cloned from it.
    let history = cluster.history().await;
    let count = |kind: &str| history.iter().filter(|e| !e["kind"][kind].is_null()).count();
    assert_eq!(count("bootstrap_started"), 1, "{history:#?}");
    assert_eq!(count("bootstrap_finished"), 1, "{history:#?}");
    let status = cluster.leader_status().await;
    let system_id = status.system_id().expect("a system identifier");

    let names: Vec<&str> = cluster.nodes.iter().map(|n| n.member.as_str()).collect();
    for node in &cluster.nodes {
        let conn = cluster.superuser(node.index).await;
        assert_eq!(
            conn.must("SELECT system_identifier FROM pg_control_system()").await,
            system_id,
            "{}",
            node.member
        );
        for (setting, value) in [
            ("data_checksums", "on"),
            ("hot_standby_feedback", "on"),
            ("restart_after_crash", "off"),
            ("wal_log_hints", "on"),
            ("password_encryption", "scram-sha-256"),
            ("fsync", "on"),
            ("full_page_writes", "on"),
        ] {
            assert_eq!(conn.must(&format!("SHOW {setting}")).await, value, "{setting}");
        }
        // A standby's promotion could sleep that long. A primary restarts subscriptions that often.
        let retry = "SELECT (setting::int <= 100) = pg_is_in_recovery() FROM pg_settings \
                     WHERE name = 'wal_retrieve_retry_interval'";
        assert_eq!(conn.must(retry).await, "t", "{}", node.member);
        let names_setting = conn.must("SHOW synchronous_standby_names").await;
        assert!(!names_setting.is_empty() && !names_setting.contains('*'), "{names_setting}");
        // Every member has a slot for each other member, and none for itself.
        let mut others: Vec<&str> = names.clone();
        others.retain(|n| *n != node.member);
        let what = format!("slots of {others:?} on {}", node.member);
        until(&what, STEP_TIMEOUT, || async {
            let sql = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' \
                       ORDER BY 1";
            let rows = conn.rows(sql).await.ok()?;
            let slots: Vec<String> = rows.into_iter().flatten().collect();
            let has = |name: &&str| slots.iter().any(|s| s.contains(*name));
            (slots.len() == others.len() && others.iter().all(has)).then_some(())
        })
        .await;
        // An inactive slot must not hold back vacuum indefinitely.
        let pinned = "SELECT count(*) FROM pg_replication_slots WHERE NOT active \
                      AND xmin IS NOT NULL";
        // A slot is inactive while its standby reconnects. The deadline is well below the 30 s
        // after which the agent would release the xmin anyway.
        let what = format!("no inactive slot holds an xmin on {}", node.member);
        until(&what, Duration::from_secs(10), || async {
            (conn.must(pinned).await == "0").then_some(())
        })
        .await;
    }

    // Timeline IDs equal epochs. Timeline 1 never has a primary.
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    // The first checkpoint after a promotion runs in the background.
    until("a checkpoint on the epoch's timeline", STEP_TIMEOUT, || async {
        let timeline = conn.must("SELECT timeline_id FROM pg_control_checkpoint()").await;
        (timeline == status.epoch().to_string()).then_some(())
    })
    .await;
    assert!(status.epoch() >= 2);
    let clear = "SELECT count(*) FROM pg_authid WHERE rolpassword NOT LIKE 'SCRAM-SHA-256$%'";
    assert_eq!(conn.must(clear).await, "0");
    let sync = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    until("both standbys are in the quorum", STEP_TIMEOUT, || async {
        (conn.must(sync).await == "2").then_some(())
    })
    .await;

    for node in &cluster.nodes {
        let hba = fs::read_to_string(node.data_dir().join("pg_hba.conf")).expect("pg_hba.conf");
        let rules: Vec<&str> = hba.lines().filter(|l| !l.starts_with('#')).collect();
        // Only the agent logs in without a password, by peer authentication.
        let by_password = |r: &&str| r.ends_with("scram-sha-256");
        let others: Vec<&&str> = rules.iter().filter(|r| !by_password(r)).collect();
        assert_eq!(
            others,
            [
                &"local all \"quorate_agent\" peer map=quorate",
                &"local replication \"quorate_agent\" reject",
                &"host all,replication \"quorate_agent\" all reject"
            ]
        );
        assert_eq!(mode(&node.data_dir()), 0o700);
        assert!(
            node.postgres_log().contains("database system is ready to accept"),
            "the server log lacks the startup message"
        );
        assert_secrets_are_private(&node.state_dir(), &secrets(cluster.dir()));
        let log = fs::read_to_string(node.log_path()).expect("read the daemon log");
        for secret in secrets(cluster.dir()) {
            assert!(!log.contains(&secret), "the daemon log of {} contains a secret", node.name);
            assert!(!node.postgres_log().contains(&secret), "the server log contains a secret");
        }
        for process in node.tree().processes().into_iter().chain([node.daemon()]) {
            for secret in secrets(cluster.dir()) {
                assert!(!process.title().contains(&secret), "{}", process.title());
            }
        }
    }
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(vec![writer], since).await;
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("stat").permissions().mode() & 0o777
}

/// Returns the secrets that only their owner may read.
pub(super) fn secrets(dir: &Path) -> Vec<String> {
    ["secret", "superuser"]
        .map(|f| fs::read_to_string(dir.join(f)).expect("read a secret file"))
        .to_vec()
}

/// Checks that no file below `dir` that others can read contains a password, whether configured or
/// derived. Derived passwords are in password files of the form `host:port:database:user:password`.
fn assert_secrets_are_private(dir: &Path, secrets: &[String]) {
    let mut password_files = 0;
    for path in files(dir) {
        let Ok(meta) = fs::metadata(&path) else { continue };
        // Skip PostgreSQL's data directory, which is protected as a whole.
        if path.components().any(|c| c.as_os_str() == "main") || meta.size() > 1 << 20 {
            continue;
        }
        let Ok(content) = fs::read(&path) else { continue };
        let content = String::from_utf8_lossy(&content);
        let is_password_file = content.lines().any(|l| {
            let fields: Vec<&str> = l.split(':').collect();
            fields.len() == 5 && fields[3].starts_with("quorate_")
        });
        if is_password_file || secrets.iter().any(|s| content.contains(s)) {
            password_files += 1;
            assert_eq!(mode(&path), 0o600, "{}", path.display());
        }
    }
    assert!(password_files > 0, "no password file below {}", dir.display());
}

pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let mut all = Vec::new();
    for entry in entries.flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => all.extend(files(&entry.path())),
            Ok(kind) if kind.is_file() => all.push(entry.path()),
            _ => {}
        }
    }
    all
}

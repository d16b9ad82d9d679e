//! Backup and restore tests against real PostgreSQL servers.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod damage;
mod export;
mod idle;
mod minio;
mod outage;
mod shared_packs;

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_backup::base::{self, BackupSummary, Progress};
use quorate_backup::restore::{self, RecoverySettings, RecoveryTarget, TargetAction};
use quorate_backup::{Cipher, Repositories, check};
use quorate_servers::archived_postgres::{Postgres, create_server_dir, path_str, run};
use quorate_types::{Timeline, WallMillis};

/// Timeout for any wait that is expected to be short.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A temporary backup repository with its cipher.
struct TestRepository {
    dir: tempfile::TempDir,
    repositories: Repositories,
    cipher: Cipher,
}

impl TestRepository {
    fn new() -> TestRepository {
        let dir = quorate_testkit::scratch::dir();
        let repositories = Repositories::directory(dir.path()).expect("open the backup repository");
        TestRepository { dir, repositories, cipher: Cipher::new(&[7; 32]) }
    }

    async fn take_backup(
        &self,
        job: &base::BackupJob,
        server: &Postgres,
    ) -> Result<BackupSummary, base::Error> {
        let progress = Arc::default();
        base::take_backup(job, server.client().await, &self.repositories, &self.cipher, &progress)
            .await
    }

    async fn restore(&self, job: &restore::RestoreJob) -> Result<BackupSummary, restore::Error> {
        let progress = Arc::<Progress>::default();
        let restored = restore::restore(job, &self.repositories, &self.cipher, &progress).await?;
        let (done, total) = (&progress.done, &progress.total);
        assert_eq!(done.load(Ordering::Relaxed), total.load(Ordering::Relaxed));
        Ok(restored)
    }

    /// Returns the total size of all complete packs.
    fn pack_bytes(&self) -> u64 {
        let packs = std::fs::read_dir(self.dir.path().join("pack")).into_iter().flatten().flatten();
        // An object that is still being written has `#` in its name.
        let complete = packs.filter(|entry| !entry.file_name().to_string_lossy().contains('#'));
        complete.map(|entry| entry.metadata().expect("read the file's metadata").len()).sum()
    }
}

fn backup_job(server: &Postgres) -> base::BackupJob {
    base::BackupJob {
        user: quorate_postgres::process::os_user::OsUser::resolve(None).unwrap(),
        data: server.data.clone(),
        label: "of tests".to_owned(),
        fast: true,
        threads: 2,
        bytes_per_second: None,
        read_all: false,
        predecessor: None,
    }
}

/// Returns a job that restores `backup` to a directory and recovers to the end of the archived WAL.
fn restore_job(server: &Postgres, backup: &BackupSummary, into: PathBuf) -> restore::RestoreJob {
    let archive = server.root.path().join("archive");
    restore::RestoreJob {
        data: into,
        backup: backup.id.clone(),
        tablespaces: BTreeMap::new(),
        wal: None,
        owner: quorate_servers::archived_postgres::server_user(),
        recovery: Some(RecoverySettings {
            target: RecoveryTarget::Latest,
            inclusive: true,
            timeline: Timeline(1),
            command: format!("cp {}/%f %p", archive.display()),
            action: TargetAction::Promote,
        }),
        threads: 2,
        ..restore::RestoreJob::default()
    }
}

fn pgbench(port: u16, arguments: &[&str]) -> String {
    let port = port.to_string();
    let to = ["-h", "127.0.0.1", "-p", &port, "-U", "postgres"];
    run("pgbench", &[&to[..], arguments, &["postgres"]].concat())
}

/// Returns the row count and a hash of every table in the `public` schema.
fn table_digests(server: &Postgres) -> String {
    let tables = "SELECT string_agg(format('SELECT %L, count(*), sum(hashtextextended(t::text, 0)) FROM %s t', \
                  oid::regclass, oid::regclass), ' UNION ALL ') || ' ORDER BY 1' FROM pg_class \
                  WHERE relnamespace = 'public'::regnamespace AND relkind = 'r'";
    server.psql(&server.psql(tables))
}

/// Switches the WAL segment and waits until the server has archived it.
fn wait_for_archiver(server: &Postgres) {
    let last = server.psql("SELECT pg_walfile_name(pg_switch_wal())");
    let file = server.root.path().join("archive").join(last);
    let started = std::time::Instant::now();
    while !file.exists() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{} is not archived", file.display());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Starts a server on the restored directory, waits for promotion, and runs `pg_amcheck` and
/// `pg_checksums`. Returns the table digests.
fn start_and_verify(server: &Postgres, data: PathBuf) -> String {
    let restored = Postgres::start(data, Arc::clone(&server.root));
    let started = std::time::Instant::now();
    while restored.psql("SELECT pg_is_in_recovery()") != "f" {
        assert!(started.elapsed() < WAIT_TIMEOUT, "the restored server is still in recovery");
        std::thread::sleep(Duration::from_millis(20));
    }
    let digests = table_digests(&restored);
    restored.psql("CREATE EXTENSION IF NOT EXISTS amcheck");
    let port = restored.port.to_string();
    run(
        "pg_amcheck",
        &["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "--heapallindexed", "postgres"],
    );
    restored.stop();
    run("pg_checksums", &["-c", "-D", path_str(&restored.data)]);
    digests
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_under_load_restores_completely() {
    let (a, store) = (Postgres::primary(), TestRepository::new());
    pgbench(a.port, &["-i", "-q", "-s", "2"]);
    let space = create_server_dir(a.root.path().join("space"));
    a.psql(&format!("CREATE TABLESPACE other LOCATION '{}'", space.display()));
    a.psql("CREATE TABLE elsewhere TABLESPACE other AS SELECT g FROM generate_series(1, 1000) g");
    a.psql("CREATE UNLOGGED TABLE fleeting AS SELECT g FROM generate_series(1, 100000) g");
    a.psql("CREATE TABLE short AS SELECT g FROM generate_series(1, 100000) g");
    std::fs::write(a.data.join("an odd näme"), "x").unwrap();
    let port = a.port;
    let load = std::thread::spawn(move || pgbench(port, &["-n", "-c", "4", "-T", "2"]));
    // Slow enough for files to be created, removed, extended and truncated during the backup.
    let slow = base::BackupJob { bytes_per_second: Some(30 << 20), ..backup_job(&a) };
    let changes = "INSERT INTO short SELECT generate_series(1, 50000); CREATE TABLE late AS SELECT * FROM short; \
                   DROP TABLE short; TRUNCATE pgbench_history";
    let (first, ()) = tokio::join!(store.take_backup(&slow, &a), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        tokio::task::block_in_place(|| a.psql(changes));
    });
    let first = first.unwrap();
    load.join().unwrap();
    a.psql("DELETE FROM fleeting");
    assert!(first.is_good() && !first.standby, "{first:?}");
    assert!(
        first.new_bytes == store.pack_bytes() && first.new_bytes < first.data_bytes / 2,
        "{first:?}"
    );

    // Changing 1 % of the pages must cost only a fraction of a full backup. Vacuum first: cleanup
    // after the load would change pages too, by an amount that depends on the speed of the machine.
    a.psql("VACUUM FREEZE");
    store.take_backup(&backup_job(&a), &a).await.unwrap();
    a.psql("UPDATE pgbench_accounts SET abalance = 1 WHERE aid % 6000 = 0; CHECKPOINT");
    let second = store.take_backup(&backup_job(&a), &a).await.unwrap();
    assert!(second.new_bytes * 6 < first.new_bytes, "{first:?} {second:?}");
    a.psql("UPDATE pgbench_accounts SET abalance = 2 WHERE aid = 7");
    wait_for_archiver(&a);
    let expected = table_digests(&a);

    let into = a.root.path().join("restored");
    let mut job = restore_job(&a, &second, into.clone());
    let error = store.restore(&job).await.unwrap_err().to_string();
    assert!(error.contains("space") && !into.exists(), "{error}");
    let number: u32 =
        a.psql("SELECT oid FROM pg_tablespace WHERE spcname = 'other'").parse().unwrap();
    job.tablespaces.insert(number, a.root.path().join("other-space"));
    job.wal = Some(a.root.path().join("other-wal"));
    store.restore(&job).await.unwrap();
    assert_eq!(std::fs::read_to_string(into.join("an odd näme")).unwrap(), "x");
    assert_eq!(start_and_verify(&a, into.clone()), expected);

    // Restore over a directory that has advanced: the first backup with the same WAL gives the same
    // result.
    job.backup = first.id.clone();
    job.wal = None;
    std::fs::write(into.join("left"), "x").unwrap();
    store.restore(&job).await.unwrap();
    assert!(!into.join("left").exists());
    assert_eq!(start_and_verify(&a, into.clone()), expected);

    // A copy has the symlinks of the original, whose WAL and tablespace must not be touched.
    let copy = a.root.path().join("copy");
    let copied = std::process::Command::new("cp").arg("-al").args([&into, &copy]).status();
    assert!(copied.unwrap().success());
    let mut onto = restore::RestoreJob {
        data: copy.clone(),
        other_data_dirs: vec![into.clone()],
        ..job.clone()
    };
    let refused = store.restore(&onto).await.unwrap_err().to_string();
    assert!(refused.contains(&format!("a tablespace of {}", into.display())), "{refused}");
    (onto.tablespaces, onto.tablespaces_below) = (BTreeMap::new(), Some(a.root.path().join("all")));
    let refused = store.restore(&onto).await.unwrap_err().to_string();
    assert!(refused.contains(&format!("the WAL directory of {}", into.display())), "{refused}");
    // A running server is detected without being listed in `others`.
    std::fs::remove_file(copy.join("pg_wal")).unwrap();
    std::os::unix::fs::symlink(a.data.join("pg_wal"), copy.join("pg_wal")).unwrap();
    let refused = store.restore(&onto).await.unwrap_err().to_string();
    assert!(refused.contains(&format!("the WAL directory of {}", a.data.display())), "{refused}");
    std::fs::remove_file(copy.join("pg_wal")).unwrap();
    store.restore(&onto).await.unwrap();
    let version = std::fs::metadata(into.join("PG_VERSION")).unwrap();
    assert_eq!(
        std::os::unix::fs::MetadataExt::nlink(&version),
        1,
        "the restored file is still hard-linked to the copy"
    );

    let running = restore_job(&a, &second, a.data.clone());
    let refused = store.restore(&running).await.unwrap_err().to_string();
    assert!(refused.contains("stop PostgreSQL first"), "{refused}");
    let foreign = create_server_dir(a.root.path().join("foreign"));
    std::fs::write(foreign.join("of somebody"), "x").unwrap();
    let refused = store.restore(&restore_job(&a, &second, foreign)).await.unwrap_err().to_string();
    assert!(refused.contains("neither empty nor a PostgreSQL data directory"), "{refused}");
}

/// Waits until `bytes` bytes have been processed.
async fn wait_for_progress(progress: &Progress, bytes: u64) {
    while progress.done.load(Ordering::Relaxed) < bytes {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_backup_and_restore_resume_after_interruption() {
    let (a, store) = (Postgres::primary(), TestRepository::new());
    // Poorly compressible text fills a pack quickly.
    a.psql("CREATE TABLE t AS SELECT g, md5(g::text) || md5(g || 'x') || md5(g || 'y') FROM generate_series(1, 200000) g");
    let b = a.standby();
    let slow = base::BackupJob { bytes_per_second: Some(40 << 20), threads: 1, ..backup_job(&b) };
    let progress = Arc::<Progress>::default();
    let running =
        base::take_backup(&slow, b.client().await, &store.repositories, &store.cipher, &progress);
    let written = async {
        while store.pack_bytes() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        result = running => panic!("{result:?}"),
        () = written => {}
    }
    let partial_bytes = store.pack_bytes();
    let resumed = store.take_backup(&backup_job(&b), &b).await.unwrap();
    assert!(resumed.standby);
    let all = store.pack_bytes();
    assert!(
        resumed.new_bytes < all * 3 / 4,
        "{partial_bytes} of {all} bytes were already stored: {resumed:?}"
    );
    a.psql("DELETE FROM t WHERE g < 100");
    wait_for_archiver(&a);
    let into = a.root.path().join("restored");
    // An interrupted restore leaves a directory that PostgreSQL cannot start on.
    let (job, progress) = (restore_job(&a, &resumed, into.clone()), Arc::<Progress>::default());
    tokio::select! {
        restored = restore::restore(&job, &store.repositories, &store.cipher, &progress) => drop(restored.unwrap()),
        () = wait_for_progress(&progress, 1 << 20) => {
            assert!(!into.join("global/pg_control").exists() && into.join("quorate.restore").exists());
        }
    }
    store.restore(&job).await.unwrap();
    assert_eq!(start_and_verify(&a, into), table_digests(&a));

    // A backup is invalid if its standby is promoted while it runs.
    let again = base::BackupJob { read_all: true, ..slow };
    let progress = Arc::<Progress>::default();
    let running =
        base::take_backup(&again, b.client().await, &store.repositories, &store.cipher, &progress);
    let (result, ()) = tokio::join!(running, async {
        wait_for_progress(&progress, 1).await;
        tokio::task::block_in_place(|| b.psql("SELECT pg_promote()"));
    });
    let refused = result.unwrap_err().to_string();
    assert!(refused.contains("promoted"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_backup_resumes_without_data_from_before_the_failed_test() {
    let (a, store) = (Postgres::primary(), TestRepository::new());
    a.psql("CREATE TABLE t AS SELECT g, md5(g::text) || md5(g || 'x') || md5(g || 'y') FROM generate_series(1, 200000) g");
    let first = store.take_backup(&backup_job(&a), &a).await.unwrap();
    let before = store.pack_bytes();
    let failed = quorate_backup::test_restore::TestRestoreRecord {
        backup: first.id.clone(),
        member: "a".to_owned(),
        began: first.ended,
        ended: quorate_backup::wal::now(),
        until: (first.stop_timeline, first.stop),
        checked: Vec::new(),
        damage: Some("a page is damaged".to_owned()),
        repositories: store.repositories.names(),
        verified_repositories: Vec::new(),
        skipped: None,
    };
    failed.create(&store.repositories, &store.cipher).await.unwrap();
    let full = backup_job(&a);
    // Backup IDs count in seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let slow = base::BackupJob { bytes_per_second: Some(40 << 20), threads: 1, ..full.clone() };
    let written = async {
        while store.pack_bytes() == before {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        result = store.take_backup(&slow, &a) => panic!("{result:?}"),
        () = written => {}
    }
    let resumed = store.take_backup(&full, &a).await.unwrap();
    assert!(resumed.new_bytes < first.new_bytes * 3 / 4, "{resumed:?} after {first:?}");
    let needed = base::required_objects(&store.repositories, &store.cipher, &resumed.id).await;
    assert!(needed.unwrap().unwrap().iter().all(|name| !name.contains(&first.id)));
    wait_for_archiver(&a);
    let into = a.root.path().join("restored");
    store.restore(&restore_job(&a, &resumed, into.clone())).await.unwrap();
    assert_eq!(start_and_verify(&a, into), table_digests(&a));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_fails_if_a_check_finds_one_of_its_packs_damaged_meanwhile() {
    let (a, dir) = (Postgres::primary(), quorate_testkit::scratch::dir());
    let repositories = Repositories::directory(dir.path()).unwrap();
    let member = outage::member(&a);
    let opened =
        quorate_backup::repositories::open_repository(&member, &repositories).await.unwrap();
    let take = async |job: base::BackupJob, progress: &Arc<Progress>| {
        let client = a.client().await;
        base::take_backup(&job, client, &opened.repositories, &opened.cipher, progress).await
    };
    let system = take(backup_job(&a), &Arc::default()).await.unwrap().system;
    let packs =
        std::fs::read_dir(dir.path().join(format!("main/{system}/pack"))).unwrap().flatten();
    let largest = packs.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap().path();

    a.psql("CREATE TABLE t AS SELECT generate_series(1, 100000)");
    let (slow, progress) =
        (base::BackupJob { bytes_per_second: Some(8 << 20), ..backup_job(&a) }, Arc::default());
    let mut running = Box::pin(take(slow, &progress));
    tokio::select! {
        result = &mut running => panic!("{result:?}"),
        () = wait_for_progress(&progress, 1) => {}
    }
    let pack = std::fs::File::options().write(true).open(largest).unwrap();
    pack.write_all_at(b"damage", pack.metadata().unwrap().len() / 2).unwrap();
    let options = check::Options::all(&opened.repositories, Duration::ZERO);
    let report = check::check(&opened, &options, &Default::default()).await.unwrap();
    assert_eq!(report.broken_backups.len(), 1, "{report:?}");
    let result = running.await;
    assert!(matches!(result, Err(base::Error::Removed { .. })), "{result:?}");
    take(backup_job(&a), &Arc::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_page_is_reported() {
    let (a, store) = (Postgres::primary(), TestRepository::new());
    a.psql("CREATE TABLE t WITH (autovacuum_enabled = off) AS SELECT g FROM generate_series(1, 100000) g; CHECKPOINT");
    let good = store.take_backup(&backup_job(&a), &a).await.unwrap();
    let file = a.psql("SELECT pg_relation_filepath('t')");
    corrupt_page(&a.data.join(&file));
    let bad = store.take_backup(&backup_job(&a), &a).await.unwrap();
    assert_eq!(bad.damaged, [format!("page 3 of {file}")]);
    let all = base::BackupList::read(&store.repositories, &store.cipher).await.unwrap();
    assert_eq!(all.readable, [good, bad]);
    assert!(all.unreadable.is_empty());
    let needed = base::required_objects(&store.repositories, &store.cipher, &all.readable[1].id)
        .await
        .unwrap()
        .unwrap();
    for object in needed {
        assert!(store.dir.path().join(&object).is_file(), "{object}");
    }

    // Point-in-time recovery to just before a mistake.
    let moment = a.psql("SELECT ceil(extract(epoch FROM clock_timestamp()) * 1000)");
    a.psql("SELECT pg_sleep(0.01); DROP TABLE t");
    wait_for_archiver(&a);
    let mut job = restore_job(&a, &all.readable[0], a.root.path().join("restored"));
    let recovery = job.recovery.as_mut().unwrap();
    recovery.target = RecoveryTarget::time(WallMillis(moment.parse().unwrap()));
    store.restore(&job).await.unwrap();
    let found = start_and_verify(&a, job.data);
    assert!(found.starts_with("t|100000|"), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_after_many_incremental_backups_needs_few_requests() {
    let (a, server) = (Postgres::primary(), quorate_servers::mock_s3::MockStore::start("secret"));
    let store = TestRepository {
        repositories: Repositories::open(&[bucket_config(&server)], 1).unwrap(),
        ..TestRepository::new()
    };
    // 40 MB, so 20 parts. Each day changes some pages in every part.
    a.psql(
        "CREATE TABLE t WITH (fillfactor = 10, autovacuum_enabled = off) AS \
         SELECT g, 0 AS day, repeat('x', 700) FROM generate_series(1, 5000) g",
    );
    a.psql("VACUUM FREEZE");
    let mut last = store.take_backup(&backup_job(&a), &a).await.unwrap();
    for day in 1..=8 {
        a.psql(&format!("UPDATE t SET day = {day} WHERE g % 50 = {day}"));
        last = store.take_backup(&backup_job(&a), &a).await.unwrap();
    }
    wait_for_archiver(&a);
    let (job, progress) = (restore_job(&a, &last, a.root.path().join("restored")), Arc::default());
    server.state().requests.clear();
    restore::restore(&job, &store.repositories, &store.cipher, &progress).await.unwrap();
    let requests = server.state().requests.len();
    assert!(requests < 20 * 8 / 2, "{requests} requests for 20 parts and 8 days");
    assert!(
        progress.steps.load(Ordering::Relaxed) > 1000,
        "creating and syncing files counts as progress"
    );
    assert_eq!(start_and_verify(&a, job.data), table_digests(&a));
}

/// Returns the configuration of a repository on the mock object store.
fn bucket_config(store: &quorate_servers::mock_s3::MockStore) -> quorate_backup::RepositoryConfig {
    quorate_backup::RepositoryConfig {
        address: "s3://bucket".to_owned(),
        endpoint: Some(format!("http://{}", store.address)),
        account: Some("tester".to_owned()),
        secret: Some("secret".to_owned()),
        ..Default::default()
    }
}

fn corrupt_page(file: &Path) {
    let file = std::fs::OpenOptions::new().write(true).open(file).unwrap();
    file.write_all_at(b"spoiled", 3 * 8192 + 4000).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_fails_if_replay_could_not_copy_a_database_again() {
    let a = Postgres::primary();
    let space = create_server_dir(a.root.path().join("space"));
    a.psql(&format!("CREATE TABLESPACE other LOCATION '{}'", space.display()));
    a.psql("CREATE DATABASE shop");
    a.psql("SELECT pg_create_physical_replication_slot('keeps_wal', true)");
    // After a move there and back, only the WAL tells.
    for tablespaces in [&["other", "pg_default"][..], &["other"]] {
        let (store, progress) = (TestRepository::new(), Arc::<Progress>::default());
        let job = base::BackupJob { bytes_per_second: Some(10 << 20), ..backup_job(&a) };
        let running = base::take_backup(
            &job,
            a.client().await,
            &store.repositories,
            &store.cipher,
            &progress,
        );
        // While this task blocks, the backup cannot end.
        let (result, ()) = tokio::join!(running, async {
            wait_for_progress(&progress, 1).await;
            for name in tablespaces {
                tokio::task::block_in_place(|| {
                    a.psql(&format!("ALTER DATABASE shop SET TABLESPACE {name}"))
                });
            }
        });
        assert!(result.unwrap_err().to_string().contains("a database was moved"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_member_keeps_its_tablespace_location_and_files() {
    let (a, store) = (Postgres::primary(), TestRepository::new());
    let path = |name: &str| a.root.path().join(name);
    let space = create_server_dir(path("space"));
    a.psql(&format!("CREATE TABLESPACE other LOCATION '{}'", space.display()));
    a.psql("CREATE TABLE t TABLESPACE other AS SELECT generate_series(1, 1000)");
    let backup = store.take_backup(&backup_job(&a), &a).await.unwrap();
    wait_for_archiver(&a);
    let job = restore_job(&a, &backup, path("member"));
    let first = restore::RestoreJob { tablespaces_below: Some(path("disk")), ..job.clone() };
    let (repositories, cipher) = (&store.repositories, &store.cipher);
    restore::restore(&first, repositories, cipher, &Arc::default()).await.unwrap();

    let names = ["member/server.key", "member/postgresql.auto.conf"];
    names.iter().for_each(|name| std::fs::write(path(name), "# own\n").unwrap());
    let user = quorate_postgres::process::os_user::OsUser::resolve(None).unwrap();
    std::fs::rename(path("disk"), path("unmounted")).unwrap();
    let refused = restore::restore_member(job.clone(), &user, true, repositories, cipher).await;
    let message = refused.unwrap_err().to_string();
    assert!(message.contains("/disk/"), "{message}");
    std::fs::rename(path("unmounted"), path("disk")).unwrap();
    for keeps_settings in [true, false] {
        restore::restore_member(job.clone(), &user, keeps_settings, repositories, cipher)
            .await
            .unwrap();
        let is_kept = |name| std::fs::read_to_string(path(name)).unwrap().contains("# own");
        assert_eq!(names.map(is_kept), [true, keeps_settings]);
        assert!(!path("member.own").exists());
    }
    assert_eq!(start_and_verify(&a, job.data), table_digests(&a));
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_files_and_those_of_root_do_not_stop_a_restore() {
    let (a, store) = (Postgres::primary(), TestRepository::new());
    let chmod = |path: &Path, mode| {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
        std::fs::set_permissions(path, mode).unwrap();
    };
    a.psql("COPY (SELECT 'key') TO PROGRAM 'mkdir tls; tee server.key > tls/ca.crt'");
    chmod(&a.data.join("server.key"), 0o400);
    chmod(&a.data.join("tls"), 0o500);
    let backup = store.take_backup(&backup_job(&a), &a).await.unwrap();
    let user = quorate_postgres::process::os_user::OsUser::resolve(None).unwrap();
    let job = restore_job(&a, &backup, a.root.path().join("restored"));
    let job = restore::RestoreJob { user: Some(user), ..job };
    let [key, dir, ca] = ["server.key", "tls", "tls/ca.crt"].map(|name| job.data.join(name));
    for _ in ["into an empty directory", "over old data"] {
        restore::restore(&job, &store.repositories, &store.cipher, &Arc::default()).await.unwrap();
        assert_eq!([&key, &ca].map(|file| std::fs::read_to_string(file).unwrap()), ["key\n"; 2]);
        std::fs::remove_file(&ca).unwrap();
        std::fs::write(&ca, "owned by the user who runs the test").unwrap();
        chmod(&key, 0o400);
        chmod(&dir, 0o500);
    }
}

const SWITCH_WAL: &str = "SELECT pg_walfile_name(pg_switch_wal())";

/// A checkpoint recycles a segment only once it is archived.
fn wait_for_recycling(server: &Postgres, segment: &str) {
    let started = std::time::Instant::now();
    while server.data.join("pg_wal").join(segment).exists() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{segment} is not recycled");
        server.psql("CHECKPOINT");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_whose_wal_is_recycled_fails_only_if_a_database_is_new() {
    let a = Postgres::primary();
    a.psql("ALTER SYSTEM SET wal_keep_size = 0");
    a.psql("SELECT pg_reload_conf()");
    for (sql, is_safe) in [("CREATE TABLE later ()", true), ("CREATE DATABASE later", false)] {
        let (store, progress) = (TestRepository::new(), Arc::<Progress>::default());
        let job = base::BackupJob { bytes_per_second: Some(10 << 20), ..backup_job(&a) };
        let client = a.client().await;
        let running =
            base::take_backup(&job, client, &store.repositories, &store.cipher, &progress);
        // While this task blocks, the backup reads no WAL.
        let (result, ()) = tokio::join!(running, async {
            wait_for_progress(&progress, 1).await;
            tokio::task::block_in_place(|| {
                a.psql(sql);
                wait_for_recycling(&a, &a.psql(SWITCH_WAL));
            });
        });
        let refusal = result.err().map(|error| error.to_string().contains("created or altered"));
        assert_eq!(refusal, (!is_safe).then_some(true), "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_reads_its_wal_before_it_is_recycled() {
    let a = Postgres::primary();
    a.psql("ALTER SYSTEM SET wal_keep_size = 0");
    a.psql("SELECT pg_reload_conf(), pg_create_physical_replication_slot('keeps_wal', true)");
    let (store, progress) = (TestRepository::new(), Arc::<Progress>::default());
    let job = base::BackupJob { bytes_per_second: Some(1 << 20), ..backup_job(&a) };
    let (client, other) = (a.client().await, a.client().await);
    let running = base::take_backup(&job, client, &store.repositories, &store.cipher, &progress);
    let (result, ()) = tokio::join!(running, async {
        wait_for_progress(&progress, 1).await;
        other.batch_execute("CREATE DATABASE later TEMPLATE template0").await.unwrap();
        let segment: String = other.query_one(SWITCH_WAL, &[]).await.unwrap().get(0);
        wait_for_progress(&progress, 18 << 20).await;
        other.batch_execute("SELECT pg_drop_replication_slot('keeps_wal')").await.unwrap();
        tokio::task::block_in_place(|| wait_for_recycling(&a, &segment));
    });
    result.unwrap();
}

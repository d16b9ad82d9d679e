//! Backup and restore tests against real PostgreSQL servers.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod away;
mod damage;
mod export;
mod idle;
mod minio;

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_backup::base::{self, Progress, Summary};
use quorate_backup::restore::{self, Recovery, Target, Then};
use quorate_backup::{Seal, Sites};
use quorate_servers::archived_postgres::{Postgres, directory, run, text};
use quorate_types::{Timeline, WallMillis};

/// Timeout for any wait that is expected to be short.
const SOON: Duration = Duration::from_secs(60);

/// A temporary backup repository with its cipher.
struct Store {
    dir: tempfile::TempDir,
    sites: Sites,
    seal: Seal,
}

impl Store {
    fn new() -> Store {
        let dir = tempfile::Builder::new().prefix("quo-").tempdir_in("/tmp").expect("a directory");
        let sites = Sites::directory(dir.path()).expect("a site");
        Store { dir, sites, seal: Seal::new(&[7; 32]) }
    }

    async fn take(&self, job: &base::Job, of: &Postgres) -> Result<Summary, base::Error> {
        let progress = Arc::default();
        base::take(job, of.client().await, &self.sites, &self.seal, &progress).await
    }

    async fn restore(&self, job: &restore::Job) -> Result<Summary, restore::Error> {
        let progress = Arc::<Progress>::default();
        let restored = restore::restore(job, &self.sites, &self.seal, &progress).await?;
        let (done, total) = (&progress.done, &progress.total);
        assert_eq!(done.load(Ordering::Relaxed), total.load(Ordering::Relaxed));
        Ok(restored)
    }

    /// Returns the total size of all complete packs.
    fn bytes(&self) -> u64 {
        let packs = std::fs::read_dir(self.dir.path().join("pack")).into_iter().flatten().flatten();
        // An object that is still being written has `#` in its name.
        let whole = packs.filter(|entry| !entry.file_name().to_string_lossy().contains('#'));
        whole.map(|entry| entry.metadata().expect("a file").len()).sum()
    }
}

fn backup(of: &Postgres) -> base::Job {
    base::Job {
        user: quorate_postgres::os_user::OsUser::resolve(None).unwrap(),
        data: of.data.clone(),
        label: "of tests".to_owned(),
        fast: true,
        threads: 2,
        bytes_per_second: None,
        read_all: false,
        anew: false,
    }
}

/// Returns a job that restores `backup` to a directory and recovers to the end of the archived WAL.
fn back(of: &Postgres, backup: &Summary, into: PathBuf) -> restore::Job {
    let archive = of.root.path().join("archive");
    restore::Job {
        data: into,
        backup: backup.id.clone(),
        tablespaces: BTreeMap::new(),
        wal: None,
        owner: quorate_servers::archived_postgres::user(),
        recovery: Some(Recovery {
            target: Target::Latest,
            inclusive: true,
            timeline: Timeline(1),
            command: format!("cp {}/%f %p", archive.display()),
            then: Then::Promote,
        }),
        threads: 2,
        ..restore::Job::default()
    }
}

fn pgbench(port: u16, arguments: &[&str]) -> String {
    let port = port.to_string();
    let to = ["-h", "127.0.0.1", "-p", &port, "-U", "postgres"];
    run("pgbench", &[&to[..], arguments, &["postgres"]].concat())
}

/// Returns the row count and a hash of every table in the `public` schema.
fn content(of: &Postgres) -> String {
    let tables = "SELECT string_agg(format('SELECT %L, count(*), sum(hashtextextended(t::text, 0)) FROM %s t', \
                  oid::regclass, oid::regclass), ' UNION ALL ') || ' ORDER BY 1' FROM pg_class \
                  WHERE relnamespace = 'public'::regnamespace AND relkind = 'r'";
    of.ask(&of.ask(tables))
}

/// Switches the WAL segment and waits until the server has archived it.
fn archive(of: &Postgres) {
    let last = of.ask("SELECT pg_walfile_name(pg_switch_wal())");
    let file = of.root.path().join("archive").join(last);
    let begun = std::time::Instant::now();
    while !file.exists() {
        assert!(begun.elapsed() < SOON, "{} is not archived", file.display());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Starts a server on the restored directory, waits for promotion, and runs `pg_amcheck` and
/// `pg_checksums`. Returns the table digests.
fn verify(of: &Postgres, data: PathBuf) -> String {
    let restored = Postgres::start(data, Arc::clone(&of.root));
    let begun = std::time::Instant::now();
    while restored.ask("SELECT pg_is_in_recovery()") != "f" {
        assert!(begun.elapsed() < SOON, "it is still in recovery");
        std::thread::sleep(Duration::from_millis(20));
    }
    let content = content(&restored);
    restored.ask("CREATE EXTENSION IF NOT EXISTS amcheck");
    let port = restored.port.to_string();
    run(
        "pg_amcheck",
        &["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "--heapallindexed", "postgres"],
    );
    restored.stop();
    run("pg_checksums", &["-c", "-D", text(&restored.data)]);
    content
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_server_is_restored_whole() {
    let (a, store) = (Postgres::primary(), Store::new());
    pgbench(a.port, &["-i", "-q", "-s", "2"]);
    let space = directory(a.root.path().join("space"));
    a.ask(&format!("CREATE TABLESPACE other LOCATION '{}'", space.display()));
    a.ask("CREATE TABLE elsewhere TABLESPACE other AS SELECT g FROM generate_series(1, 1000) g");
    a.ask("CREATE UNLOGGED TABLE fleeting AS SELECT g FROM generate_series(1, 100000) g");
    a.ask("CREATE TABLE short AS SELECT g FROM generate_series(1, 100000) g");
    std::fs::write(a.data.join("an odd näme"), "x").unwrap();
    let port = a.port;
    let load = std::thread::spawn(move || pgbench(port, &["-n", "-c", "4", "-T", "2"]));
    // Slow enough for files to be created, removed, extended and truncated during the backup.
    let slow = base::Job { bytes_per_second: Some(30 << 20), ..backup(&a) };
    let changes = "INSERT INTO short SELECT generate_series(1, 50000); CREATE TABLE late AS SELECT * FROM short; \
                   DROP TABLE short; TRUNCATE pgbench_history";
    let (first, ()) = tokio::join!(store.take(&slow, &a), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        tokio::task::block_in_place(|| a.ask(changes));
    });
    let first = first.unwrap();
    load.join().unwrap();
    a.ask("DELETE FROM fleeting");
    assert!(first.is_good() && !first.standby, "{first:?}");
    assert!(
        first.new_bytes == store.bytes() && first.new_bytes < first.data_bytes / 2,
        "{first:?}"
    );

    // Changing 1 % of the pages must cost only a fraction of a full backup. Vacuum first: cleanup
    // after the load would change pages too, by an amount that depends on the speed of the machine.
    a.ask("VACUUM FREEZE");
    store.take(&backup(&a), &a).await.unwrap();
    a.ask("UPDATE pgbench_accounts SET abalance = 1 WHERE aid % 6000 = 0; CHECKPOINT");
    let second = store.take(&backup(&a), &a).await.unwrap();
    assert!(second.new_bytes * 6 < first.new_bytes, "{first:?} {second:?}");
    a.ask("UPDATE pgbench_accounts SET abalance = 2 WHERE aid = 7");
    archive(&a);
    let expected = content(&a);

    let into = a.root.path().join("restored");
    let mut job = back(&a, &second, into.clone());
    let taken = store.restore(&job).await.unwrap_err().to_string();
    assert!(taken.contains("space") && !into.exists(), "{taken}");
    let number: u32 =
        a.ask("SELECT oid FROM pg_tablespace WHERE spcname = 'other'").parse().unwrap();
    job.tablespaces.insert(number, a.root.path().join("other-space"));
    job.wal = Some(a.root.path().join("other-wal"));
    store.restore(&job).await.unwrap();
    assert_eq!(std::fs::read_to_string(into.join("an odd näme")).unwrap(), "x");
    assert_eq!(verify(&a, into.clone()), expected);

    // Restore over a directory that has advanced: the first backup with the same WAL gives the same
    // result.
    job.backup = first.id.clone();
    job.wal = None;
    std::fs::write(into.join("left"), "x").unwrap();
    store.restore(&job).await.unwrap();
    assert!(!into.join("left").exists());
    assert_eq!(verify(&a, into.clone()), expected);

    // A copy has the symlinks of the original, whose WAL and tablespace must not be touched.
    let copy = a.root.path().join("copy");
    let copied = std::process::Command::new("cp").arg("-al").args([&into, &copy]).status();
    assert!(copied.unwrap().success());
    let mut onto = restore::Job { data: copy.clone(), others: vec![into.clone()], ..job.clone() };
    let refused = store.restore(&onto).await.unwrap_err().to_string();
    assert!(refused.contains(&format!("a tablespace of {}", into.display())), "{refused}");
    (onto.tablespaces, onto.tablespaces_below) = (BTreeMap::new(), Some(a.root.path().join("all")));
    let refused = store.restore(&onto).await.unwrap_err().to_string();
    assert!(refused.contains(&format!("the log of {}", into.display())), "{refused}");
    // A running server is detected without being listed in `others`.
    std::fs::remove_file(copy.join("pg_wal")).unwrap();
    std::os::unix::fs::symlink(a.data.join("pg_wal"), copy.join("pg_wal")).unwrap();
    let refused = store.restore(&onto).await.unwrap_err().to_string();
    assert!(refused.contains(&format!("the log of {}", a.data.display())), "{refused}");
    std::fs::remove_file(copy.join("pg_wal")).unwrap();
    store.restore(&onto).await.unwrap();
    let version = std::fs::metadata(into.join("PG_VERSION")).unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::nlink(&version), 1, "it is written by two names");

    let running = back(&a, &second, a.data.clone());
    let refused = store.restore(&running).await.unwrap_err().to_string();
    assert!(refused.contains("stop PostgreSQL first"), "{refused}");
    let foreign = directory(a.root.path().join("foreign"));
    std::fs::write(foreign.join("of somebody"), "x").unwrap();
    let refused = store.restore(&back(&a, &second, foreign)).await.unwrap_err().to_string();
    assert!(refused.contains("neither empty nor a data directory"), "{refused}");
}

/// Waits until `bytes` bytes have been processed.
async fn reached(progress: &Progress, bytes: u64) {
    while progress.done.load(Ordering::Relaxed) < bytes {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_serves_and_what_was_interrupted_goes_on() {
    let (a, store) = (Postgres::primary(), Store::new());
    // Poorly compressible text fills a pack quickly.
    a.ask("CREATE TABLE t AS SELECT g, md5(g::text) || md5(g || 'x') || md5(g || 'y') FROM generate_series(1, 200000) g");
    let b = a.standby();
    let slow = base::Job { bytes_per_second: Some(40 << 20), threads: 1, ..backup(&b) };
    let progress = Arc::<Progress>::default();
    let begun = base::take(&slow, b.client().await, &store.sites, &store.seal, &progress);
    let written = async {
        while store.bytes() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        taken = begun => panic!("{taken:?}"),
        () = written => {}
    }
    let left = store.bytes();
    let resumed = store.take(&backup(&b), &b).await.unwrap();
    assert!(resumed.standby);
    let all = store.bytes();
    assert!(resumed.new_bytes < all * 3 / 4, "{left} of {all} bytes were there: {resumed:?}");
    a.ask("DELETE FROM t WHERE g < 100");
    archive(&a);
    let into = a.root.path().join("restored");
    // An interrupted restore leaves a directory that PostgreSQL cannot start on.
    let (job, progress) = (back(&a, &resumed, into.clone()), Arc::<Progress>::default());
    tokio::select! {
        restored = restore::restore(&job, &store.sites, &store.seal, &progress) => drop(restored.unwrap()),
        () = reached(&progress, 1 << 20) => {
            assert!(!into.join("global/pg_control").exists() && into.join("quorate.restore").exists());
        }
    }
    store.restore(&job).await.unwrap();
    assert_eq!(verify(&a, into), content(&a));

    // A backup is invalid if its standby is promoted while it runs.
    let again = base::Job { read_all: true, ..slow };
    let progress = Arc::<Progress>::default();
    let begun = base::take(&again, b.client().await, &store.sites, &store.seal, &progress);
    let (taken, ()) = tokio::join!(begun, async {
        reached(&progress, 1).await;
        tokio::task::block_in_place(|| b.ask("SELECT pg_promote()"));
    });
    let refused = taken.unwrap_err().to_string();
    assert!(refused.contains("promoted"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_page_is_told() {
    let (a, store) = (Postgres::primary(), Store::new());
    a.ask("CREATE TABLE t WITH (autovacuum_enabled = off) AS SELECT g FROM generate_series(1, 100000) g; CHECKPOINT");
    let good = store.take(&backup(&a), &a).await.unwrap();
    let file = a.ask("SELECT pg_relation_filepath('t')");
    spoil(&a.data.join(&file));
    let bad = store.take(&backup(&a), &a).await.unwrap();
    assert_eq!(bad.damaged, [format!("page 3 of {file}")]);
    let all = base::Backups::read(&store.sites, &store.seal).await.unwrap();
    assert_eq!(all.readable, [good, bad]);
    assert!(all.unreadable.is_empty());
    let needed =
        base::needs(&store.sites, &store.seal, &all.readable[1].id).await.unwrap().unwrap();
    for object in needed {
        assert!(store.dir.path().join(&object).is_file(), "{object}");
    }

    // Point-in-time recovery to just before a mistake.
    let moment = a.ask("SELECT ceil(extract(epoch FROM clock_timestamp()) * 1000)");
    a.ask("SELECT pg_sleep(0.01); DROP TABLE t");
    archive(&a);
    let mut job = back(&a, &all.readable[0], a.root.path().join("restored"));
    let recovery = job.recovery.as_mut().unwrap();
    recovery.target = Target::time(WallMillis(moment.parse().unwrap()));
    store.restore(&job).await.unwrap();
    let found = verify(&a, job.data);
    assert!(found.starts_with("t|100000|"), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_many_days_is_restored_by_few_requests() {
    let (a, server) = (Postgres::primary(), quorate_servers::mock_s3::Server::start("secret"));
    let store = Store { sites: Sites::open(&[bucket(&server)], 1).unwrap(), ..Store::new() };
    // 40 MB, so 20 parts. Each day changes some pages in every part.
    a.ask(
        "CREATE TABLE t WITH (fillfactor = 10, autovacuum_enabled = off) AS \
         SELECT g, 0 AS day, repeat('x', 700) FROM generate_series(1, 5000) g",
    );
    a.ask("VACUUM FREEZE");
    let mut last = store.take(&backup(&a), &a).await.unwrap();
    for day in 1..=8 {
        a.ask(&format!("UPDATE t SET day = {day} WHERE g % 50 = {day}"));
        last = store.take(&backup(&a), &a).await.unwrap();
    }
    archive(&a);
    let (job, progress) = (back(&a, &last, a.root.path().join("restored")), Arc::default());
    server.state().asked.clear();
    restore::restore(&job, &store.sites, &store.seal, &progress).await.unwrap();
    let asked = server.state().asked.len();
    assert!(asked < 20 * 8 / 2, "{asked} requests for 20 parts and 8 days");
    assert!(progress.steps.load(Ordering::Relaxed) > 1000, "files are made and synced");
    assert_eq!(verify(&a, job.data), content(&a));
}

/// Returns the configuration of a repository on the mock object store.
fn bucket(store: &quorate_servers::mock_s3::Server) -> quorate_backup::Place {
    quorate_backup::Place {
        address: "s3://bucket".to_owned(),
        endpoint: Some(format!("http://{}", store.address)),
        account: Some("tester".to_owned()),
        secret: Some("secret".to_owned()),
        ..Default::default()
    }
}

fn spoil(file: &Path) {
    let file = std::fs::OpenOptions::new().write(true).open(file).unwrap();
    file.write_all_at(b"spoiled", 3 * 8192 + 4000).unwrap();
}

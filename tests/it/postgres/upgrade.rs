//! Converts catalogs with `pg_upgrade`, links a primary and a standby to them, and uses the result.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use quorate_domain::spec::initdb::InitdbOptions;
use quorate_postgres::config::conf::ReplicationRole;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::Command;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::{basebackup, controldata, initdb};
use quorate_postgres::upgrade::convert::{self, InitdbProfile};
use quorate_postgres::upgrade::paths::UpgradePaths;
use quorate_postgres::upgrade::skeleton::{self, Source};
use quorate_postgres::upgrade::{link, package, stage, swap};
use quorate_postgres::wal::{self, timeline_history};
use quorate_testkit::{majors, skip};
use quorate_types::{Epoch, Lsn, SystemId, Timeline, WallMillis};

use super::server::{PgEnv, PgMember, SEGMENT_BYTES, TEST_TIMEOUT};

const OPERATION: u64 = 7;
/// The second database has a tablespace of its own as its default.
const DATABASES: [&str; 2] = ["postgres", "far away"];
const SCHEMA: &str = "
    CREATE TABLE public.t (id serial PRIMARY KEY, body text, tags int[]);
    ALTER TABLE public.t ALTER body SET STORAGE EXTERNAL;
    INSERT INTO public.t (body, tags)
        SELECT repeat(md5(n::text), n % 100), ARRAY[n] FROM generate_series(1, 300) n;
    CREATE INDEX ON public.t USING hash (id) TABLESPACE pg_default;
    CREATE INDEX ON public.t USING gin (tags) TABLESPACE space;
    CREATE TABLE public.parts (n int) PARTITION BY RANGE (n);
    CREATE TABLE public.part PARTITION OF public.parts DEFAULT TABLESPACE space;
    INSERT INTO public.parts VALUES (1), (2);
    CREATE MATERIALIZED VIEW public.m AS SELECT id FROM public.t;
    CREATE UNLOGGED TABLE public.u (id serial PRIMARY KEY, body text);
    INSERT INTO public.u DEFAULT VALUES;
    CREATE TABLE public.log (n int);
    CREATE TABLE public.big AS SELECT 1 AS n;
    SELECT lo_from_bytea(4711, 'large object');
    DELETE FROM public.t WHERE id % 7 = 0";
/// Gives catalogs of every kind high file numbers: mapped, ordinary, shared and linked.
const REWRITE: &str = "VACUUM (FULL, ANALYZE) pg_class, pg_attribute, pg_index, pg_namespace, \
    pg_rewrite, pg_statistic, pg_authid, pg_largeobject, pg_largeobject_metadata, public.t";
const CONTENT: &str = "SELECT concat_ws(' ', (SELECT md5(string_agg(t::text, '' ORDER BY id)) \
    FROM public.t), (SELECT sum(n) FROM public.parts), (SELECT count(*) FROM public.m), \
    (SELECT count(*) FROM public.log), (SELECT id FROM public.t WHERE tags @> '{5}'), \
    lo_get(4711)) AS content";

fn session(member: &PgMember, database: &str) -> SqlSession {
    SqlSession::new(member.session.target().with_database(database), TEST_TIMEOUT)
}

async fn value(session: &mut SqlSession, sql: &str) -> String {
    session.row(&format!("SELECT ({sql}) AS v")).await.unwrap().text("v").unwrap().to_owned()
}

async fn content(member: &PgMember) -> Vec<String> {
    let mut all = Vec::new();
    for database in DATABASES {
        all.push(value(&mut session(member, database), CONTENT).await);
    }
    all
}

/// Returns the size, number of hard links and first megabytes of every file below `dir`.
fn snapshot(dir: &Path) -> BTreeMap<PathBuf, (u64, u64, Vec<u8>)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let meta = fs::metadata(&path).unwrap();
        if meta.is_dir() {
            found.append(&mut snapshot(&path));
        } else {
            let mut bytes = Vec::new();
            fs::File::open(&path).unwrap().take(4 << 20).read_to_end(&mut bytes).unwrap();
            found.insert(path, (meta.len(), meta.nlink(), bytes));
        }
    }
    found
}

fn source(env: &PgEnv, member: &PgMember) -> Source {
    Source {
        conversion: convert::ConversionOptions::default(),
        pgdata: member.layout.pgdata.clone(),
        binaries: env.binaries.clone(),
        user: env.user.clone(),
        parameters: member.settings.operator.clone(),
    }
}

fn relink(link: &Path, target: &Path) {
    _ = fs::remove_file(link);
    symlink(target, link).unwrap();
}

/// Starts a primary on timeline 2 and a standby. All objects are newer than the standby's last
/// restartpoint, so a skeleton from the standby has to replay their creation.
async fn old_cluster(env: &PgEnv, options: &InitdbOptions) -> (PgMember, PgMember, SystemId) {
    let mut a = PgMember::new(env, "a");
    a.settings.operator.remove("min_wal_size");
    a.settings.operator.insert("max_prepared_transactions".into(), "2".into());
    let PgEnv { binaries, user, credentials, .. } = env;
    let created = initdb::create(binaries, user, &a.layout, credentials, options, &a.settings);
    let id = created.await.unwrap().system_id;
    a.start(ReplicationRole::Sealed { promised: Epoch(2) }).await;
    a.promote(2).await;
    let mut b = member(env, "b", &a.settings.operator);
    a.session.create_slot(&b.name.slot_name(), true).await.unwrap();
    let job = b.copy_job(&a, id);
    basebackup::copy(binaries, user, &b.layout, &job, |_| {}).await.unwrap();

    // Both members are on one host, so the tablespace's location leads to each one's own in turn.
    let [location, space_a, space_b] =
        ["space", "a/space", "b/space"].map(|n| env.root.path().join(n));
    [&space_a, &space_b].into_iter().for_each(|dir| files::ensure_dir(dir, 0o700, user).unwrap());
    relink(&location, &space_a);
    let create = format!("CREATE TABLESPACE space LOCATION '{}'", location.display());
    a.session.query(&create).await.unwrap();
    let oid = value(&mut a.session, "SELECT oid FROM pg_tablespace WHERE spcname = 'space'").await;
    relink(&a.layout.pgdata.join("pg_tblspc").join(&oid), &space_a);
    relink(&location, &space_b);
    a.session.query("CREATE DATABASE \"far away\" TABLESPACE space").await.unwrap();
    for database in DATABASES {
        let mut session = session(&a, database);
        for sql in [SCHEMA, REWRITE, "VACUUM public.t"] {
            session.query(sql).await.unwrap();
        }
    }
    b.start(b.role_following(&a, 2)).await;
    b.await_replay(a.session.emit_barrier_locally().await.unwrap()).await;
    relink(&b.layout.pgdata.join("pg_tblspc").join(&oid), &space_b);
    (a, b, id)
}

fn member(env: &PgEnv, name: &str, operator: &BTreeMap<String, String>) -> PgMember {
    let mut member = PgMember::new(env, name);
    member.settings.operator.clone_from(operator);
    member
}

/// Rehearses on the standby under load, and on the primary with an incompatible column.
async fn rehearse(env: &PgEnv, new: &Binaries, a: &mut PgMember, b: &PgMember) {
    let root = env.root.path().join("from standby");
    let (on_b, mut writer) = (source(env, b), session(a, "far away"));
    let load = async {
        loop {
            let sql = "INSERT INTO public.log VALUES (1); CREATE TABLE public.x (id serial); \
                       DROP TABLE public.x";
            writer.query(sql).await.unwrap();
            if root.exists() {
                return;
            }
        }
    };
    let copy = async { skeleton::from_running(&on_b, b.session.target(), &root).await.unwrap() };
    let (skeleton, ()) = tokio::join!(copy, load);
    let converted = convert::run(&skeleton, new, None).await.unwrap();
    assert!(converted.manifest.files.iter().any(|file| file.new.starts_with("pg_tblspc/")));
    let versions = fs::read_dir(env.root.path().join("b/space")).unwrap().count();
    assert_eq!(versions, 1, "the rehearsal must not use the member's tablespace");

    a.session.query("CREATE TABLE public.obstacle (p regproc)").await.unwrap();
    a.session
        .query("BEGIN; INSERT INTO public.log VALUES (1); PREPARE TRANSACTION 'p'")
        .await
        .unwrap();
    let root = env.root.path().join("from-primary");
    let skeleton =
        skeleton::from_running(&source(env, a), a.session.target(), &root).await.unwrap();
    let error = convert::run(&skeleton, new, None).await.unwrap_err().to_string();
    assert!(error.contains("postgres; public.obstacle.p"), "{error}");
    a.session.query("DROP TABLE public.obstacle").await.unwrap();
}

/// Upgrades a primary and a standby. With `large`, one table has a second segment.
async fn upgrade(from: u32, to: u32, options: InitdbOptions, large: bool) {
    let (Some(old_dir), Some(new_dir)) = (majors::bin_dir(from), majors::bin_dir(to)) else {
        skip!("PostgreSQL {from} or {to} is unavailable")
    };
    let mut env = PgEnv::new().await;
    env.binaries = Binaries::check(&old_dir, Some(from), &env.user).await.unwrap();
    let new = Binaries::check(&new_dir, Some(to), &env.user).await.unwrap();
    let (user, root) = (env.user.clone(), env.root.path().join("conversion"));
    let (mut a, mut b, old_id) = old_cluster(&env, &options).await;
    Box::pin(rehearse(&env, &new, &mut a, &b)).await;

    let prepared = env.root.path().join("prepared");
    let profile = InitdbProfile::query(&mut a.session).await.unwrap();
    let control = controldata::read(&env.binaries, &user, &a.layout.pgdata).await.unwrap();
    convert::prepare(&new, &user, &profile, &control, &prepared).await.unwrap();

    let refusal = skeleton::from_stopped(&source(&env, &a), &root).await.unwrap_err();
    assert!(matches!(refusal, skeleton::Error::NotShutDown { .. }), "{refusal}");
    a.stop(libc::SIGINT).await;
    let refusal = skeleton::from_stopped(&source(&env, &a), &root).await.unwrap_err();
    assert!(matches!(refusal, skeleton::Error::PreparedTransactions { .. }), "{refusal}");
    a.start(ReplicationRole::Sealed { promised: Epoch(3) }).await;
    a.promote(3).await;
    a.session.query("COMMIT PREPARED 'p'").await.unwrap();
    let expected = content(&a).await;
    let big = value(&mut a.session, "SELECT pg_relation_filepath('public.big')").await;
    b.await_replay(a.session.emit_barrier_locally().await.unwrap()).await;
    a.stop(libc::SIGINT).await;
    let control = controldata::read(&env.binaries, &user, &a.layout.pgdata).await.unwrap();
    b.await_replay(Lsn(control.checkpoint.0 + 1)).await;
    b.stop(libc::SIGINT).await;
    let refusal = skeleton::from_stopped(&source(&env, &b), &root).await.unwrap_err();
    assert!(matches!(refusal, skeleton::Error::NotShutDown { .. }), "{refusal}");
    for member in [&a, &b].into_iter().filter(|_| large) {
        let first = member.layout.pgdata.join(&big);
        files::copy_file(&first, &first.with_extension("1"), &user).unwrap();
        fs::File::options().write(true).open(first).unwrap().set_len(1 << 30).unwrap();
    }

    let before = snapshot(&a.layout.pgdata);
    let skeleton = skeleton::from_stopped(&source(&env, &a), &root).await.unwrap();
    let hole = fs::metadata(root.join("old").join(&big)).unwrap();
    assert_eq!((hole.len(), hole.mode() & 0o777), (0, 0));
    let converted = convert::run(&skeleton, &new, Some(&prepared)).await.unwrap();
    assert!(!prepared.exists(), "the prepared directory was not used");
    assert!(before == snapshot(&a.layout.pgdata), "the conversion changed the old data");
    let manifest = &converted.manifest;
    assert_eq!(Some(manifest.checkpoint), control.stop_checkpoint());
    assert_ne!(manifest.system_id, old_id);
    let old_history = timeline_history::read(&a.layout.wal_dir(), Timeline(3)).unwrap().unwrap();

    for layout in [&a.layout, &b.layout] {
        let file = UpgradePaths::new(layout, OPERATION).package_file();
        let package = package::write(&converted.dir, manifest, &file, &user).unwrap();
        assert_eq!(package::describe(&file).unwrap(), (manifest.clone(), package.clone()));
        let stopped = controldata::read(&env.binaries, &user, &layout.pgdata).await.unwrap();
        assert_eq!(stopped.stop_checkpoint(), Some(package.checkpoint));
        stage::unpack(layout, OPERATION, &package, WallMillis(0), &user).unwrap();
        let shares =
            stage::link(layout, OPERATION, &package, &user).unwrap() == link::LinkMode::HardLink;
        assert!(swap::forward(layout, OPERATION, package.system_id, shares).unwrap());
    }
    fs::remove_dir_all(&root).unwrap();

    env.binaries = new;
    let operator = a.settings.operator.clone();
    let (mut a, mut b) = (member(&env, "a", &operator), member(&env, "b", &operator));
    for member in [&mut a, &mut b] {
        let (pgdata, wal) = (member.layout.pgdata.clone(), member.layout.wal_dir());
        let new = controldata::read(&env.binaries, &user, &pgdata).await.unwrap();
        assert_eq!((&new.floor, new.checksum_version), (&control.floor, control.checksum_version));
        member.start(ReplicationRole::Sealed { promised: Epoch(5) }).await;
        member.await_replay(Lsn(new.checkpoint.0 + 1)).await;
        let replay = member.session.standby_status().await.unwrap().replay.unwrap();
        let timeline = wal::newest_timeline_at(&wal, replay, options.wal_segment_bytes).unwrap();
        let history = timeline_history::read(&wal, timeline).unwrap().unwrap();
        assert_eq!(history.lineage(), old_history.lineage().with(Epoch(4), manifest.start));
        assert_eq!(content(member).await, expected);
    }

    // The former standby becomes the primary, and the former primary streams from it.
    b.promote(5).await;
    b.session.create_slot(&a.name.slot_name(), true).await.unwrap();
    a.become_role(a.role_following(&b, 5)).await;
    for database in DATABASES {
        let mut session = session(&b, database);
        let insert = "INSERT INTO public.t DEFAULT VALUES RETURNING id";
        assert_eq!(session.row(insert).await.unwrap().text("id").unwrap(), "301");
        session
            .query("INSERT INTO public.u DEFAULT VALUES; CREATE EXTENSION amcheck")
            .await
            .unwrap();
        assert_eq!(value(&mut session, "SELECT count(*) FROM public.u").await, "1");
        session.query("VACUUM public.t").await.unwrap();
    }
    a.await_replay(b.session.emit_barrier_locally().await.unwrap()).await;
    assert_eq!(content(&a).await, content(&b).await);
    for member in [&mut a, &mut b] {
        let rows = value(&mut member.session, "SELECT count(*) FROM public.big").await;
        assert_eq!(rows, if large { "2" } else { "1" });
        let superuser = &env.credentials.superuser;
        Command::new(&env.binaries.program("pg_amcheck"), &user, TEST_TIMEOUT)
            .args(["--heapallindexed", "--username", superuser.user()])
            .args(DATABASES.map(|database| format!("--database=\"{database}\"")))
            .args(["--port", &member.settings.port.to_string(), "--host"])
            .arg(&member.layout.socket_dir)
            .env("PGPASSWORD", superuser.password().reveal())
            .run_ok()
            .await
            .unwrap();
    }
}

fn small_segments() -> InitdbOptions {
    InitdbOptions { wal_segment_bytes: SEGMENT_BYTES, ..InitdbOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_and_standby_continue_on_converted_catalogs() {
    let (from, to) = majors::upgrade_pair();
    Box::pin(upgrade(from, to, small_segments(), false)).await;
}

mod major_upgrade {
    use quorate_domain::spec::initdb::LocaleProvider;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-majors"]
    async fn from_13_without_checksums_with_large_segments_and_files() {
        let options = InitdbOptions {
            data_checksums: false,
            wal_segment_bytes: 64 << 20,
            encoding: "LATIN1".into(),
            locale: "C".into(),
            ..InitdbOptions::default()
        };
        Box::pin(upgrade(13, 18, options, true)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-majors"]
    async fn from_17_with_the_builtin_locale_provider() {
        let options =
            InitdbOptions { locale_provider: LocaleProvider::Builtin, ..small_segments() };
        Box::pin(upgrade(17, 18, options, false)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-majors"]
    async fn from_14_to_15() {
        Box::pin(upgrade(14, 15, small_segments(), false)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-majors"]
    async fn from_15_to_17_with_icu() {
        let (locale_provider, icu_locale) = (LocaleProvider::Icu, Some("de".into()));
        let options = InitdbOptions { locale_provider, icu_locale, ..small_segments() };
        Box::pin(upgrade(15, 17, options, false)).await;
    }
}

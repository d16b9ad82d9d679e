//! Tests the check before a major version upgrade, and the steps that follow the upgrade.

mod indexes;

mod comparison;

use quorate_agent::driver::{
    CheckScope, DataStorage, Maintenance, MajorUpgrade, PrimaryRole, ProcessControl, StandbyRole,
    StartMode,
};
use quorate_domain::member::upgrade::{DataSwap, SwapDirection};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::{MemberCheck, UpgradeOptions};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::version_changes::REVIEWED_MAJOR;
use quorate_testkit::{majors, skip, skip_version};
use quorate_types::Epoch;

use super::harness::*;

pub(super) fn logical_spec() -> ClusterSpec {
    let mut spec = spec();
    spec.parameters.insert("wal_level".into(), "logical".into());
    spec.parameters.insert("max_prepared_transactions".into(), "2".into());
    spec
}

pub(super) fn scope(operation: u64, to: u32) -> CheckScope {
    CheckScope {
        operation,
        to,
        rehearses: false,
        is_primary: true,
        check_only: true,
        accept_slot_loss: false,
        accept_unlogged_loss: false,
        accept_commit_timestamp_loss: false,
        accept_catalog_loss: false,
    }
}

pub(super) async fn promote(a: &DriverMember, epoch: u64, spec: &ClusterSpec) {
    let (sync, epoch) = (sync_config(epoch, &[]), Epoch(epoch));
    let started = a.db.start(&StartMode::Sealed { promise: epoch }, spec).await.unwrap();
    retry_until_ready("seal", || a.db.seal(epoch, spec)).await;
    a.arm(&started.guard).await;
    retry_until_ready("promote", || a.db.promote(epoch, &sync, spec)).await;
    retry_until_ready("confirm", || a.db.confirm_sync(epoch, &sync, false, spec)).await;
}

async fn open_writes(a: &DriverMember, epoch: u64, spec: &ClusterSpec) {
    let sync = sync_config(epoch, &[]);
    a.db.await_consumers(&Default::default(), false).await.unwrap();
    retry_until_ready("open", || a.db.open_writes(Epoch(epoch), &sync, spec)).await;
}

/// Starts a primary of version `from` with the table `t` in the database `shop`.
async fn old_primary(env: &DriverEnv, from: u32, to: u32, spec: &ClusterSpec) -> DriverMember {
    let mut settings = env.settings("a");
    let template = majors::bin_template(&[from, to]);
    settings.bin_dir = Some(template.replace("{major}", &from.to_string()).into());
    let old = DriverMember::new(settings.clone()).await;
    let id = old.db.initialize(spec).await.unwrap();
    old.db.save_record(&old.record(id)).await.unwrap();
    settings.bin_dir = Some(template.into());
    let a = DriverMember::new(settings).await;
    promote(&a, 2, spec).await;
    open_writes(&a, 2, spec).await;
    run(&a, "postgres", &["CREATE DATABASE shop"]).await;
    let table = "CREATE TABLE public.t AS SELECT n, n % 7 AS m FROM generate_series(1, 500) n";
    run(&a, "shop", &[table]).await;
    a
}

fn session(a: &DriverMember, database: &str) -> SqlSession {
    SqlSession::new(a.session().target().with_database(database), TEST_TIMEOUT)
}

pub(super) async fn run(a: &DriverMember, database: &str, statements: &[&str]) {
    let mut session = session(a, database);
    for sql in statements {
        session.query(sql).await.unwrap_or_else(|e| panic!("{sql}: {e}"));
    }
}

async fn value(a: &DriverMember, sql: &str) -> String {
    let row = session(a, "shop").row(&format!("SELECT ({sql})::text AS v")).await.unwrap();
    row.optional("v").unwrap().unwrap_or_default().to_owned()
}

pub(super) async fn check(a: &DriverMember, scope: CheckScope, spec: &ClusterSpec) -> MemberCheck {
    let options =
        UpgradeOptions { accepts_stale_data: scope.to > REVIEWED_MAJOR, ..Default::default() };
    MajorUpgrade::check_upgrade(&a.db, scope, spec, None, &options).await.unwrap()
}

#[track_caller]
fn assert_names(texts: &[String], expected: &[&str]) {
    for words in expected {
        assert!(texts.iter().any(|text| text.contains(words)), "no {words:?} in {texts:#?}");
    }
}

pub(super) const CREATE_SLOT: &str =
    "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')";
const READ_SLOT: &str = "SELECT count(*) FROM pg_logical_slot_get_changes('feed', NULL, NULL)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_names_every_obstacle_and_passes_once_they_are_fixed() {
    let Some(pair) = majors::available_upgrade_pair() else {
        skip!("needs PostgreSQL {:?}", majors::upgrade_pair());
    };
    let (from @ ..=15, to @ 17..) = pair else {
        skip_version!("the test needs features that were removed in versions 16 and 17");
    };
    let env = DriverEnv::new();
    let a = old_primary(&env, from, to, &logical_spec()).await;
    let spec = logical_spec();

    // Only a committed change of a table in the slot's database is unread.
    run(&a, "postgres", &["CREATE TABLE public.other (n int)"]).await;
    run(&a, "shop", &[CREATE_SLOT]).await;
    let cases: [(&str, &[&str], bool); 11] = [
        ("postgres", &["INSERT INTO public.other SELECT generate_series(1, 9000)"], false),
        ("shop", &["CREATE TABLE public.gone (n int)", "DROP TABLE public.gone"], false),
        ("shop", &["ANALYZE", "ANALYZE", "SELECT pg_switch_wal()", "CHECKPOINT"], false),
        ("shop", &["BEGIN; INSERT INTO public.t VALUES (1); ROLLBACK"], false),
        ("shop", &["SELECT pg_logical_emit_message(true, 'quorate', 'barrier')"], false),
        ("shop", &["SELECT pg_logical_emit_message(true, 'outbox', 'x')"], true),
        ("shop", &["BEGIN; SAVEPOINT s; INSERT INTO public.t VALUES (1); COMMIT"], true),
        ("shop", &["UPDATE public.t SET m = 0 WHERE n = 2"], true),
        ("shop", &["DELETE FROM public.t WHERE n = 3"], true),
        ("shop", &["COPY public.t FROM PROGRAM 'echo 4,4' (FORMAT csv)"], true),
        ("shop", &["TRUNCATE public.t"], true),
    ];
    for (database, statements, is_unread) in cases {
        run(&a, database, statements).await;
        // Binaries that are not installed keep this check short.
        let obstacles = check(&a, scope(1, 99), &spec).await.obstacles;
        assert_names(&obstacles, &["PostgreSQL 99 is not usable"]);
        let is_reported = obstacles.iter().any(|text| text.contains("slot feed has unread"));
        assert_eq!(is_reported, is_unread, "{statements:?}: {obstacles:#?}");
        assert_eq!(obstacles.len(), 1 + usize::from(is_unread), "{obstacles:#?}");
        if is_unread {
            run(&a, "shop", &[READ_SLOT]).await;
        }
    }

    let faults = [
        "CREATE EXTENSION adminpack",
        "CREATE ROLE \"odd 'role\"",
        "ALTER ROLE \"odd 'role\" SET force_parallel_mode = on",
        "ALTER DATABASE shop SET session_preload_libraries = 'adminpack'",
        "ALTER SYSTEM SET vacuum_defer_cleanup_age = 5",
        "CREATE VIEW public.v AS SELECT checkpoints_timed FROM pg_stat_bgwriter",
        "CREATE UNLOGGED TABLE public.cache (n int)",
        "INSERT INTO public.t VALUES (1)",
        "SELECT pg_create_physical_replication_slot('barman')",
        "BEGIN; PREPARE TRANSACTION 'open'",
    ];
    run(&a, "shop", &faults).await;
    let stray = a.settings.layout.pgdata.join("search.idx");
    std::fs::write(&stray, "x").unwrap();
    let mut client = session(&a, "shop");
    let state = "SET application_name = report; CREATE TEMP TABLE scratch (n int)";
    client.query(state).await.unwrap();
    let mut outdated = spec.clone();
    outdated.parameters.insert("old_snapshot_threshold".into(), "-1".into());
    let widening = ClusterSpec { ident: vec!["staff alice all".into()], ..outdated.clone() };
    let found = check(&a, scope(2, to), &widening).await;
    let expected = [
        "\"all\" in the cluster's ident option",
        "extension \"adminpack\" is not installed",
        "library \"$libdir/adminpack\" is not installed",
        "ALTER ROLE \"odd 'role\" RESET force_parallel_mode",
        "ALTER DATABASE shop RESET session_preload_libraries",
        "ALTER SYSTEM RESET vacuum_defer_cleanup_age",
        "hactl config set --unset old_snapshot_threshold",
        "slot feed has unread changes",
        "prepared transactions: 'open' in database shop",
        "search.idx",
    ];
    assert_names(&found.obstacles, &expected);
    assert_eq!(found.obstacles.len(), expected.len(), "{found:#?}");
    assert_names(&found.warnings, &["public.cache", "barman"]);
    assert_names(&found.ending_sessions, &["application \"report\"", "has temporary tables"]);
    assert_eq!(found.ending_sessions.len(), 2, "{found:#?}");

    client.query("DROP TABLE scratch").await.unwrap();
    std::fs::remove_file(stray).unwrap();
    let fixes = [
        "ROLLBACK PREPARED 'open'",
        "DROP EXTENSION adminpack",
        "ALTER ROLE \"odd 'role\" RESET force_parallel_mode",
        "ALTER DATABASE shop RESET session_preload_libraries",
        "ALTER SYSTEM RESET vacuum_defer_cleanup_age",
        READ_SLOT,
    ];
    run(&a, "shop", &fixes).await;
    // A rejected setting does not hide what only the rehearsal can find.
    let found = check(&a, CheckScope { rehearses: true, ..scope(3, to) }, &outdated).await;
    assert_names(&found.obstacles, &["old_snapshot_threshold", "checkpoints_timed"]);
    assert_eq!((found.obstacles.len(), found.pause_ms), (2, None), "{found:#?}");

    run(&a, "shop", &["DROP VIEW public.v", "CREATE EXTENSION pg_stat_statements SCHEMA public"])
        .await;
    let found = check(&a, CheckScope { rehearses: true, ..scope(4, to) }, &spec).await;
    assert_eq!(found.obstacles, [""; 0]);
    assert!(found.version.starts_with(&to.to_string()), "{found:#?}");
    assert!(found.pause_ms > Some(0) && found.package_bytes > Some(0), "{found:#?}");
    assert_names(&found.warnings, &["force_parallel_mode"]);
    assert!(!found.warnings.iter().any(|text| text.contains("pg_stat_statements")), "{found:#?}");
    assert!(!a.db.upgrade_paths(4).work_dir().exists());

    a.kill_and_prove().await;
    let found = check(&a, CheckScope { is_primary: false, ..scope(5, to) }, &outdated).await;
    assert_eq!(found.obstacles.len(), 1, "{found:#?}");
    assert_names(&found.warnings, &["extensions and libraries are not checked"]);
}

mod major_upgrade {
    use super::*;

    const SLOT_NAMES: &str = "SELECT string_agg(slot_name || ':' || plugin, ' ' ORDER BY slot_name) \
         FROM pg_replication_slots WHERE slot_type = 'logical'";

    /// Starts `pg_recvlogical` on the slot `feed`, and returns once it streams.
    async fn start_consumer(a: &DriverMember, from: u32) -> tokio::process::Child {
        let login = a.settings.keyring.logins.active().superuser.clone();
        let child =
            tokio::process::Command::new(majors::bin_dir(from).unwrap().join("pg_recvlogical"))
                .args(["--start", "--no-loop", "--slot=feed", "--dbname=shop", "--file=/dev/null"])
                .args(["--status-interval=1", "--fsync-interval=1", "--host=127.0.0.1"])
                .args([
                    format!("--port={}", a.settings.port),
                    format!("--username={}", login.user()),
                ])
                .env("PGPASSWORD", login.password().reveal())
                .kill_on_drop(true)
                .spawn()
                .unwrap();
        let active = "SELECT active FROM pg_replication_slots WHERE slot_name = 'feed'";
        eventually("the consumer streams", || async {
            (value(a, active).await == "true").then_some(())
        })
        .await;
        child
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: make test-majors"]
    async fn slots_statistics_and_extensions_follow_an_upgrade() {
        let Some((from, to)) = majors::available_upgrade_pair() else {
            skip!("the versions to upgrade between are unavailable");
        };
        let env = DriverEnv::new();
        let a = old_primary(&env, from, to, &logical_spec()).await;
        let (db, spec) = (&a.db, logical_spec());
        let objects = [
            "CREATE EXTENSION pg_stat_statements VERSION '1.7' SCHEMA public",
            "CREATE EXTENSION hstore VERSION '1.5' SCHEMA public",
            // No update path leads from this version.
            "UPDATE pg_extension SET extversion = '0.1' WHERE extname = 'hstore'",
            "CREATE STATISTICS public.s ON n, m FROM public.t",
            "CREATE TABLE public.p (n int, s text) PARTITION BY HASH (n)",
            "CREATE TABLE public.p0 PARTITION OF public.p FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
            "CREATE INDEX ON public.p (s)",
            "INSERT INTO public.p SELECT generate_series(1, 100)",
            "ANALYZE public.t, public.p0",
            CREATE_SLOT,
            "SELECT pg_create_logical_replication_slot('late', 'pgoutput')",
        ];
        run(&a, "shop", &objects).await;
        run(&a, "postgres", &["SELECT pg_create_logical_replication_slot('idle', 'pgoutput')"])
            .await;
        run(&a, "postgres", &["CREATE DATABASE jobs"]).await;
        run(&a, "jobs", &["SELECT pg_create_logical_replication_slot('early', 'pgoutput')"]).await;
        let _consumer = start_consumer(&a, from).await;

        // Up to version 14, a server removes the files that it finds there.
        let statistics = a.settings.layout.pgdata.join("pg_stat_tmp/db_999999.stat");
        std::fs::write(&statistics, "").unwrap();
        if to < 15 {
            let dir = statistics.with_file_name("");
            run(
                &a,
                "shop",
                &[&format!("ALTER SYSTEM SET stats_temp_directory = '{}'", dir.display())],
            )
            .await;
        }
        let mut bad_rule = spec.clone();
        bad_rule.hba.push("host all all all md5 no_such_option=1".into());
        let found = check(&a, CheckScope { rehearses: true, ..scope(1, to) }, &bad_rule).await;
        assert_names(&found.obstacles, &["no_such_option"]);
        assert_names(&found.warnings, &["extension \"hstore\""]);
        assert_names(&found.ending_sessions, &["replication connection"]);

        let real = CheckScope { check_only: false, accept_slot_loss: true, ..scope(2, to) };
        assert_eq!(check(&a, real, &spec).await.obstacles, [""; 0]);
        assert!(statistics.exists());
        run(&a, "shop", &["INSERT INTO public.t VALUES (1)"]).await;
        a.stop_for_switchover(&a.name).await;
        a.prove_stopped().await;
        let refused = db.slots_to_carry(false).await.unwrap_err().to_string();
        assert!(refused.contains("unread changes: late;"), "{refused}");

        let package = MajorUpgrade::convert_catalogs(
            db,
            2,
            to,
            true,
            &spec,
            &Default::default(),
            &Default::default(),
        )
        .await
        .unwrap();
        MajorUpgrade::fetch_package(db, 2, to, &package, &[]).await.unwrap();
        let shares_files = MajorUpgrade::link_data(db, 2, to, &package).await.unwrap();
        let (system_id, direction) = (package.system_id, SwapDirection::Forward { shares_files });
        let swap = DataSwap { operation: 2, system_id, epoch: package.epoch(), direction };
        assert!(MajorUpgrade::swap_data(db, swap).await.unwrap());
        db.save_record(&a.record(system_id)).await.unwrap();
        promote(&a, 4, &spec).await;
        // A slot that would miss this write must not exist.
        run(&a, "jobs", &["CREATE TABLE public.job AS SELECT 1 AS n"]).await;
        MajorUpgrade::restore_upgraded_slots(db, 2).await.unwrap();
        assert_eq!(value(&a, SLOT_NAMES).await, "feed:test_decoding idle:pgoutput");
        open_writes(&a, 4, &spec).await;
        run(&a, "shop", &["INSERT INTO public.t VALUES (777)"]).await;
        let changes = "SELECT string_agg(data, ' ') \
                       FROM pg_logical_slot_get_changes('feed', NULL, NULL) WHERE data ~ 'INSERT'";
        let changes = value(&a, changes).await;
        assert!(changes.contains(":777") && changes.matches("INSERT").count() == 1, "{changes}");
        // After the first write, a slot must not be created again.
        run(&a, "postgres", &["SELECT pg_drop_replication_slot('idle')"]).await;
        MajorUpgrade::restore_upgraded_slots(db, 2).await.unwrap();
        assert_eq!(value(&a, SLOT_NAMES).await, "feed:test_decoding");

        for _ in 0..2 {
            let remarks = MajorUpgrade::finalize_upgrade(db, &[].into()).await.unwrap();
            assert_names(&remarks, &["ALTER EXTENSION \"hstore\" UPDATE in database \"shop\""]);
            assert_eq!(remarks.len(), 1, "{remarks:#?}");
        }
        let outdated = "SELECT string_agg(name, ' ') FROM pg_available_extensions \
                        WHERE installed_version <> default_version";
        assert_eq!(value(&a, outdated).await, "hstore");
        let analyzed = "SELECT string_agg(DISTINCT tablename::text, ' ') FROM pg_stats \
                        WHERE schemaname = 'public'";
        assert_eq!(value(&a, analyzed).await, "p p0 t");
        assert_eq!(value(&a, "SELECT count(*) FROM pg_statistic_ext_data").await, "1");
    }
}

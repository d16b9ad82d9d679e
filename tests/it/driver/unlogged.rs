//! Tests of unlogged tables across restarts of a primary.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;

use quorate_agent::driver::{
    Maintenance, MaintenanceInput, Monitoring, PrimaryRole, ProcessControl,
};
use quorate_domain::protocol::lineage::Lineage;
use quorate_postgres::data_dir::unlogged;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::connection::LocalTarget;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_types::Epoch;

use super::harness::*;

const CREATE: &str = "CREATE UNLOGGED TABLE public.u (id serial PRIMARY KEY, at point)";
const INSERT: &str = "INSERT INTO public.u (at) SELECT point(n, n) FROM generate_series(1, 1000) n";
/// Makes `pg_promote` take effect at once, but return only after the agent's statement timeout.
const DELAY_PG_PROMOTE: &str = "ALTER FUNCTION pg_promote RENAME TO real_promote; \
    CREATE FUNCTION pg_catalog.pg_promote(bool) RETURNS bool LANGUAGE sql SECURITY DEFINER \
    AS 'SELECT real_promote($1); SELECT true FROM pg_sleep(3)'";

async fn run(member: &DriverMember, sql: &str) {
    member.session().query(sql).await.unwrap_or_else(|e| panic!("{sql}: {e}"));
}

async fn value(member: &DriverMember, expression: &str) -> String {
    let row = member.session().row(&format!("SELECT {expression} AS value")).await.unwrap();
    row.text("value").unwrap().to_owned()
}

async fn stop(member: &DriverMember) {
    member.db.stop().await.unwrap();
    member.prove_stopped().await;
}

async fn start_as_primary(member: &DriverMember, epoch: u64) -> Lineage {
    let guard = member.start_sealed(epoch).await;
    member.seal(epoch).await;
    member.promote_and_open(&guard, epoch, &sync_config(epoch, &[])).await
}

/// Checks the number of rows, both in the table and in its index.
async fn assert_rows(member: &DriverMember, expected: u64) {
    for disabled in ["enable_seqscan", "enable_indexscan"] {
        let mut session = member.session();
        session.query(&format!("SET {disabled} = off; SET enable_bitmapscan = off")).await.unwrap();
        let row = session.row("SELECT count(at) AS n FROM public.u WHERE id > 0").await.unwrap();
        assert_eq!(row.parse::<u64>("n").unwrap(), expected, "without {disabled}");
    }
}

/// Makes the next restore create the returned file, and wait until it is removed.
fn pause_restore(member: &DriverMember) -> PathBuf {
    let script = saved_dir(member).join("restore.pending");
    let pause = ": >restoring; while test -e restoring; do sleep 0.05; done";
    fs::write(&script, format!("{pause}\n{}", fs::read_to_string(&script).unwrap())).unwrap();
    member.settings.layout.pgdata.join("restoring")
}

/// Terminates the backend that requests the promotion, and lets the restore continue only once
/// another attempt waits for it.
async fn promote_with_lost_connection(member: &DriverMember, epoch: u64) {
    let guard = member.start_sealed(epoch).await;
    member.seal(epoch).await;
    member.arm(&guard).await;
    assert!(member.db.restores_unlogged().await);
    let (marker, config, spec) = (pause_restore(member), sync_config(epoch, &[]), spec());
    let terminate = async {
        eventually("the script runs", || async { marker.exists().then_some(()) }).await;
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                   WHERE wait_event = 'PgSleep' OR query = 'SELECT pg_is_in_recovery() AS yes'";
        run(member, sql).await;
    };
    tokio::join!(member.db.promote(Epoch(epoch), &config, &spec), terminate).0.unwrap_err();
    let is_waiting = format!(
        "EXISTS (SELECT FROM pg_stat_activity \
         WHERE query = 'SELECT pg_is_in_recovery() AS yes' AND backend_start > '{}')",
        value(member, "now()").await
    );
    let resume = async {
        member.wait_until(&is_waiting).await;
        fs::remove_file(&marker).unwrap();
    };
    tokio::join!(member.promote_and_open(&guard, epoch, &config), resume);
}

fn saved_dir(member: &DriverMember) -> PathBuf {
    member.settings.layout.pgdata.join("base/pgsql_tmp.quorate-unlogged")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_clean_restart_keeps_unlogged_tables() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let pgdata = &a.settings.layout.pgdata;
    let space = pgdata.with_file_name("space");
    fs::create_dir(&space).unwrap();
    chown(&space, Some(fs::metadata(pgdata).unwrap().uid()), None).unwrap();
    run(&a, &format!("CREATE TABLESPACE s LOCATION '{}'", space.display())).await;
    run(&a, &format!("{CREATE} TABLESPACE s; {INSERT}")).await;
    let table = pgdata.join(value(&a, "pg_relation_filepath('public.u')").await);
    let inode = fs::metadata(&table).unwrap().ino();
    let index =
        value(&a, "substr(pg_relation_filepath('public.u_pkey'), length('base/') + 1)").await;

    eprintln!("-- a clean restart, with a crash before the promotion");
    stop(&a).await;
    let prewarm = pgdata.join("autoprewarm.blocks");
    let block = index.replace('/', ",1663,");
    fs::write(&prewarm, format!("<<2>>\n{block},0,0\n0,1664,1262,0,0\n")).unwrap();
    chown(&prewarm, Some(fs::metadata(pgdata).unwrap().uid()), None).unwrap();
    a.start_sealed(3).await;
    a.seal(3).await;
    a.kill_and_prove().await;
    start_as_primary(&a, 3).await;
    run(&a, INSERT).await;
    assert_rows(&a, 2000).await;
    assert_eq!(fs::metadata(&table).unwrap().ino(), inode, "the table was copied");
    assert_eq!(fs::read_to_string(prewarm).unwrap(), "<<0000000001>>\n0,1664,1262,0,0\n");

    eprintln!("-- the connection is lost during the restore");
    run(&a, DELAY_PG_PROMOTE).await;
    stop(&a).await;
    Box::pin(promote_with_lost_connection(&a, 4)).await;
    assert_rows(&a, 2000).await;

    eprintln!(
        "-- a start that has timed out has saved the files, which the next one must not repeat"
    );
    stop(&a).await;
    let user = OsUser::resolve(None).unwrap();
    let binaries = Binaries::find(a.settings.bin_dir.as_deref(), None, &user).await.unwrap();
    let control = controldata::read(&binaries, &user, pgdata).await.unwrap();
    assert!(unlogged::prepare_start(pgdata, &control, &user).unwrap());
    let marker = saved_dir(&a).join("marker");
    fs::write(&marker, "").unwrap();
    a.start_sealed(5).await;
    assert!(marker.exists(), "the files were saved again");
    a.kill_and_prove().await;
    // The reply to `pg_promote` times out.
    start_as_primary(&a, 5).await;
    assert_rows(&a, 2000).await;
    run(&a, "DROP FUNCTION pg_promote; ALTER FUNCTION real_promote RENAME TO pg_promote").await;

    eprintln!("-- a crash of the primary");
    a.kill_and_prove().await;
    start_as_primary(&a, 6).await;
    assert!(!a.db.restores_unlogged().await);
    assert_rows(&a, 0).await;

    eprintln!("-- only some files can be moved back");
    run(&a, INSERT).await;
    stop(&a).await;
    let guard = a.start_sealed(7).await;
    a.seal(7).await;
    fs::remove_file(saved_dir(&a).join(index)).unwrap();
    a.arm(&guard).await;
    a.db.promote(Epoch(7), &sync_config(7, &[]), &spec()).await.unwrap_err();
    a.kill_and_prove().await;
    start_as_primary(&a, 8).await;
    assert_rows(&a, 0).await;

    eprintln!("-- a GiST index");
    run(&a, &format!("CREATE INDEX ON public.u USING gist (at); {INSERT}")).await;
    stop(&a).await;
    start_as_primary(&a, 9).await;
    run(&a, INSERT).await;
    assert_rows(&a, 1000).await;

    eprintln!("-- the saved files cannot be looked for");
    stop(&a).await;
    assert!(!a.db.restores_unlogged().await);
    fs::remove_dir_all(pgdata.join("base")).unwrap();
    fs::write(pgdata.join("base"), "").unwrap();
    assert!(a.db.restores_unlogged().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_reads_an_unlogged_index_while_its_file_is_moved_back() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    run(&a, &format!("CREATE EXTENSION pg_prewarm SCHEMA public; {CREATE}; {INSERT}")).await;
    stop(&a).await;
    let guard = a.start_sealed(3).await;
    a.seal(3).await;
    let marker = pause_restore(&a);
    let superuser = LocalTarget { fallback: Default::default(), ..a.session().target().clone() };
    let prewarm = async || {
        let mut session = SqlSession::new(superuser.clone(), TEST_TIMEOUT);
        session.query("SELECT public.pg_prewarm('public.u_pkey')").await.is_ok()
    };
    let slow_login = a.begin_login().await;
    let client = async {
        eventually("the script runs", || async { marker.exists().then_some(()) }).await;
        let outcome = (prewarm().await, is_connected(&slow_login));
        fs::remove_file(&marker).unwrap();
        outcome
    };
    let config = sync_config(3, &[]);
    let (_, (has_read, may_log_in)) = tokio::join!(a.promote_and_open(&guard, 3, &config), client);
    assert_rows(&a, 1000).await;
    assert!(!has_read && !may_log_in, "read: {has_read}, may log in: {may_log_in}");
    assert!(prewarm().await, "clients are not admitted again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_keeps_unlogged_tables_without_a_free_connection() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    run(&a, &format!("{CREATE}; {INSERT}")).await;
    stop(&a).await;
    let guard = a.start_sealed(3).await;
    a.seal(3).await;
    a.arm(&guard).await;
    let taken = a.displace_agent().await;
    let (config, spec) = (sync_config(3, &[]), spec());
    retry_until_ready("promote", || a.db.promote(Epoch(3), &config, &spec)).await;
    drop(taken);
    assert_eq!(eventually("a connection slot is free", || a.row_count("u")).await, 1000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn library_with_an_unknown_background_worker_empties_unlogged_tables() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    run(&a, &format!("{CREATE}; {INSERT}")).await;
    let unknown = a.settings.layout.pgdata.join("worker.so");
    let libdir = value(&a, "(SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR')").await;
    fs::copy(format!("{libdir}/pg_prewarm.so"), &unknown).unwrap();
    let unknown = format!("'{}'", unknown.display());
    for (epoch, list, rows) in [(3, "auto_explain, pg_prewarm", 1000), (4, &unknown, 0)] {
        run(&a, &format!("ALTER SYSTEM SET shared_preload_libraries = {list}")).await;
        if rows == 0 {
            // The copy's worker would fail, because it loads the original too.
            run(&a, "ALTER SYSTEM SET pg_prewarm.autoprewarm = off").await;
        }
        let duty = MaintenanceInput { active: true, ..maintenance_duty(&[]) };
        let found = retry_until_ready("maintain", || a.db.maintain(&duty)).await;
        assert_eq!(found.keeps_unlogged, rows > 0, "the dry run with {list}");
        stop(&a).await;
        start_as_primary(&a, epoch).await;
        assert_rows(&a, rows).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlogged_rows_do_not_return_after_another_primary() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    run(&a, &format!("{CREATE}; {INSERT}")).await;
    let b = env.member("b").await;
    let guard_b = b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    a.stop_for_switchover(&b.name).await;
    a.prove_stopped().await;
    b.seal(3).await;
    let lineage = b.promote_and_open(&guard_b, 3, &sync_config(3, &[])).await;
    run(&b, "SELECT pg_create_physical_replication_slot('quorate_a', true)").await;
    run(&b, "INSERT INTO public.t VALUES (2)").await;
    let guard_a = a.start_sealed(3).await;
    a.seal(3).await;
    a.follow(&b.follow_duty(3, &lineage)).await;
    eventually("the row is replayed", || async { a.row_count("t").await.filter(|n| *n == 2) })
        .await;
    b.kill_and_prove().await;
    a.seal(4).await;
    assert!(saved_dir(&a).exists());
    a.promote_and_open(&guard_a, 4, &sync_config(4, &[])).await;
    assert_rows(&a, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_shutdown_keeps_a_table_that_no_scan_has_found() {
    let env = DriverEnv::new();
    let (a, guard, _) = first_primary(&env).await;
    run(&a, &format!("{CREATE}; {INSERT}")).await;
    a.db.observe().await.unwrap();
    // The checkpointer is idle until the last of these sessions has exited, one per second.
    let (a, seconds) = (&a, 1..=8);
    let sessions = seconds.clone().map(|n| async move {
        let program = format!("trap '' TERM INT; : >delaying{n}; sleep {n}");
        a.session().query(&format!("COPY (SELECT WHERE false) TO PROGRAM $p${program}$p$")).await
    });
    let is_running = |n| a.settings.layout.pgdata.join(format!("delaying{n}")).exists();
    let shutdown = async {
        eventually("the programs run", || async { seconds.clone().all(is_running).then_some(()) })
            .await;
        a.arm(&guard).await;
        stop(a).await;
    };
    tokio::join!(futures_util::future::join_all(sessions), shutdown);
    start_as_primary(a, 3).await;
    assert_rows(a, 1000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unscanned_databases_are_reported() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    run(&a, CREATE).await;
    // The first round scans only these.
    for name in ["a", "b", "c", "d"] {
        run(&a, &format!("CREATE DATABASE {name}")).await;
    }
    let duty = MaintenanceInput { active: true, ..maintenance_duty(&[]) };
    let found = retry_until_ready("maintain", || a.db.maintain(&duty)).await;
    assert!(found.unlogged_tables.concat().contains("unscanned"), "{:?}", found.unlogged_tables);
    assert!(found.keeps_unlogged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_table_is_reported_with_track_counts_off() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    run(&a, "ALTER SYSTEM SET track_counts = off").await;
    stop(&a).await;
    start_as_primary(&a, 3).await;
    let duty = MaintenanceInput { active: true, ..maintenance_duty(&[]) };
    let tables =
        async || retry_until_ready("maintain", || a.db.maintain(&duty)).await.unlogged_tables;
    assert!(tables().await.is_empty());
    run(&a, CREATE).await;
    eventually("the table is reported", || async { tables().await.pop() }).await;
}

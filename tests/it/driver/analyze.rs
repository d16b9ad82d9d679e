//! Tests the `ANALYZE` that restores autovacuum's counters after a promotion.

use quorate_agent::driver::{Maintenance, MaintenanceInput, ProcessControl};
use quorate_postgres::sql::session::SqlSession;

use super::harness::*;

const IS_ANALYZING: &str = "EXISTS (SELECT FROM pg_stat_activity \
    WHERE query ~ '^ANALYZE .*public.slow' AND wait_event = 'PgSleep')";

/// Creates a table of more than 1 MB that autovacuum never analyzes.
fn create_table(name: &str) -> String {
    format!(
        "CREATE TABLE public.{name} WITH (fillfactor = 10, autovacuum_analyze_threshold = 1000000, \
         autovacuum_vacuum_insert_threshold = -1) AS SELECT generate_series(0, 4999) AS n;"
    )
}

async fn shorten_naptime(member: &DriverMember) {
    member.session().query("ALTER SYSTEM SET autovacuum_naptime = 1").await.unwrap();
    member.session().reload().await.unwrap();
    member.wait_until("current_setting('autovacuum_naptime') = '1s'").await;
}

async fn maintain(member: &DriverMember, is_enabled: bool) {
    let mut duty = MaintenanceInput { active: true, ..maintenance_duty(&[]) };
    duty.spec.analyze_after_promotion = is_enabled;
    retry_until_ready("maintain", || member.db.maintain(&duty)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_rows_add_up_across_promotions() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    shorten_naptime(&a).await;
    // Tables are analyzed in this order, so the others have had their turn when `big` is done.
    let sql = ["manual", "pinned", "parent", "big"].map(create_table).concat()
        + "ALTER TABLE public.manual SET (autovacuum_enabled = off), INHERIT public.parent; \
           ALTER TABLE public.pinned SET (autovacuum_analyze_threshold = 2147483647)";
    a.session().query(&sql).await.unwrap();
    let promote_again = async |epoch: u64| {
        let guard = a.start_sealed(epoch).await;
        a.seal(epoch).await;
        a.promote_and_open(&guard, epoch, &sync_config(epoch, &[])).await;
    };
    let stat = |name: &str, table: &str| format!("pg_stat_get_{name}('public.{table}'::regclass)");

    // Each deletion alone stays below autovacuum's threshold of 20 %.
    a.session().query("ANALYZE public.big; DELETE FROM public.big WHERE n < 600").await.unwrap();
    a.kill_and_prove().await;
    promote_again(3).await;
    maintain(&a, true).await;
    a.wait_until(&format!("{} = 600", stat("dead_tuples", "big"))).await;
    a.session().query("DELETE FROM public.big WHERE n < 1200").await.unwrap();
    a.wait_until(&format!("{} > 0", stat("autovacuum_count", "big"))).await;
    assert_eq!(a.value(&stat("analyze_count", "parent")).await, "1");
    for skipped in ["t", "manual", "pinned"] {
        assert_eq!(a.value(&stat("analyze_count", skipped)).await, "0", "{skipped}");
    }

    let restart = async |epoch: u64| {
        a.db.stop().await.unwrap();
        a.prove_stopped().await;
        promote_again(epoch).await;
    };
    let is_fresh =
        |table| format!("{} > pg_postmaster_start_time()", stat("last_analyze_time", table));
    // Since version 15, a clean restart keeps the statistics.
    a.session().query(&create_table("newer")).await.unwrap();
    restart(4).await;
    maintain(&a, true).await;
    a.wait_until(&is_fresh("newer")).await;
    assert_eq!(a.value(&is_fresh("big")).await == "t", a.major() < 15);

    // They are stale after an epoch in which the member was not the active primary.
    restart(5).await;
    restart(6).await;
    maintain(&a, true).await;
    a.wait_until(&is_fresh("big")).await;
    a.wait_until(
        "NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid <> pg_backend_pid() \
         AND query ~ '^ANALYZE|must_yield|is_full')",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn analyze_yields_to_ddl_and_to_its_off_switch() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    shorten_naptime(&a).await;
    let connect = |name| SqlSession::new(a.session().target().with_database(name), TEST_TIMEOUT);
    connect("postgres").query("CREATE DATABASE app").await.unwrap();
    // ANALYZE evaluates index expressions, so it never finishes with this table.
    let function = "FUNCTION public.f(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS";
    let sql = format!(
        "{} {} CREATE {function} 'BEGIN RETURN n; END'; CREATE INDEX ON public.slow (public.f(n)); \
         CREATE OR REPLACE {function} 'BEGIN PERFORM pg_sleep(600); RETURN n; END'",
        create_table("slow"),
        create_table("later")
    );
    connect("app").query(&sql).await.unwrap();
    maintain(&a, true).await;
    a.wait_until(IS_ANALYZING).await;
    connect("app").query("SET lock_timeout = 0; ALTER TABLE public.slow ADD m int").await.unwrap();
    a.wait_until(IS_ANALYZING).await;
    let sql = "SELECT pg_stat_get_analyze_count('public.later'::regclass) AS n";
    assert_eq!(connect("app").row(sql).await.unwrap().text("n"), Ok("1"));

    maintain(&a, false).await;
    a.wait_until(&format!("NOT {IS_ANALYZING}")).await;
    maintain(&a, true).await;
    for sql in ["CREATE DATABASE copy TEMPLATE app", "DROP DATABASE app"] {
        a.wait_until(IS_ANALYZING).await;
        connect("postgres").query(sql).await.unwrap();
    }
}

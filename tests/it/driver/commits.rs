//! Tests the evidence that a primary keeps of its commits.

use quorate_agent::driver::Monitoring;
use quorate_domain::member::health::HealthProbe;
use quorate_types::Lsn;

use super::harness::*;

fn saved_lsn(member: &DriverMember) -> Option<Lsn> {
    let file = std::fs::read(member.settings.state_dir.join("acknowledged.json")).ok()?;
    let file: serde_json::Value = serde_json::from_slice(&file).ok()?;
    serde_json::from_value(file["acknowledged"]["lsn"].clone()).ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_probe_tracks_commits_while_the_status_query_fails() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let run = async |sql: &str| a.session().query(sql).await.unwrap();
    a.db.observe().await.unwrap();
    // A new schema invalidates the prepared status query.
    run("ALTER FUNCTION pg_prepared_xact RENAME TO hidden; CREATE SCHEMA other").await;
    a.db.observe().await.unwrap_err();
    let committed = a.session().primary_status().await.unwrap().flush.unwrap();
    eventually("the commit's LSN is saved", || async {
        run("INSERT INTO public.t VALUES (2)").await;
        a.db.probe(HealthProbe::Held, TEST_TIMEOUT).await;
        saved_lsn(&a).filter(|lsn| *lsn >= committed)
    })
    .await;
    assert!(a.db.commit_evidence().probed_end >= Some(committed));

    run("ALTER FUNCTION hidden RENAME TO pg_prepared_xact").await;
    a.db.observe().await.unwrap();
    a.db.probe(HealthProbe::Held, TEST_TIMEOUT).await;
    assert_eq!(a.db.commit_evidence().probed_end, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_has_the_transaction_of_a_role_with_a_latin1_name() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let mut client = a.session();
    client.query("SET application_name = shop; CREATE ROLE admin SUPERUSER").await.unwrap();
    let rename = format!("ALTER ROLE {} RENAME TO rené", a.value("session_user").await);
    a.db.observe().await.unwrap();
    a.run_in_latin1(&["SET SESSION AUTHORIZATION admin", &rename]).await;
    client.query("BEGIN; SELECT pg_sleep(1.1)").await.unwrap();
    a.db.observe().await.unwrap();
    assert_eq!(a.db.server().oldest.unwrap().user, "(not UTF-8)");
}

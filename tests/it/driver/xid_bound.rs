//! Tests the transaction ID bound that a promotion publishes.

use quorate_agent::driver::{
    DataStorage, Maintenance, PrimaryRole, ProcessControl, RunRole, RunState, StartMode,
};
use quorate_postgres::sql::xid_bound::XidBound;
use quorate_types::{Epoch, GuardId, Timeline};

use super::harness::*;

async fn bound(member: &DriverMember) -> Option<XidBound> {
    let text = member.value("current_setting('quorate.promotion', true)").await;
    (!text.is_empty()).then(|| XidBound::parse(&text).unwrap())
}

/// Commits a row, and returns the transaction's ID.
async fn commit(member: &DriverMember) -> u64 {
    let sql = "INSERT INTO public.t VALUES (0) RETURNING pg_current_xact_id() AS id";
    member.session().row(sql).await.unwrap().parse("id").unwrap()
}

async fn primary_and_standby(env: &DriverEnv) -> (DriverMember, DriverMember, GuardId) {
    let (a, _, lineage) = first_primary(env).await;
    a.db.maintain(&maintenance_duty(&["b"])).await.unwrap();
    let b = env.member("b").await;
    let guard = b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    (a, b, guard)
}

async fn restart_agent(member: DriverMember, guard: &GuardId, role: RunRole) -> DriverMember {
    member.db.save_run(&RunState { guard: guard.clone(), role, ready: true }).await.unwrap();
    let settings = member.settings.clone();
    drop(member);
    let member = DriverMember::new(settings).await;
    member.db.reattach().await.unwrap().expect("the server is running");
    member
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bound_separates_replayed_from_reused_ids() {
    let env = DriverEnv::new();
    let (a, b, guard) = primary_and_standby(&env).await;
    assert!(bound(&a).await.is_some());
    assert_eq!(bound(&b).await, None, "a clone inherits no bound");

    let replayed = commit(&a).await;
    // The new timeline then starts at a segment boundary.
    let end = a.value("pg_switch_wal()").await;
    b.wait_until(&format!("pg_last_wal_replay_lsn() >= '{end}'")).await;
    // Without the old WAL, a repeated promotion could not derive a wrong bound.
    b.value("pg_create_physical_replication_slot('keep', true)").await;
    b.seal(4).await;
    let lost = commit(&a).await;
    let (epoch, config, spec) = (Epoch(4), sync_config(4, &[]), spec());
    let lineage = b.promote_and_open(&guard, 4, &config).await;
    commit(&b).await;
    assert_eq!(b.value(&format!("pg_xact_status('{lost}')")).await, "committed", "reused");
    let expected = Some(XidBound { epoch, parent: Timeline(2), next_xid: lost });
    assert!(replayed < lost);
    assert_eq!(bound(&b).await, expected);

    eprintln!("-- the promotion is repeated after the new primary has assigned IDs");
    b.promote_and_open(&guard, 4, &config).await;
    assert_eq!(bound(&b).await, expected);
    let history = format!("quorate.promotion 4:2:{lost} {}", bound(&a).await.unwrap());
    assert_eq!(b.value("shobj_description(1664, 'pg_tablespace')").await, history);

    eprintln!("-- a restarted agent keeps the bound, and sees no manual edit in it");
    let role = RunRole::Primary { epoch, promoted: Some(lineage), writes_open: true };
    let b = restart_agent(b, &guard, role).await;
    retry_until_ready("sync", || b.db.confirm_sync(epoch, &config, true, &spec)).await;
    assert_eq!(b.db.maintain(&maintenance_duty(&[])).await.unwrap().notices, []);
    b.db.set_read_only(true).await.unwrap();
    assert_eq!(bound(&b).await, expected);

    eprintln!("-- an agent that restarts within the promotion cannot verify the bound");
    let role = RunRole::Primary { epoch, promoted: None, writes_open: false };
    let b = restart_agent(b, &guard, role).await;
    b.promote_and_open(&guard, 4, &config).await;
    assert_eq!(bound(&b).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bound_covers_what_a_crashed_primary_left_open() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let mut spec = spec();
    spec.parameters.insert("max_prepared_transactions".into(), "1".into());
    let promote_again = async |epoch: u64, imported: Option<Epoch>| {
        a.kill_and_prove().await;
        let mode = StartMode::Sealed { promise: Epoch(epoch) };
        let guard = a.db.start(&mode, &spec).await.unwrap().guard;
        a.seal(epoch).await;
        a.db.set_imported_epoch(imported);
        a.arm(&guard).await;
        // The synchronous standby never connects.
        let config = sync_config(epoch, &["b"]);
        retry_until_ready("promote", || a.db.promote(Epoch(epoch), &config, &spec)).await;
    };
    promote_again(3, Some(Epoch(2))).await;
    assert_eq!(bound(&a).await, None, "restored data has no bound");

    let prepared = commit(&a).await + 1;
    let sql = "BEGIN; INSERT INTO public.t VALUES (5); PREPARE TRANSACTION 'p'";
    a.session().query(sql).await.unwrap();
    // The commit record precedes the checkpoint, which still lists the transaction as running.
    let (mut client, waiting) = (a.session(), prepared + 1);
    let sql = "SET synchronous_commit = on; INSERT INTO public.t VALUES (6)";
    tokio::spawn(async move { client.query_with_timeout(sql, TEST_TIMEOUT).await.map(drop) });
    a.wait_until("EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep')").await;
    a.session().query("CHECKPOINT").await.unwrap();
    promote_again(4, Some(Epoch(2))).await;
    assert_eq!(a.value(&format!("pg_xact_status('{prepared}')")).await, "in progress");
    assert_eq!(a.value("SELECT xmin FROM public.t WHERE n = 6").await, waiting.to_string());
    let expected = XidBound { epoch: Epoch(4), parent: Timeline(3), next_xid: waiting + 1 };
    assert_eq!(bound(&a).await, Some(expected));
    let recorder = a.value("SELECT xmin FROM pg_shdescription WHERE objoid = 1664").await;
    assert_eq!(recorder, expected.next_xid.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bound_is_withdrawn_if_replay_had_not_ended() {
    let env = DriverEnv::new();
    let (a, b, guard) = primary_and_standby(&env).await;
    b.value("pg_wal_replay_pause()").await;
    commit(&a).await;
    let end = a.value("pg_current_wal_flush_lsn()").await;
    b.wait_until(&format!("pg_last_wal_receive_lsn() >= '{end}'")).await;
    a.kill_and_prove().await;
    b.wait_until("NOT EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'walreceiver')")
        .await;
    assert_eq!(b.row_count("t").await, Some(1));
    b.promote_and_open(&guard, 3, &sync_config(3, &[])).await;
    assert_eq!(b.row_count("t").await, Some(2));
    assert_eq!(bound(&b).await, None);
}

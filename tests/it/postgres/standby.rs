//! Tests sealing a standby while sessions block replay, and the barrier.

use std::time::Duration;

use quorate_agent::steps::barrier::{self, Confirmer, confirm_flush, refresh_walsenders};
use quorate_host::runtime::BootRuntime;
use quorate_postgres::conf::Role;
use quorate_postgres::connect::{Connection, Error, Target};
use quorate_postgres::os_user::Command;
use quorate_postgres::sql::Session;
use quorate_postgres::{files, replay};
use quorate_types::{Epoch, Lsn};

use super::server::{LONG, Member, Site, eventually};

/// Commits one WAL record, and waits for the synchronous standbys as a client does.
async fn commit(session: &mut Session, deadline: Duration) -> Result<Lsn, Error> {
    let sql = "BEGIN; SET LOCAL synchronous_commit = on; \
               SELECT pg_logical_emit_message(true, 'quorate', 'barrier') AS lsn; COMMIT";
    let rows = session.query_within(sql, deadline).await.inspect_err(|_| session.close())?;
    rows.last().unwrap().lsn("lsn")
}

/// Opens a client connection whose `application_name` is not the agent's.
async fn stranger(target: &Target) -> Connection {
    let connection = Connection::open(target, LONG).await.unwrap();
    let name = "SET application_name = 'stranger'; SET synchronous_commit = on; \
                SET statement_timeout = 0; SET lock_timeout = 0";
    connection.query(name, LONG).await.unwrap();
    connection
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seal_gets_past_sessions_and_pauses() {
    let site = Site::new().await;
    let (mut a, id) = Member::first(&site, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = Member::new(&site, "b");
    b.settings.operator.insert("max_standby_streaming_delay".into(), "-1".into());
    let operator = b.settings.operator.clone();
    drop(b);
    let mut b = Member::copy_of(&site, "b", &mut a, id, 2).await;
    b.settings.operator = operator;
    let role = b.role_following(&a, 2);
    b.become_role(role).await;
    a.session.query("CREATE TABLE public.t AS SELECT 1 AS n").await.unwrap();
    let created = a.session.emit_local().await.unwrap();
    b.await_replay(created).await;

    // A reader on the standby, and a lock on the primary that its replay needs.
    let reader = stranger(b.session.target()).await;
    reader.query("BEGIN; SELECT * FROM public.t", LONG).await.unwrap();
    a.session.query("BEGIN; LOCK TABLE public.t; COMMIT; DROP TABLE public.t").await.unwrap();
    let dropped = a.session.emit_local().await.unwrap();
    let target = b.session.target().clone();
    eventually("replay to be held up", || {
        let mut session = Session::new(target.clone(), LONG);
        async move {
            let status = session.standby_status().await.unwrap();
            let held = status.startup_wait_type.as_deref() == Some("Lock");
            (held && status.receive >= Some(dropped)).then_some(())
        }
    })
    .await;
    let sealed = b.seal(3).await;
    assert!(sealed.replay >= dropped, "{sealed:?}, {dropped}");

    // Sealing also works while replay is paused.
    let role = b.role_following(&a, 3);
    b.become_role(role).await;
    b.session.query("SELECT pg_wal_replay_pause()").await.unwrap();
    b.seal(4).await;
    assert!(!b.session.standby_status().await.unwrap().replay_paused);

    // A standby cannot write a barrier record, and the session stays usable after the error.
    let refused = b.session.emit_local().await;
    assert!(matches!(refused, Err(Error::Server { .. })), "{refused:?}");
    assert!(b.session.is_in_recovery().await.unwrap());

    // ALTER SYSTEM cannot undo a seal.
    let conninfo = format!("host=127.0.0.1 port={} user=replicator", a.settings.port);
    b.session.query(&format!("ALTER SYSTEM SET primary_conninfo = '{conninfo}'")).await.unwrap();
    b.seal(5).await;
    let auto = std::fs::read_to_string(b.layout.pgdata.join("postgresql.auto.conf")).unwrap();
    assert!(!auto.contains("primary_conninfo"), "{auto}");
}

/// Replaying one record can take long. The LSN does not advance, but the standby is still seen to
/// make progress.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_replays_one_long_record_is_seen_to_work() {
    const LOOK: Duration = Duration::from_millis(50);
    let site = Site::new().await;
    let (mut a, id) = Member::first(&site, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = Member::copy_of(&site, "b", &mut a, id, 2).await;
    // Create many files, each of which is fsynced when the database is copied.
    a.session.query("CREATE DATABASE many").await.unwrap();
    let target = Target { dbname: "many".to_owned(), ..a.session.target().clone() };
    let tables = "DO $$ BEGIN FOR i IN 1..1500 LOOP \
                  EXECUTE format('CREATE TABLE public.t%s (a text PRIMARY KEY)', i); \
                  IF i % 50 = 0 THEN COMMIT; END IF; END LOOP; END $$";
    let mut many = Session::new(target, LONG);
    // On a busy machine this exceeds the agent's statement timeout.
    many.query("SET statement_timeout = 0").await.unwrap();
    many.query(tables).await.unwrap();
    drop(many);
    a.session.query("SET statement_timeout = 0").await.unwrap();
    let files = if site.binaries.major() >= 15 { "STRATEGY FILE_COPY" } else { "" };
    let copy = format!("CREATE DATABASE copied TEMPLATE many {files}");
    a.session.query_within(&copy, LONG).await.unwrap();
    let created = a.session.emit_local().await.unwrap();
    eventually("the log to be there", || {
        let mut session = Session::new(b.session.target().clone(), LONG);
        async move {
            let status = session.standby_status().await.unwrap();
            (status.receive >= Some(created)).then_some(())
        }
    })
    .await;

    let mut works = 0;
    let sealed = loop {
        match b.try_seal(3, LOOK * 2).await {
            Ok(sealed) => break sealed,
            // A busy machine may not respond within the deadline at all.
            Err(None) => {}
            Err(Some(last)) => {
                works += u32::from(replay::gets_on(&last, b.pid(), None, LOOK).await.unwrap());
            }
        }
    };
    assert!(works > 0 && sealed.replay >= created, "{works}, {sealed:?}");
    // A standby that waits for more WAL makes no progress.
    let rests = b.session.standby_status().await.unwrap();
    assert!(!replay::gets_on(&rests, b.pid(), None, LOOK).await.unwrap(), "{rests:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_barrier_counts_slots_and_not_names() {
    let site = Site::new().await;
    let (mut a, id) = Member::first(&site, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = Member::copy_of(&site, "b", &mut a, id, 2).await;
    let c = Member::copy_of(&site, "c", &mut a, id, 2).await;
    let confirmers: Vec<_> = [&b, &c]
        .iter()
        .map(|m| Confirmer {
            member: m.name.clone(),
            slot: m.name.slot_name(),
            name: m.name.to_string(),
        })
        .collect();

    a.set_synchronous(2, &[&b, &c]);
    a.become_role(Role::Primary { epoch: Epoch(2), read_only: false }).await;
    let before = a.session.primary_status().await.unwrap();
    let names = a.settings.synchronous.render();
    let mut old = barrier::Old::default();
    let ended = refresh_walsenders::<BootRuntime, _>(&mut a.server(), &names, &mut old, LONG)
        .await
        .unwrap();
    assert_eq!(ended.len(), 2);
    let after = a.session.primary_status().await.unwrap();
    assert!(after.walsenders.iter().all(|w| before.walsenders.iter().all(|o| o.pid != w.pid)));
    // No walsender from before the change is left.
    let again = refresh_walsenders::<BootRuntime, _>(&mut a.server(), &names, &mut old, LONG)
        .await
        .unwrap();
    assert!(again.is_empty(), "{again:?}");
    let limit = Duration::from_millis(200);
    let mut old = barrier::Old::default();
    let wrong = refresh_walsenders::<BootRuntime, _>(&mut a.server(), "x", &mut old, limit).await;
    assert!(matches!(wrong, Err(barrier::Error::NotInForce { .. })), "{wrong:?}");

    let lsn = commit(&mut a.session, LONG).await.unwrap();
    let confirmed =
        confirm_flush::<BootRuntime, _>(&mut a.server(), lsn, 2, &confirmers, LONG).await.unwrap();
    assert_eq!(confirmed.len(), 2);

    // With one standby stopped, only one acknowledgment arrives.
    b.stop(libc::SIGINT).await;
    let lsn = a.session.emit_local().await.unwrap();
    let short = Duration::from_millis(300);
    let two = confirm_flush::<BootRuntime, _>(&mut a.server(), lsn, 2, &confirmers, short).await;
    let Err(barrier::Error::Unconfirmed { confirmed, .. }) = two else { panic!("{two:?}") };
    assert_eq!(confirmed.iter().collect::<Vec<_>>(), [&c.name]);
    confirm_flush::<BootRuntime, _>(&mut a.server(), lsn, 1, &confirmers, LONG).await.unwrap();
    let three = confirm_flush::<BootRuntime, _>(&mut a.server(), lsn, 3, &confirmers, LONG).await;
    assert!(matches!(three, Err(barrier::Error::Impossible { .. })));

    // A synchronous commit blocks too.
    let late = commit(&mut a.session, short).await;
    assert!(matches!(late, Err(Error::Deadline(_))), "{late:?}");

    // An impostor with the name of the stopped standby satisfies a synchronous commit, but does not
    // count for the barrier.
    let mut conninfo = a.source("replicator").conninfo(None, b.name.as_str());
    conninfo.push_str(" replication=true");
    let to = site.root.path().join("stranger");
    files::ensure_dir(&to, 0o700, &site.user).unwrap();
    let receiver = Command::new(&site.binaries.program("pg_receivewal"), &site.user, LONG)
        .args(["--synchronous", "--no-loop", "--dbname", &conninfo, "--directory"])
        .arg(&to);
    let receiver = tokio::spawn(receiver.run());
    let target = a.session.target().clone();
    eventually("the stranger's connection", || {
        let mut session = Session::new(target.clone(), LONG);
        async move {
            let status = session.primary_status().await.unwrap();
            status
                .walsenders
                .iter()
                .any(|w| w.application_name == "b" && w.slot.is_none())
                .then_some(())
        }
    })
    .await;
    let lsn = commit(&mut a.session, LONG).await.unwrap();
    let two = confirm_flush::<BootRuntime, _>(&mut a.server(), lsn, 2, &confirmers, short).await;
    assert!(matches!(two, Err(barrier::Error::Unconfirmed { .. })), "{two:?}");
    receiver.abort();

    // Creating, dropping and advancing slots.
    assert!(a.session.slots().await.unwrap().contains_key("quorate_b"));
    a.session.drop_slot("quorate_b").await.unwrap();
    assert!(!a.session.drop_slot("quorate_b").await.unwrap());
    assert!(a.session.create_slot("quorate_b", false).await.unwrap());
    assert!(!a.session.create_slot("quorate_b", false).await.unwrap());
    a.session.advance_slot("quorate_b", lsn).await.unwrap_err();
    a.session.drop_slot("quorate_b").await.unwrap();
    assert!(a.session.create_slot("quorate_b", true).await.unwrap());
    a.session.advance_slot("quorate_b", lsn).await.unwrap();
}

//! Tests sealing a standby while sessions block replay, and the barrier.

use std::time::{Duration, Instant};

use quorate_agent::steps::barrier::{self, BarrierStandby, await_flush};
use quorate_agent::steps::walsender_reload::{StaleWalsenders, refresh_walsenders};
use quorate_host::runtime::BootRuntime;
use quorate_postgres::config::conf::ReplicationRole;
use quorate_postgres::files;
use quorate_postgres::process::os_user::Command;
use quorate_postgres::sql::connection::{Connection, Error, LocalTarget};
use quorate_postgres::sql::remote::RemoteServer;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::source_probe::SourceProbe;
use quorate_postgres::wal::replay_progress;
use quorate_types::{Epoch, Lsn};

use super::server::{PgEnv, PgMember, TEST_TIMEOUT, eventually};

/// Commits one WAL record, and waits for the synchronous standbys as a client does.
async fn commit(session: &mut SqlSession, deadline: Duration) -> Result<Lsn, Error> {
    let sql = "BEGIN; SET LOCAL synchronous_commit = on; \
               SELECT pg_logical_emit_message(true, 'quorate', 'barrier') AS lsn; COMMIT";
    let rows = session.query_with_timeout(sql, deadline).await.inspect_err(|_| session.close())?;
    rows.last().unwrap().lsn("lsn")
}

/// Opens a client connection whose `application_name` is not the agent's.
async fn client_connection(target: &LocalTarget) -> Connection {
    let connection = Connection::open(target, TEST_TIMEOUT).await.unwrap();
    let name = "SET application_name = 'stranger'; SET synchronous_commit = on; \
                SET statement_timeout = 0; SET lock_timeout = 0";
    connection.query(name, TEST_TIMEOUT).await.unwrap();
    connection
}

#[tokio::test(flavor = "multi_thread")]
async fn seal_overcomes_blocking_sessions_and_paused_replay() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::new(&env, "b");
    b.settings.operator.insert("max_standby_streaming_delay".into(), "-1".into());
    let operator = b.settings.operator.clone();
    drop(b);
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    b.settings.operator = operator;
    let role = b.role_following(&a, 2);
    b.become_role(role).await;
    a.session.query("CREATE TABLE public.t AS SELECT 1 AS n").await.unwrap();
    let created = a.session.emit_barrier_locally().await.unwrap();
    b.await_replay(created).await;

    // A reader on the standby, and a lock on the primary that its replay needs.
    let reader = client_connection(b.session.target()).await;
    reader.query("BEGIN; SELECT * FROM public.t", TEST_TIMEOUT).await.unwrap();
    a.session.query("BEGIN; LOCK TABLE public.t; COMMIT; DROP TABLE public.t").await.unwrap();
    let dropped = a.session.emit_barrier_locally().await.unwrap();
    let target = b.session.target().clone();
    eventually("replay to be blocked", || {
        let mut session = SqlSession::new(target.clone(), TEST_TIMEOUT);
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
    let refused = b.session.emit_barrier_locally().await;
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
async fn replay_of_one_long_record_counts_as_progress() {
    const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    // Create many files, each of which is fsynced when the database is copied.
    a.session.query("CREATE DATABASE many").await.unwrap();
    let target = LocalTarget { dbname: "many".to_owned(), ..a.session.target().clone() };
    let tables = "DO $$ BEGIN FOR i IN 1..1500 LOOP \
                  EXECUTE format('CREATE TABLE public.t%s (a text PRIMARY KEY)', i); \
                  IF i % 50 = 0 THEN COMMIT; END IF; END LOOP; END $$";
    let mut many = SqlSession::new(target, TEST_TIMEOUT);
    // On a busy machine this exceeds the agent's statement timeout.
    many.query("SET statement_timeout = 0").await.unwrap();
    many.query(tables).await.unwrap();
    drop(many);
    a.session.query("SET statement_timeout = 0").await.unwrap();
    let files = if env.binaries.major() >= 15 { "STRATEGY FILE_COPY" } else { "" };
    let copy = format!("CREATE DATABASE copied TEMPLATE many {files}");
    a.session.query_with_timeout(&copy, TEST_TIMEOUT).await.unwrap();
    let created = a.session.emit_barrier_locally().await.unwrap();
    eventually("the standby to receive the WAL", || {
        let mut session = SqlSession::new(b.session.target().clone(), TEST_TIMEOUT);
        async move {
            let status = session.standby_status().await.unwrap();
            (status.receive >= Some(created)).then_some(())
        }
    })
    .await;

    let mut progress_samples = 0;
    let sealed = loop {
        match b.try_seal(3, SAMPLE_INTERVAL * 2).await {
            Ok(sealed) => break sealed,
            // A busy machine may not respond within the deadline at all.
            Err(None) => {}
            Err(Some(last)) => {
                progress_samples += u32::from(
                    replay_progress::is_progressing(&last, b.pid(), None, SAMPLE_INTERVAL)
                        .await
                        .unwrap(),
                );
            }
        }
    };
    assert!(progress_samples > 0 && sealed.replay >= created, "{progress_samples}, {sealed:?}");
    // A standby that waits for more WAL makes no progress.
    let idle = eventually("the startup process to wait for WAL", || {
        let mut session = SqlSession::new(b.session.target().clone(), TEST_TIMEOUT);
        async move {
            let status = session.standby_status().await.unwrap();
            matches!(status.startup_wait_type.as_deref(), Some("Activity" | "Timeout"))
                .then_some(status)
        }
    })
    .await;
    assert!(
        !replay_progress::is_progressing(&idle, b.pid(), None, SAMPLE_INTERVAL).await.unwrap(),
        "{idle:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn barrier_identifies_standbys_by_slot_not_by_name() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    let c = PgMember::copy_of(&env, "c", &mut a, id, 2).await;
    let confirmers: Vec<_> = [&b, &c]
        .iter()
        .map(|m| BarrierStandby {
            member: m.name.clone(),
            slot: m.name.slot_name(),
            name: m.name.to_string(),
        })
        .collect();

    // A standby accepts connections before its walreceiver has connected.
    eventually("both standbys to stream", || {
        let mut session = SqlSession::new(a.session.target().clone(), TEST_TIMEOUT);
        async move {
            let walsenders = session.primary_status().await.unwrap().walsenders;
            (walsenders.iter().filter(|w| w.state == "streaming").count() == 2).then_some(())
        }
    })
    .await;
    a.set_synchronous(2, &[&b, &c]);
    a.become_role(ReplicationRole::Primary { epoch: Epoch(2), read_only: false }).await;
    let before = a.session.primary_status().await.unwrap();
    let mut stale = StaleWalsenders::default();
    refresh_walsenders::<BootRuntime, _>(&mut a.server(), 2, &confirmers, &mut stale, TEST_TIMEOUT)
        .await
        .unwrap();
    let after = a.session.primary_status().await.unwrap();
    let kept = after.walsenders.iter().filter(|w| before.walsenders.iter().any(|o| o.pid == w.pid));
    assert_eq!(kept.filter(|w| w.sync_priority > 0).count(), 2, "{after:?}");

    let lsn = commit(&mut a.session, TEST_TIMEOUT).await.unwrap();
    let confirmed =
        await_flush::<BootRuntime, _>(&mut a.server(), lsn, 2, &confirmers, TEST_TIMEOUT)
            .await
            .unwrap();
    assert_eq!(confirmed.len(), 2);

    // With one standby stopped, only one acknowledgment arrives.
    b.stop(libc::SIGINT).await;
    let lsn = a.session.emit_barrier_locally().await.unwrap();
    let short = Duration::from_millis(300);
    await_flush::<BootRuntime, _>(&mut a.server(), lsn, 1, &confirmers, TEST_TIMEOUT)
        .await
        .unwrap();
    let started = Instant::now();
    let confirmed = loop {
        let two = await_flush::<BootRuntime, _>(&mut a.server(), lsn, 2, &confirmers, short).await;
        let Err(barrier::Error::Unacknowledged { acknowledged, .. }) = two else {
            panic!("{two:?}")
        };
        // A busy machine may not respond within the deadline at all.
        if !acknowledged.is_empty() || started.elapsed() > TEST_TIMEOUT {
            break acknowledged;
        }
    };
    assert_eq!(confirmed.iter().collect::<Vec<_>>(), [&c.name]);
    let three =
        await_flush::<BootRuntime, _>(&mut a.server(), lsn, 3, &confirmers, TEST_TIMEOUT).await;
    assert!(matches!(three, Err(barrier::Error::Impossible { .. })));

    // A synchronous commit blocks too.
    let late = commit(&mut a.session, short).await;
    assert!(matches!(late, Err(Error::Timeout(_))), "{late:?}");

    // An impostor with the name of the stopped standby satisfies a synchronous commit, but does not
    // count for the barrier.
    let mut conninfo = a.source("replicator").conninfo(None, b.name.as_str());
    conninfo.push_str(" replication=true");
    let to = env.root.path().join("stranger");
    files::ensure_dir(&to, 0o700, &env.user).unwrap();
    let receiver = Command::new(&env.binaries.program("pg_receivewal"), &env.user, TEST_TIMEOUT)
        .args(["--synchronous", "--no-loop", "--dbname", &conninfo, "--directory"])
        .arg(&to);
    let receiver = tokio::spawn(receiver.run());
    let target = a.session.target().clone();
    eventually("the impostor to connect", || {
        let mut session = SqlSession::new(target.clone(), TEST_TIMEOUT);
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
    let lsn = commit(&mut a.session, TEST_TIMEOUT).await.unwrap();
    let two = await_flush::<BootRuntime, _>(&mut a.server(), lsn, 2, &confirmers, short).await;
    assert!(matches!(two, Err(barrier::Error::Unacknowledged { .. })), "{two:?}");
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

/// With `archive_mode = always`, a standby archives its primary's WAL, but not the timeline that it
/// receives from a manually promoted upstream. A following cluster recognizes that upstream too.
#[tokio::test(flavor = "multi_thread")]
async fn timeline_of_a_manually_promoted_upstream_is_recognized() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    let mut c = PgMember::copy_of(&env, "c", &mut b, id, 2).await;
    let archive = env.root.path().join("archive");
    files::ensure_dir(&archive, 0o700, &env.user).unwrap();
    c.stop(libc::SIGINT).await;
    c.settings.operator.insert("archive_mode".into(), "always".into());
    c.settings.operator.insert("archive_command".into(), format!("cp %p {}", archive.display()));
    let role = c.role_following(&b, 2);
    c.start(role).await;
    let switch = "SELECT pg_walfile_name(pg_switch_wal()) AS name";
    a.session.emit_barrier_locally().await.unwrap();
    let segment = archive.join(a.session.row(switch).await.unwrap().text("name").unwrap());
    eventually("the segment to be archived", || async { segment.exists().then_some(()) }).await;

    b.session.query_with_timeout("SELECT pg_promote()", TEST_TIMEOUT).await.unwrap();
    b.session.emit_barrier_locally().await.unwrap();
    b.session.query(switch).await.unwrap();
    let target = c.session.target().clone();
    eventually("the new timeline to be refused", || {
        let mut session = SqlSession::new(target.clone(), TEST_TIMEOUT);
        let sql = "SELECT FROM pg_stat_archiver WHERE last_failed_wal LIKE '00000003%'";
        async move { session.query(sql).await.unwrap().pop().map(drop) }
    })
    .await;

    for (member, is_unassigned) in [(&a, false), (&b, true), (&c, false)] {
        let remote = RemoteServer {
            host: "127.0.0.1".into(),
            port: member.settings.port,
            login: env.credentials.rewind.clone(),
            superuser: None,
            encrypted: false,
        };
        let mut probe = SourceProbe::connect(&remote, TEST_TIMEOUT).await.unwrap();
        assert_eq!(probe.sample("slot").await.unwrap().server.is_unassigned, is_unassigned);
    }
}

//! Tests of promotions: a new cluster, a failover that skips epochs, and the old primary's rejoin.

use std::time::{Duration, Instant};

use quorate_agent::steps::promote;
use quorate_harness::free_port;
use quorate_postgres::config::conf::ReplicationRole;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::process::start::{self, SignalFile};
use quorate_postgres::tools::controldata::{self, DbState};
use quorate_postgres::tools::rewind::{self, PgRewindOutcome};
use quorate_postgres::tools::{basebackup, initdb};
use quorate_postgres::wal::{self, timeline_history};
use quorate_types::{Epoch, Lsn, Timeline, WallMillis};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::server::{PgEnv, PgMember, SEGMENT_BYTES, TEST_TIMEOUT};

async fn current_lsn(member: &mut PgMember) -> Lsn {
    member.session.emit_barrier_locally().await.unwrap()
}

/// Relays one connection to `port`, and returns its own port. After the login, the server's bytes
/// arrive one at a time for at least `slow_for`.
async fn slow_relay(port: u16, slow_for: Duration) -> u16 {
    const LOGIN_BYTES: u64 = 8192;
    const BYTE_INTERVAL: Duration = Duration::from_millis(50);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own_port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (client, server) =
            (listener.accept().await?.0, TcpStream::connect(("127.0.0.1", port)).await?);
        client.set_nodelay(true)?;
        let ((mut requests, mut client), (mut replies, mut server)) =
            (client.into_split(), server.into_split());
        tokio::spawn(async move { tokio::io::copy(&mut requests, &mut server).await });
        tokio::io::copy(&mut (&mut replies).take(LOGIN_BYTES), &mut client).await?;
        for _ in 0..slow_for.as_millis() / BYTE_INTERVAL.as_millis() {
            client.write_u8(replies.read_u8().await?).await?;
            tokio::time::sleep(BYTE_INTERVAL).await;
        }
        tokio::io::copy(&mut replies, &mut client).await
    });
    own_port
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_begins_as_a_sealed_standby() {
    let env = PgEnv::new().await;
    let (mut a, _) = PgMember::bootstrap_with_initdb(&env, "a").await;
    // `initdb` never overwrites existing data.
    let options = Default::default();
    let (binaries, user, credentials) = (&env.binaries, &env.user, &env.credentials);
    let again = initdb::create(binaries, user, &a.layout, credentials, &options, &a.settings);
    assert!(matches!(again.await, Err(initdb::Error::Occupied { .. })));
    let sealed = a.seal(2).await;
    assert_eq!(sealed.timeline, Timeline(1));
    assert_eq!(a.seal(2).await, sealed, "sealing is idempotent");
    let promoted = a.promote(2).await;
    assert_eq!((promoted.timeline, promoted.start), (Timeline(2), sealed.replay));
    let again = a.try_promote(2).await.unwrap();
    assert_eq!((again.timeline, again.start), (promoted.timeline, promoted.start));
    let other = a.try_promote(3).await;
    assert!(matches!(other, Err(promote::Error::AlreadyPrimary { found: Timeline(2) })));
    let status = a.session.primary_status().await.unwrap();
    assert_eq!((status.timeline, status.epoch), (Some(Timeline(2)), Some(2)));
    assert!(!status.in_recovery, "{status:?}");
    let pending = a.session.query("SELECT name FROM pg_settings WHERE pending_restart").await;
    assert!(pending.unwrap().is_empty(), "a setting is pending a restart");
    let passwords = ["admin's pass", "pl\\ica", "re wind"];
    let logs = a.logs();
    assert!(passwords.iter().all(|p| !logs.contains(p)));
    // After a crash the server restarts as a standby on the same timeline.
    a.session.checkpoint(TEST_TIMEOUT).await.unwrap();
    a.stop(libc::SIGQUIT).await;
    a.start(ReplicationRole::Sealed { promised: Epoch(3) }).await;
    assert_eq!(a.seal(3).await.timeline, Timeline(2));
    assert_eq!(a.promote(3).await.timeline, Timeline(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_skips_epochs_and_the_old_primary_returns() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    let mut c = PgMember::copy_of(&env, "c", &mut a, id, 2).await;
    a.session.query("CREATE TABLE public.t (n int)").await.unwrap();
    let shared = current_lsn(&mut a).await;
    b.await_replay(shared).await;
    c.await_replay(shared).await;
    let sealed_b = b.seal(5).await;
    let sealed_c = c.seal(5).await;
    assert_eq!((sealed_b.timeline, sealed_c.timeline), (Timeline(2), Timeline(2)));

    // These writes of the old primary reach no standby.
    a.session.query("INSERT INTO public.t SELECT generate_series(1, 1000)").await.unwrap();
    let lost = current_lsn(&mut a).await;
    assert!(b.seal(5).await == sealed_b && sealed_b.replay < lost);
    a.stop(libc::SIGQUIT).await;

    let promoted = b.promote(5).await;
    assert_eq!((promoted.timeline, promoted.start), (Timeline(5), sealed_b.replay));
    for never in [3, 4].map(Timeline) {
        let placeholder = timeline_history::read(&b.layout.wal_dir(), never).unwrap().unwrap();
        assert!(placeholder.is_placeholder(), "{placeholder:?}");
    }
    assert_eq!(promoted.history.parent(), Some(Timeline(2)));
    b.session.create_slot("quorate_c", true).await.unwrap();
    b.session.create_slot("quorate_a", true).await.unwrap();

    // The other standby follows across the skipped timelines, and also after a restart.
    let role = c.role_following(&b, 5);
    c.become_role(role.clone()).await;
    let lsn = current_lsn(&mut b).await;
    c.await_replay(lsn).await;
    assert_eq!(
        wal::newest_timeline_at(&c.layout.wal_dir(), lsn, SEGMENT_BYTES).unwrap(),
        Timeline(5)
    );
    let before = sealed_b.replay;
    assert_eq!(
        wal::newest_timeline_at(&c.layout.wal_dir(), before, SEGMENT_BYTES).unwrap(),
        Timeline(2)
    );
    let fetched = timeline_history::list(&c.layout.wal_dir()).unwrap();
    assert!([3, 4, 5].iter().all(|t| fetched.contains(&Timeline(*t))), "{fetched:?}");
    c.stop(libc::SIGINT).await;
    c.start(role).await;

    // The old primary has diverged: its WAL on timeline 2 extends past the switch point.
    let wal_dir = a.layout.wal_dir();
    assert_eq!(wal::newest_timeline_at(&wal_dir, lost, SEGMENT_BYTES).unwrap(), Timeline(2));
    let control = controldata::read(&env.binaries, &env.user, &a.layout.pgdata).await.unwrap();
    assert_eq!(control.state, DbState::InProduction);
    let mut job = rewind::RewindJob {
        superuser: None,
        source: b.source("rewinder"),
        system_id: id,
        diverged_at: Some(promoted.start),
        lineage: Default::default(),
        foreign: false,
        has_lost_commits: false,
        timeout: TEST_TIMEOUT,
        at: WallMillis(0),
    };
    job.source.port = free_port();
    let run = |job: rewind::RewindJob, layout: Layout| {
        let (binaries, user) = (env.binaries.clone(), env.user.clone());
        async move { rewind::rewind(&binaries, &user, &layout, &job).await.unwrap() }
    };
    // The source is unreachable. Crash recovery of the target has already written a checkpoint that
    // no other member has, so the data is marked as changed, although it can still be rewound.
    let outcome = run(job.clone(), a.layout.clone()).await;
    assert!(matches!(outcome, PgRewindOutcome::Failed { modified: true, .. }), "{outcome:?}");
    assert!(a.layout.incomplete_reason().unwrap().is_some());
    a.layout.clear_incomplete().unwrap();
    // Foreign data counts in no quorum anyway, so it is not marked.
    job.foreign = true;
    let outcome = run(job.clone(), a.layout.clone()).await;
    assert!(matches!(outcome, PgRewindOutcome::Failed { modified: false, .. }), "{outcome:?}");
    assert_eq!(a.layout.incomplete_reason().unwrap(), None);
    job.foreign = false;
    // A rewind that makes progress may take longer than its timeout.
    job.timeout = Duration::from_secs(8);
    job.source.port = slow_relay(b.settings.port, job.timeout + Duration::from_secs(1)).await;
    b.session.checkpoint(TEST_TIMEOUT).await.unwrap();
    let outcome = run(job.clone(), a.layout.clone()).await;
    let PgRewindOutcome::Rewound { diverged_at, timeline, saved } = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!((diverged_at, timeline), (promoted.start, Timeline(2)));
    let saved: Vec<_> = std::fs::read_dir(saved.unwrap()).unwrap().collect();
    assert!(!saved.is_empty());
    (job.source.port, job.timeout) = (b.settings.port, TEST_TIMEOUT);
    a.start(a.role_following(&b, 5)).await;
    let lsn = current_lsn(&mut b).await;
    a.await_replay(lsn).await;
    c.await_replay(lsn).await;
    let rows = a.session.row("SELECT count(*) AS n FROM public.t").await.unwrap();
    assert_eq!(rows.parse::<u64>("n").unwrap(), 0);

    // Data left by an unfinished rewind cannot be rewound again.
    a.layout.mark_incomplete("x", &env.user).unwrap();
    let outcome = run(job.clone(), a.layout.clone()).await;
    assert!(matches!(outcome, PgRewindOutcome::Failed { modified: false, .. }), "{outcome:?}");
    a.layout.clear_incomplete().unwrap();

    // A member that follows needs no rewind, and data of another cluster is never rewound.
    a.stop(libc::SIGINT).await;
    assert_eq!(run(job.clone(), a.layout.clone()).await, PgRewindOutcome::NotRequired);
    job.system_id.0 += 1;
    let outcome = run(job, a.layout.clone()).await;
    assert!(matches!(outcome, PgRewindOutcome::Failed { modified: false, .. }), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn placeholders_do_not_stop_a_start() {
    let env = PgEnv::new().await;
    let (mut a, _) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    a.session.checkpoint(TEST_TIMEOUT).await.unwrap();
    a.stop(libc::SIGINT).await;
    a.start(ReplicationRole::Sealed { promised: Epoch(9) }).await;
    let sealed = a.seal(9).await;
    // Simulate a crash between writing the placeholders and the promotion.
    let wal_dir = a.layout.wal_dir();
    let written =
        timeline_history::fill_history_gaps(&wal_dir, Timeline(2), Timeline(9), &env.user).unwrap();
    assert_eq!(written.len(), 6);
    // The running standby does not follow the placeholder timelines.
    assert_eq!(a.seal(9).await, sealed);
    a.stop(libc::SIGQUIT).await;
    a.start(ReplicationRole::Sealed { promised: Epoch(7) }).await;
    assert_eq!(a.seal(7).await, sealed);
    let promoted = a.promote(7).await;
    assert_eq!((promoted.timeline, promoted.history.parent()), (Timeline(7), Some(Timeline(2))));
    // An existing history file is never overwritten.
    a.session.checkpoint(TEST_TIMEOUT).await.unwrap();
    a.stop(libc::SIGINT).await;
    a.start(ReplicationRole::Sealed { promised: Epoch(8) }).await;
    a.seal(8).await;
    std::fs::write(wal_dir.join("00000008.history"), "7\t0/1\tforeign\n").unwrap();
    let refused = a.try_promote(8).await;
    let reason = refused.unwrap_err().to_string();
    assert_eq!(
        reason,
        timeline_history::Error::TimelineInUse { timeline: Timeline(8) }.to_string()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn timeline_without_wal_records_is_ignored() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    let lsn = current_lsn(&mut a).await;
    b.await_replay(lsn).await;
    let sealed = b.seal(3).await;
    assert!(sealed.replay >= lsn && sealed.timeline == Timeline(2));
    // Add the history file of a timeline that starts at the standby's LSN, without any of its WAL.
    let text = format!("1\t0/1000000\tx\n2\t{}\tx\n", sealed.replay);
    let history = b.layout.wal_dir().join("00000003.history");
    std::fs::write(&history, text).unwrap();
    assert_eq!(b.seal(3).await, sealed);
    // After a restart, that timeline is not used as the parent of the next one.
    b.stop(libc::SIGQUIT).await;
    b.start(ReplicationRole::Sealed { promised: Epoch(4) }).await;
    assert!(!history.exists());
    let again = b.seal(4).await;
    assert_eq!(again.timeline, Timeline(2));
    let promoted = b.promote(4).await;
    assert_eq!(promoted.history.parent(), Some(Timeline(2)));
    assert_eq!(promoted.start, again.replay);
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_request_does_not_survive_a_restart() {
    let env = PgEnv::new().await;
    let (mut a, _) = PgMember::bootstrap(&env, "a").await;
    a.stop(libc::SIGINT).await;
    // The file that `pg_ctl promote` leaves for the postmaster (`PROMOTE_SIGNAL_FILE`).
    std::fs::write(a.layout.pgdata.join("promote"), "").unwrap();
    assert!(start::set_signal_file(&a.layout, &env.user, SignalFile::Standby).unwrap());
    assert!(!a.layout.pgdata.join("promote").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_replaces_data_only_when_complete() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    b.stop(libc::SIGINT).await;
    let copy = |job: basebackup::CopyJob, layout: Layout| {
        let (binaries, user) = (env.binaries.clone(), env.user.clone());
        async move { basebackup::copy(&binaries, &user, &layout, &job, |_| {}).await }
    };
    let job = b.copy_job(&a, id);
    // A clone from another cluster, from an unreachable source or past its deadline leaves the
    // existing data untouched.
    let mut foreign = job.clone();
    foreign.system_id.0 += 1;
    let refused = copy(foreign, b.layout.clone()).await;
    assert!(matches!(refused, Err(basebackup::Error::SystemIdMismatch { .. })), "{refused:?}");
    let mut nowhere = job.clone();
    nowhere.source.port = free_port();
    assert!(copy(nowhere, b.layout.clone()).await.is_err());
    let mut slow = job.clone();
    slow.timeout = Duration::from_millis(1);
    let refused = copy(slow, b.layout.clone()).await;
    assert!(matches!(refused, Err(basebackup::Error::Run(_))), "{refused:?}");
    assert!(b.layout.list_aside().unwrap().is_empty());
    assert!(b.layout.pgdata.join("PG_VERSION").exists());

    b.layout.mark_incomplete("a rewind", &env.user).unwrap();
    let copied = copy(job, b.layout.clone()).await.unwrap();
    assert_eq!(copied.timeline, Timeline(2));
    assert_eq!(b.layout.list_aside().unwrap().len(), 1);
    assert!(copied.old_data_dir.unwrap().join("PG_VERSION").exists());
    assert_eq!(b.layout.incomplete_reason().unwrap(), None);
    b.start(b.role_following(&a, 2)).await;
    let lsn = current_lsn(&mut a).await;
    b.await_replay(lsn).await;
}

/// Prints how long seals and promotions take. It asserts no limit, because machines differ.
#[tokio::test(flavor = "multi_thread")]
async fn measure_seal_and_promotion() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    let mut epoch = 2;
    let (mut seals, mut promotions) = (Vec::new(), Vec::new());
    // The second round promotes the member that the first one rewound.
    for _ in 0..2 {
        let lsn = current_lsn(&mut a).await;
        b.await_replay(lsn).await;
        epoch += 1;
        let started = Instant::now();
        let sealed = b.seal(epoch).await;
        seals.push(started.elapsed());
        assert!(sealed.replay >= lsn);
        a.stop(libc::SIGINT).await;
        b.become_role(ReplicationRole::Primary { epoch: Epoch(epoch), read_only: true }).await;
        let started = Instant::now();
        b.try_promote(epoch).await.unwrap();
        promotions.push(started.elapsed());
        b.become_role(ReplicationRole::Primary { epoch: Epoch(epoch), read_only: false }).await;
        b.session.create_slot(&a.name.slot_name(), true).await.unwrap();
        b.session.query("ALTER ROLE ALL SET jit_dump_bitcode = on").await.unwrap();
        b.session.checkpoint(TEST_TIMEOUT).await.unwrap();
        // The old primary is ahead by its shutdown checkpoint and must be rewound.
        let job = rewind::RewindJob {
            superuser: None,
            source: b.source("rewinder"),
            system_id: id,
            diverged_at: None,
            lineage: Default::default(),
            foreign: false,
            has_lost_commits: false,
            timeout: TEST_TIMEOUT,
            at: WallMillis(0),
        };
        let outcome = rewind::rewind(&env.binaries, &env.user, &a.layout, &job).await.unwrap();
        assert!(matches!(outcome, PgRewindOutcome::Rewound { .. }), "{outcome:?}");
        let mut files = std::fs::read_dir(&b.layout.pgdata).unwrap().flatten();
        let bitcode = files.find(|file| file.path().extension().is_some_and(|e| e == "bc"));
        assert!(bitcode.is_none(), "the source compiled a query of pg_rewind: {bitcode:?}");
        a.start(a.role_following(&b, epoch)).await;
        std::mem::swap(&mut a, &mut b);
    }
    let millis = |all: Vec<Duration>| all.iter().map(|d| d.as_millis()).collect::<Vec<_>>();
    println!("seal {:?} ms, promote {:?} ms", millis(seals), millis(promotions));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rewind_across_the_copy_of_a_template_that_changes() {
    let cases: [(&[&str], bool); 4] = [
        (&[], true),
        // Its only record has a full-page image.
        (&["DELETE FROM public.t"], false),
        (&["VACUUM public.t"], false),
        (&["DELETE FROM public.t", "DROP DATABASE copied"], true),
    ];
    for (changes, is_safe) in cases {
        let env = PgEnv::new().await;
        // Version 13 of `pg_rewind` changes the template itself, by creating a temporary table.
        let is_safe = is_safe && (env.binaries.major() > 13 || !changes.is_empty());
        let (mut a, id) = PgMember::bootstrap(&env, "a").await;
        a.seal(2).await;
        a.promote(2).await;
        let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
        b.seal(3).await;
        a.stop(libc::SIGINT).await;
        b.promote(3).await;
        b.session.query("CREATE TABLE public.t AS SELECT repeat('x', 1500)").await.unwrap();
        // Otherwise a record for the hint bits would carry that image.
        b.session.query("TABLE public.t").await.unwrap();
        let strategy = if env.binaries.major() >= 15 { "STRATEGY FILE_COPY" } else { "" };
        b.session
            .query(&format!("CREATE DATABASE copied TEMPLATE postgres {strategy}"))
            .await
            .unwrap();
        for sql in changes {
            b.session.query(sql).await.unwrap();
        }
        b.session.checkpoint(TEST_TIMEOUT).await.unwrap();
        let job = rewind::RewindJob {
            superuser: None,
            source: b.source("rewinder"),
            system_id: id,
            diverged_at: None,
            lineage: Default::default(),
            foreign: false,
            has_lost_commits: false,
            timeout: TEST_TIMEOUT,
            at: WallMillis(0),
        };
        let outcome = rewind::rewind(&env.binaries, &env.user, &a.layout, &job).await.unwrap();
        assert_eq!(matches!(outcome, PgRewindOutcome::Rewound { .. }), is_safe, "{outcome:?}");
        assert_eq!(a.layout.incomplete_reason().unwrap().is_none(), is_safe);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_wakes_the_wal_summarizer() {
    let env = PgEnv::new().await;
    if env.binaries.major() < 17 {
        quorate_testkit::skip_version!("the WAL summarizer needs PostgreSQL 17");
    }
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    a.promote(2).await;
    let mut b = PgMember::copy_of(&env, "b", &mut a, id, 2).await;
    b.stop(libc::SIGINT).await;
    for (name, value) in
        [("summarize_wal", "on"), ("archive_mode", "on"), ("archive_command", "true")]
    {
        b.settings.operator.insert(name.into(), value.into());
    }
    b.start(b.role_following(&a, 2)).await;
    // Its sleep doubles while there is little WAL, and then exceeds the agent's timeout.
    tokio::time::sleep(Duration::from_secs(28)).await;
    a.session.query("CREATE TABLE public.t ()").await.unwrap();
    b.await_replay(current_lsn(&mut a).await).await;
    b.seal(3).await;
    tokio::time::timeout(Duration::from_secs(5), b.promote(3)).await.expect("promote");
}

//! Tests of a standby that crashes or is sealed while it receives the first WAL segment of a new
//! timeline.

use std::os::unix::fs::{FileExt, MetadataExt, chown};

use quorate_agent::driver::{Error, Maintenance, ProcessControl, SealedWalEnd, StandbyRole};
use quorate_postgres::wal::Segment;
use quorate_types::{Epoch, Timeline};

use super::harness::*;

const SEGMENT_BYTES: u64 = 16 << 20;
const ROWS: u64 = 20_001;

/// Returns a sealed standby that has all rows, a sealed standby that has few of them, and the
/// position of the first.
async fn sealed_standby(env: &DriverEnv) -> (DriverMember, DriverMember, SealedWalEnd) {
    let (a, _, lineage) = first_primary(env).await;
    let (b, c) = (env.member("b").await, env.member("c").await);
    for standby in [&b, &c] {
        standby.clone_and_start(&a.follow_duty(2, &lineage)).await;
        standby.wait_for_streaming(2).await;
    }
    c.seal(3).await;
    let sql = format!("INSERT INTO public.t SELECT generate_series(2, {ROWS})");
    a.session().query(&sql).await.unwrap();
    eventually("b has all rows", || async { (b.row_count("t").await == Some(ROWS)).then_some(()) })
        .await;
    a.kill_and_prove().await;
    // A restart forgets any partial record.
    let at = SealedWalEnd { has_tail: false, ..b.seal(3).await };
    (b, c, at)
}

/// Creates the files that the walreceiver would have written after the first message of timeline 3,
/// which starts at `at`.
fn begin_next_timeline(standby: &DriverMember, at: &SealedWalEnd) {
    let wal = standby.settings.layout.wal_dir();
    let segment = |n| {
        wal.join(Segment::containing(Timeline(n), at.lsn, SEGMENT_BYTES).file_name(SEGMENT_BYTES))
    };
    let sent = &std::fs::read(segment(2)).unwrap()[..128 << 10];
    assert!(at.lsn.0 % SEGMENT_BYTES > sent.len() as u64, "{at:?}");
    let file = std::fs::File::create(segment(3)).unwrap();
    file.set_len(SEGMENT_BYTES).unwrap();
    file.write_all_at(sent, 0).unwrap();
    let before = std::fs::read_to_string(wal.join("00000002.history")).unwrap();
    let history = wal.join("00000003.history");
    std::fs::write(&history, format!("{before}2\t{}\tpromoted\n", at.lsn)).unwrap();
    let owner = std::fs::metadata(&wal).unwrap();
    for path in [segment(3), history] {
        chown(path, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_restarts_with_all_acknowledged_wal() {
    let env = DriverEnv::new();
    let (b, _, at) = sealed_standby(&env).await;
    b.kill_and_prove().await;
    begin_next_timeline(&b, &at);
    b.start_sealed(4).await;
    assert_eq!(b.seal(4).await, at);
    assert_eq!(b.row_count("t").await, Some(ROWS));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_is_promoted_with_all_acknowledged_wal() {
    let env = DriverEnv::new();
    let (b, c, at) = sealed_standby(&env).await;
    begin_next_timeline(&b, &at);
    let sealed = b.db.seal(Epoch(4), &spec()).await;
    assert!(matches!(sealed, Err(Error::WrongTimeline(_))), "{sealed:?}");
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    let guard = b.start_sealed(4).await;
    assert_eq!(b.seal(4).await, at);
    let lineage = b.promote_and_open(&guard, 4, &sync_config(4, &[])).await;
    assert_eq!(lineage, at.lineage.with(Epoch(4), at.lsn));
    b.db.maintain(&maintenance_duty(&["c"])).await.unwrap();
    c.follow(&b.follow_duty(4, &lineage)).await;
    eventually("c has all rows", || async { (c.row_count("t").await == Some(ROWS)).then_some(()) })
        .await;
}

/// A holder with such a tail must not let standbys connect before its promotion.
#[tokio::test(flavor = "multi_thread")]
async fn seal_finds_the_start_of_a_record_beyond_the_replay_lsn() {
    // Every 15 s, the background writer flushes the rest of the record.
    for _ in 0..3 {
        let env = DriverEnv::new();
        let (a, _, lineage) = first_primary(&env).await;
        let b = env.member("b").await;
        b.clone_and_start(&a.follow_duty(2, &lineage)).await;
        b.wait_for_streaming(2).await;
        // In an open transaction, only the full pages of the record are flushed.
        let mut session = a.session();
        session.query("BEGIN").await.unwrap();
        let write = "SELECT pg_logical_emit_message(false, 'test', repeat('x', 100000))";
        session.query(write).await.unwrap();
        eventually("b has received part of a record", || async {
            let status = b.session().standby_status().await.ok()?;
            (status.receive?.0 > status.replay?.0 + 50_000).then_some(())
        })
        .await;
        a.kill_and_prove().await;
        if b.seal(3).await.has_tail {
            return;
        }
    }
    panic!("no seal found the partial record");
}

//! Tests of recovery targets on an abandoned timeline whose WAL has expired.

use quorate_postgres::wal::layout::{PAGE_BYTES, RM_XACT, set_record_type};
use quorate_postgres::wal::timeline_history::TimelineHistory;
use quorate_types::{Lsn, SystemId, Timeline, WallMillis};

use crate::base::BackupSummary;
use crate::base::manifest::{FileList, Manifest};
use crate::repositories::OpenRepository;
use crate::restore::RecoveryTarget;
use crate::retention::{self, GRACE_MS, RetentionRules};
use crate::wal::{self, SLICE_BYTES, WalChunk};
use crate::{Keys, Repositories};

const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;
const OLD_BACKUP: &str = "20260101T000000Z-0001";
const NEW_BACKUP: &str = "20260102T000000Z-0001";

/// Returns the start LSN of a WAL page in these tests. Page 0 has the last WAL that retention keeps
/// with the old backup, and all timelines fork at page 1.
fn page(number: u64) -> Lsn {
    Lsn(5 * SLICE_BYTES + number * PAGE_BYTES)
}

fn time(millis: u64) -> RecoveryTarget {
    RecoveryTarget::time(WallMillis(millis))
}

/// Archives consecutive pages, each as one object with one commit record at the given time.
async fn archive(
    repository: &OpenRepository,
    timeline: Timeline,
    first_page: u64,
    commits: &[u64],
) {
    for (number, &millis) in (first_page..).zip(commits) {
        let mut wal = vec![0_u8; PAGE_BYTES as usize];
        wal[8..16].copy_from_slice(&page(number).0.to_ne_bytes());
        let record = &mut wal[24..];
        record[..4].copy_from_slice(&34_u32.to_ne_bytes());
        // XLR_BLOCK_ID_DATA_SHORT and the length of the data.
        (record[24], record[25]) = (255, 8);
        let since_2000 = (millis * 1000).cast_signed() - POSTGRES_EPOCH_MICROS;
        record[26..34].copy_from_slice(&since_2000.to_ne_bytes());
        set_record_type(record, (RM_XACT, 0)).unwrap();
        let (from, to) = (page(number), page(number + 1));
        let name = WalChunk { timeline, from, to, writer: "w".to_owned() }.name();
        let mut content = (millis + 1).to_be_bytes().to_vec();
        content.extend(wal);
        repository
            .repositories
            .create(&name, repository.cipher.encrypt(&name, &content).into())
            .await
            .unwrap();
    }
}

async fn add_backup(
    repository: &OpenRepository,
    id: &str,
    timeline: Timeline,
    start: Lsn,
    ended: u64,
) {
    let summary = BackupSummary {
        id: id.to_owned(),
        label: String::new(),
        system: SystemId(7),
        version: 150_013,
        standby: false,
        timeline,
        start,
        stop_timeline: timeline,
        stop: Lsn(start.0 + 100),
        began: WallMillis(ended - 1),
        ended: WallMillis(ended),
        next_xid: 3,
        data_bytes: 0,
        new_bytes: 0,
        damaged: Vec::new(),
    };
    let manifest = Manifest { summary, list: FileList::default() };
    manifest.create(&repository.repositories, &repository.cipher).await.unwrap();
}

/// Creates a test repository with timeline 1: a backup at 1 s, and at 2 s the last commit before
/// other timelines fork from it.
async fn first_timeline(dir: &std::path::Path) -> OpenRepository {
    let repositories = Repositories::directory(dir).unwrap();
    let keys = Keys::open(&repositories, &[b"secret"]).await.unwrap();
    let repository = OpenRepository { cipher: keys.cipher(), repositories, keys };
    let start = Lsn(SLICE_BYTES);
    let unread =
        WalChunk { timeline: Timeline(1), from: start, to: page(0), writer: "w".to_owned() };
    repository.repositories.create(&unread.name(), "never read".into()).await.unwrap();
    archive(&repository, Timeline(1), 0, &[2000]).await;
    add_backup(&repository, OLD_BACKUP, Timeline(1), start, 1000).await;
    repository
}

/// Forks a timeline from timeline 1. Its first segment repeats the parent's WAL.
async fn fork(repository: &OpenRepository, timeline: Timeline, commits: &[u64]) {
    let history = TimelineHistory::parse(timeline, &format!("1\t{}\tpromoted\n", page(1))).unwrap();
    let name = format!("timeline/{:08X}", timeline.0);
    repository
        .repositories
        .create(&name, wal::signed_history(&repository.repositories, &history))
        .await
        .unwrap();
    archive(repository, timeline, 0, &[2000]).await;
    archive(repository, timeline, 1, commits).await;
}

/// Adds the newest timeline to a test repository: it forks at 6 s and has one backup.
async fn current_timeline(repository: &OpenRepository, timeline: Timeline) {
    fork(repository, timeline, &[6000, 7000, 8000, 9000]).await;
    add_backup(repository, NEW_BACKUP, timeline, page(2), 7000).await;
}

/// Applies retention long after all commits, and again after the grace period.
async fn expire(repository: &OpenRepository, pinned: &[&str]) {
    let pinned = pinned.iter().map(|id| (*id).to_owned()).collect();
    let current = wal::timelines(&repository.repositories).await.unwrap().pop_last();
    let rules = RetentionRules {
        pinned,
        current,
        segment_bytes: Some(SLICE_BYTES),
        ..RetentionRules::default()
    };
    for day in [10, 11] {
        let now = WallMillis(day * GRACE_MS);
        retention::expire_backups(&repository.repositories, &repository.cipher, &rules, now)
            .await
            .unwrap();
    }
}

/// Creates a test repository in which timeline 1 had commits until 5 s and was then abandoned.
/// Retention has left only its pinned backup.
async fn expired_after_restore(dir: &std::path::Path) -> OpenRepository {
    let repository = first_timeline(dir).await;
    archive(&repository, Timeline(1), 1, &[3000, 4000, 5000]).await;
    current_timeline(&repository, Timeline(2)).await;
    assert_outcome(&repository, None, time(3500), "add --timeline 1,").await;
    expire(&repository, &[OLD_BACKUP]).await;
    repository
}

async fn assert_outcome(
    repository: &OpenRepository,
    timeline: Option<u32>,
    target: RecoveryTarget,
    expected: &str,
) {
    let catalog = repository.catalog(timeline.map(Timeline)).await.unwrap();
    let outcome = match catalog.plan(&target, None) {
        Ok(plan) if plan.incomplete => "incomplete restore".to_owned(),
        Ok(plan) => format!("follows {}", plan.wal_range.timeline()),
        Err(refusal) => refusal.to_string(),
    };
    assert!(outcome.contains(expected), "{target:?}: {outcome}, expected {expected}");
}

#[tokio::test]
async fn an_expired_time_on_an_abandoned_timeline_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let repository = expired_after_restore(dir.path()).await;
    for millis in [3000, 3500, 5500] {
        assert_outcome(&repository, None, time(millis), "has expired").await;
    }
    assert_outcome(&repository, None, time(3500), "Timeline 2 restores from").await;
    assert_outcome(&repository, Some(2), time(3500), "has expired").await;
    assert_outcome(&repository, Some(1), time(3500), "cannot be reached").await;
    for millis in [1500, 2000, 6000, 7500] {
        assert_outcome(&repository, None, time(millis), "follows 2").await;
    }
}

#[tokio::test]
async fn an_expired_lsn_on_an_abandoned_timeline_needs_a_timeline() {
    let dir = tempfile::tempdir().unwrap();
    let repository = expired_after_restore(dir.path()).await;
    assert_outcome(&repository, None, RecoveryTarget::Lsn(page(3)), "has expired").await;
    assert_outcome(&repository, Some(2), RecoveryTarget::Lsn(page(3)), "follows 2").await;
    // These are before the fork, and after the end of timeline 1.
    for lsn in [page(1), page(5)] {
        assert_outcome(&repository, None, RecoveryTarget::Lsn(lsn), "follows 2").await;
    }
}

#[tokio::test]
async fn the_end_of_a_partly_expired_timeline_is_reported_as_incomplete() {
    let dir = tempfile::tempdir().unwrap();
    let repository = expired_after_restore(dir.path()).await;
    assert_outcome(&repository, Some(1), RecoveryTarget::Latest, "incomplete restore").await;
}

#[tokio::test]
async fn a_time_on_an_expired_sibling_timeline_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let repository = first_timeline(dir.path()).await;
    fork(&repository, Timeline(2), &[3000, 4000, 5000]).await;
    current_timeline(&repository, Timeline(3)).await;
    expire(&repository, &[OLD_BACKUP]).await;
    assert_outcome(&repository, None, time(3500), "has expired").await;
    assert_outcome(&repository, None, time(2000), "follows 3").await;
}

#[tokio::test]
async fn a_time_during_a_failover_stays_restorable_after_expiry() {
    let dir = tempfile::tempdir().unwrap();
    let repository = first_timeline(dir.path()).await;
    current_timeline(&repository, Timeline(2)).await;
    expire(&repository, &[OLD_BACKUP]).await;
    assert_outcome(&repository, None, time(3500), "follows 2").await;
    assert_outcome(&repository, None, RecoveryTarget::Lsn(page(3)), "follows 2").await;
}

#[tokio::test]
async fn an_abandoned_timeline_expires_completely_once_no_backup_overlaps_it() {
    let dir = tempfile::tempdir().unwrap();
    let repository = expired_after_restore(dir.path()).await;
    add_backup(&repository, "20260103T000000Z-0001", Timeline(2), page(4), 9000).await;
    for day in [12, 13] {
        let now = WallMillis(day * GRACE_MS);
        retention::expire_backups(
            &repository.repositories,
            &repository.cipher,
            &RetentionRules::default(),
            now,
        )
        .await
        .unwrap();
    }
    assert_eq!(repository.repositories.list("wal/00000001", "").await.unwrap().len(), 0);
}

#[tokio::test]
async fn the_time_of_an_abandoned_upgrade_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let repository = first_timeline(dir.path()).await;
    current_timeline(&repository, Timeline(4)).await;
    let mut catalog = repository.catalog(None).await.unwrap();
    assert!(catalog.plan(&time(4000), None).is_ok(), "the WAL alone does not show the upgrade");
    let upgrade = quorate_pb::v1::Upgrade {
        committed_unix_ms: 3000,
        checkpoint_epoch: 1,
        ..Default::default()
    };
    catalog.skip_abandoned_upgrade(&(&upgrade).into());
    let reached = [2999, 3000, 5999, 6000].map(|at| catalog.plan(&time(at), None).is_ok());
    assert_eq!(reached, [true, false, false, true]);
}

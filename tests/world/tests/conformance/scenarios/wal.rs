//! Conformance scenarios for WAL: torn records, unflushed WAL, crash recovery and base backups.

use crate::servers::{CommitMode, Outcome, Process, ServersExt};

/// Offset of a tear within a record: past its header (`xlogrecord.h`: 24 bytes).
const TEAR_OFFSET: u64 = 30;

/// Distance of a tear from the end of the backup-end record (40 bytes, 6 of them padding).
const TEAR_OFFSET_FROM_END: u64 = 16;

/// Recovery ends at the first incomplete record, and keeps everything before it (`xlogreader.c`,
/// `ValidXLogRecord`; manual, section 30.1).
pub fn recovery_stops_at_torn_record(s: &mut impl ServersExt) {
    s.create_primary("a");
    s.put("a", 1);
    let end = s.flush_lsn("a").unwrap();
    s.put("a", 2);
    s.put("a", 3);
    s.kill("a");
    s.tear("a", end + TEAR_OFFSET, None);
    s.start("a").unwrap();
    s.await_rows("a", &[1]);
    s.put("a", 4);
    s.kill("a");
    s.start("a").unwrap();
    s.await_rows("a", &[1, 4]);
}

/// Intact records after a damaged one are lost too (`xlogreader.c`, `ValidXLogRecord`).
pub fn records_after_corrupt_record_are_lost(s: &mut impl ServersExt) {
    s.create_primary("a");
    s.put("a", 1);
    let end = s.flush_lsn("a").unwrap();
    s.put("a", 2);
    s.put("a", 3);
    s.kill("a");
    s.tear("a", end + TEAR_OFFSET, Some(end + TEAR_OFFSET + 4));
    s.start("a").unwrap();
    s.await_rows("a", &[1]);
}

/// A standby whose last WAL was torn streams it again from its upstream (`xlogrecovery.c`,
/// `WaitForWALToBecomeAvailable`).
pub fn standby_streams_torn_wal_again(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    let end = s.flush_lsn("a").unwrap();
    s.put("a", 2);
    s.await_rows("b", &[1, 2]);
    s.kill("b");
    s.tear("b", end + TEAR_OFFSET, None);
    s.follow("b", None);
    s.start("b").unwrap();
    s.assert_stays("the torn WAL records stay lost", |s| s.rows("b") == [1].into());
    s.follow("b", Some("a"));
    s.await_rows("b", &[1, 2]);
}

/// WAL that is not flushed is not sent (`walsender.c`, `XLogSendPhysical`: `GetFlushRecPtr`).
pub fn unflushed_wal_is_not_sent(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.freeze("a", Process::WalWriter);
    let write = s.insert("a", 1, CommitMode::Off);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    s.await_rows("a", &[1]);
    let flushed = s.flush_lsn("a");
    assert!(Some(s.insert_lsn("a")) > flushed);
    s.assert_stays("unflushed WAL is not sent", |s| {
        s.flush_lsn("a") == flushed && s.sender("a", "b").sent == flushed && s.rows("b").is_empty()
    });
    // A commit flushes all that was written before it.
    s.put_local("a", 2);
    s.await_rows("b", &[1, 2]);
    s.thaw("a", Process::WalWriter);
}

/// With `synchronous_commit = off`, a crash loses unflushed WAL although its commit was
/// acknowledged (manual, section 30.4).
pub fn unflushed_wal_is_lost_in_a_crash(s: &mut impl ServersExt) {
    s.create_primary("a");
    s.put("a", 1);
    s.freeze("a", Process::WalWriter);
    let write = s.insert("a", 2, CommitMode::Off);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    s.await_rows("a", &[1, 2]);
    s.kill("a");
    s.start("a").unwrap();
    s.await_rows("a", &[1]);
}

/// After crash recovery, a primary shows commits that no standby has and that were never
/// acknowledged, without waiting for a standby (manual, section 27.2.8.4).
pub fn restarted_primary_exposes_unacknowledged_commits(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.put("a", 1);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 2);
    s.await_rows("a", &[1]);
    s.kill("b");
    s.kill("a");
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    s.start("a").unwrap();
    s.await_rows("a", &[1, 2]);
    // New commits wait as before.
    let write = s.put_waiting("a", 3);
    s.start("b").unwrap();
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    s.await_rows("b", &[1, 2, 3]);
}

/// A base backup can be read only once it has been recovered to the end of the backup
/// (`xlogrecovery.c`, `CheckRecoveryConsistency`: `backupEndPoint`; manual, section 26.3.3).
pub fn base_backup_is_consistent_only_after_backup_end(s: &mut impl ServersExt) {
    s.create_primary("a");
    s.put("a", 1);
    let end = s.backup("b", "a");
    s.put("a", 2);
    // Tear the last record of the backup.
    s.tear("b", end - TEAR_OFFSET_FROM_END, None);
    s.launch("b");
    s.assert_stays("the base backup refuses sessions", |s| {
        s.is_running("b") && !s.accepts_queries("b")
    });
    s.follow("b", Some("a"));
    s.await_that("the base backup accepts sessions", |s| s.accepts_queries("b"));
    s.await_rows("b", &[1, 2]);
}

/// A base backup that is not recovered to its end exits instead of being promoted (`xlogrecovery.c`
/// and `xlog.c`, `StartupXLOG`: "WAL ends before end of online backup").
pub fn inconsistent_base_backup_cannot_be_promoted(s: &mut impl ServersExt) {
    s.create_primary("a");
    s.put("a", 1);
    let end = s.backup("b", "a");
    s.tear("b", end - TEAR_OFFSET_FROM_END, None);
    s.launch("b");
    s.assert_stays("the base backup refuses sessions", |s| {
        s.is_running("b") && !s.accepts_queries("b")
    });
    s.request_promotion("b");
    s.await_exit("b");
    // A complete backup can be promoted.
    s.backup("c", "a");
    s.start("c").unwrap();
    assert_eq!(s.promote("c"), 2);
    s.await_rows("c", &[1]);
}

/// A standby may have written pages that need WAL up to its minimum recovery point. If that WAL is
/// lost, it accepts no connections until it has received it again (`xlog.c`,
/// `UpdateMinRecoveryPoint`; `xlogrecovery.c`, `CheckRecoveryConsistency`).
pub fn standby_waits_for_wal_up_to_min_recovery_point(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    let end = s.flush_lsn("a").unwrap();
    s.put("a", 2);
    s.checkpoint("a");
    s.put("a", 3);
    s.await_rows("b", &[1, 2, 3]);
    s.checkpoint("b");
    let checkpoint = s.flush_lsn("a").unwrap();
    s.kill("b");
    assert!(checkpoint > end);
    let torn = s.control("b").checkpoint;
    s.tear("b", torn + TEAR_OFFSET + 90, None);
    s.follow("b", None);
    s.launch("b");
    s.assert_stays("the standby refuses sessions", |s| {
        s.is_running("b") && !s.accepts_queries("b")
    });
    s.follow("b", Some("a"));
    s.await_that("the standby accepts sessions", |s| s.accepts_queries("b"));
    s.await_rows("b", &[1, 2, 3]);
}

/// A base backup can be taken from a standby, and is consistent at that standby's replay LSN
/// (`xlogbackup`, manual, section 26.3.2).
pub fn base_backup_can_be_taken_from_standby(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    s.checkpoint("a");
    s.put("a", 2);
    s.await_rows("b", &[1, 2]);
    s.backup("c", "b");
    s.start("c").unwrap();
    s.await_rows("c", &[1, 2]);
    s.put("a", 3);
    s.follow("c", Some("a"));
    s.await_rows("c", &[1, 2, 3]);
}

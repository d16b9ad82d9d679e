//! Conformance scenarios for stuck and half-open walsenders, and for replication slots.

use crate::servers::{Outcome, Process, ServersExt};

/// A stopped walsender keeps its place in the list with its old LSNs, even after its standby is
/// gone (`syncrep.c`, `SyncRepGetCandidateStandbys`: shared memory decides).
pub fn stuck_walsender_keeps_its_sync_priority(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.apply_sync_names("a", "FIRST 1 (b, c)", &["b", "c"]);
    let stuck = s.sender("a", "b");
    s.freeze("a", Process::Sender(stuck.id));
    s.kill("b");
    let write = s.put_waiting("a", 1);
    s.await_flush("a", "c");
    s.assert_keeps_waiting("a", write);
    let still = s.sender("a", "b");
    assert_eq!((still.id, still.listed, still.streaming), (stuck.id, true, true));
    assert!(still.flushed < s.sender("a", "c").flushed);

    // The walsender notices that its standby is gone, and c takes its place.
    s.thaw("a", Process::Sender(stuck.id));
    assert_eq!(s.await_outcome_with_traffic("a", write), Outcome::Acknowledged);
    assert!(s.senders("a").iter().all(|w| w.id != stuck.id));
}

/// A half-open walsender and its successor both have the standby's name. `ANY 2` counts both, so
/// one standby counts as two (`syncrep.c`, `SyncRepGetCandidateStandbys`).
pub fn two_walsenders_of_one_standby_count_twice(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.apply_sync_names("a", "ANY 2 (b, c)", &["b", "c"]);
    s.freeze("c", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.await_flush("a", "b");
    let stuck = s.sender("a", "b");
    s.freeze("a", Process::Sender(stuck.id));
    s.assert_keeps_waiting("a", write);

    s.kill("b");
    s.start("b").unwrap();
    assert_eq!(s.await_outcome_with_traffic("a", write), Outcome::Acknowledged);
    let of_b = s.senders("a").iter().filter(|w| w.standby == "b").count();
    assert_eq!(of_b, 2, "b has a half-open walsender and a new one");
    assert!(s.sender("a", "c").flushed < stuck.flushed, "c never flushed the commit");
}

/// A half-open walsender counts only with the last LSN that it received. For a later commit, its
/// successor alone is not enough for `ANY 2`.
pub fn half_open_walsender_counts_with_its_last_lsn(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.apply_sync_names("a", "ANY 2 (b, c)", &["b", "c"]);
    s.freeze("c", Process::Receiver);
    let stuck = s.sender("a", "b").id;
    s.freeze("a", Process::Sender(stuck));
    s.kill("b");
    s.start("b").unwrap();
    let write = s.put_waiting("a", 1);
    s.await_rows("b", &[1]);
    s.assert_keeps_waiting("a", write);
    s.thaw("c", Process::Receiver);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
}

/// A slot serves one walsender: while a half-open one holds it, the successor is refused
/// (`slot.c`, `ReplicationSlotAcquire`).
pub fn slot_held_by_half_open_walsender_refuses_reconnect(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.use_slot("b", "a");
    s.await_that("the slot is active", |s| s.slot("a", "b").active_pid.is_some());
    s.await_flush("a", "b");
    let stuck = s.sender("a", "b").id;
    assert_eq!(s.slot("a", "b").active_pid, Some(stuck));
    s.freeze("a", Process::Sender(stuck));
    s.kill("b");
    s.start("b").unwrap();
    s.put_local("a", 1);
    s.assert_stays("the standby receives no WAL", |s| s.rows("b").is_empty());
    assert_eq!(s.slot("a", "b").active_pid, Some(stuck));

    s.thaw("a", Process::Sender(stuck));
    s.await_rows("b", &[1]);
    assert_ne!(s.slot("a", "b").active_pid, Some(stuck));
}

/// While its standby is down, a slot retains WAL from the standby's last flush LSN (`walsender.c`,
/// `PhysicalConfirmReceivedLocation`; manual, section 27.2.6).
pub fn inactive_slot_stays_at_last_flush_lsn(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.use_slot("b", "a");
    s.put_local("a", 1);
    s.await_that("the slot is active", |s| s.slot("a", "b").active_pid.is_some());
    s.await_flush("a", "b");
    let left = s.flush_lsn("a");
    s.await_that("the slot's restart_lsn reaches the flush LSN", |s| {
        s.slot("a", "b").restart_lsn == left
    });
    s.kill("b");
    s.await_that("the slot is inactive", |s| s.slot("a", "b").active_pid.is_none());
    s.put_local("a", 2);
    s.checkpoint("a");
    assert_eq!(s.slot("a", "b").restart_lsn, left);

    s.start("b").unwrap();
    s.await_rows("b", &[1, 2]);
    s.await_that("the slot advances", |s| s.slot("a", "b").restart_lsn > left);
}

/// A slot retains the WAL that its standby still needs. Without a slot that WAL is removed, and the
/// standby cannot continue (`xlog.c`, `KeepLogSeg`; `walsender.c`: "requested WAL segment has
/// already been removed").
pub fn slot_retains_wal_for_disconnected_standby(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.use_slot("b", "a");
    s.await_that("the slot is active", |s| s.slot("a", "b").active_pid.is_some());
    s.keep_no_wal("a");
    s.kill("b");
    s.kill("c");
    s.fill("a", 1000..4000);
    s.checkpoint("a");
    s.checkpoint("a");
    s.put("a", 1);
    s.start("b").unwrap();
    s.await_that("b has received all WAL", |s| s.rows("b").contains(&1));
    s.await_flush("a", "b");
    s.checkpoint("a");
    s.start("c").unwrap();
    s.assert_stays("c receives no WAL", |s| s.rows("c").is_empty());
}

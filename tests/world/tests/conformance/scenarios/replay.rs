//! Conformance scenarios for standbys whose replay is held up.

use std::time::Duration;

use crate::servers::{Outcome, Process, ServersExt};

/// Creates a synchronous standby `b` that has acknowledged row 1, but cannot replay it.
fn create_conflict(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.set_long_query("b", true);
    s.lock_table("a");
    s.put("a", 1);
    s.await_that("replay waits for the lock", |s| s.replay_awaits_lock("b"));
}

/// Only the startup process starts a walreceiver, and only when it runs out of WAL
/// (`WaitForWALToBecomeAvailable`). Replay lag therefore turns a disconnection into an outage.
pub fn walreceiver_restarts_only_after_local_wal_is_replayed(s: &mut impl ServersExt) {
    create_conflict(s);
    let sender = s.sender("a", "b").id;
    s.terminate("a", Process::Sender(sender));
    s.await_that("the walreceiver has exited", |s| !s.has_walreceiver("b"));
    let write = s.put_waiting("a", 2);
    s.assert_stays("no walreceiver starts", |s| !s.has_walreceiver("b") && s.is_waiting(write));
    s.set_long_query("b", false);
    assert_eq!(s.await_outcome_with_traffic("a", write), Outcome::Acknowledged);
}

/// A startup process that waits for a lock does not act on a reload, so the standby keeps
/// acknowledging commits without a `primary_conninfo`.
pub fn recovery_conflict_postpones_change_of_upstream(s: &mut impl ServersExt) {
    create_conflict(s);
    s.follow("b", None);
    s.assert_stays("the walreceiver keeps running", |s| s.has_walreceiver("b"));
    s.put("a", 2);
    s.set_long_query("b", false);
    s.await_that("the walreceiver has exited", |s| !s.has_walreceiver("b"));
    s.await_rows("b", &[1, 2]);
}

/// A promotion ends a pause of replay, but not a recovery conflict.
pub fn recovery_conflict_postpones_promotion(s: &mut impl ServersExt) {
    create_conflict(s);
    s.request_promotion("b");
    s.assert_stays("the standby stays in recovery", |s| s.in_recovery("b"));
    s.set_long_query("b", false);
    s.await_that("the standby is promoted", |s| !s.in_recovery("b"));
    s.await_rows("b", &[1]);
}

/// Replay continues after `max_standby_streaming_delay` (manual, section 27.4.2).
pub fn conflicting_query_is_canceled_after_standby_delay(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.set_standby_delay("b", Duration::from_millis(300));
    // The startup process has reloaded its settings once it has replayed later WAL.
    s.put("a", 1);
    s.await_replay("a", "b");
    s.set_long_query("b", true);
    s.lock_table("a");
    s.put("a", 2);
    s.await_replay("a", "b");
}

/// A replayed lock outlasts its primary. A promotion releases it, and the other standbys follow
/// after a checkpoint of the new primary (`StandbyReleaseOldLocks`).
pub fn catalog_lock_blocks_logins_until_promotion(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    for standby in ["b", "c"] {
        s.await_replay("a", standby);
    }
    s.lock_catalog("a");
    // These queries show that open sessions continue.
    for standby in ["b", "c"] {
        s.await_replay("a", standby);
    }
    s.kill("a");
    assert!(!s.can_connect("b"));
    s.request_promotion("b");
    s.await_that("the new primary accepts logins", |s| s.can_connect("b") && !s.in_recovery("b"));
    s.kill("c");
    s.follow("c", Some("b"));
    s.launch("c");
    s.checkpoint("b");
    s.await_that("the standby accepts logins", |s| s.can_connect("c"));
    s.await_rows("c", &[1]);
}

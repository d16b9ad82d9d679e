//! Conformance scenarios for standbys without an upstream, and for read-only sessions.

use crate::servers::{CommitMode, Outcome, ServersExt};

/// A standby whose `primary_conninfo` is cleared terminates its walreceiver and receives no more
/// WAL. It keeps replaying what it has flushed (`xlogrecovery.c`,
/// `StartupRequestWalReceiverRestart`).
pub fn standby_without_upstream_receives_no_wal(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.pause_replay("b");
    s.put("a", 1);
    let flushed = s.flush_lsn("b");
    assert!(Some(s.replay_lsn("b")) < flushed);
    s.follow("b", None);
    s.resume_replay("b");
    s.await_that("the walreceiver has exited", |s| !s.has_walreceiver("b"));
    s.await_rows("b", &[1]);
    s.put_local("a", 2);
    s.assert_stays("the standby's LSN does not advance", |s| {
        s.flush_lsn("b") == flushed && s.rows("b") == [1].into()
    });
    assert!(s.senders("a").is_empty());

    s.follow("b", Some("a"));
    s.await_rows("b", &[1, 2]);
}

/// After a restart, a standby without an upstream has the WAL that it flushed, but reports no
/// receive LSN (`walreceiverfuncs.c`: `GetWalRcvFlushRecPtr` reads shared memory).
pub fn restarted_standby_keeps_flushed_wal(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.pause_replay("b");
    s.put("a", 1);
    s.kill("b");
    s.follow("b", None);
    s.start("b").unwrap();
    s.await_rows("b", &[1]);
    assert_eq!(s.flush_lsn("b"), None);
    s.assert_stays("the standby receives no WAL", |s| {
        s.flush_lsn("b").is_none() && !s.has_walreceiver("b")
    });
}

/// `default_transaction_read_only` blocks writes even in open sessions, but a session can override
/// it (manual, section 20.11.1).
pub fn session_can_override_default_read_only(s: &mut impl ServersExt) {
    s.create_primary("a");
    let open = s.prepare("a", 1, CommitMode::On);
    s.set_read_only("a", true);
    s.send(open);
    assert_eq!(s.await_outcome(open), Outcome::Refused);
    let new = s.insert("a", 2, CommitMode::On);
    assert_eq!(s.await_outcome(new), Outcome::Refused);
    let forced = s.prepare("a", 3, CommitMode::On);
    s.override_read_only(forced);
    s.send(forced);
    assert_eq!(s.await_outcome(forced), Outcome::Acknowledged);
    s.set_read_only("a", false);
    s.put("a", 4);
    s.await_rows("a", &[3, 4]);
}

/// A standby refuses writes (manual, section 27.4.1).
pub fn standby_refuses_writes(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    let write = s.insert("b", 1, CommitMode::On);
    assert_eq!(s.await_outcome(write), Outcome::Refused);
    assert!(s.in_recovery("b"));
}

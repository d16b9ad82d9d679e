//! Conformance scenarios for timelines: how IDs are chosen, which servers a standby follows, and
//! false acknowledgments by diverged standbys.

use crate::servers::{CommitMode, Outcome, Process, ServersExt};

/// A cascaded standby switches timeline when its upstream is promoted (manual, section 27.2.7).
pub fn standby_switches_timeline_when_upstream_is_promoted(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    s.create_standby("c", "b");
    s.await_rows("c", &[1]);
    s.kill("a");
    assert_eq!(s.promote("b"), 2);
    s.put("b", 2);
    s.await_rows("c", &[1, 2]);
    assert_eq!(s.histories("c"), [2].into());
}

/// Promotion first replays all received WAL, even if replay was paused (`xlogrecovery.c`,
/// `WaitForWALToBecomeAvailable`: the trigger is checked when WAL runs out).
pub fn promotion_replays_all_received_wal(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.pause_replay("b");
    s.put("a", 1);
    assert!(s.rows("b").is_empty());
    s.kill("a");
    s.promote("b");
    s.await_rows("b", &[1]);
}

/// A promotion waits for the walreceiver to exit, so a stopped walreceiver blocks it
/// (`walreceiverfuncs.c`, `ShutdownWalRcv`).
pub fn stopped_walreceiver_blocks_promotion(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    s.freeze("b", Process::Receiver);
    s.request_promotion("b");
    s.assert_stays("the promotion waits", |s| s.in_recovery("b"));
    s.thaw("b", Process::Receiver);
    s.await_that("the standby is promoted", |s| !s.in_recovery("b"));
    s.put("b", 2);
    s.await_rows("b", &[1, 2]);
}

/// A session opened on a standby can write after the promotion (`xact.c`, `StartTransaction`:
/// read-only while in recovery).
pub fn standby_session_can_write_after_promotion(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    let early = s.prepare("b", 1, CommitMode::On);
    s.promote("b");
    s.send(early);
    assert_eq!(s.await_outcome(early), Outcome::Acknowledged);
    s.await_rows("b", &[1]);
}

/// `synchronous_standby_names` set before a promotion applies from the first commit on
/// (`checkpointer.c`: the checkpointer also reloads settings during recovery).
pub fn standby_names_set_before_promotion_apply_after_it(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.set_sync_names("b", "ANY 1 (c)");
    s.kill("a");
    s.promote("b");
    let write = s.put_waiting("b", 1);
    assert!(s.rows("b").is_empty());
    s.follow("c", Some("b"));
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
}

/// Two standbys promoted from the same point pick the same timeline ID, because neither sees the
/// other's history file (`timeline.c`, `findNewestTimeLine`).
pub fn two_promotions_pick_same_timeline_id(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    s.await_replay("a", "b");
    s.await_replay("a", "c");
    s.kill("a");
    assert_eq!(s.promote("b"), 2);
    assert_eq!(s.promote("c"), 2);
}

/// A standby silently follows a server that has a different history under the same timeline ID. It
/// acknowledges commits while holding different rows (`walreceiver.c`, `WalReceiverMain` compares
/// IDs; `timeline.c` identifies a timeline by its ID).
pub fn other_history_with_same_timeline_id_is_accepted(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    s.await_replay("a", "b");
    s.await_replay("a", "c");
    s.kill("a");
    for (name, row) in [("b", 100), ("c", 200)] {
        assert_eq!(s.promote(name), 2);
        s.await_that("the new primary has completed its first checkpoint", |s| {
            s.checkpoint_timeline(name) == 2
        });
        s.put(name, row);
    }
    assert_eq!(s.flush_lsn("b"), s.flush_lsn("c"), "b and c have the same flush LSN");

    s.kill("c");
    s.follow("c", Some("b"));
    s.start("c").unwrap();
    s.apply_sync_names("b", "ANY 1 (c)", &["c"]);
    let write = s.insert("b", 3, CommitMode::On);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    s.await_rows("c", &[1, 200, 3]);
    s.await_rows("b", &[1, 100, 3]);
}

/// A standby does not switch to a timeline that forked off before its replay LSN (`xlogrecovery.c`,
/// `rescanLatestTimeLine`: "forked off current database system timeline").
pub fn timeline_forked_before_replay_lsn_is_not_followed(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    s.await_rows("c", &[1]);
    s.freeze("b", Process::Receiver);
    s.put("a", 2);
    s.await_rows("c", &[1, 2]);
    // b loses the last WAL, which its walreceiver never flushed.
    s.kill("a");
    s.kill("b");
    s.follow("b", None);
    s.start("b").unwrap();
    s.await_rows("b", &[1]);
    assert_eq!(s.promote("b"), 2);
    s.put("b", 3);
    s.follow("c", Some("b"));
    s.assert_stays("c does not follow its new upstream", |s| s.rows("c") == [1, 2].into());
    // It does not switch after a restart either.
    s.kill("c");
    let started = s.start("c");
    if started.is_ok() {
        s.assert_stays("c does not follow its new upstream", |s| s.rows("c") == [1, 2].into());
    }
    assert!(started.is_ok(), "{started:?}");
}

/// A standby with WAL beyond the new timeline's fork still connects, and reports its replay LSN as
/// flushed. That report releases commits that it does not have (`walreceiver.c`, `WalReceiverMain`:
/// `LogstreamResult.Flush` starts at the replay LSN).
pub fn diverged_standby_acknowledges_commits_it_lacks(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    s.freeze("b", Process::Receiver);
    // This has to end in the segment of the fork.
    s.fill("a", 1000..1080);
    s.put("a", 2);
    s.await_that("c has received all WAL", |s| s.rows("c").contains(&2));
    let ahead = s.replay_lsn("c");
    s.kill("a");
    s.kill("b");
    s.follow("b", None);
    s.start("b").unwrap();
    assert_eq!(s.promote("b"), 2);
    s.set_sync_names("b", "ANY 1 (c)");
    let write = s.put_waiting("b", 3);
    assert!(s.flush_lsn("b") < Some(ahead), "c's old WAL is ahead of the new one");

    s.follow("c", Some("b"));
    assert_eq!(s.await_outcome_with_traffic("b", write), Outcome::Acknowledged);
    assert!(!s.rows("c").contains(&3));

    // The released LSN never decreases, so commits below it no longer wait at all (`syncrep.c`,
    // `SyncRepWaitForLSN`: `WalSndCtl->lsn`).
    s.kill("c");
    s.put("b", 4);
    assert!(s.flush_lsn("b") < Some(ahead));
}

/// The server correctly rejects a standby whose WAL is past the fork by a segment or more, because
/// standbys request WAL from a segment start (`walreceiverfuncs.c`, `RequestXLogStreaming`;
/// `walsender.c`, `StartReplication`: "not in this server's history").
pub fn standby_diverged_by_a_segment_is_refused(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    s.freeze("b", Process::Receiver);
    s.fill("a", 1000..3000);
    s.put("a", 2);
    s.await_that("c has received all WAL", |s| s.rows("c").contains(&2));
    let ahead = s.replay_lsn("c");
    s.kill("a");
    s.kill("b");
    s.follow("b", None);
    s.start("b").unwrap();
    assert_eq!(s.promote("b"), 2);
    s.set_sync_names("b", "ANY 1 (c)");
    let write = s.put_waiting("b", 3);
    assert!(s.flush_lsn("b") < Some(ahead), "c's old WAL is ahead of the new one");
    s.follow("c", Some("b"));
    s.assert_keeps_waiting("b", write);
    s.assert_keeps_waiting("b", write);
}

/// False acknowledgments also happen within one timeline. A primary that lost the end of its WAL
/// believes that its standby has the new WAL written at those LSNs.
pub fn standby_ahead_of_primary_acknowledges_commits_it_lacks(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    let end = s.flush_lsn("a").unwrap();
    s.fill("a", 1000..1200);
    s.put("a", 2);
    s.await_that("b has received all WAL", |s| s.rows("b").contains(&2));
    let ahead = s.replay_lsn("b");
    s.kill("b");
    s.kill("a");
    // Simulate a disk that ignored fsync: flushed WAL is lost.
    s.tear("a", end, None);
    s.set_sync_names("a", "ANY 1 (b)");
    s.start("a").unwrap();
    let write = s.put_waiting("a", 3);
    s.await_rows("a", &[1]);
    assert!(s.flush_lsn("a") < Some(ahead));
    s.start("b").unwrap();
    assert_eq!(s.await_outcome_with_traffic("a", write), Outcome::Acknowledged);
    assert!(!s.rows("b").contains(&3));
    s.kill("b");
    s.put("a", 4);
    assert!(s.flush_lsn("a") < Some(ahead));
}

/// A server rejects a standby that is ahead of it by a segment or more (`walsender.c`,
/// `StartReplication`: "ahead of the WAL flush position of this server").
pub fn standby_ahead_by_a_segment_is_refused(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    let end = s.flush_lsn("a").unwrap();
    s.fill("a", 1000..3000);
    s.put("a", 2);
    s.await_that("b has received all WAL", |s| s.rows("b").contains(&2));
    s.kill("b");
    s.kill("a");
    s.tear("a", end, None);
    s.set_sync_names("a", "ANY 1 (b)");
    s.start("a").unwrap();
    let write = s.put_waiting("a", 3);
    s.start("b").unwrap();
    s.assert_keeps_waiting("a", write);
    s.assert_keeps_waiting("a", write);
    assert!(s.rows("b").contains(&2));
}

/// A standby does not follow a server whose timeline is older than its own (`walreceiver.c`,
/// `WalReceiverMain`: "highest timeline of the primary is behind recovery timeline").
pub fn upstream_on_older_timeline_is_not_followed(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    s.await_rows("c", &[1]);
    assert_eq!(s.promote("b"), 2);
    s.put("b", 2);
    s.follow("c", Some("b"));
    s.await_rows("c", &[1, 2]);
    s.put("a", 3);
    s.follow("c", Some("a"));
    s.assert_stays("c does not follow its new upstream", |s| s.rows("c") == [1, 2].into());
    s.put("b", 4);
    s.follow("c", Some("b"));
    s.await_rows("c", &[1, 2, 4]);
}

/// A promotion picks the ID after the newest history file that it finds by counting up from its own
/// timeline without a gap (`timeline.c`, `findNewestTimeLine`).
pub fn history_files_raise_timeline_id_up_to_first_gap(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    s.await_rows("c", &[1]);
    s.kill("a");
    s.plant_history("b", 5, 1);
    assert_eq!(s.promote("b"), 2, "history files after a gap are ignored");
    for timeline in 2..=5 {
        s.plant_history("c", timeline, 1);
    }
    assert_eq!(s.promote("c"), 6);
    s.put("c", 2);
    assert_eq!(s.histories("c"), (2..=6).collect());
}

/// A running standby ignores a planted timeline that is not a child of its own. A starting standby
/// picks the newest ID and exits (`xlogrecovery.c`, `rescanLatestTimeLine`, `InitWalRecovery`:
/// "requested timeline is not a child").
pub fn unrelated_history_file_only_prevents_startup(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.put("a", 1);
    s.await_rows("b", &[1]);
    s.plant_history("b", 2, 1);
    // Restarting the walreceiver triggers the search for newer timelines.
    s.follow("b", None);
    s.follow("b", Some("a"));
    s.put("a", 2);
    s.await_rows("b", &[1, 2]);

    s.kill("b");
    assert!(s.start("b").is_err());
}

//! Conformance scenarios for commits that wait for synchronous standbys: their release,
//! cancellation and visibility.

use crate::servers::{CommitMode, Outcome, Process, ServersExt};

/// `ANY k`: commits are released up to the k-th highest flush LSN among the listed standbys,
/// whichever standby has it (`syncrep.c`, `SyncRepGetNthLatestSyncRecPtr`; manual, section
/// 27.2.8.2).
pub fn any_k_releases_at_kth_highest_flush_lsn(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c", "d"]);
    s.apply_sync_names("a", "ANY 2 (b, c, d)", &["b", "c", "d"]);
    s.freeze("b", Process::Receiver);
    s.freeze("c", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.await_flush("a", "d");
    s.assert_stays("the commit waits after one of two required flushes", |s| s.is_waiting(write));

    s.thaw("c", Process::Receiver);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    let frozen = s.sender("a", "b").flushed;
    assert!(frozen < s.sender("a", "c").flushed, "b has not flushed the commit");
}

/// `FIRST k`: the first k connected standbys of the list must flush. A flush by a later one does
/// not help (`syncrep.c`, `SyncRepGetOldestSyncRecPtr`).
pub fn first_k_waits_for_highest_priority_standbys(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.apply_sync_names("a", "FIRST 1 (b, c)", &["b", "c"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.await_flush("a", "c");
    s.assert_keeps_waiting("a", write);
    s.thaw("b", Process::Receiver);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    // Nor does a later standby hold commits up.
    s.freeze("c", Process::Receiver);
    s.put("a", 2);
    s.thaw("c", Process::Receiver);
}

/// `FIRST k`: when one of the first k disconnects, the next in the list replaces it (manual,
/// section 27.2.8.2).
pub fn first_k_replaces_disconnected_standby(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.apply_sync_names("a", "FIRST 1 (b, c)", &["b", "c"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.await_flush("a", "c");
    s.kill("b");
    assert_eq!(s.await_outcome_with_traffic("a", write), Outcome::Acknowledged);
}

/// A walsender takes the required number of standbys from its own configuration, but the list's
/// members from what each walsender has published in shared memory. While one walsender still has
/// the old list, a mixture of both lists decides (`syncrep.c`, `SyncRepGetCandidateStandbys`,
/// `SyncRepInitConfig`).
pub fn walsender_with_old_list_counts_toward_new_quorum(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c", "d"]);
    s.apply_sync_names("a", "ANY 3 (b, c, d)", &["b", "c", "d"]);
    s.freeze("c", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.await_flush("a", "b");
    s.await_flush("a", "d");
    let old = s.sender("a", "b").id;
    s.freeze("a", Process::Sender(old));
    s.assert_keeps_waiting("a", write);

    // The old list needs b, c and d; the new one needs c and d. Only b and d have the commit.
    s.set_sync_names("a", "ANY 2 (c, d)");
    assert_eq!(s.await_outcome_with_traffic("a", write), Outcome::Acknowledged);
    assert!(s.sender("a", "b").listed, "b's walsender still has the old list");

    // Once all walsenders have the new list, it decides.
    s.thaw("a", Process::Sender(old));
    s.await_that("b is no longer a synchronous standby", |s| !s.sender("a", "b").listed);
    let write = s.put_waiting("a", 2);
    s.await_flush("a", "b");
    s.await_flush("a", "d");
    s.assert_keeps_waiting("a", write);
    s.thaw("c", Process::Receiver);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
}

/// A new list alone releases no commit. Waiters are checked only when a listed standby replies
/// (`syncrep.c`, `SyncRepReleaseWaiters`; `walsender.c`, `ProcessStandbyReplyMessage`).
pub fn new_standby_names_apply_at_next_reply(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.apply_sync_names("a", "FIRST 1 (b, c)", &["b", "c"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.await_flush("a", "c");
    // c's walsender is in both the old and the new list, but receives no reply from c.
    s.freeze("c", Process::Receiver);
    s.apply_sync_names("a", "FIRST 1 (c)", &["c"]);
    s.assert_keeps_waiting("a", write);
    s.thaw("c", Process::Receiver);
    assert_eq!(s.await_outcome_with_traffic("a", write), Outcome::Acknowledged);
}

/// An empty list releases all waiters at once (`syncrep.c`, `SyncRepUpdateSyncStandbysDefined`).
pub fn empty_standby_names_release_all_waiters(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let one = s.put_waiting("a", 1);
    let two = s.put_waiting("a", 2);
    s.set_sync_names("a", "");
    assert_eq!(s.await_outcome(one), Outcome::Acknowledged);
    assert_eq!(s.await_outcome(two), Outcome::Acknowledged);
    s.thaw("b", Process::Receiver);
}

/// The checkpointer publishes whether the list is empty. Until it has reloaded, commits do not wait
/// for a newly set list, and clearing the list releases no commit (`syncrep.c`,
/// `SyncRepWaitForLSN`, `SyncRepUpdateSyncStandbysDefined`; `checkpointer.c`,
/// `UpdateSharedMemoryConfig`).
pub fn checkpointer_publishes_whether_standby_names_are_set(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.freeze("a", Process::Checkpointer);
    s.freeze("b", Process::Receiver);
    s.set_sync_names("a", "ANY 1 (b)");
    s.put("a", 1);
    s.thaw("a", Process::Checkpointer);
    let write = s.until("a commit waits", |s| {
        let write = s.insert("a", 2, CommitMode::On);
        s.until("the commit waits or completes", |s| match s.outcome(write) {
            Some(outcome) => {
                assert_eq!(outcome, Outcome::Acknowledged);
                Some(None)
            }
            None => s.is_waiting(write).then_some(Some(write)),
        })
    });

    s.freeze("a", Process::Checkpointer);
    s.set_sync_names("a", "");
    s.assert_keeps_waiting("a", write);
    s.thaw("a", Process::Checkpointer);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
}

/// A canceled wait succeeds with a warning. The commit persists and is visible, although possibly
/// no standby has it (`syncrep.c`, `SyncRepWaitForLSN`).
pub fn canceled_wait_commits_with_warning(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    assert!(s.rows("a").is_empty());
    s.cancel(write);
    assert_eq!(s.await_outcome(write), Outcome::Warned);
    s.await_rows("a", &[1]);

    // The standby never flushed the commit, and the primary is lost.
    s.kill("a");
    s.kill("b");
    s.follow("b", None);
    s.start("b").unwrap();
    s.promote("b");
    assert!(s.rows("b").is_empty(), "the standby never received the commit");
}

/// A wait that is released before its backend sees the cancel request succeeds without a warning
/// (`syncrep.c`, `SyncRepWaitForLSN`: the state in shared memory is checked first).
pub fn released_wait_ignores_cancel_request(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.freeze("a", Process::Backend(write));
    s.cancel(write);
    s.thaw("b", Process::Receiver);
    s.await_rows("b", &[1]);
    s.await_flush("a", "b");
    assert!(s.rows("a").is_empty());
    s.thaw("a", Process::Backend(write));
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);

    // Without a release, the cancel request takes effect.
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 2);
    s.freeze("a", Process::Backend(write));
    s.cancel(write);
    s.assert_stays("the write has no response yet", |s| s.outcome(write).is_none());
    s.thaw("a", Process::Backend(write));
    assert_eq!(s.await_outcome(write), Outcome::Warned);
    s.thaw("b", Process::Receiver);
}

/// A backend that is terminated while waiting exits without a reply. Its commit persists
/// (`syncrep.c`, `SyncRepWaitForLSN`: `ProcDiePending`).
pub fn terminated_wait_commits_without_reply(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.terminate("a", Process::Backend(write));
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    s.await_rows("a", &[1]);
    s.thaw("b", Process::Receiver);
    s.await_rows("b", &[1]);
}

/// A waiting commit is invisible on the primary, but visible on a standby that has replayed it
/// (`xact.c`, `RecordTransactionCommit` waits before `ProcArrayEndTransaction`).
pub fn waiting_commit_is_visible_only_on_standbys(s: &mut impl ServersExt) {
    s.create_cluster(&["b", "c"]);
    s.apply_sync_names("a", "ANY 2 (b, c)", &["b", "c"]);
    s.freeze("c", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.await_rows("b", &[1]);
    assert!(s.rows("a").is_empty());
    assert!(s.is_waiting(write));
    s.thaw("c", Process::Receiver);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    s.await_rows("a", &[1]);
}

/// `synchronous_commit = local` waits for no standby (manual, section 20.5.1).
pub fn local_commit_waits_for_no_standby(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    s.put_local("a", 1);
    s.await_rows("a", &[1]);
    let write = s.put_waiting("a", 2);
    s.thaw("b", Process::Receiver);
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
}

//! Conformance scenarios for orphaned backends, killed or stopped processes, and shutdown.

use crate::servers::{CommitMode, Name, Outcome, Process, ServersExt, WriteId};

/// Sends an insert to a stopped backend, then kills its postmaster.
fn send_then_kill_postmaster(s: &mut impl ServersExt, name: Name) -> WriteId {
    let write = s.prepare(name, 1, CommitMode::On);
    s.freeze(name, Process::Backend(write));
    s.send(write);
    s.assert_stays("the write has no response yet", |s| s.outcome(write).is_none());
    s.kill_postmaster(name);
    write
}

/// A commit that is waiting for standbys when the postmaster dies gets no reply, but is present
/// after recovery (`syncrep.c`, `SyncRepWaitForLSN`: `WL_POSTMASTER_DEATH`).
pub fn waiting_commit_gets_no_reply_when_postmaster_dies(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.kill_postmaster("a");
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    s.await_exit("a");
    s.kill("b");
    s.start("a").unwrap();
    s.await_rows("a", &[1]);
}

/// A commit that was released before the postmaster died is acknowledged whenever its backend runs
/// again (`syncrep.c`: the state in shared memory is checked first).
pub fn orphaned_backend_acknowledges_released_commit(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.freeze("a", Process::Backend(write));
    s.thaw("b", Process::Receiver);
    s.await_rows("b", &[1]);
    s.await_flush("a", "b");
    s.kill_postmaster("a");
    s.kill("b");
    s.assert_stays("the write has no response yet", |s| s.outcome(write).is_none());
    s.thaw("a", Process::Backend(write));
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    s.await_exit("a");
}

/// An orphaned backend executes and acknowledges a statement that was sent before the postmaster
/// died (`pqcomm.c`, `be-secure.c`: a backend notices the postmaster's death only when it waits).
pub fn orphaned_backend_executes_pending_statement(s: &mut impl ServersExt) {
    s.create_primary("a");
    let write = send_then_kill_postmaster(s, "a");
    s.thaw("a", Process::Backend(write));
    assert_eq!(s.await_outcome(write), Outcome::Acknowledged);
    s.await_exit("a");
    s.start("a").unwrap();
    s.await_rows("a", &[1]);
}

/// An orphaned backend does not execute a statement sent after the postmaster's death, because it
/// notices the death first (`latch.c`, `WaitEventSetWait`: one event at a time, in order).
pub fn orphaned_backend_ignores_later_statement(s: &mut impl ServersExt) {
    s.create_primary("a");
    let write = s.prepare("a", 1, CommitMode::On);
    s.freeze("a", Process::Backend(write));
    s.kill_postmaster("a");
    s.send(write);
    s.assert_stays("the write has no response yet", |s| s.outcome(write).is_none());
    s.thaw("a", Process::Backend(write));
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    s.await_exit("a");
    s.start("a").unwrap();
    assert!(s.rows("a").is_empty());
}

/// An orphaned backend that has to wait for standbys never replies, because the walsenders exit
/// with the postmaster (`walsender.c`, `WalSndWait`).
pub fn orphaned_backend_never_completes_sync_wait(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    let write = send_then_kill_postmaster(s, "a");
    s.await_that("the walreceiver has exited", |s| !s.has_walreceiver("b"));
    s.thaw("a", Process::Backend(write));
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    s.await_exit("a");
    assert!(s.rows("b").is_empty());
    s.start("a").unwrap();
    // The commit was flushed before it waited.
    s.await_rows("a", &[1]);
}

/// An orphaned backend of a standby cannot write either: the recovery flag is in shared memory and
/// outlives the startup process (`xlog.c`, `RecoveryInProgress`).
pub fn orphaned_standby_backend_cannot_write(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    let write = send_then_kill_postmaster(s, "b");
    s.thaw("b", Process::Backend(write));
    // The backend may notice the postmaster's death first.
    assert!(matches!(s.await_outcome(write), Outcome::Refused | Outcome::Lost));
    s.await_exit("b");
    assert!(s.rows("a").is_empty());
    s.start("b").unwrap();
    assert!(s.rows("b").is_empty());
}

/// A new postmaster does not start while a process of the old one holds its shared memory
/// (`sysv_shmem.c`, `PGSharedMemoryCreate`: "pre-existing shared memory block is still in use").
pub fn orphaned_backend_blocks_new_postmaster(s: &mut impl ServersExt) {
    s.create_primary("a");
    let write = s.prepare("a", 1, CommitMode::On);
    s.freeze("a", Process::Backend(write));
    s.kill_postmaster("a");
    let refused = s.start("a").unwrap_err();
    assert!(refused.contains("shared memory"), "{refused}");
    s.thaw("a", Process::Backend(write));
    s.await_exit("a");
    s.start("a").unwrap();
}

/// A stopped auxiliary process also prevents a new postmaster from starting.
pub fn stopped_checkpointer_blocks_new_postmaster(s: &mut impl ServersExt) {
    s.create_primary("a");
    s.freeze("a", Process::Checkpointer);
    s.kill_postmaster("a");
    let refused = s.start("a").unwrap_err();
    assert!(refused.contains("shared memory"), "{refused}");
    s.thaw("a", Process::Checkpointer);
    s.await_exit("a");
    s.start("a").unwrap();
}

/// A fast shutdown terminates sessions, writes its checkpoint, and completes once the standbys have
/// it (`walsender.c`, `WalSndDone`; manual, section 19.5). The standbys then have all WAL.
pub fn fast_shutdown_waits_for_standbys(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.freeze("b", Process::Receiver);
    s.put("a", 1);
    s.stop("a");
    s.await_that("sessions are refused", |s| !s.accepts_queries("a"));
    s.assert_stays("the primary waits for its standby", |s| s.is_running("a"));
    s.thaw("b", Process::Receiver);
    s.await_exit("a");
    let control = s.control("a");
    assert!(control.shut_down);
    s.await_that("the standby has the checkpoint", |s| s.replay_lsn("b") > control.checkpoint);
    s.await_rows("b", &[1]);
}

/// A walsender can be terminated during a shutdown. Its standby then lacks the unsent WAL.
pub fn shutdown_continues_after_walsender_is_terminated(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    let sender = s.sender("a", "b").id;
    s.freeze("b", Process::Receiver);
    s.put("a", 1);
    s.stop("a");
    s.await_that("sessions are refused", |s| !s.accepts_queries("a"));
    s.assert_stays("the primary waits for its standby", |s| s.is_running("a"));
    s.terminate("a", Process::Sender(sender));
    s.await_exit("a");
    assert!(s.control("a").shut_down);
}

/// A fast shutdown terminates a commit that waits for standbys without a reply. The commit
/// persists.
pub fn fast_shutdown_terminates_waiting_commits(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    s.stop("a");
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    s.thaw("b", Process::Receiver);
    s.await_exit("a");
    s.start("a").unwrap();
    s.await_rows("a", &[1]);
}

/// When a backend is killed, all processes exit because shared memory may be corrupt. Waiting
/// commits get no reply (`postmaster.c`, `HandleChildCrash`; manual, section 20.13).
pub fn killed_backend_terminates_server(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    let victim = s.prepare("a", 2, CommitMode::On);
    s.kill_process("a", Process::Backend(victim));
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    s.await_exit("a");
}

/// With `restart_after_crash`, the server restarts automatically and shows commits that no standby
/// has (`postmaster.c`, `PostmasterStateMachine`; manual, section 20.13).
pub fn restart_after_crash_exposes_unreplicated_commits(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    s.set_restart_after_crash("a", true);
    s.freeze("b", Process::Receiver);
    let write = s.put_waiting("a", 1);
    let victim = s.prepare("a", 2, CommitMode::On);
    s.kill_process("a", Process::Backend(victim));
    assert_eq!(s.await_outcome(write), Outcome::Lost);
    // A session from before the crash may still respond.
    s.await_that("the server accepts sessions", |s| s.can_connect("a") && s.accepts_queries("a"));
    s.await_rows("a", &[1]);
    assert!(s.rows("b").is_empty());
}

/// A stopped postmaster accepts no new sessions. Open sessions and walsenders continue
/// (`postmaster.c`, `ServerLoop`).
pub fn open_sessions_continue_while_postmaster_is_stopped(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.apply_sync_names("a", "ANY 1 (b)", &["b"]);
    let open = s.prepare("a", 1, CommitMode::On);
    s.freeze("a", Process::Postmaster);
    s.send(open);
    assert_eq!(s.await_outcome(open), Outcome::Acknowledged);
    assert!(!s.can_connect("a"));
    s.thaw("a", Process::Postmaster);
    s.await_that("the server accepts sessions again", |s| s.can_connect("a"));
    s.await_rows("a", &[1]);
}

/// Settings written while the postmaster was stopped are loaded when it continues.
pub fn stopped_postmaster_reloads_settings_on_resume(s: &mut impl ServersExt) {
    s.create_cluster(&["b"]);
    s.freeze("a", Process::Postmaster);
    s.set_sync_names_nowait("a", "ANY 1 (b)");
    s.assert_stays("synchronous_standby_names is not reloaded", |s| !s.sender("a", "b").listed);
    s.thaw("a", Process::Postmaster);
    s.await_that("synchronous_standby_names is reloaded", |s| s.sender("a", "b").listed);
}

/// A stopped checkpointer blocks a fast shutdown, but not commits (`postmaster.c`,
/// `PM_WAIT_BACKENDS` and `PM_SHUTDOWN`).
pub fn stopped_checkpointer_blocks_shutdown(s: &mut impl ServersExt) {
    s.create_primary("a");
    s.freeze("a", Process::Checkpointer);
    s.put("a", 1);
    s.stop("a");
    s.await_that("sessions are refused", |s| !s.accepts_queries("a"));
    s.assert_stays("the server waits for its checkpointer", |s| s.is_running("a"));
    s.thaw("a", Process::Checkpointer);
    s.await_exit("a");
    assert!(s.control("a").shut_down);
}

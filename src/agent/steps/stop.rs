//! Clean shutdown of a server, and shutdown of a primary for a switchover.
//!
//! If the primary accepts a connection, it is not stopped until the target has acknowledged a fresh
//! WAL record. A stuck standby delays the shutdown by about one second at most. The potentially
//! slow checkpoints run earlier, as a separate step.
//!
//! The WAL writer exits as the shutdown begins, without a last flush. If the checkpoint is then held
//! up, asynchronous commits stay in the WAL buffers, and a kill would lose them. A session that
//! outlasts the others flushes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use quorate_domain::plan::{ARCHIVER_DRAIN_TIMEOUT, ReplayQuorum, UNLOGGED_HOLDER_TIMEOUT};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::pg_status::Walsender;
use quorate_types::{Lsn, MemberName};
use tracing::{info, warn};

use super::{Postmaster, Result, Server, ShutdownSession, timed_out};
use crate::driver::{Error, StillRequested};

/// Timeout for the switchover target to acknowledge a fresh WAL record before the primary shuts
/// down.
const TARGET_ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the standbys other than the switchover target to acknowledge the fresh WAL record
/// written before the primary shuts down.
const OTHERS_ACK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time without progress during the shutdown checkpoint. Measured total duration: 70 to 650
/// ms.
const SHUTDOWN_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit of the shutdown checkpoint in a switchover. Clients are waiting, and the primary has run
/// checkpoints in advance.
const SWITCHOVER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// Additional time in which a stalled shutdown may flush its WAL, or send it to the standbys.
const SAVE_WAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Shutdown timeout of a server with unlogged tables, which only the shutdown checkpoint writes.
pub(crate) const UNLOGGED_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval between checks of the shutdown checkpoint's progress.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which busy processes count as sessions that are exiting, and the CPU time per check
/// from which they are busy. Later, they are taken for a loop that ignores the shutdown.
const SESSION_EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const BUSY_TICKS_MIN: u64 = 5;
/// Time that the server may wait for its standbys after the shutdown checkpoint.
const STANDBY_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// See [`crate::driver::PrimaryRole::await_replay`].
pub async fn await_replay<RT: Runtime, P: Postmaster, S: Server>(
    postmaster: &P,
    server: &mut S,
    quorum: &ReplayQuorum,
) -> Result<Vec<MemberName>> {
    // The lack of a connection may be the reason for the switchover.
    if !server.accepts_sessions().await? {
        return Ok(Vec::new());
    }
    let lsn = Some(fresh_lsn(server).await?);
    let started = server.now();
    let (mut flushed_at, mut first_seen) = (started, BTreeMap::new());
    loop {
        let now = server.now();
        let status = server.primary_status().await?;
        for walsender in &status.walsenders {
            first_seen.entry(walsender.pid).or_insert(walsender.flush);
        }
        let find =
            |member: &MemberName| status.walsenders.iter().find(|w| postmaster.serves(w, member));
        let is_overdue = now.since(started) >= TARGET_ACK_TIMEOUT;
        let awaited = quorum.awaited(|member| {
            let walsender = find(member)?;
            // The shutdown deals with a standby that acknowledges nothing.
            let is_silent = walsender.flush < lsn && walsender.flush == first_seen[&walsender.pid];
            (!(is_overdue && is_silent)).then_some(walsender.replay >= lsn)
        });
        // The round trip to a distant standby is no replay lag.
        if awaited.iter().filter_map(find).any(|walsender| walsender.flush < lsn) {
            flushed_at = now;
        }
        if awaited.is_empty() || is_overdue || now.since(flushed_at) >= quorum.lag_max {
            return Ok(awaited);
        }
        RT::sleep(POLL_INTERVAL).await;
    }
}

/// Stops the running primary once `target` has all its WAL. Returns when the postmaster has exited.
///
/// # Errors
/// [`Error::NotReady`] if the switchover is no longer wanted. Nothing was stopped in that case.
pub async fn stop_for_switchover<RT: Runtime, P: Postmaster, S: Server>(
    postmaster: &P,
    server: &mut S,
    target: &MemberName,
    resumable_slots: &BTreeSet<String>,
    still_wanted: &StillRequested,
) -> Result<()> {
    let keeps_unlogged = target == postmaster.member()
        && !postmaster.must_keep_unlogged()
        && postmaster.may_keep_unlogged().await;
    // Without a connection, skip this wait. The shutdown itself also waits for the standbys.
    let (obstacles, session) = if server.accepts_sessions().await? {
        // Writes are paused, so the login overlaps with the wait.
        let standbys = await_standbys::<RT, P, S>(postmaster, server, target, resumable_slots);
        let (obstacles, session) = join(standbys, postmaster.open_shutdown_session()).await;
        (obstacles?, session)
    } else {
        (ShutdownObstacles::default(), postmaster.open_shutdown_session().await)
    };
    server.await_listeners().await;
    if !still_wanted() {
        // The operation ended during the wait, so the primary keeps running.
        return Err(Error::NotReady(
            "the switchover was canceled; the primary keeps running".to_owned(),
        ));
    }
    for pid in &obstacles.lagging {
        warn!(pid, "replication client lags or is not responding; terminating its walsender");
    }
    for pid in &obstacles.consumers {
        info!(pid, "disconnecting a logical consumer, which can resume at the next primary");
    }
    server.terminate_walsenders(&[obstacles.lagging, obstacles.consumers].concat()).await?;
    // The shutdown would terminate the agent's sessions anyway.
    server.close_session();
    postmaster.begin_stop().await?;
    info!(%target, "shutting down PostgreSQL for the switchover");
    let (limit, stall_limit) = match target == postmaster.member() {
        true if postmaster.must_keep_unlogged() => {
            (UNLOGGED_SHUTDOWN_TIMEOUT, UNLOGGED_HOLDER_TIMEOUT)
        }
        true if keeps_unlogged => (UNLOGGED_SHUTDOWN_TIMEOUT, SHUTDOWN_STALL_TIMEOUT),
        _ => (SWITCHOVER_SHUTDOWN_TIMEOUT, SHUTDOWN_STALL_TIMEOUT),
    };
    await_stop(postmaster, session, limit, stall_limit).await
}

/// Shuts the server down cleanly within `limit`, and kills it if that fails.
pub async fn stop(postmaster: &impl Postmaster, limit: Duration) -> Result<()> {
    let session = postmaster.open_shutdown_session().await;
    match postmaster.begin_stop().await {
        Ok(()) => await_stop(postmaster, session, limit, SHUTDOWN_STALL_TIMEOUT).await,
        Err(_) => postmaster.kill_and_wait().await,
    }
}

/// Waits until the switchover target has acknowledged a fresh WAL record.
async fn await_standbys<RT: Runtime, P: Postmaster, S: Server>(
    postmaster: &P,
    server: &mut S,
    target: &MemberName,
    resumable_slots: &BTreeSet<String>,
) -> Result<ShutdownObstacles> {
    let lsn = fresh_lsn(server).await?;
    let started = server.now();
    // In a restart the member is its own target and has all WAL. Standbys are best effort.
    let is_restart = target == postmaster.member();
    loop {
        let status = server.primary_status().await?;
        let obstacles = ShutdownObstacles::find(&status.walsenders, lsn, resumable_slots);
        let reached = is_restart
            || status
                .walsenders
                .iter()
                .any(|w| postmaster.serves(w, target) && w.flush.is_some_and(|f| f >= lsn));
        let waited = server.now().since(started);
        // A distant successor that is cut off gets the last record only after a restart.
        let successors = status.walsenders.iter().filter(|w| postmaster.serves_successor(w));
        let lacks_successor = successors.map(|w| w.flush).max().is_some_and(|f| f < Some(lsn));
        let limit = if lacks_successor { TARGET_ACK_TIMEOUT } else { OTHERS_ACK_TIMEOUT };
        if reached && (obstacles.lagging.is_empty() || waited >= limit) {
            return Ok(obstacles);
        }
        if waited >= TARGET_ACK_TIMEOUT {
            // Nothing has been stopped.
            return Err(Error::Failed(format!(
                "{target} did not acknowledge LSN {lsn} within {} s; the primary was not stopped",
                TARGET_ACK_TIMEOUT.as_secs()
            )));
        }
        RT::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the LSN of a new WAL record, or the flush LSN if the disk is too slow for one. That disk
/// may be the reason for the switchover.
async fn fresh_lsn(server: &mut impl Server) -> Result<Lsn> {
    match server.emit_wal_record().await {
        Err(timeout @ Error::TimedOut { .. }) => {
            server.primary_status().await?.flush.ok_or(timeout)
        }
        result => result,
    }
}

/// PIDs of the walsenders that would delay a shutdown, which waits for their clients to confirm all
/// WAL.
#[derive(Debug, Default, PartialEq, Eq)]
struct ShutdownObstacles {
    /// Their clients have not flushed a fresh record yet.
    lagging: Vec<i32>,
    /// Their logical consumers resume at the next primary. Even a healthy one confirms late: a
    /// subscriber commits asynchronously.
    consumers: Vec<i32>,
}

impl ShutdownObstacles {
    /// `lsn` is that of the fresh record.
    fn find(walsenders: &[Walsender], lsn: Lsn, resumable_slots: &BTreeSet<String>) -> Self {
        let mut found = Self::default();
        for walsender in walsenders.iter().filter(|w| w.state != "backup") {
            if walsender.slot.as_ref().is_some_and(|slot| resumable_slots.contains(slot)) {
                found.consumers.push(walsender.pid);
            } else if walsender.flush < Some(lsn) {
                found.lagging.push(walsender.pid);
            }
        }
        found
    }
}

/// Waits for the postmaster to exit after a stop request. Kills the process tree if the shutdown
/// exceeds `limit`, or makes no progress for `stall_limit`.
async fn await_stop<P: Postmaster>(
    postmaster: &P,
    session: Option<P::ShutdownSession>,
    limit: Duration,
    stall_limit: Duration,
) -> Result<()> {
    let stopped = {
        let _stopping = StoppingGuard::new(postmaster.stopping());
        await_exit(postmaster, limit, stall_limit).await? || save_wal(postmaster, session).await?
    };
    if stopped {
        return Ok(());
    }
    warn!("shutdown is blocked by a standby, a session or the disk; killing PostgreSQL");
    postmaster.kill_and_wait().await.map_err(|e| match e {
        Error::TimedOut { .. } => timed_out("shutting down PostgreSQL", SHUTDOWN_STALL_TIMEOUT),
        other => other,
    })
}

/// Has a stalled shutdown flush its WAL buffers, and returns whether the postmaster then exits.
async fn save_wal<P: Postmaster>(
    postmaster: &P,
    session: Option<P::ShutdownSession>,
) -> Result<bool> {
    if let Some(mut session) = session.filter(ShutdownSession::is_open) {
        if let Err(error) = session.flush_wal().await {
            warn!(%error, "could not flush the WAL during the shutdown");
            // The session is terminated when the checkpoint is next, so wait even without walsenders.
            unblock_checkpoint(postmaster).await?;
        }
    } else if !unblock_checkpoint(postmaster).await? {
        return Ok(false);
    }
    await_exit(postmaster, SAVE_WAL_TIMEOUT, SAVE_WAL_TIMEOUT).await
}

/// Terminates the walsenders unless the shutdown checkpoint is written, and returns whether it did.
/// The checkpoint begins only after each has reacted, which one with a full socket cannot.
async fn unblock_checkpoint(postmaster: &impl Postmaster) -> Result<bool> {
    if postmaster.is_shut_down().await? || !postmaster.terminate_all_walsenders().await {
        return Ok(false);
    }
    warn!("terminated the walsenders of a stalled shutdown; a kill can lose asynchronous commits");
    Ok(true)
}

/// The number of the postmaster's children, and their total CPU time in clock ticks.
#[derive(Debug, Clone, Copy)]
pub struct ChildrenSample {
    pub count: usize,
    pub cpu_ticks: u64,
}

impl ChildrenSample {
    /// The shutdown checkpoint begins only when all sessions have exited. Thousands of them take many
    /// seconds to drop their temporary tables and unmap shared memory, and may all finish together.
    fn are_exiting(self, before: Self, waited: Duration) -> bool {
        self.count < before.count
            || waited < SESSION_EXIT_TIMEOUT && self.cpu_ticks >= before.cpu_ticks + BUSY_TICKS_MIN
    }
}

/// Returns `true` when the postmaster exits, or `false` if the shutdown stalls.
async fn await_exit(
    postmaster: &impl Postmaster,
    limit: Duration,
    stall_limit: Duration,
) -> Result<bool> {
    let clock = postmaster.clock();
    let started = clock.now();
    let (mut shut_down_at, mut progressed_at, mut checked_at) = (None, started, started);
    let (mut progress, mut children) = (postmaster.sample_checkpoint().await, None);
    loop {
        if postmaster.exits_within(POLL_INTERVAL * 2).await {
            return Ok(true);
        }
        if shut_down_at.is_none() {
            shut_down_at = postmaster.is_shut_down().await?.then(|| clock.now());
        }
        if clock.now().since(checked_at) >= PROGRESS_CHECK_INTERVAL {
            let now = postmaster.sample_checkpoint().await;
            let before = std::mem::replace(&mut children, postmaster.sample_children().await);
            let are_exiting = (children.zip(before))
                .is_some_and(|(now, before)| now.are_exiting(before, clock.now().since(started)));
            if now.has_progressed(&progress) || are_exiting {
                progressed_at = clock.now();
            }
            (progress, checked_at) = (now, clock.now());
        }
        let now = clock.now();
        let stuck = match shut_down_at {
            Some(at) if postmaster.must_finish_archiving() => {
                now.since(at) >= ARCHIVER_DRAIN_TIMEOUT
            }
            Some(at) => now.since(at) >= STANDBY_DRAIN_TIMEOUT,
            None => now.since(progressed_at) >= stall_limit || now.since(started) >= limit,
        };
        if stuck {
            return Ok(false);
        }
    }
}

/// RAII guard that keeps PostgreSQL marked as shutting down cleanly while the agent waits for it to
/// exit.
struct StoppingGuard<'a>(&'a AtomicBool);

impl<'a> StoppingGuard<'a> {
    fn new(flag: &'a AtomicBool) -> Self {
        flag.store(true, Ordering::Relaxed);
        Self(flag)
    }
}

impl Drop for StoppingGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consumers_that_can_resume_are_not_awaited() {
        let clients = [(1, "copied", 100), (2, "copied_too", 99), (3, "new", 100), (4, "own", 99)];
        let walsenders = clients.map(|(pid, slot, flush)| Walsender {
            pid,
            slot: Some(slot.to_owned()),
            flush: Some(Lsn(flush)),
            ..Walsender::default()
        });
        let resumable = ["copied", "copied_too"].map(str::to_owned).into();
        let found = ShutdownObstacles::find(&walsenders, Lsn(100), &resumable);
        assert_eq!(found, ShutdownObstacles { lagging: vec![4], consumers: vec![1, 2] });
    }
}

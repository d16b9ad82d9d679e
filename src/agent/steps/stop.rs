//! Clean shutdown of a server, and shutdown of a primary for a switchover.
//!
//! If the primary accepts a connection, it is not stopped until the target has acknowledged a fresh
//! WAL record. A stuck standby delays the shutdown by about one second at most. The potentially
//! slow checkpoints run earlier, as a separate step.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::shown::PrimaryStatus;
use quorate_types::{Lsn, MemberName};
use tracing::{info, warn};

use super::{Postmaster, Result, Server, timed_out};
use crate::driver::{Asked, Error};

/// Time for the target to acknowledge a WAL record before the shutdown.
const TARGET: Duration = Duration::from_secs(2);
/// Time for the other standbys to acknowledge the same record.
const OTHERS: Duration = Duration::from_millis(500);
/// Maximum time without progress during the shutdown checkpoint. Measured total duration: 70 to 650
/// ms.
const SHUTDOWN: Duration = Duration::from_secs(5);
/// Limit of the shutdown checkpoint in a switchover. Clients are waiting, and the primary has run
/// checkpoints in advance.
const HAND_OVER: Duration = Duration::from_secs(20);
/// Interval between checks of the checkpoint's progress.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time that the server may wait for its standbys after the shutdown checkpoint.
const STANDBYS: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(2);

/// Stops the running primary once `target` has all its WAL. Returns when the postmaster has exited.
///
/// # Errors
/// [`Error::NotReady`] if the switchover is no longer wanted. Nothing was stopped in that case.
pub async fn hand_over<RT: Runtime, P: Postmaster, S: Server>(
    postmaster: &P,
    server: &mut S,
    target: &MemberName,
    asked: &Asked,
) -> Result<()> {
    // Without a connection, skip this wait. The shutdown itself also waits for the standbys.
    if server.lets_in().await? {
        await_standbys::<RT, P, S>(postmaster, server, target).await?;
    }
    if !asked() {
        // The operation ended during the wait, so the primary keeps running.
        return Err(Error::NotReady("the primary is to go on".to_owned()));
    }
    // The shutdown would terminate the agent's sessions anyway.
    server.leave();
    postmaster.begin_stop().await?;
    info!(%target, "PostgreSQL stops in order");
    await_stop(postmaster, HAND_OVER).await
}

/// Shuts the server down cleanly within `limit`, and kills it if that fails.
pub async fn stop(postmaster: &impl Postmaster, limit: Duration) -> Result<()> {
    match postmaster.begin_stop().await {
        Ok(()) => await_stop(postmaster, limit).await,
        Err(_) => postmaster.kill_and_wait().await,
    }
}

/// Waits until the target has acknowledged a fresh WAL record. Disconnects unresponsive standbys,
/// because the shutdown would wait for them.
async fn await_standbys<RT: Runtime, P: Postmaster, S: Server>(
    postmaster: &P,
    server: &mut S,
    target: &MemberName,
) -> Result<()> {
    let lsn = server.emit().await?;
    let begun = server.now();
    loop {
        let status = server.primary_status().await?;
        let behind = behind(&status, lsn);
        // In a restart the member is its own target and has all WAL. Standbys are best effort.
        let itself = target == postmaster.member();
        let reached = itself
            || status
                .walsenders
                .iter()
                .any(|w| postmaster.serves(w, target) && w.flush.is_some_and(|f| f >= lsn));
        let waited = server.now().since(begun);
        if reached && (behind.is_empty() || waited >= OTHERS) {
            for pid in behind {
                warn!(pid, "a standby does not answer: its walsender is ended");
                server.end_walsender(pid).await?;
            }
            return Ok(());
        }
        if waited >= TARGET {
            // Nothing has been stopped.
            return Err(Error::Failed(format!(
                "{target} did not confirm {lsn} within {} s, so nothing was stopped",
                TARGET.as_secs()
            )));
        }
        RT::sleep(POLL).await;
    }
}

/// Returns the PIDs of the walsenders whose client has not flushed `lsn`.
fn behind(status: &PrimaryStatus, lsn: Lsn) -> Vec<i32> {
    let late = status.walsenders.iter().filter(|w| w.state != "backup" && w.flush < Some(lsn));
    late.map(|w| w.pid).collect()
}

/// Waits for the postmaster to exit after a stop request. Kills the process tree if the shutdown
/// stalls or exceeds `limit`.
async fn await_stop(postmaster: &impl Postmaster, limit: Duration) -> Result<()> {
    let stopped = {
        let _stopping = Stopping::begin(postmaster.stopping());
        await_end(postmaster, limit).await?
    };
    if stopped {
        return Ok(());
    }
    warn!("a standby or the disk holds the stop up: the process tree is killed");
    postmaster.kill_and_wait().await.map_err(|e| match e {
        Error::TimedOut { .. } => timed_out("the stop", SHUTDOWN),
        other => other,
    })
}

/// Returns `true` when the postmaster exits, or `false` if the shutdown stalls.
async fn await_end(postmaster: &impl Postmaster, limit: Duration) -> Result<bool> {
    let clock = postmaster.clock();
    let begun = clock.now();
    let (mut shut_down_at, mut moved_at, mut looked_at) = (None, begun, begun);
    let mut seen = postmaster.see_checkpoint().await;
    loop {
        if postmaster.ends_within(POLL * 2).await {
            return Ok(true);
        }
        if shut_down_at.is_none() {
            shut_down_at = postmaster.is_shut_down().await?.then(|| clock.now());
        }
        if clock.now().since(looked_at) >= LOOK_EVERY {
            let now = postmaster.see_checkpoint().await;
            if now.has_moved(&seen) {
                moved_at = clock.now();
            }
            (seen, looked_at) = (now, clock.now());
        }
        let now = clock.now();
        let stuck = match shut_down_at {
            Some(at) => now.since(at) >= STANDBYS,
            None => now.since(moved_at) >= SHUTDOWN || now.since(begun) >= limit,
        };
        if stuck {
            return Ok(false);
        }
    }
}

/// Keeps the stopping flag set while the shutdown is awaited.
struct Stopping<'a>(&'a AtomicBool);

impl<'a> Stopping<'a> {
    fn begin(flag: &'a AtomicBool) -> Self {
        flag.store(true, Ordering::Relaxed);
        Self(flag)
    }
}

impl Drop for Stopping<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

//! Stopping a server in order, and a primary so that another member has everything.
//!
//! Owns the order: nothing is stopped before the target has confirmed a fresh record, as long as
//! anybody can be asked; a standby that is stuck holds it up for about a second, no more. What can be
//! slow was done before: see `ready`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::shown::PrimaryStatus;
use quorate_types::{Lsn, MemberName};
use tracing::{info, warn};

use super::{Postmaster, Result, Server, timed_out};
use crate::driver::{Asked, Error};

/// How long the target may take to confirm a record before the stop.
const TARGET: Duration = Duration::from_secs(2);
/// How long the others may take to confirm it as well.
const OTHERS: Duration = Duration::from_millis(500);
/// How long nothing may be seen to move while the server writes its last checkpoint. Measured: 70 to
/// 650 ms in all.
const SHUTDOWN: Duration = Duration::from_secs(5);
/// How long that may take of a primary that hands over, whose clients wait for it: it got ready
/// before.
const HAND_OVER: Duration = Duration::from_secs(20);
/// How often that is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long it then waits for its standbys.
const STANDBYS: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(2);

/// Stops the running primary once `target` has everything. Returns once the postmaster has ended.
///
/// # Errors
/// [`Error::NotReady`]: by `asked` it is to go on, and nothing was stopped.
pub async fn hand_over<RT: Runtime, P: Postmaster, S: Server>(
    postmaster: &P,
    server: &mut S,
    target: &MemberName,
    asked: &Asked,
) -> Result<()> {
    // Where no session can be had it is stopped without one. That waits for the standbys as well.
    if server.lets_in().await? {
        await_standbys::<RT, P, S>(postmaster, server, target).await?;
    }
    if !asked() {
        // All this took long: the operation has ended meanwhile, and so the primary goes on.
        return Err(Error::NotReady("the primary is to go on".to_owned()));
    }
    // Our own sessions would only be ended by the stop.
    server.leave();
    postmaster.begin_stop().await?;
    info!(%target, "PostgreSQL stops in order");
    await_stop(postmaster, HAND_OVER).await
}

/// Stops whatever runs in order, within `limit`, and kills it where that does not work.
pub async fn stop(postmaster: &impl Postmaster, limit: Duration) -> Result<()> {
    match postmaster.begin_stop().await {
        Ok(()) => await_stop(postmaster, limit).await,
        Err(_) => postmaster.kill_and_wait().await,
    }
}

/// Waits until the target has confirmed a record of now. Standbys that do not answer are cut off: the
/// stop would wait for them.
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
        // One that restarts has everything itself; the others get what they can.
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

/// The walsenders whose other side has not confirmed `lsn`.
fn behind(status: &PrimaryStatus, lsn: Lsn) -> Vec<i32> {
    let late = status.walsenders.iter().filter(|w| w.state != "backup" && w.flush < Some(lsn));
    late.map(|w| w.pid).collect()
}

/// Waits until the postmaster has ended, which was told to. Kills the tree where it is held up, and
/// after `limit` in any case.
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

/// Whether the postmaster has ended by itself, and not been held up.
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

/// Says that the tree is being stopped, for as long as somebody waits for that.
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

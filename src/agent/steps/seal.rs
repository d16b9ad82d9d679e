//! The seal: after it a standby takes no WAL of an older epoch, and its position is final.
//!
//! Owns the procedure on a running standby. The promise of the epoch was made durable before, by the
//! caller. The position is what was *replayed*: what was received can stay ahead of it for ever, when
//! the sender was cut off inside a record. Any other gap is reported as unreadable WAL. Where the deadline passes again and again, the caller kills
//! the process tree and starts the server sealed.

use std::future::Future;
use std::time::Duration;

use quorate_domain::lineage::Lineage;
use quorate_domain::mutant::{Mutant, without};
use quorate_host::runtime::Runtime;
use quorate_types::shown::StandbyStatus;
use quorate_types::{BootTime, Epoch, Lsn};

use super::{Driver, Result, Server, timed_out};
use crate::driver::{Error, Position};

/// How long a server that does not take connections yet is waited for: a start after a crash takes
/// about that long, and the next look should not come later than needed.
const READY: Duration = Duration::from_secs(2);
/// The first and the longest pause between two looks.
const READY_POLL: Duration = Duration::from_millis(5);
const READY_POLL_MAX: Duration = Duration::from_millis(40);
/// How long a standby may take to come to rest. Measured: 23 to 37 ms.
const SEAL: Duration = Duration::from_secs(3);
/// How long replay must stay before WAL that follows it is reported as unreadable.
const CONFIRM_UNREADABLE: Duration = Duration::from_millis(500);
/// How often the standby is looked at.
const POLL: Duration = Duration::from_millis(2);
/// For how many of the startup process's looks for more replay must rest.
const LOOKS: u32 = 2;
/// From this version on the startup process is known to look at its signals between its wait and its next walreceiver
/// (`WaitForWALToBecomeAvailable`). The short way of a seal rests on that.
const SHORT_MAJOR: u32 = 15;
/// Least number of times that the startup process must have been seen waiting meanwhile.
const WAITS_SEEN_MIN: u32 = 4;

/// Seals the running standby, or confirms that it is sealed. May be called again at any time.
///
/// # Errors
/// [`Error::NotReady`]: it starts, or replays a long record.
pub async fn seal<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    promise: Epoch,
) -> Result<Position> {
    await_ready::<RT, _>(server).await?;
    let mut last = None;
    let work = async {
        if !without(Mutant::NoSeal) {
            driver.write_sealed(server, promise).await?;
        }
        let new_session =
            async { driver.major() >= SHORT_MAJOR && driver.in_force().await.is_ok() };
        settle::<RT, _>(server, promise, &mut last, new_session).await
    };
    let Ok(settled) = RT::timeout(SEAL, work).await else {
        if let Some(last) = &last
            && driver.gets_on(last).await
        {
            let at = last.replay.unwrap_or_default();
            return Err(Error::NotReady(format!("it replays a long record, at {at}")));
        }
        let state = last.as_ref().map_or("no answer".to_owned(), describe);
        return Err(timed_out(format!("the seal ({state})"), SEAL));
    };
    let lsn = settled?;
    let timeline = driver.timeline_at(lsn).await?;
    let lineage = server.lineage(timeline).await?;
    let wal_epoch = match without(Mutant::FollowedEpochCounts) {
        true => timeline.epoch().max(driver.followed()),
        false => timeline.epoch(),
    };
    let lineage = lineage.unwrap_or_else(|| Lineage::root(timeline.epoch()));
    let received = last.and_then(|status| status.receive);
    let unreadable = match without(Mutant::UnreadableWalCounts) {
        true => None,
        false => driver.unreadable_wal(timeline, lsn, received).await?,
    };
    if unreadable.is_some() {
        // The verdict is durable, and a starved startup process may just not have read the WAL yet.
        RT::sleep(CONFIRM_UNREADABLE).await;
        if server.standby_status().await?.replay != Some(lsn) {
            return Err(Error::NotReady(format!("replay has continued past {lsn}")));
        }
    }
    Ok(Position { wal_epoch, lsn, lineage, unreadable })
}

/// Waits until the server takes connections.
async fn await_ready<RT: Runtime, S: Server>(server: &mut S) -> Result<()> {
    let end = server.now().plus(READY);
    let mut pause = READY_POLL;
    loop {
        match server.is_in_recovery().await {
            Err(Error::NotReady(_)) if server.now() < end => {}
            done => return done.map(drop),
        }
        RT::sleep(pause).await;
        pause = (pause * 2).min(READY_POLL_MAX);
    }
}

/// Waits until a standby that was told to be sealed rests, and returns where. `last` is what it showed
/// of itself last. It has no end of its own.
///
/// Time is only needed to show that nothing is left to replay. A standby that has replayed all that it received shows
/// that itself, once it cannot begin another walreceiver: the postmaster has signalled its startup process when it lets a
/// `new_session` in.
///
/// # Errors
/// It is a primary, or does not answer.
pub async fn settle<RT: Runtime, S: Server>(
    server: &mut S,
    promise: Epoch,
    last: &mut Option<StandbyStatus>,
    new_session: impl Future<Output = bool> + Send,
) -> Result<Lsn> {
    let (mut new_session, mut is_signalled) = (Some(new_session), false);
    // The position, since when it stands, and how often the startup process was seen waiting.
    let mut rest: Option<(Lsn, BootTime, u32)> = None;
    loop {
        let status = server.standby_status().await?;
        if !status.in_recovery {
            let why = "the server is a primary and cannot be sealed while it runs";
            return Err(Error::Failed(why.to_owned()));
        }
        if let (Some(replay), true) = (status.replay, without(Mutant::NoSeal)) {
            return Ok(replay);
        }
        // The postmaster signals the startup process with the same reload as our own backend.
        let reloaded = status.role.as_deref() == Some("sealed") && status.epoch == Some(promise.0);
        if reloaded && status.replay_paused {
            server.resume_replay().await?;
        }
        if reloaded && holds_replay_up(&status) {
            server.end_transactions().await?;
        }
        let waits = status.startup_wait.as_deref() == Some("RecoveryRetrieveRetryInterval");
        rest = match (status.replay, rest) {
            (Some(replay), Some((at, since, seen)))
                if reloaded && !status.has_receiver && replay == at =>
            {
                Some((at, since, seen + u32::from(waits)))
            }
            (Some(replay), _) if reloaded && !status.has_receiver && waits => {
                Some((replay, server.now(), 1))
            }
            _ => None,
        };
        let has_all = status.receive.is_some() && status.replay >= status.receive;
        *last = Some(status);
        if let Some(new_session) = new_session.take_if(|_| has_all && rest.is_some())
            && let Ok(true) = RT::timeout(S::SEALED_RETRY, new_session).await
        {
            // Only what is seen from here on counts.
            (is_signalled, rest) = (true, None);
            continue;
        }
        match rest {
            // Twice, since one answer is not of one instant.
            Some((at, _, seen)) if is_signalled && has_all && waits && seen >= 2 => return Ok(at),
            Some((at, since, seen))
                if waits
                    && seen >= WAITS_SEEN_MIN
                    && server.now().since(since) >= S::SEALED_RETRY * LOOKS =>
            {
                return Ok(at);
            }
            _ => RT::sleep(POLL).await,
        }
    }
}

/// Whether the startup process waits for a session: for a lock, a snapshot, a pinned buffer or a
/// tablespace in use (PostgreSQL manual, section 27.4.2).
fn holds_replay_up(status: &StandbyStatus) -> bool {
    let event = status.startup_wait.as_deref().unwrap_or_default();
    // `Buffer` is what 19 calls `BufferPin`.
    matches!(status.startup_wait_type.as_deref(), Some("Lock" | "BufferPin" | "Buffer"))
        || event.starts_with("RecoveryConflict")
}

fn describe(status: &StandbyStatus) -> String {
    format!(
        "replayed to {}, walreceiver {}, startup process waits for {}, settings of {} {}",
        status.replay.map_or("nothing".to_owned(), |l| l.to_string()),
        if status.has_receiver { "present" } else { "gone" },
        status.startup_wait.as_deref().unwrap_or("nothing"),
        status.role.as_deref().unwrap_or("nobody"),
        status.epoch.map_or("-".to_owned(), |e| e.to_string()),
    )
}

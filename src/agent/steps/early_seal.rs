//! Seals a standby that has a replay backlog, without waiting for the replay.
//!
//! Once the standby has no WAL receiver and can start none, its flush LSN bounds all that it has
//! acknowledged. That includes earlier runs of the server, because a receiver starts only after the
//! WAL from those has been replayed.

use std::time::Duration;

use quorate_domain::member::replay::ReplayActivity;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::lineage::Lineage;
use quorate_host::runtime::Runtime;
use quorate_types::pg_status::StandbyStatus;
use quorate_types::{Epoch, Lsn};

use super::seal::{has_sealed_settings, replay_activity, unblock_replay};
use super::walsender_reload::LoopProgress;
use super::{Driver, Result, Server};
use crate::driver::SealedWalEnd;

/// Time in which a short backlog is simply replayed, so that the standby remains a candidate.
const REPLAY_GRACE: Duration = Duration::from_millis(50);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Stops the standby's WAL reception, and returns the end of the WAL that it is still replaying.
/// Returns `None` if it has no backlog, or if that end is uncertain. The caller has made the promise
/// durable, and continues with [`super::seal::seal`] in either case.
pub async fn seal_early<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    promise: Epoch,
) -> Result<Option<SealedWalEnd>> {
    if backlog(&server.standby_status().await?).is_none() {
        return Ok(None);
    }
    driver.write_sealed(server, promise).await?;
    let stopped = RT::timeout(ATTEMPT_TIMEOUT, stop_receiving::<RT, D>(driver, server, promise));
    let Some((replayed, received)) = stopped.await.unwrap_or(Ok(None))? else { return Ok(None) };
    let timeline = driver.timeline_at(replayed).await?;
    // A receiver fetches a timeline's history before any of its WAL.
    for later in timeline.epoch().next().0..=promise.0 {
        if server.lineage(Epoch(later).timeline()).await?.is_some() {
            return Ok(None);
        }
    }
    let wal_epoch = timeline.epoch();
    let lineage = server.lineage(timeline).await?.unwrap_or_else(|| Lineage::root(wal_epoch));
    let lsn = driver.last_record_end(timeline, replayed, received).await?;
    let lsn = if without(Mutant::EarlySealAtReplayLsn) { replayed } else { lsn };
    let (has_tail, wal_time) = (received > lsn, None);
    Ok(Some(SealedWalEnd { wal_epoch, lsn, lineage, unreadable: None, has_tail, wal_time }))
}

/// Returns the replay and flush LSNs, if received WAL is waiting for replay.
fn backlog(status: &StandbyStatus) -> Option<(Lsn, Lsn)> {
    let is_replaying = status.in_recovery && replay_activity(status) != ReplayActivity::AwaitingWal;
    status.replay.zip(status.receive).filter(|(replay, receive)| is_replaying && receive > replay)
}

/// Returns the backlog once it cannot grow any more, or `None` if replay ends first.
async fn stop_receiving<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    promise: Epoch,
) -> Result<Option<(Lsn, Lsn)>> {
    let started = server.now();
    let (mut is_signaled, mut is_last_receiver, mut is_stopped) = (false, false, false);
    let mut startup = None;
    loop {
        let status = server.standby_status().await?;
        let backlog = backlog(&status);
        if backlog.is_none() || is_stopped && !status.has_receiver {
            return Ok(backlog);
        }
        if is_signaled {
            unblock_replay(server, &status).await?;
            let startup = startup.get_or_insert(LoopProgress::starting_at(status.replay));
            startup.record(status.replay);
            // With the sealed settings the startup process requests no receiver, but it stops the
            // running one only at the end of a segment. Two pings span an iteration of the
            // postmaster's loop, in which it starts any receiver that was requested earlier.
            is_last_receiver = is_last_receiver
                || startup.has_handled_signals()
                    && server.now().since(started) >= REPLAY_GRACE
                    && driver.ping_postmaster().await
                    && driver.ping_postmaster().await;
            if is_last_receiver {
                if without(Mutant::EarlySealKeepsReceiver) {
                    return Ok(backlog);
                }
                is_stopped = driver.stop_receiver().await?;
            }
        } else {
            is_signaled = has_sealed_settings(&status, promise) && driver.ping_postmaster().await;
        }
        RT::sleep(POLL_INTERVAL).await;
    }
}

//! Seals a running standby: afterwards it receives no WAL of an older epoch, and its end LSN is
//! final.
//!
//! The caller has already made the promise of the epoch durable. The end LSN is the *replay* LSN,
//! because the receive LSN can stay ahead forever if the sender was cut off inside a record. Any
//! other gap is reported as unreadable WAL. After repeated timeouts, the caller kills the process
//! tree and starts the server sealed.

use std::future::Future;
use std::time::Duration;

use quorate_domain::member::replay::{ReplayActivity, ReplayCause};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::lineage::Lineage;
use quorate_host::runtime::Runtime;
use quorate_types::backoff;
use quorate_types::pg_status::StandbyStatus;
use quorate_types::{BootTime, Epoch, Lsn, WallMillis};

use super::{Driver, Result, Server, timed_out};
use crate::driver::{Error, SealedWalEnd};

/// Timeout for the server to accept connections. A start after a crash takes about this long, and
/// the next attempt should come no later than necessary.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum interval between attempts to connect to a standby in order to stop its
/// replication (seal it).
const READY_BACKOFF_MIN: Duration = Duration::from_millis(5);
const READY_BACKOFF_MAX: Duration = Duration::from_millis(40);
/// Timeout for WAL replay to stop after a standby is cut off from its WAL sources (sealed).
/// Measured: 23 to 37 ms.
const SEAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that the replay LSN must stay unchanged before the WAL after it is reported as unreadable.
const UNREADABLE_CONFIRM_DELAY: Duration = Duration::from_millis(500);
/// Interval between status queries while waiting for a standby to stop receiving and replaying WAL.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time for which replay must be idle before a standby's end of WAL counts as final, in multiples
/// of the startup process's WAL retry interval.
const IDLE_RETRY_INTERVALS: u32 = 2;
/// First PostgreSQL major version whose startup process is known to handle signals between its wait
/// and the start of the next walreceiver (`WaitForWALToBecomeAvailable`). The fast way of
/// confirming that a standby receives no more WAL (is sealed) depends on that.
const FAST_PATH_MAJOR_MIN: u32 = 15;
/// Minimum number of status samples that must show the startup process waiting, while replay is
/// idle, before a standby's end of WAL counts as final.
const WAIT_SAMPLES_MIN: u32 = 4;

/// Seals the running standby, so that it receives no more WAL and its end LSN is final, or confirms
/// that it is sealed. May be called again at any time.
///
/// # Errors
/// [`Error::NotReady`]: the server is starting, or is replaying a long record.
pub async fn seal<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    promise: Epoch,
) -> Result<SealedWalEnd> {
    await_ready::<RT, _>(server).await?;
    let mut last = None;
    let work = async {
        if !without(Mutant::NoSeal) {
            driver.write_sealed(server, promise).await?;
        }
        let ping =
            async { driver.major() >= FAST_PATH_MAJOR_MIN && driver.ping_postmaster().await };
        await_replay_end::<RT, _>(server, promise, &mut last, ping).await
    };
    let Ok(replay_end) = RT::timeout(SEAL_TIMEOUT, work).await else {
        if let Some(last) = &last
            && driver.is_making_progress(last).await
        {
            let at = last.replay.unwrap_or_default();
            return Err(Error::NotReady(format!("replaying a long WAL record at LSN {at}")));
        }
        let state = last.as_ref().map_or("no response".to_owned(), describe);
        return Err(timed_out(
            format!("waiting for streaming and replay to stop ({state})"),
            SEAL_TIMEOUT,
        ));
    };
    let lsn = replay_end?;
    let timeline = driver.timeline_at(lsn).await?;
    let lineage = server.lineage(timeline).await?;
    let wal_epoch = match without(Mutant::FollowedEpochCounts) {
        true => timeline.epoch().max(driver.followed_epoch()),
        false => timeline.epoch(),
    };
    let lineage = lineage.unwrap_or_else(|| Lineage::root(timeline.epoch()));
    let received = last.as_ref().and_then(|status| status.receive);
    let written_us =
        last.and_then(|status| status.last_replayed_commit_us.max(status.checkpoint_us));
    let wal_time = written_us.and_then(|us| u64::try_from(us / 1000).ok()).map(WallMillis);
    let unreadable = match without(Mutant::UnreadableWalCounts) {
        true => None,
        false => driver.unreadable_wal(timeline, lsn, received).await?,
    };
    if unreadable.is_some() {
        // The verdict is durable, and a starved startup process may just not have read the WAL yet.
        RT::sleep(UNREADABLE_CONFIRM_DELAY).await;
        if server.standby_status().await?.replay != Some(lsn) {
            return Err(Error::NotReady(format!("replay has continued past LSN {lsn}")));
        }
    }
    let has_tail = received > Some(lsn);
    Ok(SealedWalEnd { wal_epoch, lsn, lineage, unreadable, has_tail, wal_time })
}

/// Waits until the standby accepts connections, so that its replication can be stopped (sealed).
async fn await_ready<RT: Runtime, S: Server>(server: &mut S) -> Result<()> {
    let end = server.now().plus(READY_TIMEOUT);
    let mut retries = 0;
    loop {
        match server.is_in_recovery().await {
            Err(Error::NotReady(_)) if server.now() < end => {}
            done => return done.map(drop),
        }
        RT::sleep(backoff::exponential(READY_BACKOFF_MIN, READY_BACKOFF_MAX, retries)).await;
        retries += 1;
    }
}

/// Waits until replay has stopped on a standby with sealed settings, and returns the replay LSN.
/// `last` receives its latest status. The caller must apply a timeout.
///
/// The waiting time only serves to show that nothing is left to replay. A standby that has replayed
/// all received WAL shows that directly, once it cannot start another walreceiver. That holds when
/// `ping` succeeds, because the postmaster has signaled the startup process by then.
///
/// # Errors
/// The server is a primary or does not respond.
pub async fn await_replay_end<RT: Runtime, S: Server>(
    server: &mut S,
    promise: Epoch,
    last: &mut Option<StandbyStatus>,
    ping: impl Future<Output = bool> + Send,
) -> Result<Lsn> {
    let (mut ping, mut is_signaled) = (Some(ping), false);
    // The replay LSN, since when it is unchanged, and how often the startup process was seen
    // waiting.
    let mut idle: Option<(Lsn, BootTime, u32)> = None;
    loop {
        let status = server.standby_status().await?;
        if !status.in_recovery {
            let why = "cannot stop streaming for a failover: the server is running as a primary";
            return Err(Error::Failed(why.to_owned()));
        }
        if let (Some(replay), true) = (status.replay, without(Mutant::NoSeal)) {
            return Ok(replay);
        }
        // The postmaster signals the startup process with the same reload as our own backend.
        let reloaded = has_sealed_settings(&status, promise);
        if reloaded {
            unblock_replay(server, &status).await?;
        }
        let waits = status.startup_wait.as_deref() == Some("RecoveryRetrieveRetryInterval");
        idle = match (status.replay, idle) {
            (Some(replay), Some((at, since, samples)))
                if reloaded && !status.has_receiver && replay == at =>
            {
                Some((at, since, samples + u32::from(waits)))
            }
            (Some(replay), _) if reloaded && !status.has_receiver && waits => {
                Some((replay, server.now(), 1))
            }
            _ => None,
        };
        let has_all = status.receive.is_some() && status.replay >= status.receive;
        *last = Some(status);
        if let Some(ping) = ping.take_if(|_| has_all && idle.is_some())
            && let Ok(true) = RT::timeout(S::SEALED_RETRY_INTERVAL, ping).await
        {
            // Only samples from here on count.
            (is_signaled, idle) = (true, None);
            continue;
        }
        match idle {
            // Require two samples, because one status query is not atomic.
            Some((at, _, samples)) if is_signaled && has_all && waits && samples >= 2 => {
                return Ok(at);
            }
            Some((at, since, samples))
                if waits
                    && samples >= WAIT_SAMPLES_MIN
                    && server.now().since(since)
                        >= S::SEALED_RETRY_INTERVAL * IDLE_RETRY_INTERVALS =>
            {
                return Ok(at);
            }
            _ => RT::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Whether the standby runs with the settings of any seal.
pub fn is_sealed(status: &StandbyStatus) -> bool {
    status.role.as_deref() == Some("sealed")
}

pub(super) fn has_sealed_settings(status: &StandbyStatus, promise: Epoch) -> bool {
    is_sealed(status) && status.epoch == Some(promise.0)
}

/// Classifies the wait event of the standby's startup process.
pub fn replay_activity(status: &StandbyStatus) -> ReplayActivity {
    let (kind, event) = (status.startup_wait_type.as_deref(), status.startup_wait.as_deref());
    ReplayActivity::from_wait_event(kind, event, status.replay_paused)
}

/// Resumes paused replay, and ends the transactions that hold it up.
pub async fn unblock_replay(server: &mut impl Server, status: &StandbyStatus) -> Result<()> {
    match replay_activity(status) {
        ReplayActivity::Replaying(ReplayCause::Paused) => server.resume_replay().await,
        ReplayActivity::Replaying(ReplayCause::Query { .. }) => {
            server.terminate_transactions().await
        }
        _ => Ok(()),
    }
}

fn describe(status: &StandbyStatus) -> String {
    format!(
        "replay LSN: {}, WAL receiver: {}, startup process wait event: {}, configured role: {}, \
         timeline: {}",
        status.replay.map_or("none".to_owned(), |l| l.to_string()),
        if status.has_receiver { "running" } else { "stopped" },
        status.startup_wait.as_deref().unwrap_or("none"),
        status.role.as_deref().unwrap_or("none"),
        status.epoch.map_or("-".to_owned(), |e| e.to_string()),
    )
}

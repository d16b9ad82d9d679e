//! Promotes a standby that receives no more WAL (is sealed) to the timeline whose ID equals its
//! epoch.
//!
//! The control plane has already assigned the new epoch to this member and renewed its lease once.
//! After the promotion, the synchronous standbys must acknowledge a WAL record (the barrier), and
//! only then are writes accepted.
//!
//! Standbys may connect before the promotion, but only if the server has received no WAL beyond the
//! fork. Their walsenders then cascade, and release no commit. Each stops at the fork, and
//! PostgreSQL applies a pending reload before the next replication command. Whichever walsender
//! sends the new timeline has the new settings.
//!
//! If a replayed catalog lock blocks all logins, the same steps end recovery with files and signals
//! ([`Access::Signals`]). The promotion is then repeated with SQL, for the steps that need a session.

use std::future::Future;
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_host::runtime::{Runtime, first_of};
use quorate_types::pg_status::StandbyStatus;
use quorate_types::{Epoch, Timeline};
use tracing::{error, info, warn};

use super::settings::apply_primary_settings;
use super::walsenders::WalsenderConfig;
use super::{Driver, Result, Server, timed_out, validate_sync_config};
use crate::driver::{self, unless_timed_out};

/// Time for which a promotion may make no progress. It usually takes 40 to 120 ms, but many syncs on a
/// busy disk can take much longer.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for the end of recovery.
const PROMOTE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a promotion waits for the sessions that it has terminated.
const SESSION_EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Reason that a promotion failed or had the wrong result.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server to promote is already a primary, on a different timeline than requested.
    #[error("the server is already a primary, on timeline {found}")]
    AlreadyPrimary { found: Timeline },
    /// The standby cannot be promoted because it still receives WAL.
    #[error("the standby has not stopped streaming: its WAL receiver is still running")]
    NotSealed,
    /// PostgreSQL chose another timeline ID. The server must be killed, because two timelines could
    /// get the same ID.
    #[error("the server was promoted to timeline {found}, expected timeline {wanted}")]
    WrongTimeline { found: Timeline, wanted: Timeline },
    #[error("timeline {0} has no history file")]
    NoHistory(Timeline),
    /// The promotion timed out. Whether the server is now a primary is unknown.
    #[error("promotion made no progress for {0:?}")]
    Deadline(Duration),
    /// A call to PostgreSQL failed during the promotion.
    #[error(transparent)]
    Server(#[from] driver::Error),
}

/// Converts a promotion error. If PostgreSQL may have become a primary, the result is an unknown
/// outcome, never a definite failure.
impl From<Error> for driver::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Server(error @ (Self::NotReady(_) | Self::Failed(_) | Self::Host(_))) => error,
            Error::Deadline(timeout) => timed_out(format!("promotion ({error})"), timeout),
            Error::NoHistory(_) | Error::Server(_) => {
                timed_out(format!("promotion ({error})"), PROMOTE_TIMEOUT)
            }
            other => Self::Failed(other.to_string()),
        }
    }
}

/// The way in which a promotion reaches the standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Sql,
    /// Files and signals. No login succeeds until recovery has ended.
    Signals {
        /// The timeline on which the standby was sealed.
        timeline: Timeline,
    },
}

/// Single operations from which [`promote_despite_lock`] chooses the [`Access`].
pub trait Promoter: Sync {
    /// Whether the running standby was sealed without SQL.
    fn is_locked_out(&self) -> bool;

    /// Checks whether the server is in recovery without a WAL receiver, and one of the agent's
    /// sessions waits for a lock.
    fn awaits_replayed_lock(&self) -> impl Future<Output = bool> + Send;

    /// Returns the timeline of the last seal, unless this promotion cannot do without SQL.
    fn timeline_for_signals(&self) -> Option<Timeline>;

    /// Runs [`promote`], with whatever the driver needs before and after it.
    fn attempt(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        access: Access,
    ) -> impl Future<Output = Result<Lineage>> + Send;
}

/// Promotes with SQL, and first with signals if a catalog lock blocks all logins. The caller must
/// apply a timeout.
pub async fn promote_despite_lock<P: Promoter>(
    promoter: &P,
    epoch: Epoch,
    sync: &SyncConfig,
) -> Result<Lineage> {
    if !(promoter.is_locked_out() && promoter.awaits_replayed_lock().await) {
        // A seal can use an open session, but a promotion needs a new one.
        match promoter.attempt(epoch, sync, Access::Sql).await {
            Err(_) if promoter.awaits_replayed_lock().await => {}
            outcome => return outcome,
        }
    }
    let Some(timeline) = promoter.timeline_for_signals() else {
        return Err(driver::Error::Failed("a catalog lock blocks all logins".to_owned()));
    };
    warn!(%epoch, "a catalog lock of the lost primary blocks all logins; promoting by signal");
    promoter.attempt(epoch, sync, Access::Signals { timeline }).await?;
    promoter.attempt(epoch, sync, Access::Sql).await
}

/// Promotes the running standby, which has stopped receiving WAL (is sealed), to the timeline of
/// `epoch`. The synchronous replication configuration `sync` and a block on client writes take
/// effect before the promotion. Returns the start LSN of each epoch. The caller must apply a timeout.
pub async fn promote<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
    access: Access,
) -> Result<Lineage> {
    let guard = driver.guard()?;
    validate_sync_config(driver, sync)?;
    let late = without(Mutant::NamesAfterPromotion);
    let asynchronous = late.then(|| SyncConfig::asynchronous(sync.epoch, sync.seq));
    let before = asynchronous.as_ref().unwrap_or(sync);
    let startup = match access {
        Access::Sql => {
            apply_primary_settings::<RT, D>(driver, server, epoch, before, true).await?;
            server.exclude_clients().await?;
            terminate_walsenders::<RT, _>(server).await?;
            for member in &sync.members {
                // Its walreceiver requests the slot within milliseconds of the promotion.
                driver.create_slot(server, member, true).await?;
            }
            // Its wait event will be outdated, so the startup process is judged by its activity alone.
            Some(StandbyStatus { startup_wait_type: None, ..server.standby_status().await? })
        }
        Access::Signals { .. } => {
            driver.apply_primary_without_sql(epoch, before).await?;
            None
        }
    };
    let (promotion, stall) = (
        promote_to_timeline::<RT, _>(server, epoch, access),
        await_stall::<RT, D>(driver, startup.as_ref()),
    );
    let lineage = match first_of(vec![Box::pin(promotion), Box::pin(stall.map(Err))]).await {
        Ok(lineage) => lineage,
        Err(e @ (Error::WrongTimeline { .. } | Error::AlreadyPrimary { .. })) => {
            // Two timelines could get this ID, so this one must never become visible.
            error!(error = %e, "PostgreSQL was promoted to an unexpected timeline; killing it");
            driver.kill().await?;
            return Err(e.into());
        }
        Err(e) => return Err(e.into()),
    };
    if late {
        apply_primary_settings::<RT, D>(driver, server, epoch, sync, true).await?;
    }
    info!(%epoch, start = %lineage.last().map(|l| l.start).unwrap_or_default(), "promoted");
    // Without SQL, nothing has waited for the old walsenders.
    if access == Access::Sql {
        // The postmaster had the names before the last old walsender exited.
        let refreshed = WalsenderConfig { guard, names: driver.standby_names(sync) };
        driver.walsenders(|known| known.mark_applied(refreshed));
    }
    Ok(lineage)
}

/// Returns once the startup process has made no progress for [`PROMOTE_TIMEOUT`]. Without its
/// status, only the caller's deadline applies.
async fn await_stall<RT: Runtime, D: Driver>(driver: &D, startup: Option<&StandbyStatus>) -> Error {
    let Some(startup) = startup else { return std::future::pending().await };
    let progress = || async {
        RT::sleep(PROGRESS_CHECK_INTERVAL).await;
        while !driver.is_making_progress(startup).await {
            RT::sleep(PROGRESS_CHECK_INTERVAL).await;
        }
    };
    while RT::timeout(PROMOTE_TIMEOUT, progress()).await.is_ok() {}
    Error::Deadline(PROMOTE_TIMEOUT)
}

/// Terminates the standby's walsenders, which still use the old settings.
async fn terminate_walsenders<RT: Runtime, S: Server>(server: &mut S) -> Result<()> {
    let started = server.now();
    let old: Vec<i32> = server.primary_status().await?.walsenders.iter().map(|w| w.pid).collect();
    if old.is_empty() {
        return Ok(());
    }
    server.terminate_walsenders(&old).await?;
    loop {
        let now = server.primary_status().await?.walsenders;
        if !now.iter().any(|walsender| old.contains(&walsender.pid)) {
            return Ok(());
        }
        if server.now().since(started) >= PROMOTE_TIMEOUT {
            return Err(timed_out("waiting for old walsenders to exit", PROMOTE_TIMEOUT));
        }
        RT::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for a requested promotion. The caller must apply a timeout.
async fn await_end_of_recovery<RT: Runtime, S: Server>(server: &mut S) -> Result<()> {
    // The startup process's progress decides when to abort, not one slow statement.
    while unless_timed_out(server.is_in_recovery().await)? != Some(false) {
        RT::sleep(PROMOTE_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Promotes the sealed standby to exactly the timeline of `epoch`. The call can be repeated, even
/// while an earlier one is still taking effect. Returns the timeline history. Terminates all sessions
/// older than the promotion except the agent's. The caller must apply a timeout.
pub async fn promote_to_timeline<RT: Runtime, S: Server>(
    server: &mut S,
    epoch: Epoch,
    access: Access,
) -> std::result::Result<Lineage, Error> {
    let standby_timeline = match access {
        Access::Sql => {
            let status = server.standby_status().await?;
            if status.in_recovery && status.has_receiver && !without(Mutant::NoSeal) {
                return Err(Error::NotSealed);
            }
            status.in_recovery.then_some(status.control_timeline)
        }
        // `Promoter::awaits_replayed_lock` has found no WAL receiver.
        Access::Signals { timeline } => Some(timeline),
    };
    if let Some(own) = standby_timeline {
        // No promotion is requested if the history file exists. If that file is another server's,
        // this one therefore stays a standby.
        if !server.is_promoting_to(epoch.timeline()).await? {
            if !without(Mutant::TimelineNotEpoch) {
                server.fill_history_gap(own, epoch.timeline()).await?;
            }
            match access {
                Access::Sql => _ = server.terminate_clients(None).await?,
                Access::Signals { .. } => server.terminate_all_connections().await?,
            }
            // A request that timed out may have taken effect. If not, the promotion stalls.
            unless_timed_out(server.request_promotion(access).await)?;
        }
        await_end_of_recovery::<RT, _>(server).await?;
    }
    let found = server.current_timeline().await?;
    let wanted = if without(Mutant::TimelineNotEpoch) { found } else { epoch.timeline() };
    if found != wanted {
        return Err(match standby_timeline.is_some() {
            true => Error::WrongTimeline { found, wanted },
            false => Error::AlreadyPrimary { found },
        });
    }
    // Terminate the sessions that connected between the first pass and the end of recovery. An
    // earlier call may have been interrupted just before this step.
    let (now, started) = (server.clock_us().await?, server.now());
    while server.terminate_clients(Some(now)).await? > 0 {
        // A backend can be busy for minutes before it notices the signal, but runs no other statement.
        if server.now().since(started) >= SESSION_EXIT_TIMEOUT {
            warn!("terminated sessions have not exited yet; continuing the promotion");
            break;
        }
        RT::sleep(PROMOTE_POLL_INTERVAL).await;
    }
    server.lineage(wanted).await?.ok_or(Error::NoHistory(wanted))
}

//! The promotion of a sealed standby to the timeline whose number is its epoch.
//!
//! Before it the caller has the grant, and the first renewal in the new epoch. After it comes the
//! barrier, and only then are writes let in.

use std::time::Duration;

use quorate_domain::lineage::Lineage;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::sync::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, Timeline};
use tracing::{error, info};

use super::settings::become_primary;
use super::walsenders::Refreshed;
use super::{Driver, Result, Server, check, timed_out};
use crate::driver;

/// How long a promotion may take. Measured: 40 to 120 ms.
const PROMOTE: Duration = Duration::from_secs(5);
/// How often the server is asked whether recovery has ended.
const PROMOTE_POLL: Duration = Duration::from_millis(1);
/// How long walsenders of before may take to end.
const WALSENDERS: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(2);

/// Why there was no promotion, or not the right one.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It is a primary already, of another timeline.
    #[error("the server is a primary already, on timeline {found}")]
    AlreadyPrimary {
        /// Its timeline.
        found: Timeline,
    },
    /// It still takes WAL.
    #[error("the standby is not sealed: its walreceiver is there")]
    NotSealed,
    /// PostgreSQL took another number. The server must be killed: two timelines could get the
    /// same number.
    #[error("the server was promoted to timeline {found} and not to {wanted}")]
    WrongTimeline {
        /// The number that it took.
        found: Timeline,
        /// The number of the epoch.
        wanted: Timeline,
    },
    /// There is no history file of the new timeline.
    #[error("timeline {0} has no history file")]
    NoHistory(Timeline),
    /// It took too long. Whether the server is a primary now is unknown.
    #[error("the promotion did not end within {0:?}")]
    Deadline(Duration),
    /// The server did not answer as needed.
    #[error(transparent)]
    Server(#[from] driver::Error),
}

/// Where nobody knows whether the server is a primary the answer is "unknown", never "no".
impl From<Error> for driver::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Server(error @ (Self::NotReady(_) | Self::Failed(_) | Self::Machine(_))) => {
                error
            }
            Error::Deadline(_) | Error::NoHistory(_) | Error::Server(_) => {
                timed_out(format!("the promotion ({error})"), PROMOTE)
            }
            other => Self::Failed(other.to_string()),
        }
    }
}

/// Promotes the running sealed standby to the timeline of `epoch`, with `sync` in force and writes held
/// back from before the promotion on. Returns where each epoch begins.
pub async fn promote<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
) -> Result<Lineage> {
    let guard = driver.guard()?;
    check(driver, sync)?;
    let late = without(Mutant::NamesAfterPromotion);
    let nobody = late.then(|| SyncConfig::asynchronous(sync.epoch, sync.seq));
    let before = nobody.as_ref().unwrap_or(sync);
    become_primary::<RT, D>(driver, server, epoch, before, true).await?;
    end_walsenders::<RT, _>(server).await?;
    for member in &sync.members {
        // Its walreceiver asks for it within milliseconds of the promotion.
        driver.make_slot(server, member, true).await?;
    }
    let turned = RT::timeout(PROMOTE, turn::<RT, _>(server, epoch)).await;
    let lineage = match turned.unwrap_or(Err(Error::Deadline(PROMOTE))) {
        Ok(lineage) => lineage,
        Err(e @ Error::WrongTimeline { .. }) => {
            // Two timelines could get this number: nobody may ever see it.
            error!(error = %e, "PostgreSQL took another timeline: it is killed");
            driver.kill().await?;
            return Err(e.into());
        }
        Err(e) => return Err(e.into()),
    };
    if late {
        become_primary::<RT, D>(driver, server, epoch, sync, true).await?;
    }
    info!(%epoch, start = %lineage.last().map(|l| l.start).unwrap_or_default(), "promoted");
    // The postmaster had the names before the last walsender of before ended.
    let refreshed = Refreshed { guard, names: driver.names(sync) };
    driver.walsenders(|known| known.settle(refreshed));
    Ok(lineage)
}

/// Ends the walsenders of a standby, which count with the settings of before.
async fn end_walsenders<RT: Runtime, S: Server>(server: &mut S) -> Result<()> {
    let begun = server.now();
    let old = server.primary_status().await?.walsenders;
    for walsender in &old {
        server.end_walsender(walsender.pid).await?;
    }
    if old.is_empty() {
        return Ok(());
    }
    loop {
        let now = server.primary_status().await?.walsenders;
        if !now.iter().any(|n| old.iter().any(|o| o.pid == n.pid)) {
            return Ok(());
        }
        if server.now().since(begun) >= WALSENDERS {
            return Err(timed_out("the end of the walsenders of before", WALSENDERS));
        }
        RT::sleep(POLL).await;
    }
}

/// Makes the sealed standby a primary of the timeline of `epoch`, and of no other. Called again after it
/// has succeeded it only reports. Sessions older than the promotion are ended, except our own. It has no
/// end of its own.
pub async fn turn<RT: Runtime, S: Server>(
    server: &mut S,
    epoch: Epoch,
) -> std::result::Result<Lineage, Error> {
    let status = server.standby_status().await?;
    if status.in_recovery {
        if status.has_receiver && !without(Mutant::NoSeal) {
            return Err(Error::NotSealed);
        }
        if !without(Mutant::TimelineNotEpoch) {
            server.fill_below(status.control_timeline, epoch.timeline()).await?;
        }
        server.end_clients(None).await?;
        server.request_promotion().await?;
        while server.is_in_recovery().await? {
            RT::sleep(PROMOTE_POLL).await;
        }
    }
    let found = server.current_timeline().await?;
    let wanted = if without(Mutant::TimelineNotEpoch) { found } else { epoch.timeline() };
    if found != wanted {
        return Err(match status.in_recovery {
            true => Error::WrongTimeline { found, wanted },
            false => Error::AlreadyPrimary { found },
        });
    }
    if status.in_recovery {
        // Those that came between the first look and the end of recovery.
        let now = server.clock_us().await?;
        while server.end_clients(Some(now)).await? > 0 {
            RT::sleep(PROMOTE_POLL).await;
        }
    }
    server.lineage(wanted).await?.ok_or(Error::NoHistory(wanted))
}

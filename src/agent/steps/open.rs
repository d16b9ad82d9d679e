//! Lifting the hold on writes of a primary whose configuration was confirmed.

use quorate_domain::sync::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;

use super::settings::become_primary;
use super::walsenders::{NAMES_CHANGED, Refreshed, still_refreshed};
use super::{Driver, Result, Server, check};

/// Lifts the hold on writes. `sync` is the configuration that the primary must be running with.
///
/// # Errors
/// [`crate::agent::driver::Error::Unconfirmed`]: it may be running with another one. Nothing was
/// changed.
pub async fn open_writes<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
) -> Result<()> {
    let guard = driver.guard()?;
    check(driver, sync)?;
    let refreshed = Refreshed { guard, names: driver.names(sync) };
    if server.primary_status().await?.synchronous_standby_names != refreshed.names {
        driver.walsenders(|known| known.doubt(NAMES_CHANGED));
    }
    still_refreshed(driver, &refreshed)?;
    become_primary::<RT, D>(driver, server, epoch, sync, false).await?;
    still_refreshed(driver, &refreshed)
}

//! Opens a primary for writes after its synchronous replication configuration was confirmed.

use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;

use super::settings::apply_primary_settings;
use super::walsenders::{NAMES_CHANGED, WalsenderConfig, ensure_config_applied};
use super::{Driver, Result, Server, validate_sync_config};

/// Lets the primary accept client writes. `sync` is the synchronous replication configuration that
/// it must be running with.
///
/// # Errors
/// [`crate::driver::Error::Unconfirmed`]: it may be running with another one. Nothing was changed.
pub async fn open_writes<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
) -> Result<()> {
    let guard = driver.guard()?;
    validate_sync_config(driver, sync)?;
    let refreshed = WalsenderConfig { guard, names: driver.standby_names(sync) };
    if server.primary_status().await?.synchronous_standby_names != refreshed.names {
        driver.walsenders(|known| known.invalidate(NAMES_CHANGED));
    }
    ensure_config_applied(driver, &refreshed)?;
    apply_primary_settings::<RT, D>(driver, server, epoch, sync, false).await?;
    ensure_config_applied(driver, &refreshed)
}

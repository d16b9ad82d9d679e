//! Writes a primary's settings and waits for them to take effect.

use std::time::Duration;

use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;

use super::{Driver, Result, Server, timed_out};

/// Timeout for new sessions to see a reload. Measured: 3 to 12 ms.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The settings that a failover depends on, as a session sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveSettings {
    /// `synchronous_standby_names`.
    pub names: String,
    /// Whether the primary is still closed for writes; `None` if that setting is absent.
    pub held: Option<bool>,
    /// The epoch for which Quorate wrote PostgreSQL's settings; `None` if that setting is absent.
    pub epoch: Option<u64>,
}

/// Writes the settings of a primary, and waits until every new process has them.
pub(super) async fn apply_primary_settings<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
    held: bool,
) -> Result<()> {
    let wanted = EffectiveSettings {
        names: driver.standby_names(sync),
        held: Some(held),
        epoch: Some(epoch.0),
    };
    // Walsenders can pick up a new setting as soon as it is written.
    driver.walsenders(|known| known.retain_names(&wanted.names));
    driver.write_primary(server, epoch, sync, held).await?;
    let started = server.now();
    while driver.effective_settings().await? != wanted {
        if server.now().since(started) >= RELOAD_TIMEOUT {
            return Err(timed_out("reloading the configuration", RELOAD_TIMEOUT));
        }
        RT::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

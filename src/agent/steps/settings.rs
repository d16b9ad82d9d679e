//! A primary's settings, written and in force.

use std::time::Duration;

use quorate_domain::sync::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;

use super::{Driver, Result, Server, timed_out};

/// How long a reload may take to be seen by new sessions. Measured: 3 to 12 ms.
const RELOAD: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(2);

/// The settings on which a change of leadership rests, as a session has them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InForce {
    /// `synchronous_standby_names`.
    pub names: String,
    /// Whether writes are held back; `None` where the settings do not say.
    pub held: Option<bool>,
    /// The epoch that they are of; `None` where they do not say.
    pub epoch: Option<u64>,
}

/// Writes the settings of a primary, and waits until every new process has them.
pub(super) async fn become_primary<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
    held: bool,
) -> Result<()> {
    let wanted = InForce { names: driver.names(sync), held: Some(held), epoch: Some(epoch.0) };
    // From the moment that another setting is written, walsenders can have it.
    driver.walsenders(|known| known.keep_only(&wanted.names));
    driver.write_primary(server, epoch, sync, held).await?;
    let begun = server.now();
    while driver.in_force().await? != wanted {
        if server.now().since(begun) >= RELOAD {
            return Err(timed_out("the reload of the settings", RELOAD));
        }
        RT::sleep(POLL).await;
    }
    Ok(())
}

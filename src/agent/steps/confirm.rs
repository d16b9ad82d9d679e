//! Confirms that a primary runs with its synchronous configuration, and that enough standbys have
//! WAL of its epoch.
//!
//! The order matters: the standby names take effect, every walsender has them, and then a new WAL
//! record is acknowledged. Opening for writes any earlier would expose data that can be lost.

use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, MemberName};
use tracing::info;

use super::barrier::{self, BarrierStandby};
use super::settings::apply_primary_settings;
use super::walsender_reload::{find_failed_reloads, refresh_walsenders};
use super::walsenders::{NAMES_CHANGED, WalsenderConfig, WalsenderRefresh};
use super::{Driver, Result, Server, validate_sync_config};
use crate::driver::Error;

/// Timeout of each of the barrier's two steps: checking the walsenders, and waiting for
/// standbys to acknowledge an LSN.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Applies the synchronous configuration `sync` and waits for its barrier. Returns the postmaster's
/// start time, in microseconds since 1970.
pub async fn confirm<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
    writes_open: bool,
) -> Result<i64> {
    let guard = driver.guard()?;
    validate_sync_config(driver, sync)?;
    let found = server.current_timeline().await?;
    let any_timeline = without(Mutant::TimelineNotEpoch);
    if found != epoch.timeline() && !any_timeline {
        return Err(Error::Failed(format!(
            "the server is on timeline {found}, expected timeline {epoch}"
        )));
    }
    let refreshed = WalsenderConfig { guard, names: driver.standby_names(sync) };
    let known = driver.walsenders(|known| known.is_applied(&refreshed));
    let status = server.primary_status().await?;
    let names_in_effect = status.synchronous_standby_names == refreshed.names;
    for member in &sync.members {
        // A standby without a usable slot receives nothing and would never acknowledge.
        let slot = status.slots.get(&member.slot_name());
        if slot.is_none_or(|s| s.wal_status.as_deref() == Some("lost")) {
            driver.create_slot(server, member, !writes_open).await?;
        }
    }
    let to_standby = |member: &MemberName| BarrierStandby {
        member: member.clone(),
        slot: member.slot_name(),
        name: driver.standby_name(member, sync.private),
    };
    let standbys: Vec<_> = sync.members.iter().map(to_standby).collect();
    let wanted = sync.w as usize;
    if !known || !names_in_effect {
        if !names_in_effect {
            // No walsender is known to use the setting any more. That must also hold if this call
            // is canceled.
            driver.walsenders(|known| known.reset());
        }
        let reload = reload_walsenders::<RT, D>(
            driver,
            server,
            &refreshed,
            epoch,
            sync,
            !writes_open,
            &standbys,
        );
        let terminated = Box::pin(reload).await?;
        info!(
            %sync, ended = terminated.len(),
            "all walsenders use the new synchronous_standby_names"
        );
        driver.walsenders(|known| known.mark_applied(refreshed.clone()));
    }
    // Commits that are already waiting are reevaluated when the standbys report a later record.
    let lsn = server.emit_wal_record().await?;
    let acknowledged =
        barrier::await_flush::<RT, _>(server, lsn, wanted, &standbys, BARRIER_TIMEOUT).await;
    if let Err(e) = acknowledged {
        // The missing standby may need a rewind first, or its login may be rejected.
        driver.unblock_standbys();
        return Err(e.into());
    }
    let status = server.primary_status().await?;
    let on_own_timeline = status.timeline == Some(epoch.timeline()) || any_timeline;
    if status.in_recovery || !on_own_timeline {
        return Err(Error::Failed(
            "the server is not the primary of the expected timeline".to_owned(),
        ));
    }
    if status.synchronous_standby_names != refreshed.names {
        driver.walsenders(|known| known.invalidate(NAMES_CHANGED));
        return Err(Error::NotReady(NAMES_CHANGED.to_owned()));
    }
    Ok(status.postmaster_start_us)
}

/// Applies `sync`, and waits until all walsenders have it. Returns the PIDs of the terminated ones.
async fn reload_walsenders<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    config: &WalsenderConfig,
    epoch: Epoch,
    sync: &SyncConfig,
    held: bool,
    standbys: &[BarrierStandby],
) -> Result<Vec<i32>> {
    let (wanted, mut terminated, mut failed) = (sync.w as usize, Vec::new(), None);
    let due = WalsenderRefresh::resume(driver, config).old.begin_probe(server.now());
    if let Some(failed_probes) = due {
        apply_primary_settings::<RT, D>(driver, server, epoch, sync, held).await?;
        let mut refresh = WalsenderRefresh::resume(driver, config);
        let stale = &mut refresh.old;
        terminated =
            refresh_walsenders::<RT, _>(server, wanted, standbys, stale, BARRIER_TIMEOUT).await?;
        drop(refresh);
        failed =
            find_failed_reloads::<RT, D>(driver, server, epoch, sync, held, failed_probes).await?;
        if failed.is_none() {
            return Ok(terminated);
        }
    }
    let mut refresh = WalsenderRefresh::resume(driver, config);
    let stale = &mut refresh.old;
    if let Some(failed) = failed {
        *stale = failed;
    }
    terminated.extend(
        refresh_walsenders::<RT, _>(server, wanted, standbys, stale, BARRIER_TIMEOUT).await?,
    );
    Ok(terminated)
}

//! Confirming that a primary runs with its synchronous configuration, and that enough standbys have
//! WAL of its epoch.
//!
//! Owns the order: the names are in force, every walsender has them, then a record of now is confirmed.
//! Whoever opens for writes earlier would show what can be lost.

use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_domain::sync::SyncConfig;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, MemberName};
use tracing::info;

use super::barrier::{self, Confirmer};
use super::settings::become_primary;
use super::walsenders::{NAMES_CHANGED, Refreshed, Refreshing};
use super::{Driver, Result, Server, check};
use crate::driver::Error;

/// How long a barrier may take, each of its two steps.
const BARRIER: Duration = Duration::from_secs(2);

/// Runs with `sync`, and waits for its barrier. Returns the postmaster's start, in microseconds since
/// 1970.
pub async fn confirm<RT: Runtime, D: Driver>(
    driver: &D,
    server: &mut D::Server,
    epoch: Epoch,
    sync: &SyncConfig,
    writes_open: bool,
) -> Result<i64> {
    let guard = driver.guard()?;
    check(driver, sync)?;
    let found = server.current_timeline().await?;
    let any_timeline = without(Mutant::TimelineNotEpoch);
    if found != epoch.timeline() && !any_timeline {
        return Err(Error::Failed(format!("the server writes timeline {found}, not {epoch}")));
    }
    let refreshed = Refreshed { guard, names: driver.names(sync) };
    let known = driver.walsenders(|known| known.run_with(&refreshed));
    let status = server.primary_status().await?;
    let names_in_force = status.synchronous_standby_names == refreshed.names;
    for member in &sync.members {
        // Who has none that serves gets nothing, and would never confirm.
        let slot = status.slots.get(&member.slot_name());
        if slot.is_none_or(|s| s.wal_status.as_deref() == Some("lost")) {
            driver.make_slot(server, member, !writes_open).await?;
        }
    }
    if !known || !names_in_force {
        if !names_in_force {
            // Nobody is known to run with it any more, and stays unknown where this is left.
            driver.walsenders(|known| known.forget());
        }
        become_primary::<RT, D>(driver, server, epoch, sync, !writes_open).await?;
        let ended = {
            let mut refreshing = Refreshing::resume(driver, &refreshed);
            let (names, old) = (&refreshed.names, &mut refreshing.old);
            barrier::refresh_walsenders::<RT, _>(server, names, old, BARRIER).await?
        };
        info!(%sync, ended = ended.len(), "every walsender runs with the configuration");
        // Once for a setting: a retry of the barrier must not cut the standbys off again.
        driver.walsenders(|known| known.settle(refreshed.clone()));
    }
    // Waiters of before are looked at again when the standbys report a record behind theirs.
    let lsn = server.emit().await?;
    let confirmer = |member: &MemberName| Confirmer {
        member: member.clone(),
        slot: member.slot_name(),
        name: driver.name(member, sync.private),
    };
    let confirmers: Vec<_> = sync.members.iter().map(confirmer).collect();
    let wanted = sync.w as usize;
    let confirmed =
        barrier::confirm_flush::<RT, _>(server, lsn, wanted, &confirmers, BARRIER).await;
    if let Err(e) = confirmed {
        // Perhaps the one that is waited for has to be rewound first, or is not let in.
        driver.help_standbys();
        return Err(e.into());
    }
    let status = server.primary_status().await?;
    let leads = status.timeline == Some(epoch.timeline()) || any_timeline;
    if status.in_recovery || !leads {
        return Err(Error::Failed("the server is not the primary of this epoch".to_owned()));
    }
    if status.synchronous_standby_names != refreshed.names {
        driver.walsenders(|known| known.doubt(NAMES_CHANGED));
        return Err(Error::NotReady(NAMES_CHANGED.to_owned()));
    }
    Ok(status.postmaster_start_us)
}

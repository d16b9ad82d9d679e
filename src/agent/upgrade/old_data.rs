//! Checks that the recorded data from before an upgrade still exists. A reversal to data that the
//! operator has deleted would leave the cluster without any.

use std::time::Duration;

use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;

use crate::driver::Database;
use crate::shared::MemberContext;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the result of the check current for the member's reports. Never returns.
pub(super) async fn watch<RT: Runtime, D: Database, C: Clock>(shared: &MemberContext<D, C>) {
    let mut snapshots = shared.state_cache.watch();
    loop {
        snapshots.borrow_and_update();
        let system_id = shared.state().and_then(|state| {
            let upgrade = state.upgrade_in_effect().filter(|upgrade| !upgrade.finished)?;
            Some(upgrade.package.checkpoint.system_id)
        });
        let Some(system_id) = system_id else {
            snapshots.changed_or_pending().await;
            continue;
        };
        let old = shared.lock().record.old_data;
        if let Some(old) = old {
            let work = shared.database.has_old_data(old.operation, system_id);
            let found = matches!(RT::timeout(CHECK_TIMEOUT, work).await, Ok(Ok(true)));
            shared.update_if(|inner| {
                let before = std::mem::replace(&mut inner.epoch_memory.old_data_found, found);
                (before != found).then_some(())
            });
        }
        _ = RT::timeout(CHECK_INTERVAL, snapshots.changed_or_pending()).await;
    }
}

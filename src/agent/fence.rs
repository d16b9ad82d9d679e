//! Fencing: kills the process tree when the lease expires, whatever else the agent is doing.
//!
//! This is the first of two fences. The second is the guard's kernel timer, which fires slightly
//! later and needs no agent.

use std::sync::Arc;
use std::time::Duration;

use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use tracing::error;

use crate::driver::Database;
use crate::shared::MemberContext;

/// Interval between lease expiry checks while the member holds no lease. Shorter than any lease.
const NO_LEASE_INTERVAL: Duration = Duration::from_millis(1000);
/// Maximum interval between checks of a valid lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of the request that tells the guard process to kill PostgreSQL when the lease expires.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    loop {
        let now = shared.clock.now();
        let lease = shared.lock().running_lease();
        let Some(lease) = lease else {
            RT::sleep(shared.clock.until_tick(NO_LEASE_INTERVAL)).await;
            continue;
        };
        if lease.may_write(lease.epoch, now) {
            RT::sleep(lease.stop_at.since(now).min(shared.clock.until_tick(CHECK_INTERVAL))).await;
            continue;
        }
        error!(
            cluster = %shared.member.cluster,
            member = %shared.member.name,
            epoch = %lease.epoch,
            "lease expired; killing PostgreSQL"
        );
        shared.update(|inner| inner.postmaster.claim = None);
        if let Ok(Err(error)) = RT::timeout(KILL_TIMEOUT, shared.database.kill()).await {
            error!(
                %error,
                "could not reach the guard; the kernel's fencing timer will kill PostgreSQL"
            );
        }
        shared.wake.notify_one();
        RT::sleep(CHECK_INTERVAL).await;
    }
}

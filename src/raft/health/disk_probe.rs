//! Transfers the leadership away from an idle leader whose disk has stalled.
//!
//! Non-urgent entries are not written while the disk is unresponsive, because an entry in flight
//! delays lease renewals. So there is no pending append for the watchdog to notice, and the next
//! important command would have to wait for the watchdog. The leader steps down before that, but
//! only if enough other controllers have just completed a write and can elect a successor. If all
//! disks have stalled no election could succeed, so it stays and continues to renew leases, which
//! needs no disk.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use openraft::async_runtime::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use quorate_host::watch;

use crate::health::append_monitor::AppendMonitor;
use crate::health::watchdog::successors;
use crate::removal::HelloBroadcaster;
use crate::role::{self, Role, leader_term};
use crate::transport::service::RaftCore;

/// Periodically checks, while this node is the leader, for a disk probe that has been pending
/// longer than the stall timeout. `probe_disks` probes the disks of the other controllers. Runs
/// until the core terminates.
pub(crate) async fn monitor_idle_disk<RT: AsyncRuntime>(
    core: RaftCore<RT>,
    mut role: watch::Receiver<Role>,
    monitor: Arc<AppendMonitor<RT>>,
    probe_disks: HelloBroadcaster,
    (interval, stall_timeout): (Duration, Duration),
) {
    let metrics = core.metrics();
    let mut writes = monitor.writes();
    loop {
        if role::wait_until_leader(&mut role).await.is_err() {
            return;
        }
        if monitor.probe_pending_since().is_none() && role.borrow().ended.is_none() {
            select(pin!(writes.changed_or_pending()), pin!(role.changed_or_pending())).await;
        }
        RT::sleep(interval).await;
        let term = {
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            leader_term(&m)
        };
        let late = |since| RT::Instant::now().saturating_duration_since(since) > stall_timeout;
        // The watchdog handles the case of an append in flight.
        let stalled = monitor.append_in_flight_since().is_none()
            && monitor.probe_pending_since().is_some_and(late);
        if term.is_none() || !stalled {
            continue;
        }
        let replies = probe_disks(None).await;
        let writable =
            replies.iter().filter(|(_, reply)| reply.writes).map(|(id, _)| *id).collect();
        let target = {
            let m = metrics.borrow_watched();
            let configs = m.membership_config.membership().get_joint_config();
            let able = leader_term(&m) == term && can_elect(configs, &writable);
            let mut candidates = successors(&m, RT::Instant::now(), stall_timeout).into_iter();
            candidates.find(|id| able && writable.contains(id))
        };
        if let Some(target) = target {
            tracing::warn!(
                target,
                "the Raft store's disk is not accepting writes; transferring Raft leadership to \
                 a controller whose disk is"
            );
            let _ = RT::timeout(interval, core.trigger().transfer_leader(target)).await;
        }
        RT::sleep(2 * stall_timeout).await;
    }
}

/// Checks whether `voters` could elect a Raft leader: they are a majority of every voter set in
/// `configs`.
pub(crate) fn can_elect(configs: &[BTreeSet<u64>], voters: &BTreeSet<u64>) -> bool {
    configs.iter().all(|config| 2 * config.intersection(voters).count() > config.len())
}

//! Transfers the leadership away from an idle leader whose disk has stalled.
//!
//! Non-urgent entries are not written while the disk is unresponsive, because an entry in flight
//! delays lease renewals. So there is no pending append for the watchdog to notice, and the next
//! important command would have to wait for the watchdog. The leader steps down before that, but
//! only if enough other controllers have just completed a write and can elect a successor. If all
//! disks have stalled no election could succeed, so it stays and continues to renew leases, which
//! needs no disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use quorate_host::watch;

use crate::append_monitor::AppendMonitor;
use crate::removal::Greeter;
use crate::role::{self, Role, own_leadership};
use crate::service::Core;
use crate::watchdog::successors;

/// Periodically checks, while this node is the leader, for a disk probe that has been pending
/// longer than the stall timeout. `ask_disks` probes the disks of the other controllers. Runs until
/// the core terminates.
pub(super) async fn watch<RT: AsyncRuntime>(
    core: Core<RT>,
    mut role: watch::Receiver<Role>,
    monitor: Arc<AppendMonitor<RT>>,
    ask_disks: Greeter,
    (every, longest): (Duration, Duration),
) {
    let metrics = core.metrics();
    loop {
        if role::until_leader(&mut role).await.is_err() {
            return;
        }
        RT::sleep(every).await;
        let leads = {
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            own_leadership(&m)
        };
        let late = |since| RT::Instant::now().saturating_duration_since(since) > longest;
        // The watchdog handles the case of an append in flight.
        let silent = monitor.append_in_flight_since().is_none()
            && monitor.unanswered_since().is_some_and(late);
        if leads.is_none() || !silent {
            continue;
        }
        let answers = ask_disks(None).await;
        let writing = answers.iter().filter(|(_, reply)| reply.writes).map(|(id, _)| *id).collect();
        let target = {
            let m = metrics.borrow_watched();
            let configs = m.membership_config.membership().get_joint_config();
            let able = own_leadership(&m) == leads && can_elect(configs, &writing);
            let mut fit = successors(&m, RT::Instant::now(), longest).into_iter();
            fit.find(|id| able && writing.contains(id))
        };
        if let Some(target) = target {
            tracing::warn!(
                target,
                "the disk of the Raft store takes no write, and those of other controllers do: \
                 giving the leadership of the control plane up"
            );
            let _ = RT::timeout(every, core.trigger().transfer_leader(target)).await;
        }
        RT::sleep(2 * longest).await;
    }
}

/// Checks whether `voters` is a majority of every configuration.
fn can_elect(configs: &[BTreeSet<u64>], voters: &BTreeSet<u64>) -> bool {
    configs.iter().all(|config| 2 * config.intersection(voters).count() > config.len())
}

//! A leader whose disk takes nothing, while nothing has to be written.
//!
//! What can wait is not written where the disk does not answer, since an entry on its way holds
//! renewals up. So no append is in flight by which the watchdog would notice, and the next command that
//! matters would first have to wait for it. This leader gives up before that, but only where enough of
//! the others have just written something: they can elect another. Where the disks of all stand still
//! nobody could, and it goes on to renew leases, which needs no disk.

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

/// Watches until the core ends, while this node leads: every so often, for a disk that has owed an answer for longer
/// than the second time. `ask_disks` asks the others whether theirs take a write.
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
        // With an append on its way it is the watchdog's.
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

/// Whether these voters are a majority of every set of them.
fn can_elect(configs: &[BTreeSet<u64>], voters: &BTreeSet<u64>) -> bool {
    configs.iter().all(|config| 2 * config.intersection(voters).count() > config.len())
}

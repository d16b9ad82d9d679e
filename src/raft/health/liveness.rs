//! Liveness check that detects a hung Raft core.
//!
//! All Raft work of a node goes through one task. If a bug here or in openraft blocked that task
//! forever, the node would neither lead nor follow, and no error would be reported. So the task is
//! probed periodically.

use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use quorate_host::watch;

use crate::transport::service::RaftCore;

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive probe timeouts after which the core counts as terminated. More than one,
/// because a process that was suspended finds all its deadlines expired. In total longer than a
/// vote may wait for the disk.
const MISSED_PROBES_MAX: u32 = 4;

/// Periodically checks that the Raft core task responds, until it terminates. Sets `hangs` if it
/// stops responding.
pub(crate) async fn monitor_core<RT: AsyncRuntime>(core: RaftCore<RT>, hangs: watch::Sender<bool>) {
    let mut unanswered = 0;
    while unanswered < MISSED_PROBES_MAX {
        if unanswered == 0 {
            RT::sleep(PROBE_INTERVAL).await;
        }
        if core.metrics().borrow_watched().running_state.is_err() {
            return;
        }
        match RT::timeout(PROBE_TIMEOUT, core.with_raft_state(|_| ())).await {
            Ok(Ok(())) => unanswered = 0,
            Ok(Err(_)) => return,
            Err(_) => unanswered += 1,
        }
    }
    tracing::error!("the Raft core is not responding; treating it as failed");
    hangs.send_replace(true);
}

//! A core that does not answer any more has ended, though it does not say so.
//!
//! Everything that this node does in the group goes through one task. Should that ever wait for ever,
//! by a fault of ours or of openraft, the node would neither lead nor follow, and nobody would be
//! told. So it is asked for a sign of life.

use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use quorate_host::watch;

use crate::service::Core;

/// How often it is asked.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long one answer may take.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// After so many questions without an answer it counts as ended. More than one, since a process that
/// was itself stopped for long finds all its deadlines over. Longer than a vote may wait for the disk.
const UNANSWERED_MAX: u32 = 4;

/// Asks until the core ends; tells where it does not answer.
pub(super) async fn watch<RT: AsyncRuntime>(core: Core<RT>, hangs: watch::Sender<bool>) {
    let mut unanswered = 0;
    while unanswered < UNANSWERED_MAX {
        if unanswered == 0 {
            RT::sleep(ASK_EVERY).await;
        }
        if core.metrics().borrow_watched().running_state.is_err() {
            return;
        }
        match RT::timeout(ANSWER_MAX, core.with_raft_state(|_| ())).await {
            Ok(Ok(())) => unanswered = 0,
            Ok(Err(_)) => return,
            Err(_) => unanswered += 1,
        }
    }
    tracing::error!("the Raft core does not answer any more: it counts as ended");
    hangs.send_replace(true);
}

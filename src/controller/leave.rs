//! The last thing that a controller does when its node ends in order.

use std::time::Duration;

use tracing::warn;

use crate::Consensus;

/// Most log entries that a successor may lack.
const LAG_ENTRIES_MAX: u64 = 10;
/// How long the end of the node waits for it.
const HAND_OVER: Duration = Duration::from_millis(700);

/// A leader that ends in order hands its leadership over first: its followers need not find out.
pub async fn leave_leadership<R: Consensus>(raft: &R) {
    if !raft.role().get().is_leader {
        return;
    }
    if let Some((id, _)) = raft.successors(LAG_ENTRIES_MAX).first()
        && let Err(error) = raft.transfer_leadership(*id, HAND_OVER).await
    {
        warn!(%error, "Raft leadership was not handed over");
    }
}

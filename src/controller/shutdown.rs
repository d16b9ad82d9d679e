//! Transfers Raft leadership when a node shuts down cleanly.

use std::time::Duration;

use tracing::warn;

use crate::Consensus;
use crate::drain::successors_drained_last;

/// Maximum number of Raft log entries by which a follower may lag and still be handed the
/// leadership at shutdown.
const LAG_ENTRIES_MAX: u64 = 10;
/// Maximum time that shutdown waits for the transfer of Raft leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(700);

/// Transfers leadership if this node is the leader, so that followers need not wait for an election
/// timeout.
pub async fn hand_over_leadership<R: Consensus>(raft: &R) {
    if !raft.role().get().is_leader {
        return;
    }
    if let Some((id, _)) = successors_drained_last(raft, LAG_ENTRIES_MAX).first()
        && let Err(error) = raft.transfer_leadership(*id, TRANSFER_TIMEOUT).await
    {
        warn!(%error, "could not transfer Raft leadership before shutdown");
    }
}

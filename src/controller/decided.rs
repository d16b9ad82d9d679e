//! Logs each committed decision once, on the leader that proposed it.

use quorate_domain::ControlState;
use quorate_domain::command::Reply;
use quorate_types::ClusterName;
use tracing::info;

/// Returns the ID of the operation running in a cluster.
pub fn under_way(state: &ControlState, cluster: &ClusterName) -> Option<u64> {
    state.cluster(cluster)?.operation.as_ref().map(|operation| operation.id)
}

/// Logs a committed change with its reason or requester. `state` already includes the change, which
/// was committed in `term`. `before` is the operation that was running before it.
pub fn log(
    (state, term): (&ControlState, u64),
    (cluster, change): (Option<&ClusterName>, &str),
    (before, reply): (Option<u64>, &Reply),
    why: &str,
) {
    let begun = match reply {
        Reply::Applied { operation } => *operation,
        Reply::Nothing | Reply::Rejected(_) => None,
    };
    let operation = begun.or_else(|| under_way(state, cluster?)).or(before);
    let epoch = cluster.and_then(|name| state.cluster(name)).map(|cluster| cluster.epoch.0);
    info!(cluster = cluster.map(display), change, epoch, term, operation, why, "decided");
}

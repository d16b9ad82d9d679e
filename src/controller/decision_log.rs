//! Logs each committed decision once, on the leader that proposed it.

use quorate_domain::ControlState;
use quorate_domain::state::command::CommandReply;
use quorate_types::ClusterName;
use tracing::info;

/// Returns the ID of the operation running in a cluster.
pub fn running_operation(state: &ControlState, cluster: &ClusterName) -> Option<u64> {
    state.cluster(cluster)?.operation.as_ref().map(|operation| operation.id)
}

/// Logs a committed change with its reason or requester. `state` already includes the change, which
/// was committed in `term`. `before` is the operation that was running before it.
pub fn log_decision(
    (state, term): (&ControlState, u64),
    (cluster, change): (Option<&ClusterName>, &str),
    (before, reply): (Option<u64>, &CommandReply),
    why: &str,
) {
    let started = match reply {
        CommandReply::Applied { operation } => *operation,
        CommandReply::Nothing | CommandReply::Rejected(_) => None,
    };
    let operation = started.or_else(|| running_operation(state, cluster?)).or(before);
    let epoch = cluster.and_then(|name| state.cluster(name)).map(|cluster| cluster.epoch.0);
    info!(cluster = cluster.map(display), change, epoch, term, operation, why, "decided");
}

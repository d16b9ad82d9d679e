//! Detects standbys that are between two replication connections.

use std::time::Duration;

use quorate_types::BootTime;

use super::fresh_report;
use super::operation::current_primary_view;
use crate::state::ClusterState;
use crate::state::observation::{MemberCondition, Observations};

/// How long after it last streamed a running standby is assumed to be reconnecting.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(5);

/// Whether a standby streamed a moment ago, is not known to stream now, and has not reported a
/// failure.
///
/// This is routine: a new `primary_conninfo` restarts the WAL receiver, and an agent that restarts
/// reports nothing for a moment. A request should wait instead of being refused.
pub fn standby_is_reconnecting(
    state: &ClusterState,
    observed: &Observations,
    now: BootTime,
) -> bool {
    let Some(primary) = current_primary_view(state, observed, now) else { return false };
    let mut recent =
        observed.last_streaming.iter().filter(|(_, at)| now.since(**at) < RECONNECT_GRACE);
    recent.any(|(member, _)| {
        match fresh_report(observed, member, now).map(|o| &o.report.condition) {
            Some(MemberCondition::Standby(view)) if view.upstream.is_none() => {
                view.streaming.is_none()
                    || !primary.standbys.get(member).is_some_and(|progress| progress.streaming)
            }
            // The standby is still connected, so only the agent's report is missing.
            None | Some(MemberCondition::Unknown) => primary.standbys.contains_key(member),
            _ => false,
        }
    })
}

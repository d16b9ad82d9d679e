//! Detects standbys that are between two replication connections.

use std::time::Duration;

use super::super::observation::{Condition, Observations};
use super::super::state::ClusterState;
use super::super::types::BootTime;
use super::fresh;
use super::operation::primary_of;

/// How long after it last streamed a running standby is assumed to be reconnecting.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(5);

/// Whether a running standby streamed a moment ago and does not now.
///
/// The primary ends every walsender when the synchronous standbys change, so this is routine shortly
/// after a failover or switchover. A request should wait for it instead of being refused.
pub fn standby_is_reconnecting(
    state: &ClusterState,
    observed: &Observations,
    now: BootTime,
) -> bool {
    let Some(primary) = primary_of(state, observed, now) else { return false };
    let mut recent =
        observed.last_streaming.iter().filter(|(_, at)| now.since(**at) < RECONNECT_GRACE);
    recent.any(|(member, _)| match fresh(observed, member, now).map(|o| &o.report.condition) {
        Some(Condition::Standby(own)) if own.upstream.is_none() => {
            own.streaming.is_none()
                || !primary.standbys.get(member).is_some_and(|seen| seen.streaming)
        }
        _ => false,
    })
}

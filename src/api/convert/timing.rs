//! Converts the lease timing, and changes to it, to and from protobuf.

use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::protocol::timing_change::TimingUpdate;
use quorate_domain::state::ClusterState;
use quorate_domain::state::observation::Observations;
use quorate_pb::v1;
use quorate_types::BootTime;

use super::millis;

/// Returns the timing for a cluster's status. `observed` is the leader's view, with its time.
pub(super) fn timing(
    state: &ClusterState,
    observed: Option<(&Observations, BootTime)>,
) -> v1::Timing {
    let timing = &state.spec.timing;
    v1::Timing {
        renew_ms: timing.renew_ms,
        ttl_ms: timing.ttl_ms,
        fence_margin_ms: timing.fence_margin_ms,
        kill_margin_ms: timing.kill_margin_ms,
        suspect_ms: timing.suspect_ms,
        takeover_wait_ms: millis(state.timing_bound().failover_wait()),
        clock_error_ppm: timing.clock_error_ppm,
        change: timing_change(state, observed),
    }
}

/// Returns the progress of the cluster's timing change, if one is pending.
pub fn timing_change(
    state: &ClusterState,
    observed: Option<(&Observations, BootTime)>,
) -> Option<v1::TimingChange> {
    let revision = state.timing_change?.revision;
    let remaining = observed.and_then(|(seen, now)| seen.timing_change_remaining(state, now));
    Some(v1::TimingChange { revision, remaining_ms: remaining.map(millis) })
}

pub(super) fn timing_spec(timing: &LeaseTiming) -> v1::TimingSpec {
    v1::TimingSpec {
        renew_ms: Some(timing.renew_ms),
        ttl_ms: Some(timing.ttl_ms),
        fence_margin_ms: Some(timing.fence_margin_ms),
        kill_margin_ms: Some(timing.kill_margin_ms),
        suspect_ms: Some(timing.suspect_ms),
        clock_error_ppm: Some(timing.clock_error_ppm),
    }
}

/// Converts a change of some timing options to protobuf.
pub fn timing_update(update: &TimingUpdate) -> v1::TimingSpec {
    v1::TimingSpec {
        renew_ms: update.renew_ms,
        ttl_ms: update.ttl_ms,
        fence_margin_ms: update.fence_margin_ms,
        kill_margin_ms: update.kill_margin_ms,
        suspect_ms: update.suspect_ms,
        clock_error_ppm: update.clock_error_ppm,
    }
}

/// Returns the timing options that a caller sent.
pub fn timing_update_from(requested: Option<v1::TimingSpec>) -> TimingUpdate {
    let requested = requested.unwrap_or_default();
    TimingUpdate {
        renew_ms: requested.renew_ms,
        ttl_ms: requested.ttl_ms,
        fence_margin_ms: requested.fence_margin_ms,
        kill_margin_ms: requested.kill_margin_ms,
        suspect_ms: requested.suspect_ms,
        clock_error_ppm: requested.clock_error_ppm,
    }
}

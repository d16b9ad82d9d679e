//! Applies the end of a lease timing change. See [`crate::protocol::timing_change`].

use quorate_types::WallMillis;

use super::{APPLIED, record_event};
use crate::mutant::{self, Mutant};
use crate::state::ClusterState;
use crate::state::command::{Change, CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::upgrade::UpgradeRefusal;

/// Rejects a change of the timing or an upgrade while some node may run an older version, which would reject the
/// same Raft log entry.
pub(super) fn check_level(
    level: FeatureLevel,
    state: &ClusterState,
    change: &Change,
) -> Result<(), Rejection> {
    match change {
        Change::Requested { change, .. } => check_level(level, state, change),
        Change::UpdateSpec { spec, .. }
            if level < FeatureLevel::THIRD && spec.timing != state.spec.timing =>
        {
            let why = "not all nodes are known to support that; install this version on all nodes";
            Err(Rejection::SpecFixed { key: "timing".to_owned(), why: why.to_owned() })
        }
        Change::Upgrade(_) if level < FeatureLevel::THIRD => Err(UpgradeRefusal::OlderNodes.into()),
        Change::Source(_) if level < FeatureLevel::FOURTH => Err(UpgradeRefusal::OlderNodes.into()),
        _ => Ok(()),
    }
}

/// Ends the timing change of `revision`. It does nothing if a later change has replaced that one,
/// because the primary may have taken leases since that the proposer did not wait for.
pub(super) fn finish_change(
    state: &mut ClusterState,
    at: WallMillis,
    revision: u64,
) -> CommandReply {
    let any = mutant::without(Mutant::AnyTimingChangeFinishes);
    if state.timing_change.take_if(|change| change.revision == revision || any).is_none() {
        return CommandReply::Nothing;
    }
    record_event(state, at, EventKind::TimingApplied { revision });
    APPLIED
}

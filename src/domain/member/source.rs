//! A member's part in following a source: its duty, and the takeover of the source's data.

use quorate_types::{Epoch, Lsn, MemberName};

use crate::member::desired::{DesiredState, StandbyDuty};
use crate::protocol::lineage::WalRelation;
use crate::state::ClusterState;
use crate::state::adoption::AdoptableData;
use crate::state::source::source_name;

/// Returns the desired state of a member of a following cluster.
pub(super) fn desired(state: &ClusterState, member: &MemberName) -> DesiredState {
    if state.verify.is_some() {
        return DesiredState::Wait { reason: "the recovered control plane is not verified yet" };
    }
    let Some(address) = state.source.as_ref().and_then(|source| source.primary.clone()) else {
        return match state.epoch {
            Epoch(0) => DesiredState::Wait { reason: "the source's primary is not known yet" },
            ended => DesiredState::Sealed { promise: ended.next() },
        };
    };
    DesiredState::Follow(StandbyDuty {
        epoch: state.epoch,
        primary: source_name(),
        address,
        lineage: state.lineage.clone(),
        external: true,
        active: true,
        counted: false,
        // The source must not mistake this member for one of its synchronous standbys.
        private: true,
        others: state.members.keys().filter(|name| *name != member).cloned().collect(),
        upstream: None,
        clone_sources: Vec::new(),
        delay_ms: state.members.get(member).map_or(0, |m| m.tags.delay_ms),
        restart: state.guard_to_restart(member).cloned(),
        reinitialize: state.reinit_operation_id(member),
        expendable: state.is_data_discarded(member),
        last_replaced_epoch: super::commits::last_replaced_epoch(state),
        unwitnessed_epochs: state.unwitnessed_epochs.iter().copied().collect(),
    })
}

/// A member's use of the data directory of a stopped server of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takeover {
    /// Stream on it, unless it has WAL of its timeline from `fork` on.
    Keep { fork: Option<Lsn> },
    /// Set it aside, and clone the primary.
    Replace,
    /// Leave it alone, because it may have the only copy of commits.
    Refuse,
}

/// Compares the data that a member is to take over with the history of its primary.
pub fn takeover(data: &AdoptableData, duty: &StandbyDuty) -> Takeover {
    if data.seen.max(data.epoch) > duty.epoch || (!data.standby && data.epoch == duty.epoch) {
        return Takeover::Refuse;
    }
    if duty.lineage.relation_of(&data.lineage, data.epoch, data.end) != WalRelation::Prefix {
        return Takeover::Replace;
    }
    let next = duty.lineage.0.iter().find(|entry| entry.epoch > data.epoch);
    Takeover::Keep { fork: next.map(|entry| entry.start) }
}

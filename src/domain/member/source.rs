//! A member's part in following a source: its duty, and the takeover of the source's data.

use quorate_types::{Epoch, Lsn, MemberName};

use crate::member::data_identity::DurableLsn;
use crate::member::desired::{DesiredState, StandbyDuty};
use crate::protocol::lineage::WalRelation;
use crate::state::ClusterState;
use crate::state::adoption::AdoptableData;
use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::source::{SourceServerState, source_name};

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

/// The bytes of an `XLogRecord`, which include the checksum of the whole record.
pub type RecordHeaderBytes = [u8; 24];

/// An intact WAL record that a standby has replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayedRecord {
    pub start: Lsn,
    /// The record's end, and the timeline of the segment that has it.
    pub end: DurableLsn,
    pub header: RecordHeaderBytes,
}

/// Checks whether the source's `primary` has lost `record`, which was replayed before the primary was
/// queried. `found` is what the primary has in place of its header, if that could be read afterwards.
pub fn has_lost_record(
    state: &ClusterState,
    primary: &SourceServerState,
    record: ReplayedRecord,
    found: Option<RecordHeaderBytes>,
) -> bool {
    primary.lineage.as_ref() == Some(&state.lineage)
        && primary.end.epoch == record.end.epoch
        && (primary.end.lsn < record.end.lsn || found.is_some_and(|bytes| bytes != record.header))
}

/// Checks whether it still matters that `member` was [ahead of its source](has_lost_record). Once it is
/// the primary, as after a forced promotion, its data is the cluster's, and it cannot be re-cloned.
pub fn remembers_revert(state: &ClusterState, member: &MemberName) -> bool {
    state.active_primary() != Some(member)
}

/// Returns the alarm of a member that was found [ahead of its source](has_lost_record).
pub fn reverted_source_alarm(member: &MemberName, own: DurableLsn) -> Alarm {
    let text = format!(
        "{member} has replayed timeline {} up to {}, but the source's primary has lost that WAL, as \
         after a restore, so their data differs; save the rows that only {member} has, and run \
         `hactl reinit {member}`",
        own.epoch, own.lsn
    );
    Alarm::with_subject(AlarmCode::LostCommits, source_name().as_str(), text)
}

/// Checks whether this is a [`reverted_source_alarm`].
pub fn is_reverted_source_alarm(alarm: &Alarm) -> bool {
    alarm.code == AlarmCode::LostCommits && alarm.subject == source_name().as_str()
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

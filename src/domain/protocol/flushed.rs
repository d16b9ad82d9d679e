//! The highest LSN that each member is known to have flushed.
//!
//! A read quorum assumes that a member still has all WAL that was acknowledged in its name. A
//! reverted virtual machine, lost WAL or a clone that acknowledged in its place breaks that
//! assumption. The leader therefore remembers what the member and the primary have reported, and a
//! member whose WAL ends earlier counts in no quorum.
//!
//! Positions are compared by (epoch, LSN). A rewind or a new copy needs no exception: it counts
//! only after it has caught up with the primary, and is then past every earlier position.

use std::collections::BTreeMap;

use quorate_types::{Epoch, Lsn, MemberName};

use crate::member::data_identity::DurableLsn;
use crate::mutant::{self, Mutant};
use crate::protocol::lineage::LineageEntry;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, SealedState};
use crate::state::{ClusterPhase, ClusterState};

/// Size of a WAL page in bytes (PostgreSQL's `XLOG_BLCKSZ`).
const PAGE_BYTES: u64 = 8192;
/// Size in bytes of the long WAL page header (PostgreSQL's `SizeOfXLogLongPHD`).
const PAGE_HEADER_BYTES_MAX: u64 = 40;

/// Returns a flush LSN if it is known to be the end of a record. PostgreSQL flushes and sends WAL
/// up to the end of a record or up to a page boundary, and only a page boundary can be inside a
/// record.
pub fn record_end(flushed: Lsn) -> Option<Lsn> {
    (flushed.0 % PAGE_BYTES > PAGE_HEADER_BYTES_MAX).then_some(flushed)
}

/// Returns the LSN that a server with these flush and replay LSNs must be able to replay to after a
/// crash.
pub fn replayable(flushed: Lsn, replayed: Lsn) -> Lsn {
    record_end(flushed).map_or(replayed, |end| end.max(replayed))
}

/// Whether WAL that ends at `lsn` of `wal_epoch` lacks something that was flushed before.
pub fn has_regressed(flushed: DurableLsn, wal_epoch: Epoch, lsn: Lsn) -> bool {
    (wal_epoch, lsn) < (flushed.epoch, flushed.lsn) && !mutant::without(Mutant::RegressedCounts)
}

/// The highest LSN that the Raft leader knows each member of one cluster to have flushed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlushMarks {
    /// The newest epoch in which a member was promoted. Flush LSNs reported for other epochs are
    /// ignored.
    current: Option<LineageEntry>,
    marks: BTreeMap<MemberName, DurableLsn>,
}

impl FlushMarks {
    /// Returns the highest LSN that `member` is known to have flushed.
    pub fn mark_for(&self, member: &MemberName) -> Option<DurableLsn> {
        self.marks.get(member).copied()
    }

    /// Returns the LSN that a member is known to have flushed, if the final WAL position that it
    /// reports for a failover is before that LSN.
    pub fn missed_by(&self, sealed: &SealedState) -> Option<DurableLsn> {
        self.mark_for(&sealed.member)
            .filter(|mark| has_regressed(*mark, sealed.wal_epoch, sealed.lsn))
    }

    /// Updates the members' highest known flush LSNs from the replicated state, dropping those that
    /// no longer apply.
    pub fn note_state(&mut self, state: &ClusterState, level: FeatureLevel) {
        // Below this level an operator could not fail over to a member that does not count.
        let applies = state.phase == ClusterPhase::Running && level >= FeatureLevel::SECOND;
        self.current = state.lineage.last().filter(|_| applies);
        // The operator has accepted whatever this member lacks.
        let waived = state.tenure.as_ref().filter(|t| t.waived).map(|t| (&t.member, t.epoch));
        self.marks.retain(|member, mark| {
            applies
                && mark.epoch <= state.epoch
                && !state.upgrade.as_ref().is_some_and(|u| u.is_discarded(mark.epoch))
                && state.members.contains_key(member)
                && !waived.is_some_and(|(holder, epoch)| holder == member && mark.epoch < epoch)
        });
    }

    /// Raises the members' highest known flush LSNs from a status report of `member`.
    pub fn note_report(&mut self, member: &MemberName, condition: &MemberCondition) {
        match condition {
            MemberCondition::Standby(view) => {
                if let Some(epoch) = view.streaming {
                    self.raise(member, epoch, replayable(view.flushed, view.replay));
                }
            }
            MemberCondition::Primary(view) => {
                self.raise(member, view.epoch, replayable(view.flushed, Lsn(0)));
                for (standby, progress) in &view.standbys {
                    self.raise(
                        standby,
                        view.epoch,
                        replayable(progress.flushed, progress.replayed),
                    );
                }
            }
            _ => {}
        }
    }

    fn raise(&mut self, member: &MemberName, epoch: Epoch, lsn: Lsn) {
        let current = self.current.filter(|current| current.epoch == epoch);
        let Some(new) = current.and_then(|current| DurableLsn::new(epoch, current.start, lsn))
        else {
            return;
        };
        if self.mark_for(member).is_none_or(|old| (old.epoch, old.lsn) < (epoch, lsn)) {
            self.marks.insert(member.clone(), new);
        }
    }
}

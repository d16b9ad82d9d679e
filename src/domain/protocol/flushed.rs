//! The highest LSN that each member is known to have flushed.
//!
//! A read quorum assumes that a member still has all WAL that was acknowledged in its name. A
//! reverted virtual machine, lost WAL or a clone that acknowledged in its place breaks that
//! assumption. The leader therefore remembers what the member and the primary have reported, and a
//! member whose WAL ends earlier counts in no quorum.
//!
//! While clients write, the leader also records these LSNs in the Raft log, for its successors. They
//! are stored beside the cluster's state, so that recording them wakes no agent or proxy.
//!
//! A record is worthless on a bare majority of the controllers: one that is reverted together with
//! its member can elect a leader with those that were down. The leader then records a *gap*, which
//! every later snapshot contains. During a gap, a failover does not rely on a restarted member alone.
//! A snapshot from before the gap lacks it, so a new leader also looks for [`doubted_voters`].
//!
//! Positions are compared by (epoch, LSN). A rewind or a new copy needs no exception: it counts
//! only after it has caught up with the primary, and is then past every earlier position.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{BootTime, ClusterName, Epoch, Lsn, MemberName};
use serde::{Deserialize, Serialize};

use crate::member::data_identity::DurableLsn;
use crate::mutant::{self, Mutant};
use crate::protocol::lineage::LineageEntry;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{
    DataContinuity, MemberCondition, Observations, REPORT_TTL, SealedState,
};
use crate::state::{ClusterPhase, ClusterState, ControlState};

/// Size of a WAL page in bytes (PostgreSQL's `XLOG_BLCKSZ`).
const PAGE_BYTES: u64 = 8192;
/// Size in bytes of the long WAL page header (PostgreSQL's `SizeOfXLogLongPHD`).
const PAGE_HEADER_BYTES_MAX: u64 = 40;
/// Number of contact rounds that a controller can miss before a gap is recorded for its absence.
const MISSED_ROUNDS_MAX: u64 = 3;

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
    // This check would nearly always hide an early seal that is too low.
    let mutants = [Mutant::RegressedCounts, Mutant::EarlySealAtReplayLsn];
    (wal_epoch, lsn) < (flushed.epoch, flushed.lsn) && !mutants.into_iter().any(mutant::without)
}

/// The flush LSNs of one cluster's members.
pub type FlushedLsns = BTreeMap<MemberName, DurableLsn>;

/// Flush LSNs of one cluster that are to be replicated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlushRecord {
    /// The record is ignored in any other epoch, because a grant may have voided its LSNs.
    pub expect_epoch: Epoch,
    pub members: FlushedLsns,
    /// Whether the cluster has a gap from now on; `None` for no change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<bool>,
}

impl FlushRecord {
    /// Returns a record that only opens the gap of a cluster in `epoch`.
    pub fn opening_gap(epoch: Epoch) -> Self {
        Self { expect_epoch: epoch, members: FlushedLsns::new(), gap: Some(true) }
    }
}

/// Whether one reverted controller could elect a leader, alone or together with the `absent` ones.
pub fn is_bare_majority(voters: usize, absent: usize) -> bool {
    2 * (absent + 1) > voters
}

/// Returns the voters on whose nodes a revert could have erased a gap or recorded LSNs, or `None`
/// until a majority has responded. `rounds` has the last contact round of those that have: a number
/// that the leader raises every few seconds, also while it writes nothing to the Raft log.
///
/// A voter that has missed rounds was down, or has been reverted. If the others are no majority, any
/// entry may be lost. An earlier version has no round, and a single voter cannot be checked.
pub fn doubted_voters(
    voters: &BTreeSet<u64>,
    rounds: &BTreeMap<u64, Option<u64>>,
) -> Option<BTreeSet<u64>> {
    let responding = || rounds.iter().filter(|(id, _)| voters.contains(id));
    let latest = responding().filter_map(|(_, round)| *round).max().unwrap_or(0);
    let stale: BTreeSet<u64> = responding()
        .filter(|(_, round)| round.is_some_and(|round| latest - round > MISSED_ROUNDS_MAX))
        .filter(|_| !mutant::without(Mutant::ContactRoundsIgnored))
        .map(|(id, _)| *id)
        .collect();
    let is_majority = |count: usize| 2 * count > voters.len();
    let is_log_intact = voters.len() > 1 && is_majority(responding().count() - stale.len());
    is_majority(responding().count()).then(|| if is_log_intact { stale } else { voters.clone() })
}

/// Whether `member` must still have the WAL up to `mark`.
pub(crate) fn is_binding(state: &ClusterState, member: &MemberName, mark: DurableLsn) -> bool {
    // The operator has accepted whatever this member lacks.
    let waived = state.tenure.as_ref().filter(|t| t.waived && t.member == *member);
    state.phase == ClusterPhase::Running
        && mark.epoch <= state.epoch
        && !state.upgrade.as_ref().is_some_and(|u| u.is_discarded(mark.epoch))
        && state.members.contains_key(member)
        && waived.is_none_or(|tenure| mark.epoch >= tenure.epoch)
}

impl Observations {
    /// Whether an impostor has acknowledged WAL beyond a member's `recorded` flush LSN.
    pub fn has_unrecorded_impostor(&self, recorded: Option<&FlushedLsns>) -> bool {
        self.members.values().any(|o| {
            let MemberCondition::Primary(view) = &o.report.condition else { return false };
            view.commits.impersonated.iter().any(|(member, lsn)| {
                let acknowledged = Some(DurableLsn { epoch: view.epoch, lsn: *lsn });
                recorded.and_then(|lsns| lsns.get(member)).copied()
                    < acknowledged.min(self.flushed.mark_for(member))
            })
        })
    }

    /// Returns the flush LSNs that must be added to those recorded in Raft, if any. WAL after the
    /// last client transaction needs no record, so an idle cluster has none to add.
    pub fn unrecorded_flushes(
        &self,
        control: &ControlState,
        name: &ClusterName,
        now: BootTime,
    ) -> Option<FlushRecord> {
        let (epoch, _) = self.epoch_seen.filter(|_| self.level >= FeatureLevel::FOURTH)?;
        let (state, recorded) = (control.cluster(name)?, control.flushed_lsns(name));
        let mut fresh = self.members.values().filter(|o| now.since(o.at) <= REPORT_TTL);
        // A primary that does not report, or whose status query fails, may still commit.
        let client_end = fresh.find_map(|o| match &o.report.condition {
            MemberCondition::Primary(view) if view.epoch == epoch => {
                Some(DurableLsn { epoch, lsn: view.flushed.and(view.commits.client_lsn)? })
            }
            _ => None,
        });
        let is_due = |(member, mark): &(&MemberName, &DurableLsn)| {
            let needed = client_end.map_or(**mark, |end| end.min(**mark));
            recorded.and_then(|lsns| lsns.get(*member)).is_none_or(|old| *old < needed)
                && is_binding(state, member, **mark)
        };
        let due = self.flushed.marks.iter().filter(is_due);
        let members: FlushedLsns = due.map(|(member, mark)| (member.clone(), *mark)).collect();
        // The records would hide the absence of the rules that cover the time between two of them.
        let mutants = [Mutant::FlushNotRecorded, Mutant::CloneCounts, Mutant::UnreadableWalCounts];
        (!members.is_empty() && !mutants.into_iter().any(mutant::without)).then_some(FlushRecord {
            expect_epoch: epoch,
            members,
            gap: None,
        })
    }

    /// Returns the record that opens or closes the cluster's gap, if that is due. It closes only once
    /// the members that a failover needs have shown that they were not reverted in the meantime.
    pub fn gap_record(
        &self,
        control: &ControlState,
        name: &ClusterName,
        has_gap: bool,
        now: BootTime,
    ) -> Option<FlushRecord> {
        let state = control.cluster(name).filter(|_| control.level >= FeatureLevel::FOURTH)?;
        let is_continuous = |member: &MemberName| {
            self.members.get(member).is_some_and(|o| {
                now.since(o.at) <= REPORT_TTL && o.report.continuity == DataContinuity::Continuous
            })
        };
        let mut standbys = state.syncs.iter().flat_map(|config| &config.members);
        // Without a running primary nothing is acknowledged, so the recorded LSNs stay as they are.
        let is_due = state.active_primary().is_some_and(is_continuous)
            && (has_gap || standbys.all(is_continuous));
        let members = self.flushed.marks.clone();
        (is_due && has_gap != control.flush_gaps.contains_key(name)).then_some(FlushRecord {
            expect_epoch: state.epoch,
            members,
            gap: Some(has_gap),
        })
    }
}

/// The highest LSN that the Raft leader knows each member of one cluster to have flushed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlushMarks {
    /// The newest epoch in which a member was promoted. Flush LSNs reported for other epochs are
    /// ignored.
    current: Option<LineageEntry>,
    marks: FlushedLsns,
    has_gap: bool,
}

impl FlushMarks {
    /// Whether a member may have flushed much more than its recorded LSN.
    pub fn has_gap(&self) -> bool {
        self.has_gap
    }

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
        self.marks.retain(|member, mark| applies && is_binding(state, member, *mark));
    }

    /// Raises the members' highest known flush LSNs to those that are recorded in Raft.
    /// `may_lack_records` holds until the leader has opened the gaps of [`doubted_voters`].
    pub fn note_recorded(
        &mut self,
        control: &ControlState,
        name: &ClusterName,
        may_lack_records: bool,
    ) {
        self.has_gap = may_lack_records || control.flush_gaps.contains_key(name);
        for (member, mark) in control.flushed_lsns(name).into_iter().flatten() {
            self.raise_to(member, *mark);
        }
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
                if let Some(flushed) = view.flushed {
                    self.raise(member, view.epoch, replayable(flushed, Lsn(0)));
                }
                for (standby, lsn) in &view.commits.impersonated {
                    self.raise(standby, view.epoch, *lsn);
                }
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
        if let Some(new) = current.and_then(|current| DurableLsn::new(epoch, current.start, lsn)) {
            self.raise_to(member, new);
        }
    }

    fn raise_to(&mut self, member: &MemberName, new: DurableLsn) {
        if self.mark_for(member) < Some(new) {
            self.marks.insert(member.clone(), new);
        }
    }
}

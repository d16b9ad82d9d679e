//! The rules of a cutover: when a cluster may follow a timeline, take over from its source, or
//! leave the next timeline to it. The planner and `apply` share them.

use std::collections::BTreeMap;

use quorate_types::{Epoch, MemberName};

use crate::member::data_identity::DurableLsn;
use crate::mutant::{Mutant, without};
use crate::protocol::candidate::{self, GrantProof};
use crate::protocol::lineage::{Lineage, WalRelation};
use crate::state::ClusterState;
use crate::state::observation::SealedState;
use crate::state::source::{
    CutoverPoint, FollowerWal, Source, SourceRefusal, SourceReport, SourceStage,
};

/// Timelines that a forced promotion skips, because the source may have failed over unseen.
const FORCED_EPOCH_GAP: u64 = 8;

/// The reports on which a promotion is based.
pub type SourceEvidence = BTreeMap<MemberName, SourceReport>;

/// How the source's last epoch is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cutover {
    /// A member that has the WAL up to `end`.
    pub member: MemberName,
    pub end: CutoverPoint,
    /// The highest timeline that the source may have used.
    pub base: Epoch,
}

fn missing_wal<T>(why: impl Into<String>) -> Result<T, SourceRefusal> {
    Err(SourceRefusal::MissingWal { why: why.into() })
}

fn describe(end: DurableLsn) -> String {
    format!("{} on timeline {}", end.lsn, end.epoch)
}

/// Refuses a step that the cluster's stage does not allow.
pub fn wrong_stage(state: &ClusterState) -> SourceRefusal {
    let stage = match state.attached_source().and(state.source_stage()) {
        None => "has no source",
        Some(SourceStage::Following) => "follows its source",
        Some(SourceStage::Holding(_) | SourceStage::Fenced { .. }) => "is being promoted",
        Some(SourceStage::Promoted) => "is promoted",
        Some(SourceStage::Demoting { .. }) => "is being demoted",
        Some(SourceStage::Released) => "is waiting for the promotion of its source",
    };
    SourceRefusal::WrongStage { stage: stage.to_owned() }
}

/// Checks that members may follow a primary with this history, which may rewind them. Returns its
/// timeline.
pub fn check_timeline(
    state: &ClusterState,
    source: &Source,
    lineage: &Lineage,
) -> Result<Epoch, SourceRefusal> {
    if let Some(problem) = lineage.problem() {
        return Err(SourceRefusal::Invalid { why: format!("timeline history: {problem}") });
    }
    let epoch = lineage.last().map(|last| last.epoch).unwrap_or_default();
    if epoch.0 >= u64::from(u32::MAX) {
        return Err(SourceRefusal::Invalid { why: format!("timeline {epoch} is out of range") });
    }
    let lowest = state.lowest_source_epoch();
    if epoch < lowest {
        return missing_wal(format!(
            "the source's primary is on timeline {epoch}, expected {lowest} or later"
        ));
    }
    if state.lineage.contradicts(lineage) || (epoch == state.epoch && *lineage != state.lineage) {
        return missing_wal(format!(
            "the history of the source's timeline {epoch} conflicts with the cluster's"
        ));
    }
    if let Some(CutoverPoint { at, .. }) = source.end
        && lineage.relation(at.epoch, at.lsn) != WalRelation::Prefix
        && !without(Mutant::TracksSourceBehindEnd)
    {
        return missing_wal(format!(
            "the source was promoted without the WAL up to {}",
            describe(at)
        ));
    }
    Ok(epoch)
}

/// Refuses if any report shows a primary in the source.
pub fn expect_no_primary(evidence: &SourceEvidence) -> Result<(), SourceRefusal> {
    match evidence.values().flat_map(SourceReport::primaries).next() {
        Some((address, _)) => Err(SourceRefusal::Writable { address: address.clone() }),
        None => Ok(()),
    }
}

/// Checks that the cluster may take over from its source.
pub fn check_promotion(
    state: &ClusterState,
    evidence: &SourceEvidence,
    forced: bool,
) -> Result<Cutover, SourceRefusal> {
    let source = state.followed_source().filter(|_| state.epoch > Epoch(0));
    let source = source.ok_or_else(|| wrong_stage(state))?;
    for report in evidence.values() {
        source.expect_round(report.round)?;
    }
    expect_no_primary(evidence)?;
    let end_of = |wal: &FollowerWal| match forced {
        true => DurableLsn { lsn: wal.flushed.max(wal.replayed.lsn), ..wal.replayed },
        false => wal.replayed,
    };
    let candidates = evidence.iter().filter_map(|(name, report)| {
        state.members.get(name).filter(|m| m.is_promotable() && !state.is_data_discarded(name))?;
        Some((name, report.own?))
    });
    let Some((member, wal)) = candidates.max_by_key(|(_, wal)| (end_of(wal), wal.is_shutdown))
    else {
        return missing_wal("no promotable member has reported the end of its WAL");
    };
    let end = match forced {
        true => CutoverPoint { at: end_of(&wal), is_shutdown: false },
        false => check_last_record(state, source, evidence, wal)?,
    };
    let end = source.end.filter(|own| own.at > end.at).unwrap_or(end);
    let timelines = evidence.values().flat_map(|report| {
        let servers = report.servers.values().map(|s| s.highest.max(s.end.epoch));
        servers.chain(report.own.map(|own| own.highest.max(own.replayed.epoch)))
    });
    let gap = if forced { FORCED_EPOCH_GAP } else { 0 };
    let base = match without(Mutant::SourceTimelineReused) {
        true => state.epoch,
        false => Epoch(timelines.fold(state.epoch, Epoch::max).0.saturating_add(gap)),
    };
    if base.0 >= u64::from(u32::MAX) {
        return Err(SourceRefusal::Invalid { why: format!("timeline {base} is out of range") });
    }
    Ok(Cutover { member: member.clone(), end, base })
}

/// Checks that `wal` ends with the last record of the demoted source.
fn check_last_record(
    state: &ClusterState,
    source: &Source,
    evidence: &SourceEvidence,
    wal: FollowerWal,
) -> Result<CutoverPoint, SourceRefusal> {
    let SourceStage::Fenced { hold, stated_end } = source.stage else {
        return Err(wrong_stage(state));
    };
    let at = wal.replayed;
    let servers = || evidence.values().flat_map(|report| &report.servers);
    let members = evidence.values().filter_map(|report| report.own);
    let received = members.map(|own| DurableLsn { lsn: own.flushed, ..own.replayed });
    let known =
        servers().map(|(_, server)| server.end).chain(received).chain(stated_end).chain(hold.after);
    if let Some(end) = known.max().filter(|end| *end > at) {
        return missing_wal(format!("no member has replayed the WAL up to {}", describe(end)));
    }
    if at.epoch != state.epoch || stated_end.is_some_and(|end| end.epoch != at.epoch) {
        return missing_wal(format!("the source's WAL does not end on timeline {}", state.epoch));
    }
    if stated_end.is_some() {
        return Ok(CutoverPoint { at, is_shutdown: false });
    }
    if !wal.is_shutdown {
        return missing_wal(format!(
            "the WAL up to {} does not end with a shutdown checkpoint",
            describe(at)
        ));
    }
    // Every restart writes such a record, and the members may have been cut off since.
    let is_new = hold.after.is_some_and(|after| after.epoch == at.epoch && after.lsn < at.lsn);
    // A server that does not answer may have become the primary after that checkpoint.
    let all_answer = source.config.addresses.iter().all(|a| servers().any(|(seen, _)| seen == a));
    let is_confirmed = all_answer
        && servers().any(|(address, server)| {
            source.primary.as_ref() == Some(address) && server.lineage.is_none() && server.end == at
        });
    if !is_new && !is_confirmed && !without(Mutant::OldShutdownCounts) {
        return missing_wal(format!(
            "the shutdown checkpoint at {} may not be the source's last record; start all its \
             servers as standbys",
            describe(at)
        ));
    }
    Ok(CutoverPoint { at, is_shutdown: true })
}

/// Returns why the first epoch after a cutover cannot be granted to `best`, if so.
pub fn candidate_problem(state: &ClusterState, best: &SealedState) -> Option<String> {
    let CutoverPoint { at, is_shutdown } = state.cutover_point()?;
    let own = DurableLsn { epoch: best.wal_epoch, lsn: best.lsn };
    if own < at && !without(Mutant::GrantBelowSourceEnd) {
        return Some(format!("it lacks the source's WAL up to {}", describe(at)));
    }
    (is_shutdown && own.epoch == at.epoch && own > at)
        .then(|| format!("the source has written WAL after its shutdown at {}", describe(at)))
}

/// Checks that the source may continue from the stopped primary. Returns the end of WAL that it needs.
pub fn check_release(
    state: &ClusterState,
    evidence: &[SealedState],
    replayed: Option<DurableLsn>,
) -> Result<DurableLsn, SourceRefusal> {
    let Some(SourceStage::Demoting { unconfirmed, .. }) = state.source_stage() else {
        return Err(wrong_stage(state));
    };
    let Some(tenure) =
        state.tenure.as_ref().filter(|t| t.stopped || without(Mutant::ReleaseWithoutStop))
    else {
        return missing_wal("the primary is not confirmed stopped");
    };
    let best = candidate::choose(state, evidence, None, GrantProof::Quorum)
        .or_else(|refusal| missing_wal(refusal.to_string()))?;
    let end = DurableLsn { epoch: best.wal_epoch, lsn: best.lsn };
    if unconfirmed && !evidence.iter().any(|sealed| sealed.member == tenure.member) {
        return missing_wal(format!("{} has not reported the end of its WAL", tenure.member));
    }
    if !unconfirmed
        && !replayed.is_some_and(|at| at.epoch == end.epoch && at >= end)
        && !without(Mutant::ReleaseBeforeReplay)
    {
        return missing_wal(format!("the source has not replayed the WAL up to {}", describe(end)));
    }
    Ok(end)
}

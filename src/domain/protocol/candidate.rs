//! Selection of the failover candidate: the read quorum, the ranking of candidates, and the reasons
//! to reject one.

use std::collections::BTreeSet;

use quorate_types::{Epoch, Lsn, MemberName, WallMillis};
use serde::{Deserialize, Serialize};

use crate::mutant::{self, Mutant};
use crate::protocol::sync_config::{self, UncoveredConfig};
use crate::rule::Rule;
use crate::state::observation::SealedState;
use crate::state::operation::requested_primary;
use crate::state::{CloseReason, ClusterState, Operation, OperationKind, SynchronousMode, Tenure};

/// Reason why no member, or not the proposed one, can become the next primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum CandidateRefusal {
    /// Too few members have reported their final LSN to form a read quorum for every synchronous
    /// configuration in force, so they may lack acknowledged commits.
    #[error("acknowledged commits could be lost: {}", describe_uncovered(uncovered))]
    NotCovered { uncovered: Vec<UncoveredConfig> },
    #[error("no eligible standby has stopped streaming for the failover to timeline {epoch}")]
    NoCandidate { epoch: Epoch },
    /// Another failover candidate ranks higher than the one proposed for promotion.
    #[error("{better} has more WAL than {member} and must be promoted instead")]
    NotTheBest {
        /// The member that was proposed for promotion.
        member: MemberName,
        better: MemberName,
    },
    /// In asynchronous mode, the best candidate lags by more than `max_lag_bytes`.
    #[error("{why}")]
    TooFarBehind {
        /// Explanation of how far the best failover candidate lags, including the LSNs.
        why: String,
    },
    /// After a control plane recovery, not all promotable members have stopped streaming and
    /// reported their final LSN.
    #[error(
        "the control plane was recovered from a state that may be stale, so all promotable \
         members must stop streaming and report their final LSN to rule out losing acknowledged \
         commits; missing: {}",
        MemberName::list(missing)
    )]
    Unverified {
        /// Promotable members that have not yet stopped streaming and reported their final LSN for
        /// the failover.
        missing: Vec<MemberName>,
    },
    /// The read quorum needs a member that has restarted, and nothing shows that it was not reverted.
    #[error(
        "acknowledged commits could be lost: {member} has restarted, and only {} can show that its \
         data is not from an earlier snapshot",
        MemberName::list(missing)
    )]
    MayBeReverted { member: MemberName, missing: Vec<MemberName> },
    /// The members' final WAL reports that justify the failover are invalid: for example, they name
    /// a member twice, an unknown member, or one that has not stopped streaming for this epoch.
    #[error("the WAL report of {member} cannot be used for the failover: {why}")]
    BadEvidence { member: MemberName, why: String },
}

fn describe_uncovered(uncovered: &[UncoveredConfig]) -> String {
    let each = uncovered.iter().map(|u| match u.need {
        Some(need) => format!(
            "{} requires the final LSN from {need} of its standbys and has it from {}; missing: \
             {}",
            u.config,
            u.have,
            MemberName::list(&u.missing)
        ),
        None => format!("{} requires the former primary of timeline {}", u.config, u.config.epoch),
    });
    each.collect::<Vec<_>>().join("; ")
}

impl CandidateRefusal {
    pub fn rule(&self) -> Rule {
        match self {
            CandidateRefusal::NotCovered { .. } | CandidateRefusal::MayBeReverted { .. } => {
                rule!("takeover.read-quorum")
            }
            CandidateRefusal::NoCandidate { .. } => rule!("takeover.candidate"),
            CandidateRefusal::NotTheBest { .. } => rule!("takeover.best-candidate"),
            CandidateRefusal::TooFarBehind { .. } => rule!("takeover.max-lag"),
            CandidateRefusal::Unverified { .. } => rule!("recovery.all-sealed"),
            CandidateRefusal::BadEvidence { .. } => rule!("takeover.evidence"),
        }
    }
}

/// Checks that every member's final WAL report in a failover's `evidence` is valid for the next
/// epoch of `state`.
fn check_evidence(state: &ClusterState, evidence: &[SealedState]) -> Result<(), CandidateRefusal> {
    for (i, sealed) in evidence.iter().enumerate() {
        let bad = |reason: &str| {
            Err(CandidateRefusal::BadEvidence {
                member: sealed.member.clone(),
                why: reason.to_owned(),
            })
        };
        match state.members.get(&sealed.member) {
            None => return bad("it is not a member"),
            Some(m) if !m.is_promotable() => {
                return bad("it is tagged nofailover or is a delayed standby");
            }
            Some(_) => {}
        }
        if evidence[..i].iter().any(|other| other.member == sealed.member) {
            return bad("it is listed twice");
        }
        if let Some(reason) = evidence_problem(state, sealed) {
            return bad(reason);
        }
    }
    Ok(())
}

/// Returns the reason, if any, why the final WAL position that a member reported for a failover is
/// invalid for the next epoch.
pub fn evidence_problem(state: &ClusterState, sealed: &SealedState) -> Option<&'static str> {
    // By its timeline history, data from before an upgrade looks like a prefix of the new data.
    let is_current = match sealed.system_id {
        Some(_) => sealed.system_id == state.system_id || state.restore_reverts_upgrade(sealed),
        None => state.upgrade.is_none(),
    };
    // Before any upgrade, controllers of older versions must reach the same result.
    let applies = state.upgrade.is_some() || state.upgrade_check.is_some();
    if applies && !is_current && !mutant::without(Mutant::OldDataCounts) {
        return Some("its data has another system identifier than the cluster");
    }
    if sealed.promised < state.epoch.next() && !mutant::without(Mutant::OldSealCounts) {
        return Some("it has not stopped streaming for this failover");
    }
    // WAL of an epoch that was never granted is illegitimate and must not affect the choice.
    if sealed.held > state.epoch || sealed.wal_epoch > state.epoch {
        return Some("it reports a timeline that the control plane never assigned");
    }
    // Only the holder of an epoch can have WAL from its unrecorded promotion. That holder may since
    // have accepted a later epoch without being promoted in it. A rewind or a re-clone resets the
    // held epoch.
    let recorded = state.lineage.0.iter().any(|e| e.epoch == sealed.wal_epoch);
    // A restore can bring back discarded WAL, from epochs that are no longer in the lineage.
    let restored = state.pending_restore().is_some_and(|(_, member)| *member == sealed.member);
    // A lost source may have failed over just before.
    let is_source = state.cutover_point().is_some_and(|end| end.at.epoch == sealed.wal_epoch);
    // An unverified state may lack the record of the promotion.
    let known = recorded || is_source || restored || state.verify.is_some();
    if !known && sealed.held < sealed.wal_epoch {
        return Some("it has WAL from a timeline whose promotion was never recorded");
    }
    if state.lineage.contradicts(&sealed.lineage) {
        return Some("its timeline history conflicts with the cluster's");
    }
    None
}

/// Whether failover candidate `a` ranks above `b`: first by WAL (epoch, LSN), then by free disk
/// space, the preferred candidate, priority and name.
fn ranks_above(
    state: &ClusterState,
    a: &SealedState,
    b: &SealedState,
    preferred: Option<&MemberName>,
) -> bool {
    let rank = |s: &SealedState| {
        let priority = state.members.get(&s.member).map_or(0, |m| m.priority);
        (s.wal_end(), !s.no_room, preferred == Some(&s.member), priority)
    };
    rank(a) > rank(b) || (rank(a) == rank(b) && a.member < b.member)
}

/// Whether PostgreSQL crashed more than `crash_failovers_max` times within the crash window. `now`
/// is wall-clock time. A crash that a wrong clock dated in the future does not count.
pub fn crash_limit_exceeded(state: &ClusterState, now: WallMillis) -> bool {
    let window = state.spec.crash_window_ms;
    let recent = |at: &&WallMillis| now.0.checked_sub(at.0).is_some_and(|age| age < window);
    let crashes = state.crashes.iter().filter(recent).count();
    crashes > state.spec.crash_failovers_max as usize
}

/// Returns the member to prefer among candidates with equal WAL: the operator's target or, past the
/// crash limit, the crashed member itself, so that a recurring crash does not spread through the
/// cluster.
pub fn preferred_candidate(state: &ClusterState, now: WallMillis) -> Option<MemberName> {
    if let Some(op) = state.operation.as_ref().filter(|op| selects_primary(op)) {
        return requested_primary(op);
    }
    let tenure = state.tenure.as_ref()?;
    let crashed = tenure.closed.as_ref().is_some_and(|c| c.reason == CloseReason::Crashed);
    (crashed && crash_limit_exceeded(state, now)).then(|| tenure.member.clone())
}

/// Whether the running operation determines the next primary. Such an operation overrides the limit
/// on failovers after crashes.
pub fn selects_primary(operation: &Operation) -> bool {
    !matches!(operation.kind, OperationKind::RollingRestart { target: None, .. })
}

/// Returns the members of a failover's `evidence` as they count toward the read quorum. The member
/// that was last chosen as primary counts as that epoch's primary, and so as having all its
/// commits, even if it never learned of the choice. This is safe: it was the best member of a read
/// quorum then, it has accepted no older WAL since, there is no later epoch to be rewound to, and
/// no other member could write in that epoch.
fn with_grantee_as_holder(state: &ClusterState, evidence: &[SealedState]) -> Vec<SealedState> {
    // An epoch that was raised after a recovery has no holder.
    let is_grant =
        |t: &&Tenure| t.closed.as_ref().is_some_and(|c| c.reason != CloseReason::Recovered);
    let granted = state.tenure.as_ref().filter(is_grant);
    let mut counted = evidence.to_vec();
    for sealed in &mut counted {
        if let Some(tenure) = granted.filter(|t| t.member == sealed.member)
            && !mutant::without(Mutant::GranteeIsNoHolder)
        {
            sealed.held = sealed.held.max(tenure.epoch);
        }
    }
    counted
}

/// The justification for choosing a new primary, with respect to the risk of losing acknowledged
/// commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantProof {
    /// Enough members have reported their final LSN to form a read quorum, so the new primary
    /// cannot lack an acknowledged commit.
    Quorum,
    /// So many standbys have stopped streaming that no further commit can be acknowledged, even if
    /// the old primary still runs. This is stronger than a read quorum.
    Fenced,
    /// The failover may lose up to `max_lag_bytes` of WAL before this LSN, the old primary's last
    /// known one.
    WithinLagOf(Lsn),
    /// The operator accepted data loss for this failover.
    Waived,
}

/// Returns the synchronous configurations in force whose acknowledged commits the failover's
/// participants (`evidence`) may lack, because they form no read quorum.
pub fn uncovered(state: &ClusterState, evidence: &[SealedState]) -> Vec<UncoveredConfig> {
    let counted = with_grantee_as_holder(state, evidence);
    sync_config::uncovered(&state.syncs, &counted.iter().collect::<Vec<_>>())
}

/// Whether a new primary may be chosen before the old primary's lease expires. The cluster must
/// have early failover enabled. A possibly stale state after a control plane recovery rules it out,
/// because it may lack a synchronous configuration. So does a restore, which goes back before the
/// commits that those configurations protect.
pub fn allows_early_failover(state: &ClusterState) -> bool {
    state.spec.early_takeover && state.verify.is_none() && state.pending_restore().is_none()
}

/// Chooses the next primary among the sealed members. Every member that counts in the quorum is a
/// candidate.
///
/// If the operator accepts data loss, the preferred member is chosen even if another has more WAL.
pub fn choose<'a>(
    state: &ClusterState,
    evidence: &'a [SealedState],
    preferred: Option<&MemberName>,
    proof: GrantProof,
) -> Result<&'a SealedState, CandidateRefusal> {
    check_evidence(state, evidence)?;
    if proof == GrantProof::Waived
        && let Some(target) = evidence.iter().find(|s| preferred == Some(&s.member))
    {
        return Ok(target);
    }
    let mut best: Option<&SealedState> = None;
    for sealed in evidence {
        if best.is_none_or(|b| ranks_above(state, sealed, b, preferred)) {
            best = Some(sealed);
        }
    }
    let none = CandidateRefusal::NoCandidate { epoch: state.epoch.next() };
    if proof == GrantProof::Waived {
        return best.ok_or(none);
    }
    if let Some(best) = best
        && let Some(why) = super::source::candidate_problem(state, best)
    {
        return Err(CandidateRefusal::BadEvidence { member: best.member.clone(), why });
    }
    let sealed_members: BTreeSet<&MemberName> = evidence.iter().map(|s| &s.member).collect();
    let missing = missing_from_evidence(state, &sealed_members);
    if !missing.is_empty() {
        return Err(CandidateRefusal::Unverified { missing });
    }
    let uncovered = match proof {
        GrantProof::Fenced => {
            sync_config::still_able_to_commit(&state.syncs, &evidence.iter().collect::<Vec<_>>())
        }
        _ => uncovered(state, evidence),
    };
    if uncovered.is_empty() || mutant::without(Mutant::NoReadQuorum) {
        return best.ok_or(none);
    }
    match (proof, best) {
        (GrantProof::WithinLagOf(end), Some(best)) => {
            check_lag(state, &uncovered, best, end)?;
            Ok(best)
        }
        _ => Err(CandidateRefusal::NotCovered { uncovered }),
    }
}

/// Checks that the WAL that `best` may lack is within `max_lag_bytes`. The limit never substitutes
/// for a synchronous configuration, and LSNs are compared only within the last epoch that wrote
/// WAL.
fn check_lag(
    state: &ClusterState,
    uncovered: &[UncoveredConfig],
    best: &SealedState,
    end: Lsn,
) -> Result<(), CandidateRefusal> {
    let asynchronous = uncovered.iter().all(|u| u.config.w == 0);
    let max = state.spec.max_lag_bytes.filter(|_| {
        state.spec.synchronous == SynchronousMode::Async
            && asynchronous
            && state.lineage.last().is_some_and(|last| last.epoch == best.wal_epoch)
    });
    let Some(max) = max else {
        return Err(CandidateRefusal::NotCovered { uncovered: uncovered.to_vec() });
    };
    // Also use the LSN committed through Raft, which survives a change of the Raft leader.
    let end = match state.primary_end {
        Some((epoch, committed)) if epoch == best.wal_epoch => end.max(committed),
        _ => end,
    };
    let lag = end.0.saturating_sub(best.lsn.0);
    if lag <= max {
        return Ok(());
    }
    let (member, lsn) = (&best.member, best.lsn);
    Err(CandidateRefusal::TooFarBehind {
        why: format!(
            "{member} is at LSN {lsn} and the primary was at {end}: {lag} bytes of WAL would be \
             lost, but max_lag_bytes is {max}"
        ),
    })
}

/// Returns the promotable members that a failover needs but that are missing from its `evidence`.
/// Empty unless the cluster state is unverified after a control plane recovery, when all of them
/// are required.
pub(crate) fn missing_from_evidence(
    state: &ClusterState,
    evidence: &BTreeSet<&MemberName>,
) -> Vec<MemberName> {
    if state.verify.is_none() {
        return Vec::new();
    }
    let may_lead = state.members.iter().filter(|(_, m)| m.is_promotable());
    may_lead.map(|(name, _)| name).filter(|m| !evidence.contains(*m)).cloned().collect()
}

#[cfg(test)]
mod tests;

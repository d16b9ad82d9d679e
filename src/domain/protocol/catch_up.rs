//! Catch-up during a failover: a standby fetches the WAL that only a worse candidate has.
//!
//! The member with the most WAL may be unable to become primary, and its last records may be
//! acknowledged commits. The leader then tells a healthy standby to stream them from it and to seal
//! again. The new primary is then chosen as usual, from the new LSNs.
//!
//! The source is sealed too, so its WAL of earlier epochs is final and it acknowledges nothing to
//! the old primary. The WAL of the standby is a prefix of the source's and only grows: an LSN
//! reported before the catch-up understates what the standby has, and stays safe to use.

use quorate_types::{Epoch, MemberName};
use serde::{Deserialize, Serialize};

use crate::member::desired::StandbyDuty;
use crate::member::restore::SUPERSEDED;
use crate::mutant::{self, Mutant};
use crate::protocol::candidate::{CandidateRefusal, evidence_problem};
use crate::protocol::lineage::WalRelation;
use crate::state::ClusterState;
use crate::state::command::{CommandReply, Rejection};
use crate::state::observation::SealedState;

/// An order, during a failover, for a standby to fetch the WAL that it lacks from another member
/// that has also stopped streaming.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatchUp {
    /// The epoch of the deposed primary whose failover ordered the catch-up. The order is invalid
    /// in any other epoch.
    pub epoch: Epoch,
    /// The standby that must fetch the WAL that it lacks.
    pub member: MemberName,
    /// The member to fetch the missing WAL from during the failover, with its final WAL position.
    pub source: SealedState,
}

/// Whether `behind` can extend its WAL to that of `source` without discarding anything.
pub fn is_possible(state: &ClusterState, behind: &SealedState, source: &SealedState) -> bool {
    // WAL of an unrecorded promotion would disqualify the standby that received it.
    let recorded = state.lineage.0.iter().any(|entry| entry.epoch == source.wal_epoch);
    let relation = source.lineage.relation_of(&behind.lineage, behind.wal_epoch, behind.lsn);
    recorded
        && state.verify.is_none()
        && behind.wal_end() < source.wal_end()
        && (relation == WalRelation::Prefix || mutant::without(Mutant::CatchUpDiverged))
}

/// Returns the current failover's order for a standby to fetch missing WAL, if any.
pub fn current(state: &ClusterState) -> Option<&CatchUp> {
    let closed = state.tenure.as_ref().is_some_and(|tenure| tenure.closed.is_some());
    state.catch_up.as_ref().filter(|order| closed && order.epoch == state.epoch)
}

/// Returns the streaming instructions for the member `own`, if the failover ordered it to fetch WAL
/// from another member and it still lacks some.
pub fn duty(state: &ClusterState, own: &SealedState) -> Option<StandbyDuty> {
    let source = &current(state).filter(|order| order.member == own.member)?.source;
    if own.promised != state.epoch.next() || !is_possible(state, own, source) {
        return None;
    }
    Some(StandbyDuty {
        epoch: source.wal_epoch,
        primary: source.member.clone(),
        address: state.members.get(&source.member)?.address.clone(),
        lineage: source.lineage.clone(),
        active: false,
        counted: false,
        private: state.current_sync().is_some_and(|config| config.private),
        others: state.members.keys().filter(|name| **name != own.member).cloned().collect(),
        upstream: None,
        clone_sources: Vec::new(),
        delay_ms: 0,
        restart: None,
        reinitialize: None,
        expendable: false,
        external: false,
        last_replaced_epoch: Epoch(0),
        unwitnessed_epochs: Vec::new(),
    })
}

/// Records in the cluster state an order for a standby to fetch missing WAL. The caller has checked
/// that the order belongs to the current failover.
pub(crate) fn apply(state: &mut ClusterState, order: &CatchUp) -> Result<CommandReply, Rejection> {
    let own_source =
        (order.member == order.source.member).then_some("it cannot fetch WAL from itself");
    let superseded = state.is_superseded(&order.source).then_some(SUPERSEDED);
    if let Some(reason) =
        own_source.or(superseded).or_else(|| evidence_problem(state, &order.source))
    {
        let (member, reason) = (order.source.member.clone(), reason.to_owned());
        return Err(Rejection::Candidate(CandidateRefusal::BadEvidence { member, why: reason }));
    }
    if state.catch_up.as_ref() == Some(order) {
        return Ok(CommandReply::Nothing);
    }
    state.catch_up = Some(order.clone());
    Ok(CommandReply::Applied { operation: None })
}

//! Rules that apply after a control plane recovery, until the cluster's state is proven to be the
//! latest. See `quorate_domain::state::recovery`.

use std::collections::BTreeMap;

use quorate_types::{Epoch, GuardId, MemberName, WallMillis};

use super::{APPLIED, expect_closed, expect_epoch, expect_member, phase_name, record_event};
use crate::state::command::{CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::recovery::RECOVERY_EPOCH_GAP;
use crate::state::{CloseReason, ClusterPhase, ClusterState, EpochClosure, Tenure, TenureStage};

/// Rejects commands that need the latest cluster state while the state is unverified after a
/// control plane recovery.
pub(super) fn expect_verified(state: &ClusterState) -> Result<(), Rejection> {
    match &state.verify {
        Some(_) => {
            Err(Rejection::Unverified { missing: state.members_to_verify().cloned().collect() })
        }
        None => Ok(()),
    }
}

/// After a control plane recovery, rejects granting an epoch until the cluster's epoch has been
/// raised above every epoch known to a member.
pub(super) fn expect_raised(state: &ClusterState) -> Result<(), Rejection> {
    match &state.verify {
        Some(verify) if !verify.raised => expect_verified(state),
        _ => Ok(()),
    }
}

/// After a control plane recovery, raises the cluster's epoch above every epoch known to a member.
/// If the cluster has no data yet, ends the verification of the recovered state instead.
pub(super) fn raise_epoch(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    member_epochs: &BTreeMap<MemberName, Epoch>,
    accept_missing: Option<u64>,
) -> Result<CommandReply, Rejection> {
    let Some(verify) = &state.verify else {
        return Err(Rejection::WrongPhase { phase: phase_name(&state.phase) });
    };
    for member in member_epochs.keys() {
        expect_member(state, member)?;
    }
    let missing: Vec<MemberName> =
        state.members_to_verify().filter(|m| !member_epochs.contains_key(*m)).cloned().collect();
    let accepted = match (&state.operation, accept_missing) {
        (_, None) => false,
        (Some(op), Some(id)) if op.id == id && op.accepts_loss() => true,
        (_, Some(id)) => return Err(Rejection::NoSuchOperation { id }),
    };
    if !missing.is_empty() && !accepted {
        return Err(Rejection::Unverified { missing });
    }
    if !verify.complete && !accepted {
        return Err(Rejection::MembersUnconfirmed);
    }
    let highest = member_epochs.values().copied().max().unwrap_or_default();
    if state.phase != ClusterPhase::Running {
        expect_epoch(state, epoch)?;
        if state.predates_data(highest) {
            return Err(Rejection::Outlived { known: highest });
        }
        state.verify = None;
        return Ok(APPLIED);
    }
    let old = expect_closed(state, epoch)?.clone();
    // Skip extra epochs. An unreachable member may have been granted epochs that no other member
    // knows. So may a member that lost its own record: it responds but cannot report them.
    let to = Epoch(epoch.max(highest).0.saturating_add(1).saturating_add(RECOVERY_EPOCH_GAP));
    if to.0 >= u64::from(u32::MAX) {
        return Err(Rejection::BadSpec { why: "timeline IDs are exhausted".to_owned() });
    }
    if let Some(verify) = &mut state.verify {
        verify.raised = true;
        verify.complete = true;
        verify.lost.extend(missing.iter().cloned());
        if !old.failsafe_rule.is_all_peers() {
            verify.unreachable.extend(missing.iter().cloned());
        }
    }
    state.epoch = to;
    // This epoch was never granted: no guard has the all-zero ID.
    state.tenure = Some(Tenure {
        epoch: to,
        member: old.member,
        guard: GuardId::from_bytes([0; 16]),
        stage: TenureStage::Promoted,
        closed: Some(EpochClosure { reason: CloseReason::Recovered, at }),
        stopped: false,
        failsafe: old.failsafe,
        failsafe_rule: old.failsafe_rule,
        peers: old.peers,
        waived: false,
    });
    let unreachable =
        state.members.keys().filter(|m| !member_epochs.contains_key(*m)).cloned().collect();
    record_event(
        state,
        at,
        EventKind::EpochRaised { from: epoch, known: highest, unheard: unreachable },
    );
    Ok(APPLIED)
}

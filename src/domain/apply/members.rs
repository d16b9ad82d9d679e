//! Applies the removal of members and the readmission of removed member names.

use quorate_types::{Epoch, MemberName, WallMillis};

use super::operation::expect_no_job;
use super::{APPLIED, bounded, expect_no_operation, expect_not_paused, expect_open, record_event};
use crate::mutant::{Mutant, without};
use crate::state::command::{CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::membership::{
    MemberTombstone, MembershipChange, MembershipRefusal, PendingRemoval, REMOVED_MAX,
};
use crate::state::{ClusterState, SynchronousMode, Tenure, TenureStage};

pub(super) fn change(
    state: &mut ClusterState,
    at: WallMillis,
    change: &MembershipChange,
) -> Result<CommandReply, Rejection> {
    match change {
        MembershipChange::BeginRemoval { expect_epoch, member, by } => {
            begin_removal(state, at, *expect_epoch, member, by)
        }
        MembershipChange::AbandonRemoval { member, why: reason } => {
            abandon_removal(state, at, member, reason)
        }
        MembershipChange::FinishRemoval { expect_epoch, member } => {
            finish_removal(state, at, *expect_epoch, member)
        }
        MembershipChange::Permit { member, by } => permit_rejoin(state, at, member, by),
    }
}

/// Rejects the registration of a member whose name was removed from the cluster.
pub(super) fn expect_not_removed(
    state: &ClusterState,
    member: &MemberName,
) -> Result<(), Rejection> {
    match state.removed.contains_key(member) {
        true => Err(MembershipRefusal::Removed { member: member.clone() }.into()),
        false => Ok(()),
    }
}

/// Cancels the pending removal of a member that was chosen as primary.
pub(super) fn cancel_removal_of_grantee(
    state: &mut ClusterState,
    at: WallMillis,
    member: &MemberName,
) {
    if state.leaving.remove(member).is_some() {
        // Replicated text that must never change; see `stored_text`.
        let reason = "it became primary".to_owned();
        record_event(
            state,
            at,
            EventKind::MemberRemovalAbandoned { member: member.clone(), why: reason },
        );
    }
}

fn begin_removal(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    member: &MemberName,
    by: &str,
) -> Result<CommandReply, Rejection> {
    expect_no_job(state, member)?;
    expect_not_paused(state)?;
    expect_no_operation(state)?;
    // After a recovery, every member must report and have its data compared before any may be
    // removed.
    super::verify::expect_verified(state)?;
    if state.leaving.contains_key(member) {
        return Err(MembershipRefusal::LeavingAlready { member: member.clone() }.into());
    }
    expect_removable(state, epoch, member)?;
    super::failsafe::expect_peer_left(state, member, state.leaving.keys())?;
    let by = bounded(by);
    state.leaving.insert(member.clone(), PendingRemoval { by: by.clone(), at });
    record_event(state, at, EventKind::MemberRemovalStarted { member: member.clone(), by });
    Ok(APPLIED)
}

fn abandon_removal(
    state: &mut ClusterState,
    at: WallMillis,
    member: &MemberName,
    reason: &str,
) -> Result<CommandReply, Rejection> {
    if state.leaving.remove(member).is_none() {
        return Err(MembershipRefusal::NotLeaving { member: member.clone() }.into());
    }
    let reason = bounded(reason);
    record_event(
        state,
        at,
        EventKind::MemberRemovalAbandoned { member: member.clone(), why: reason },
    );
    Ok(APPLIED)
}

fn finish_removal(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    member: &MemberName,
) -> Result<CommandReply, Rejection> {
    expect_no_job(state, member)?;
    expect_no_operation(state)?;
    super::verify::expect_verified(state)?;
    let Some(leaving) = state.leaving.get(member).cloned() else {
        return Err(MembershipRefusal::NotLeaving { member: member.clone() }.into());
    };
    expect_removable(state, epoch, member)?;
    // A new epoch may have started since the removal began.
    super::failsafe::expect_peer_left(state, member, [])?;
    let counts = state.syncs.iter().any(|c| c.members.contains(member));
    if counts && !without(Mutant::CountingMemberLeaves) {
        return Err(MembershipRefusal::StillCounts { member: member.clone() }.into());
    }
    state.leaving.remove(member);
    state.alarms.remove(member);
    state.noticed.remove(member);
    state.zones.remove(member);
    state.release_kept_back(member);
    let Some(old) = state.members.remove(member) else { return Ok(CommandReply::Nothing) };
    let by = leaving.by;
    let removed = MemberTombstone { node: old.node, address: old.address, by: by.clone(), at };
    state.removed.insert(member.clone(), removed);
    super::failsafe::remove_peer(state, member);
    while state.removed.len() > REMOVED_MAX {
        let oldest = state.removed.iter().min_by_key(|(_, r)| r.at).map(|(name, _)| name.clone());
        let Some(oldest) = oldest else { break };
        state.removed.remove(&oldest);
    }
    record_event(state, at, EventKind::MemberRemoved { member: member.clone(), by });
    Ok(APPLIED)
}

fn permit_rejoin(
    state: &mut ClusterState,
    at: WallMillis,
    member: &MemberName,
    by: &str,
) -> Result<CommandReply, Rejection> {
    if state.leaving.contains_key(member) {
        // Replicated text that must never change; see `stored_text`.
        return abandon_removal(state, at, member, &format!("{by} wants it to stay"));
    }
    let refusal = |refusal: MembershipRefusal| Err(refusal.into());
    if state.members.contains_key(member) {
        return refusal(MembershipRefusal::MemberAlready { member: member.clone() });
    }
    if state.removed.remove(member).is_none() {
        return refusal(MembershipRefusal::NothingToPermit { member: member.clone() });
    }
    let by = bounded(by);
    record_event(state, at, EventKind::MemberPermitted { member: member.clone(), by });
    Ok(APPLIED)
}

/// Checks that a member can be removed: a primary is open for writes, the member is neither the
/// primary nor the last member, and enough standbys remain to acknowledge commits.
fn expect_removable(
    state: &ClusterState,
    epoch: Epoch,
    member: &MemberName,
) -> Result<(), Rejection> {
    if state.members.len() < 2 {
        return Err(MembershipRefusal::Last { member: member.clone() }.into());
    }
    let active = |t: &&Tenure| matches!(t.stage, TenureStage::Active { .. });
    let Some(tenure) = state.open_tenure().filter(active) else {
        return Err(MembershipRefusal::NotActive.into());
    };
    expect_open(state, epoch)?;
    if tenure.member == *member {
        return Err(MembershipRefusal::Primary { member: member.clone() }.into());
    }
    crate::protocol::zones::check_removal(state, member, &tenure.member)?;
    let min_quorum = match state.spec.synchronous {
        SynchronousMode::Async => 0,
        SynchronousMode::Quorum | SynchronousMode::Priority => state.spec.write_quorum_min,
    };
    let can_acknowledge = |name: &&MemberName| {
        *name != member && **name != tenure.member && state.may_acknowledge(name, &tenure.member)
    };
    let remaining = state.members.keys().filter(can_acknowledge).count();
    let remaining = u32::try_from(remaining).unwrap_or(u32::MAX);
    // Removing a member that could not acknowledge commits does not reduce the quorum.
    let could_acknowledge =
        state.members.get(member).is_some_and(|m| m.may_acknowledge(&tenure.member))
            && state.zone_may_acknowledge(member, &tenure.member);
    if could_acknowledge && remaining < min_quorum {
        return Err(MembershipRefusal::WriteQuorum {
            member: member.clone(),
            left: remaining,
            floor: min_quorum,
        }
        .into());
    }
    Ok(())
}

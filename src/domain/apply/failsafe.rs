//! Preconditions that failsafe mode adds to failovers and member removals.

use std::collections::BTreeSet;

use quorate_types::MemberName;

use crate::protocol::failsafe::{
    FailsafeRule, is_lapsed, leaves_no_peer, possible_witnesses, sealed_promises,
};
use crate::state::command::{Grant, GrantBasis, Rejection};
use crate::state::membership::MembershipRefusal;
use crate::state::{ClusterState, Tenure};

/// Checks that the other members' failsafe promises, which let the old primary run without
/// controllers, have lapsed. Lease expiry alone is not enough: those promises may have extended the
/// lease. An old primary that can acknowledge no commits may also keep answering queries because of
/// them.
pub(super) fn expect_lapsed(
    state: &ClusterState,
    tenure: &Tenure,
    grant: &Grant,
) -> Result<(), Rejection> {
    match grant.basis {
        GrantBasis::Expired { .. } | GrantBasis::Sealed
            if !is_lapsed(state, tenure, &sealed_promises(&grant.evidence, &grant.witnesses)) =>
        {
            let peers = possible_witnesses(state, tenure).into_iter().collect();
            Err(Rejection::FailsafePeers { epoch: tenure.epoch, peers })
        }
        GrantBasis::Expired { .. } | GrantBasis::Sealed | GrantBasis::Stopped => Ok(()),
    }
}

/// Records the operator's statement that the primary of the closed epoch is down. It replaces the
/// failsafe witnesses until the next grant, and outlasts the failover operation so that a restore
/// can rely on it too.
pub(super) fn waive_witnesses(state: &mut ClusterState) {
    if let Some(tenure) = state.tenure.as_mut().filter(|t| t.failsafe && t.closed.is_some()) {
        tenure.failsafe_rule = FailsafeRule::Waived;
    }
}

/// Checks that a member removal leaves a peer that can confirm that the primary no longer runs in
/// failsafe mode. Otherwise no failover would be possible after a permanent loss of the primary,
/// because members that join later are not peers.
pub(super) fn expect_peer_left<'a>(
    state: &'a ClusterState,
    member: &'a MemberName,
    leaving: impl IntoIterator<Item = &'a MemberName>,
) -> Result<(), Rejection> {
    let Some(tenure) = state.open_tenure() else { return Ok(()) };
    let gone = leaving.into_iter().chain([member]).collect();
    if tenure.peers.contains(member) && leaves_no_peer(tenure, &gone) {
        let (member, holder) = (member.clone(), tenure.member.clone());
        return Err(MembershipRefusal::LastPeer { member, holder, epoch: tenure.epoch }.into());
    }
    Ok(())
}

/// Removes a former member from the failsafe peers, whose promises keep a primary running without
/// controllers. Its promise is no longer required, and it can no longer show that the promises have
/// lapsed. Shrinking the set is safe: a primary that acts on an older state asks a superset of the
/// remaining peers.
pub(super) fn remove_peer(state: &mut ClusterState, member: &MemberName) {
    if let Some(tenure) = &mut state.tenure {
        tenure.peers.remove(member);
    }
}

/// Returns the members that must all promise not to fail over before the primary `holder` may run
/// without controllers. The set applies until the next epoch is granted.
pub(super) fn peers(state: &ClusterState, holder: &MemberName) -> BTreeSet<MemberName> {
    state.members.keys().filter(|m| *m != holder).cloned().collect()
}

//! The failsafe quorum: whose promises extend a lease, and which witnesses show that no such set of
//! promises is left. `docs/design/leases.md` has the proof.

use std::collections::BTreeSet;

use quorate_types::{BootTime, MemberName};
use serde::{Deserialize, Serialize};

use crate::mutant::{Mutant, without};
use crate::protocol::sync_config::SyncConfig;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::Observations;
use crate::state::{CloseReason, ClusterSpec, ClusterState, SynchronousMode, Tenure, TenureStage};

/// Whose promises extend the lease of an epoch with failsafe.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailsafeRule {
    /// Those of all peers.
    #[default]
    AllPeers,
    /// Those of W of the N synchronous standbys, or of all peers while W is 0. Needs
    /// `FeatureLevel::THIRD`.
    SyncQuorum,
    /// The epoch is closed, and the operator has stated that its primary is down, so a grant needs
    /// no witness. Needs `FeatureLevel::THIRD`.
    Waived,
}

impl FailsafeRule {
    /// Returns the rule of an epoch that is granted with this configuration.
    pub fn for_grant(spec: &ClusterSpec, level: FeatureLevel) -> Self {
        // An automatic asynchronous failover needs a peer as its witness, and only `AllPeers` keeps
        // the last peer from being removed.
        let needs_peer = spec.synchronous == SynchronousMode::Async && spec.max_lag_bytes.is_some();
        match spec.failsafe && level >= FeatureLevel::THIRD && !needs_peer {
            true => Self::SyncQuorum,
            false => Self::AllPeers,
        }
    }

    pub fn is_all_peers(&self) -> bool {
        *self == Self::AllPeers
    }
}

/// The members that a primary asks in one failsafe round, and how many of them must promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PromiseQuorum<'a> {
    pub members: &'a BTreeSet<MemberName>,
    pub needed: usize,
}

impl<'a> PromiseQuorum<'a> {
    /// Returns the quorum of a round that the holder of `tenure` begins in `state`, which may be
    /// stale. `None` if there is nobody to ask.
    ///
    /// It uses the newest synchronous configuration, because the leader may already have dropped
    /// the others. The newest is dropped only after the holder has confirmed a later one.
    pub fn for_round(state: &'a ClusterState, tenure: &'a Tenure) -> Option<Self> {
        let config = match without(Mutant::OldestSyncPromises) {
            true => state.syncs.first(),
            false => state.current_sync(),
        };
        Some(Self::under(tenure, config)).filter(|quorum| quorum.needed > 0)
    }

    fn under(tenure: &'a Tenure, config: Option<&'a SyncConfig>) -> Self {
        match config.filter(|c| tenure.failsafe_rule == FailsafeRule::SyncQuorum && c.w > 0) {
            Some(config) => Self { members: &config.members, needed: config.w as usize },
            None => Self { members: &tenure.peers, needed: tenure.peers.len() },
        }
    }

    /// Whether too few members are left for a round besides the witnesses. An empty set of peers is
    /// never blocked, because a holder with a stale state still asks the removed ones.
    fn is_blocked(&self, is_witness: impl Fn(&MemberName) -> bool) -> bool {
        let left = self.members.iter().filter(|m| !is_witness(m)).count();
        left < self.needed || (left < self.members.len() && without(Mutant::OneWitnessSuffices))
    }
}

/// Whether the witnesses intersect every set of members that can extend the lease under
/// [`FailsafeRule::SyncQuorum`].
pub(super) fn blocks_every_round(
    state: &ClusterState,
    tenure: &Tenure,
    is_witness: impl Fn(&MemberName) -> bool,
) -> bool {
    // Only an active primary asks for promises.
    if is_witness(&tenure.member) || !matches!(tenure.stage, TenureStage::Active { .. }) {
        return true;
    }
    let checked = if without(Mutant::NewestSyncWitnessed) { 1 } else { state.syncs.len() };
    let mut in_force = state.syncs.iter().rev().take(checked);
    in_force.all(|config| PromiseQuorum::under(tenure, Some(config)).is_blocked(&is_witness))
}

/// Whether `tenure` stands for the epochs that a control plane recovery may have forgotten.
pub(super) fn is_in_doubt(state: &ClusterState, tenure: &Tenure) -> bool {
    let reason = tenure.closed.as_ref().map(|closure| closure.reason);
    state.verify.is_some() && reason == Some(CloseReason::Recovered)
}

/// Whether two promotable members are neither witnesses nor on nodes declared lost. They could be
/// the primary and the synchronous standby of an epoch that the recovered state does not know.
pub(super) fn leaves_unknown_pair(
    state: &ClusterState,
    is_witness: impl Fn(&MemberName) -> bool,
) -> bool {
    let is_off = |m: &MemberName| {
        state.verify.as_ref().is_some_and(|v| v.lost.contains(m) && !v.unreachable.contains(m))
    };
    let promotable = state.members.iter().filter(|(_, member)| member.is_promotable());
    promotable.filter(|(name, _)| !is_witness(name) && !is_off(name)).count() > 1
}

impl Observations {
    /// Notes when this leader sees an active primary's oldest synchronous configuration dropped.
    pub(crate) fn observe_syncs(&mut self, state: &ClusterState, now: BootTime) {
        let is_active = |t: &&Tenure| matches!(t.stage, TenureStage::Active { .. });
        let oldest = state.tenure.as_ref().filter(is_active).and(state.syncs.first());
        self.oldest_sync = match (oldest, self.oldest_sync) {
            (Some(config), Some((seq, since))) if config.seq == seq => Some((seq, since)),
            (Some(config), Some(_)) => Some((config.seq, Some(now))),
            // Anything that an earlier leader dropped is covered by the window after the election.
            (Some(config), None) => Some((config.seq, None)),
            (None, _) => None,
        };
    }

    /// Returns when every lease has expired that was extended under a synchronous configuration
    /// that this leader has dropped. No witness speaks for such a lease.
    pub fn dropped_sync_expiry(&self, state: &ClusterState) -> Option<BootTime> {
        let rule = state.tenure.as_ref()?.failsafe_rule;
        let applies = rule == FailsafeRule::SyncQuorum && !without(Mutant::DroppedSyncLeaseIgnored);
        let dropped = self.oldest_sync?.1.filter(|_| applies)?;
        Some(dropped.plus(state.timing_bound().failover_wait()))
    }
}

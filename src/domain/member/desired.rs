//! Derives the desired state of one member from the replicated state.

use quorate_types::{Epoch, GuardId, MemberName, NodeName, SystemId};

use crate::mutant::{self, Mutant};
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::SyncConfig;
use crate::state::{ClusterPhase, ClusterState, TenureStage};

/// Desired state of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DesiredState {
    /// The member must register with the control plane, which does not know it yet.
    Register,
    /// Prepare an existing PostgreSQL data directory to become the cluster's initial data
    /// (adoption).
    Adopt {
        system_id: SystemId,
        /// Timeline of the existing data directory that the cluster takes over. It counts as an
        /// epoch in which no member was primary.
        epoch: Epoch,
    },
    /// Stop PostgreSQL and keep the data: the member was removed, or its name is bound to another
    /// node.
    Removed,
    /// The member must do nothing for now, for the given reason.
    Wait { reason: &'static str },
    /// The member must run `initdb` to create the new cluster's data directory.
    Bootstrap,
    /// The member must stop streaming for a failover and accept no more WAL of an epoch below
    /// `promise`.
    Sealed {
        /// The epoch of the next primary, which the failover has yet to choose.
        promise: Epoch,
    },
    /// Be the primary, or become it.
    Primary(PrimaryDuty),
    /// Run as a standby of the primary.
    Follow(StandbyDuty),
}

/// Desired state of a primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryDuty {
    /// The epoch in which this member was granted the primary role.
    pub epoch: Epoch,
    /// ID of the only fencing process (guard) under which this member's PostgreSQL may run as
    /// primary.
    pub guard: GuardId,
    /// Progress of this member from being chosen as primary to accepting writes, as recorded by the
    /// control plane.
    pub stage: TenureStage,
    /// All synchronous configurations under which commits may have been acknowledged. The primary
    /// runs with the last one.
    pub syncs: Vec<SyncConfig>,
    /// If set, the primary must shut down cleanly and hand its role to this member.
    pub handover: Option<MemberName>,
    /// All members other than this primary. Each has a replication slot.
    pub others: Vec<MemberName>,
    /// Whether the operator accepted making this member primary although its data counts in no
    /// quorum (it may be incomplete).
    pub waived: bool,
}

/// Desired state of a standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyDuty {
    /// Epoch of the primary that this standby must follow.
    pub epoch: Epoch,
    /// The primary that this standby must follow.
    pub primary: MemberName,
    /// The primary's `host:port`.
    pub address: String,
    /// Start LSN of each epoch in the primary's WAL.
    pub lineage: Lineage,
    /// Whether the primary belongs to the cluster's source instead of a member.
    pub external: bool,
    /// Whether the primary is open for writes.
    pub active: bool,
    /// Whether this member is a synchronous standby.
    pub counted: bool,
    /// Whether the standby streams under an unguessable replication name instead of its member
    /// name. See [`SyncConfig::private`].
    pub private: bool,
    /// All members other than this standby. Each has a replication slot.
    pub others: Vec<MemberName>,
    /// Cascading upstream to stream from instead of the primary, when possible.
    pub upstream: Option<Upstream>,
    /// Standbys to clone from instead of the primary, when possible.
    pub clone_sources: Vec<Upstream>,
    /// Replay delay in milliseconds; 0 for none.
    pub delay_ms: u64,
    /// The guard process that must exit because the operator requested a restart.
    pub restart: Option<GuardId>,
    /// ID of the operation that requests a re-clone. Any clone satisfies it, even one made for
    /// another reason.
    pub reinitialize: Option<u64>,
    /// Whether the standby's data may be discarded for a requested re-clone, because nothing
    /// depends on it anymore.
    pub expendable: bool,
    /// The last epoch whose commits the operator has deliberately replaced; 0 for none.
    pub last_replaced_epoch: Epoch,
    /// See [`ClusterState::unwitnessed_epochs`].
    pub unwitnessed_epochs: Vec<Epoch>,
}

impl StandbyDuty {
    /// Returns a copy without the cascading upstream, so that the member streams from the primary.
    pub fn without_upstream(&self) -> Self {
        Self { upstream: None, ..self.clone() }
    }

    /// Returns the name and `host:port` of the WAL source: the cascading upstream if set, otherwise
    /// the primary.
    pub fn streams_from(&self) -> (&MemberName, &str) {
        match &self.upstream {
            Some(upstream) => (&upstream.member, &upstream.address),
            None => (&self.primary, &self.address),
        }
    }
}

/// A standby that other members stream or clone from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstream {
    pub member: MemberName,
    /// `host:port` of the upstream standby's PostgreSQL.
    pub address: String,
}

/// Returns the node that `member` is bound to, if that is not `node`. An instance that runs under
/// this name on `node` is then not the registered member: it has other data, and its
/// acknowledgments would be credited to the real one.
pub fn bound_elsewhere<'a>(
    state: &'a ClusterState,
    member: &MemberName,
    node: &NodeName,
) -> Option<&'a NodeName> {
    state.members.get(member).map(|m| &m.node).filter(|bound| *bound != node)
}

/// Returns the desired state of the instance that runs as `member` on `node`. Agents act on this.
pub fn desired_on(state: &ClusterState, member: &MemberName, node: &NodeName) -> DesiredState {
    match bound_elsewhere(state, member, node) {
        Some(_) => DesiredState::Removed,
        None => desired(state, member),
    }
}

/// Returns the desired state of `member` on the node that its name is bound to.
pub fn desired(state: &ClusterState, member: &MemberName) -> DesiredState {
    if !state.members.contains_key(member) {
        return match state.removed.contains_key(member) {
            true => DesiredState::Removed,
            false => DesiredState::Register,
        };
    }
    if state.awaits_takeover(member) {
        return DesiredState::Wait { reason: "the source still runs this member's server" };
    }
    match &state.phase {
        ClusterPhase::Following => return super::source::desired(state, member),
        ClusterPhase::AwaitingMembers => {
            return DesiredState::Wait { reason: "the cluster is not initialized yet" };
        }
        ClusterPhase::Bootstrapping { member: chosen } if chosen == member => {
            return DesiredState::Bootstrap;
        }
        ClusterPhase::Bootstrapping { .. } => {
            return DesiredState::Wait { reason: "another member is running initdb" };
        }
        ClusterPhase::Adopting { member: chosen, system_id, epoch, .. } if chosen == member => {
            return DesiredState::Adopt { system_id: *system_id, epoch: *epoch };
        }
        ClusterPhase::Adopting { .. } => {
            return DesiredState::Wait {
                reason: "another member's data directory is being adopted",
            };
        }
        ClusterPhase::Running => {}
    }
    let Some(tenure) = &state.tenure else {
        return DesiredState::Wait { reason: "the cluster has not had a primary yet" };
    };
    if state.verify.as_ref().is_some_and(|v| !v.raised) {
        let reason = "the control plane was recovered and is waiting for all members to report their \
             timelines";
        return DesiredState::Wait { reason };
    }
    if tenure.closed.is_some() {
        return DesiredState::Sealed { promise: tenure.epoch.next() };
    }
    let others = || state.members.keys().filter(|m| *m != member).cloned().collect();
    if tenure.member == *member {
        let handover = state.operation.as_ref().filter(|op| {
            op.epoch == tenure.epoch && matches!(tenure.stage, TenureStage::Active { .. })
        });
        return DesiredState::Primary(PrimaryDuty {
            epoch: tenure.epoch,
            guard: tenure.guard.clone(),
            stage: tenure.stage,
            syncs: state.syncs.clone(),
            handover: handover.and_then(|op| op.kind.handover_target()).cloned(),
            others: others(),
            waived: tenure.waived,
        });
    }
    match tenure.stage {
        // WAL of an epoch that is not in the lineage yet would count in no read quorum.
        TenureStage::Granted if !mutant::without(Mutant::FollowsUnrecorded) => {
            DesiredState::Sealed { promise: tenure.epoch }
        }
        TenureStage::Granted | TenureStage::Promoted | TenureStage::Active { .. } => {
            match state.members.get(&tenure.member) {
                Some(primary) => DesiredState::Follow(StandbyDuty {
                    epoch: tenure.epoch,
                    primary: tenure.member.clone(),
                    address: primary.address.clone(),
                    lineage: state.lineage.clone(),
                    active: matches!(tenure.stage, TenureStage::Active { .. }),
                    counted: state.current_sync().is_some_and(|c| c.members.contains(member)),
                    private: state.current_sync().is_some_and(|c| c.private),
                    others: others(),
                    upstream: upstream(state, member, &tenure.member),
                    clone_sources: sources(state, member, &tenure.member),
                    delay_ms: state.members.get(member).map_or(0, |m| m.tags.delay_ms),
                    restart: state.guard_to_restart(member).cloned(),
                    reinitialize: state.reinit_operation_id(member),
                    expendable: expendable(state, member),
                    external: false,
                    last_replaced_epoch: super::commits::last_replaced_epoch(state),
                    unwitnessed_epochs: state.unwitnessed_epochs.iter().copied().collect(),
                }),
                None => DesiredState::Wait { reason: "the primary is no longer a member" },
            }
        }
    }
}

/// Whether the data of `member` may be discarded: its reinitialization has begun, another member is
/// the active primary, and no synchronous configuration in force names it.
fn expendable(state: &ClusterState, member: &MemberName) -> bool {
    state.is_data_discarded(member)
        && state.active_primary().is_some_and(|primary| primary != member)
        && state.syncs.iter().all(|config| !config.members.contains(member))
}

/// Returns the cascading upstream of `member`. Returns `None` if that is the primary, if the
/// `replicatefrom` chain has a cycle, or while the primary's commits may still wait for `member`.
pub(crate) fn upstream(
    state: &ClusterState,
    member: &MemberName,
    primary: &MemberName,
) -> Option<Upstream> {
    if state.syncs.iter().any(|sync| sync.epoch == state.epoch && sync.members.contains(member)) {
        return None;
    }
    let next = |m: &MemberName| state.members.get(m)?.tags.replicatefrom.clone();
    let wanted = next(member).filter(|m| m != primary)?;
    let mut visited = std::collections::BTreeSet::from([member.clone()]);
    let mut current = Some(wanted.clone());
    while let Some(m) = current {
        if !visited.insert(m.clone()) {
            return None;
        }
        current = next(&m).filter(|n| n != primary);
    }
    let address = state.members.get(&wanted)?.address.clone();
    Some(Upstream { member: wanted, address })
}

fn sources(state: &ClusterState, member: &MemberName, primary: &MemberName) -> Vec<Upstream> {
    let serves = |(name, m): &(&MemberName, &crate::state::Member)| {
        m.tags.clonefrom && *name != member && *name != primary
    };
    let source = |(name, m): (&MemberName, &crate::state::Member)| Upstream {
        member: name.clone(),
        address: m.address.clone(),
    };
    state.members.iter().filter(serves).map(source).collect()
}

#[cfg(test)]
mod tests;

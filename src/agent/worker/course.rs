//! Conditions that take precedence over a member's desired state.
//!
//! This is the only list of them. Each step checks it, and it also decides whether work in progress
//! is interrupted.

use quorate_domain::adoption::Adopted;
use quorate_domain::desired::{Desired, bound_elsewhere, desired_on};
use quorate_domain::reconcile::Process;
use quorate_domain::record::MemberRecord;
use quorate_domain::state::{ClusterState, Phase};
use quorate_host::clock::Clock;
use quorate_types::MemberName;

use super::KEPT;
use crate::driver::Database;
use crate::poll::Snapshot;
use crate::shared::Shared;

/// Outcome of the precondition checks.
// One value is created per step and none is stored.
#[allow(clippy::large_enum_variant)]
pub(super) enum Course<'a> {
    /// The data cannot be trusted, for the given reason.
    Distrusted(String),
    /// No state of the accepted generation is available. The server keeps running while its lease
    /// lasts.
    Blind,
    /// The member is not in the cluster, for the given reason, and must stop.
    Leave(String),
    /// The running server belongs to an older cluster incarnation. It must stop and be reset.
    BeginAnew,
    /// All checks passed: reconcile toward this desired state.
    Asked(&'a ClusterState, Desired),
}

impl<D: Database, C: Clock> Shared<D, C> {
    /// Returns the first condition that holds in `snapshot`.
    pub(super) fn course<'a>(&self, snapshot: &'a Snapshot) -> Course<'a> {
        let (name, cluster, node) = (&self.member.name, &self.member.cluster, &self.options.node);
        let inner = self.lock();
        if let Some((_, why)) = &inner.symptoms.distrusted {
            return Course::Distrusted(why.clone());
        }
        if snapshot.generation != inner.record.generation {
            return Course::Blind;
        }
        let Some(state) = snapshot.clusters.get(cluster) else {
            return match snapshot.removed.contains(cluster) {
                true => Course::Leave(format!(
                    "cluster {cluster} was removed from the control plane: {KEPT}"
                )),
                false => Course::Blind,
            };
        };
        match desired_on(state, name, node) {
            Desired::Removed => Course::Leave(match bound_elsewhere(state, name, node) {
                Some(other) => format!(
                    "member {name} of cluster {cluster} belongs to node {other}, and this is node \
                     {node}: {KEPT}; give the member of this node another name, or remove the \
                     other one first"
                ),
                None => format!("this member was removed from cluster {cluster}: {KEPT}"),
            }),
            _ if inner.process != Process::Down
                && new_life(state, name, &inner.record).is_some() =>
            {
                Course::BeginAnew
            }
            wanted => Course::Asked(state, wanted),
        }
    }
}

/// Returns the cluster incarnation that the member has yet to enter, if any.
pub(super) fn new_life<'a>(
    state: &'a ClusterState,
    member: &MemberName,
    record: &MemberRecord,
) -> Option<&'a Adopted> {
    let adopted = state.adopted.as_ref().filter(|adopted| record.life < adopted.life)?;
    let makes_it = adopted.member == *member && matches!(state.phase, Phase::Adopting { .. });
    (state.members.contains_key(member) && !makes_it).then_some(adopted)
}

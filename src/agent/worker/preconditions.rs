//! Conditions that take precedence over a member's desired state.
//!
//! This is the only list of them. Each step checks it, and it also decides whether work in progress
//! is interrupted.

use quorate_domain::member::desired::{DesiredState, bound_elsewhere, desired_on};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::state::adoption::AdoptedData;
use quorate_domain::state::{ClusterPhase, ClusterState};
use quorate_host::clock::Clock;
use quorate_types::MemberName;

use super::DATA_KEPT_MESSAGE;
use crate::driver::Database;
use crate::shared::MemberContext;
use crate::state_poll::AgentSnapshot;

/// Outcome of checking the conditions that take precedence over a member's desired state.
// One value is created per step and none is stored.
#[allow(clippy::large_enum_variant)]
pub(super) enum Precondition<'a> {
    /// The member's data directory cannot be trusted, for the given reason.
    Distrusted(String),
    /// No cluster state is available from the control plane generation that the member accepts
    /// (each recovery from quorum loss starts a new generation). PostgreSQL keeps running while its
    /// lease lasts.
    NoState,
    /// The member is not in the cluster, for the given reason, and must stop.
    Leave(String),
    /// The running server dates from before the cluster took over (adopted) its current data. It
    /// must stop, and the member must be reset.
    Reset,
    /// All checks passed: reconcile toward this desired state.
    Reconcile(&'a ClusterState, DesiredState),
}

impl<D: Database, C: Clock> MemberContext<D, C> {
    /// Returns the first condition in `snapshot` that takes precedence over the member's desired
    /// state, or else the desired state.
    pub(super) fn check_preconditions<'a>(&self, snapshot: &'a AgentSnapshot) -> Precondition<'a> {
        let (name, cluster, node) = (&self.member.name, &self.member.cluster, &self.options.node);
        let inner = self.lock();
        if let Some((_, reason)) = &inner.findings.distrusted {
            return Precondition::Distrusted(reason.clone());
        }
        if snapshot.generation != inner.record.generation {
            return Precondition::NoState;
        }
        let Some(state) = snapshot.clusters.get(cluster) else {
            return match snapshot.removed.contains(cluster) {
                true => Precondition::Leave(format!(
                    "cluster {cluster} was removed from the control plane: {DATA_KEPT_MESSAGE}"
                )),
                false => Precondition::NoState,
            };
        };
        match desired_on(state, name, node) {
            DesiredState::Removed => {
                Precondition::Leave(match bound_elsewhere(state, name, node) {
                    Some(other) => format!(
                        "member {name} of cluster {cluster} belongs to node {other}, but this is \
                         node {node}: {DATA_KEPT_MESSAGE}; rename the member on this node, or \
                         remove the other one first with `hactl member remove {name}`"
                    ),
                    None => format!(
                        "this member was removed from cluster {cluster}: {DATA_KEPT_MESSAGE}"
                    ),
                })
            }
            _ if inner.process != ProcessState::Down
                && pending_incarnation(state, name, &inner.record).is_some() =>
            {
                Precondition::Reset
            }
            desired => Precondition::Reconcile(state, desired),
        }
    }
}

/// Returns the data that the cluster has taken over (adopted), if this member has not yet been
/// reset for that adoption.
pub(super) fn pending_incarnation<'a>(
    state: &'a ClusterState,
    member: &MemberName,
    record: &MemberRecord,
) -> Option<&'a AdoptedData> {
    let adopted = state.adopted.as_ref().filter(|adopted| record.life < adopted.life)?;
    let is_adopting =
        adopted.member == *member && matches!(state.phase, ClusterPhase::Adopting { .. });
    (state.members.contains_key(member) && !is_adopting).then_some(adopted)
}

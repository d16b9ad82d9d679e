//! What comes before anything that is asked of a member.
//!
//! Owns the one list of these conditions: a step goes by it, and work that is under way is left for it.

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

/// The way that a member goes.
// One is made for each step, and none is kept.
#[allow(clippy::large_enum_variant)]
pub(super) enum Course<'a> {
    /// Its data is not to be trusted, and this is why.
    Distrusted(String),
    /// Nothing is known that it obeys: what runs goes on, as long as its lease.
    Blind,
    /// It is no member, and this is why: it stops.
    Leave(String),
    /// What runs is of an older life of the cluster: it stops, and begins anew.
    BeginAnew,
    /// This is asked of it.
    Asked(&'a ClusterState, Desired),
}

impl<D: Database, C: Clock> Shared<D, C> {
    /// The first of these conditions that holds, by the newest state.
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

/// The life of the cluster that the member has yet to begin, if so.
pub(super) fn new_life<'a>(
    state: &'a ClusterState,
    member: &MemberName,
    record: &MemberRecord,
) -> Option<&'a Adopted> {
    let adopted = state.adopted.as_ref().filter(|adopted| record.life < adopted.life)?;
    let makes_it = adopted.member == *member && matches!(state.phase, Phase::Adopting { .. });
    (state.members.contains_key(member) && !makes_it).then_some(adopted)
}

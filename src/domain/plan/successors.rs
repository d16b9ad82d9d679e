//! Who would be primary next, and why not the others.

use quorate_types::{BootTime, MemberName};

use super::operation::{OperationProblem, Slots, best_target, target_problems};
use crate::observation::Observations;
use crate::state::ClusterState;

/// A standby, as a switchover would judge it now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// Who.
    pub member: MemberName,
    /// Whether it would be chosen.
    pub is_next: bool,
    /// What stands against it. Empty for one that could be chosen as well.
    pub problems: Vec<OperationProblem>,
}

/// All standbys: the next primary first, then those that could be it as well. Empty without a primary.
pub fn successors(state: &ClusterState, observed: &Observations, now: BootTime) -> Vec<Successor> {
    let Some(primary) = state.active_primary() else { return Vec::new() };
    let next = best_target(state, observed, None, Slots::Needed, now).ok();
    let others = state.members.keys().filter(|member| *member != primary);
    let mut all: Vec<Successor> = others
        .map(|member| Successor {
            member: member.clone(),
            is_next: next.as_ref() == Some(member),
            problems: target_problems(state, observed, primary, member, now),
        })
        .collect();
    all.sort_by_key(|s| (!s.is_next, !s.problems.is_empty()));
    all
}

//! Lists the standbys as switchover candidates, with the reasons against each.

use quorate_types::{BootTime, MemberName};

use super::operation::{OperationProblem, SlotPolicy, best_target, target_problems};
use crate::state::ClusterState;
use crate::state::observation::Observations;

/// A standby evaluated as a switchover target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    pub member: MemberName,
    /// Whether a switchover would choose this standby as the new primary.
    pub is_next: bool,
    /// Reasons why this standby cannot be the switchover target; empty if it is eligible.
    pub problems: Vec<OperationProblem>,
}

/// Returns all standbys: the next primary first, then the other eligible ones. Empty without an
/// active primary.
pub fn successors(state: &ClusterState, observed: &Observations, now: BootTime) -> Vec<Successor> {
    let Some(primary) = state.active_primary() else { return Vec::new() };
    let next = best_target(state, observed, None, SlotPolicy::Required, now).ok();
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

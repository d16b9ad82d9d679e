//! Liveness check: once faults stop, some member becomes primary, from any state.
//!
//! Without faults, messages arrive, processes act, and every node reaches the single leader of the
//! highest term. Terms, epochs and guard incarnations are unbounded.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::raft_logs::Cmd;
use super::state::{ControllerState, LeaseState, Renewal};
use super::{Action, LeaseModel};

/// Settings of the liveness check.
#[derive(Debug)]
pub struct LivenessCheck {
    /// One in this many states is checked.
    pub every: u64,
    /// A copy of the model without bounds.
    pub unbounded: Box<LeaseModel>,
}

/// Maximum number of steps until a member must be primary. Recovery takes about thirty, plus some
/// ticks.
const STEPS_MAX: usize = 400;
/// Ticks after which a leader closes an epoch whose holder does not become primary.
const CLOSE_TIMEOUT_TICKS: usize = 3;

impl LeaseModel {
    /// Returns true if the state recovers or is not in the sample.
    pub fn recovers_if_sampled(&self, state: &LeaseState) -> bool {
        let Some(liveness) = &self.liveness else { return true };
        let mut hasher = DefaultHasher::new();
        state.hash(&mut hasher);
        !hasher.finish().is_multiple_of(liveness.every) || liveness.unbounded.recovers(*state)
    }

    fn recovers(&self, mut state: LeaseState) -> bool {
        let mut ticks = 0;
        let mut actions = Vec::new();
        for _ in 0..STEPS_MAX {
            if self.has_stable_primary(&state) {
                return true;
            }
            self.all_actions(&state, &mut actions);
            let candidates = actions.drain(..).filter_map(|action| {
                Some((self.rank(&state, action, ticks >= CLOSE_TIMEOUT_TICKS)?, action))
            });
            let mut candidates: Vec<(u8, Action)> = candidates.collect();
            candidates.sort_by_key(|(rank, _)| *rank);
            let next = candidates.into_iter().find_map(|(_, action)| {
                let next = self.step(&state, action)?;
                (next != state).then_some((action, next))
            });
            let Some((action, next)) = next else { return false };
            match action {
                Action::Tick => ticks += 1,
                Action::Append { .. } => ticks = 0,
                _ => {}
            }
            state = next;
        }
        false
    }

    fn leader<'a>(&self, state: &'a LeaseState) -> Option<(u8, &'a ControllerState)> {
        let highest = state.nodes.iter().map(|n| n.term).max()?;
        (0..).zip(&state.nodes).find(|(_, n)| n.is_leader && n.term == highest)
    }

    /// Checks whether the holder of an open epoch is primary and can remain so.
    fn has_stable_primary(&self, state: &LeaseState) -> bool {
        let Some((_, leader)) = self.leader(state) else { return false };
        let tenure = self.logs.get(leader.commit).tenure;
        let holder = &state.members[usize::from(tenure.member)];
        leader.ledger.is_some()
            && leader.log == leader.commit
            && !tenure.closed
            && holder.can_write()
            && holder.tree.promoted == tenure.epoch
            && holder.claim == tenure.epoch
            && holder.lease == Some((tenure.epoch, 0))
    }

    /// Returns the priority of an action once faults have stopped, or `None` if the action is a
    /// fault.
    fn rank(&self, state: &LeaseState, action: Action, timed_out: bool) -> Option<u8> {
        let leader = self.leader(state).map(|(n, _)| n);
        match action {
            Action::Elect { .. } => leader.is_none().then_some(0),
            Action::Replicate { leader: n, part: false, .. } | Action::Commit { leader: n } => {
                (leader == Some(n)).then_some(1)
            }
            Action::TakeLease { .. } | Action::Settle { .. } | Action::Promoted { .. } => Some(2),
            Action::Vanish { .. } => Some(2),
            Action::Learn { from, .. } | Action::LearnAndAct { from, .. } => {
                (leader == Some(from)).then_some(3)
            }
            Action::Agent { .. } => Some(4),
            Action::Confirm { member, .. } => {
                let at = state.members[usize::from(member)].renewal.node();
                (at.is_some() && at == leader).then_some(5)
            }
            Action::Arrive { leader: n, .. } => (leader == Some(n)).then_some(5),
            Action::RenewAt { leader: n, .. } => (leader == Some(n)).then_some(6),
            Action::Renew { member } => {
                let in_flight = match state.members[usize::from(member)].renewal {
                    Renewal::None => false,
                    Renewal::Sent { .. } | Renewal::Acknowledged { .. } => true,
                    other => other.node() == leader,
                };
                (!in_flight).then_some(6)
            }
            Action::Append { leader: n, cmd } if leader == Some(n) => match cmd {
                Cmd::Close { stopped: false, .. } => timed_out.then_some(7),
                _ => Some(7),
            },
            Action::Decide { leader: n, .. } => (leader == Some(n)).then_some(7),
            Action::Tick => Some(8),
            _ => None,
        }
    }
}

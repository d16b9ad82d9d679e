//! Formats actions for counterexample traces.

use std::fmt;

use super::Action;
use super::raft_logs::Cmd;
use super::state::{LeaseState, MEMBERS_MAX, NODES};

/// Displays an action, given the state in which it is taken.
pub struct TraceStep<'a>(pub &'a LeaseState, pub Action);

impl fmt::Display for TraceStep<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TraceStep(state, action) = self;
        let n = |node: u8| {
            let node = &state.nodes[usize::from(node) % NODES];
            format!("n{} (term {})", node.name + 1, node.term)
        };
        let m = |member: u8| char::from(b'a' + member);
        let renewal = |member: u8| {
            let claim = state.members[usize::from(member) % MEMBERS_MAX].renewal.claim();
            claim.map_or(String::new(), |c| {
                format!("for epoch {} sent {} ticks ago", c.epoch, c.age)
            })
        };
        match *action {
            Action::Tick => write!(f, "the clock advances one tick"),
            Action::Elect { node, voter } => {
                write!(f, "{} is elected with the vote of {}", n(node), n(voter))
            }
            Action::Replicate { leader, to, part: false } => {
                write!(f, "{} replicates its Raft log to {}", n(leader), n(to))
            }
            Action::Replicate { leader, to, part: true } => {
                write!(f, "{} replicates all but its last entry to {}", n(leader), n(to))
            }
            Action::Commit { leader } => write!(f, "{} commits", n(leader)),
            Action::Append { leader, cmd } => write!(f, "{} appends {cmd}", n(leader)),
            Action::Decide { leader, cmd } => write!(f, "{} decides to propose {cmd}", n(leader)),
            Action::EarlyBarrier { leader, by } => {
                write!(f, "{} passes a read barrier confirmed by {}", n(leader), n(by))
            }
            Action::Prejudge { member, leader } => {
                write!(f, "{} checks {}'s renewal {}", n(leader), m(member), renewal(member))
            }
            Action::Arrive { member, leader } => {
                write!(f, "{}'s renewal {} arrives at {}", m(member), renewal(member), n(leader))
            }
            Action::Confirm { member, by } => {
                let leader_name = state.members[usize::from(member)].renewal.node().map(n);
                let leader_name = leader_name.unwrap_or_default();
                write!(
                    f,
                    "{} confirms {leader_name} as leader, which checks {}'s renewal",
                    n(by),
                    m(member)
                )
            }
            Action::Settle { member } => {
                let leader_name = state.members[usize::from(member)].renewal.node().map(n);
                write!(
                    f,
                    "{} acknowledges {}'s renewal",
                    leader_name.unwrap_or_default(),
                    m(member)
                )
            }
            Action::TakeLease { member } => {
                write!(f, "{} receives the lease {}", m(member), renewal(member))
            }
            Action::RenewAt { member, leader } => {
                write!(f, "{} sends a renewal, which arrives at {}", m(member), n(leader))
            }
            Action::LearnAndAct { member, from } => {
                write!(
                    f,
                    "{} receives the committed state from {} and acts on it",
                    m(member),
                    n(from)
                )
            }
            Action::ArmLate { member } => write!(f, "{}'s guard is armed", m(member)),
            Action::Renew { member } => write!(f, "{} sends a renewal", m(member)),
            Action::Learn { member, from } => {
                write!(f, "{} receives the committed state from {}", m(member), n(from))
            }
            Action::Agent { member } => write!(f, "{}'s agent runs one step", m(member)),
            Action::Promoted { member } => write!(f, "{} is promoted", m(member)),
            Action::Die { member } => write!(f, "{}'s postmaster dies", m(member)),
            Action::Vanish { member } => write!(f, "{}'s last process exits", m(member)),
            Action::RestartAgent { member } => write!(f, "{}'s agent restarts", m(member)),
            Action::RunAgain { member } => {
                write!(f, "{} restarts as primary in the same epoch", m(member))
            }
        }
    }
}

impl fmt::Display for Cmd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cmd::Noop => write!(f, "Noop"),
            Cmd::Close { epoch, stopped: true } => write!(f, "Close(epoch {epoch}, stop verified)"),
            Cmd::Close { epoch, stopped: false } => write!(f, "Close(epoch {epoch})"),
            Cmd::RecordStop { epoch } => write!(f, "RecordStop(epoch {epoch})"),
            Cmd::Grant { epoch, member, guard, expired_in } => {
                let basis = if *expired_in == 0 { "stopped" } else { "expired" };
                let to = char::from(b'a' + member);
                write!(
                    f,
                    "Grant(epoch {} to {to}, guard {guard}; epoch {epoch} {basis})",
                    epoch + 1
                )
            }
        }
    }
}

//! One state of the lease model: three controllers, the members and the messages in flight.
//!
//! Every value is a small number and every time is an age, so that equivalent situations compare
//! equal.

use std::hash::{Hash, Hasher};

use super::clocks::Age;
use super::raft_logs::{Cmd, LogId};

/// Number of controllers.
pub const NODES: usize = 3;
/// Maximum number of members.
pub const MEMBERS_MAX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LeaseState {
    /// The Raft group. Node order is irrelevant, so states are stored with the nodes sorted.
    pub nodes: [ControllerState; NODES],
    /// The members. Those beyond the exploration's bounds never change.
    pub members: [LeaseMember; MEMBERS_MAX],
    /// Number of agent restarts that may still happen.
    pub restarts: u8,
    /// Set if production code chose an action that the model does not cover.
    pub unexpected: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct ControllerState {
    /// Current Raft term. The term and the log are durable.
    pub term: u8,
    pub log: LogId,
    /// Prefix of the log that the node knows to be committed and has applied.
    pub commit: LogId,
    /// Whether the node believes that it is the leader of its term.
    pub is_leader: bool,
    /// The leader's lease ledger, once an entry of its own term is committed.
    pub ledger: Option<CompactLedger>,
    /// Whether it has passed a read barrier. Used only if one barrier may serve later renewals.
    pub early: bool,
    /// Grant that it has decided on but not appended. Used only if grants may be late.
    pub intent: Option<Cmd>,
    /// Node number for traces. It is not part of the state's identity.
    pub name: u8,
}

/// Compact form of production's `LeaderLedger`, without the pending renewals, which are in
/// [`Renewal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CompactLedger {
    /// Age of the leadership.
    pub elected: Age,
    /// Epoch of the last acknowledged renewal, and the time since it arrived.
    pub acked: Option<(u8, Age)>,
}

/// A member with its machine, guard and agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LeaseMember {
    /// Member record on disk.
    pub record: CompactRecord,
    /// Values of `ended` and `emptied` that the controllers may have received. They equal the
    /// record unless a rule about reports is disabled.
    pub reported: (u8, u16),
    /// Actual state of the processes.
    pub tree: ProcessTree,
    /// Committed state that the agent has received.
    pub view: LogId,
    /// The agent's view of the processes.
    pub process: ProcessView,
    /// Lease that the agent relies on: its epoch and the age of its renewal.
    pub lease: Option<(u8, Age)>,
    /// Epoch that the agent renews, or 0.
    pub claim: u8,
    /// Renewal in flight. A second one is sent only after the first is abandoned.
    pub renewal: Renewal,
}

/// Compact form of production's `MemberRecord`: epochs, the running guard incarnation, and one bit
/// per incarnation that was proven empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CompactRecord {
    pub promised: u8,
    pub held: u8,
    pub ended: u8,
    pub running: u8,
    pub emptied: u16,
}

/// Life cycle phase of a process tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TreePhase {
    /// No process is left, and the agent has recorded that.
    Gone,
    /// PostgreSQL runs.
    Running,
    /// The postmaster is dead or about to die. Its backends may still write.
    Ending,
    /// No process is left, but the agent does not know it yet.
    Empty,
}

/// A process tree, its guard, and the state that it keeps for the next agent process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProcessTree {
    pub phase: TreePhase,
    /// Current or last incarnation of the guard.
    pub guard: u8,
    /// The age of the renewal that the kernel's timer was armed with.
    pub armed: Option<Age>,
    /// Epoch that it accepted as primary, or 0 for a standby.
    pub role: u8,
    /// Epoch of a promotion in progress, or 0.
    pub promoting: u8,
    /// Epoch that it was promoted to, or 0.
    pub promoted: u8,
}

/// The agent's view of its member's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProcessView {
    Down,
    /// Terminating, which also ends this epoch (0 for none).
    Ending(u8),
    /// Sealed. `settled` is true once the LSN is known.
    Sealed {
        promise: u8,
        settled: bool,
    },
    Primary {
        epoch: u8,
        promoted: bool,
    },
}

/// Progress of a lease renewal in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Renewal {
    None,
    /// Sent by the holder, and not yet arrived.
    Sent {
        claim: Claim,
    },
    /// Checked by a controller before its arrival was recorded. Occurs only if that rule is
    /// disabled.
    ApprovedEarly {
        claim: Claim,
        node: u8,
    },
    /// Arrived `since` ticks ago and waiting for a read barrier. `good` is true if the state at
    /// arrival allows it.
    Arrived {
        claim: Claim,
        node: u8,
        since: Age,
        valid: bool,
    },
    /// Passed the barrier and approved, but not yet completed by the controller.
    Approved {
        claim: Claim,
        node: u8,
        since: Age,
    },
    /// Acknowledged, with the reply in flight.
    Acknowledged {
        claim: Claim,
    },
}

/// Contents and age of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    pub age: Age,
    pub epoch: u8,
    pub guard: u8,
}

impl Renewal {
    pub fn claim(&self) -> Option<Claim> {
        match self {
            Renewal::None => None,
            Renewal::Sent { claim }
            | Renewal::ApprovedEarly { claim, .. }
            | Renewal::Arrived { claim, .. }
            | Renewal::Approved { claim, .. }
            | Renewal::Acknowledged { claim } => Some(*claim),
        }
    }

    /// Returns the controller that is processing the renewal.
    pub fn node(&self) -> Option<u8> {
        match self {
            Renewal::ApprovedEarly { node, .. }
            | Renewal::Arrived { node, .. }
            | Renewal::Approved { node, .. } => Some(*node),
            _ => None,
        }
    }

    /// Returns the epoch and the time since arrival, if the renewal is pending at node `at`.
    pub fn pending(&self, at: u8) -> Option<(u8, Age)> {
        match self {
            Renewal::Arrived { claim, node, since, .. }
            | Renewal::Approved { claim, node, since }
                if *node == at =>
            {
                Some((claim.epoch, *since))
            }
            _ => None,
        }
    }
}

impl LeaseMember {
    /// Checks whether the member's PostgreSQL may acknowledge a write now.
    pub fn can_write(&self) -> bool {
        matches!(self.tree.phase, TreePhase::Running | TreePhase::Ending) && self.tree.promoted != 0
    }
}

impl ControllerState {
    fn key(&self) -> impl Ord + Hash + use<> {
        (self.term, self.log, self.commit, self.is_leader, self.ledger, self.early, self.intent)
    }
}

impl PartialEq for ControllerState {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for ControllerState {}

impl Hash for ControllerState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.key().hash(hasher);
    }
}

impl LeaseState {
    /// Returns the state with its nodes in canonical order, since nodes are interchangeable.
    pub fn sorted(mut self) -> Self {
        // Order otherwise equal nodes by their pending renewals.
        let pending_renewals =
            |node: u8| self.members.map(|m| (m.renewal.node() == Some(node)).then_some(m.renewal));
        let mut order: [u8; NODES] = [0, 1, 2];
        order.sort_by_key(|n| (self.nodes[usize::from(*n)].key(), pending_renewals(*n)));
        self.nodes = order.map(|n| self.nodes[usize::from(n)]);
        for member in &mut self.members {
            if let Renewal::ApprovedEarly { node, .. }
            | Renewal::Arrived { node, .. }
            | Renewal::Approved { node, .. } = &mut member.renewal
            {
                let index = order.iter().position(|n| n == node).unwrap_or(0);
                *node = u8::try_from(index).unwrap_or(0);
            }
        }
        self
    }
}

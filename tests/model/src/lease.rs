//! Model of leases: at most one member accepts writes.
//!
//! It has three controllers in an abstract Raft group, and two or three members, each with a guard,
//! an agent and a record. Production's pure code makes its decisions here too: `apply`, `plan` with
//! the ledger, `desired`, `reconcile`, the record and the lease arithmetic. The rest is modeled
//! after production: Raft, the read barrier, the reply to a renewal, the guard and the steps of the
//! agent's worker.
//!
//! Any message may be lost or delayed and any process may be slow, so an enabled action may never
//! happen. Terms, epochs, guard incarnations and agent restarts are bounded. Real time is not,
//! since only ages are stored.

mod cases;
mod clocks;
pub mod failsafe_quorum;
mod liveness;
mod member;
mod memo;
mod planner;
mod raft;
mod raft_logs;
mod state;
pub mod timing_change;
mod trace;

use std::sync::Arc;

use stateright::{Model, Property};

use clocks::Clocks;
use liveness::LivenessCheck;
use raft_logs::{Cmd, Entry, FIRST_EPOCH, ROOT, RaftLogs};
use state::{
    CompactLedger, CompactRecord, ControllerState, LeaseMember, LeaseState, ProcessTree,
    ProcessView, Renewal, TreePhase,
};

pub use cases::{mutations, run};

/// A rule outside the domain code that the model can disable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseRule {
    /// A proven stop is final: the epoch is never run again.
    StopFinal,
    /// A stop is reported only once the process tree is proven empty.
    ProofBeforeReport,
    /// A leader acknowledges renewals only after an entry of its own term is committed.
    OwnTermBeforeReply,
    /// Raft: a new leader appends an entry of its own at once.
    FirstEntry,
    /// Raft: a leader counts replicas of entries of its own term only.
    OwnTermCommit,
    /// The epoch and its closed flag are checked in the state after the read barrier.
    CheckAfterBarrier,
    /// The barrier begins after the renewal's arrival.
    BarrierAfterArrival,
    /// The acknowledgment waits for the barrier.
    WaitForBarrier,
    /// A renewal names the guard's incarnation, which the leader checks.
    GuardInRenewal,
    /// A lease counts from before its renewal was sent.
    LeaseFromSending,
    /// A grant gives no lease: the first renewal does.
    LeaseByRenewal,
    /// A grant is decided only after the close is committed.
    CloseCommitted,
    /// The kernel's timer kills the process tree at the end of the lease.
    GuardTimer,
    /// A lease counts only once the kernel's timer is armed with it.
    ArmBeforeLease,
}

/// Initial states of an exploration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartStates {
    /// The grant of [`FIRST_EPOCH`], plus two states reachable from it that shorten later traces.
    Anywhere,
    /// That epoch is already closed, and its holder does not know it yet.
    Closed,
}

/// Bounds of a lease model exploration.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Number of members.
    pub members: u8,
    /// Highest Raft term. The first leader leads term 1.
    pub terms: u8,
    /// Highest epoch. [`FIRST_EPOCH`] is granted at the start.
    pub epochs: u8,
    /// Maximum number of incarnations of each member's guard.
    pub guards: u8,
    /// Maximum total number of agent restarts.
    pub restarts: u8,
    /// Length of a lease, in ticks.
    pub ttl: u8,
    pub start: StartStates,
    /// Whether a leader's grant may be delayed and appended in a later term of the same node.
    pub late: bool,
    /// Whether process trees may crash spontaneously.
    pub deaths: bool,
    /// Whether to separate steps that can otherwise be merged without losing behavior. The merged
    /// steps are:
    ///
    /// - A renewal arrives when it is sent, because a later renewal of the same holder gives a
    ///   longer lease.
    /// - Its acknowledgment is sent when the agent receives it. Until then it is pending, which
    ///   counts the same. A deposed leader has acknowledged everything that it could.
    /// - A process tree exits, is proven empty and is recorded as such in one step. The report of
    ///   that may still be lost.
    /// - An agent acts as soon as it receives a new state, and a standby is sealed when it is
    ///   granted an epoch.
    pub stepwise: bool,
}

#[derive(Debug)]
pub struct LeaseModel {
    bounds: Bounds,
    /// Disabled rule, if any.
    disabled_rule: Option<LeaseRule>,
    /// Settings of the liveness check.
    liveness: Option<LivenessCheck>,
    clocks: Clocks,
    logs: Arc<RaftLogs>,
    action_cache: member::ActionCache,
    exit_cache: member::ExitCache,
    plan_cache: planner::PlanCache,
    ack_cache: planner::AckCache,
}

/// A transition of the lease model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// One tick of real time passes.
    Tick,
    /// A node is elected with the vote of another.
    Elect { node: u8, voter: u8 },
    /// A node copies the leader's Raft log; with `part`, all but its last entry.
    Replicate { leader: u8, to: u8, part: bool },
    /// A leader advances its commit index.
    Commit { leader: u8 },
    /// A leader appends a command.
    Append { leader: u8, cmd: Cmd },
    /// A leader decides on a command but does not append it yet.
    Decide { leader: u8, cmd: Cmd },
    /// A leader passes a read barrier that no renewal is waiting for.
    EarlyBarrier { leader: u8, by: u8 },
    /// A controller checks a renewal before it records its arrival.
    Prejudge { member: u8, leader: u8 },
    /// The agent sends a renewal, and it arrives at once.
    RenewAt { member: u8, leader: u8 },
    /// The agent receives the committed state and acts on it.
    LearnAndAct { member: u8, from: u8 },
    /// A renewal arrives, and its barrier begins.
    Arrive { member: u8, leader: u8 },
    /// Another node confirms the leadership, and the renewal is checked.
    Confirm { member: u8, by: u8 },
    /// The controller completes the renewal and sends its reply.
    Settle { member: u8 },
    /// The acknowledgment arrives: the guard is armed and the lease takes effect.
    TakeLease { member: u8 },
    /// The guard is armed with a lease that is already in effect.
    ArmLate { member: u8 },
    /// The agent sends a renewal.
    Renew { member: u8 },
    /// The agent receives the committed state.
    Learn { member: u8, from: u8 },
    /// One iteration of the agent's worker.
    Agent { member: u8 },
    /// A requested promotion takes effect.
    Promoted { member: u8 },
    /// The postmaster dies.
    Die { member: u8 },
    /// The last process of the tree is gone.
    Vanish { member: u8 },
    /// The agent restarts and adopts the running processes.
    RestartAgent { member: u8 },
    /// The agent resumes an epoch whose end it has reported.
    RunAgain { member: u8 },
}

impl Action {
    /// Returns the member on which the action happens, if any.
    fn member(&self) -> Option<u8> {
        match self {
            Action::TakeLease { member }
            | Action::ArmLate { member }
            | Action::Renew { member }
            | Action::Learn { member, .. }
            | Action::LearnAndAct { member, .. }
            | Action::Agent { member }
            | Action::Promoted { member }
            | Action::Die { member }
            | Action::Vanish { member }
            | Action::RestartAgent { member }
            | Action::RunAgain { member } => Some(*member),
            _ => None,
        }
    }
}

impl LeaseModel {
    /// Creates a model within `bounds`. One in `liveness_every` states is checked for liveness; 0
    /// disables the check.
    fn new(bounds: Bounds, disabled_rule: Option<LeaseRule>, liveness_every: u64) -> Self {
        let clocks = Clocks::new(bounds.ttl);
        let logs = Arc::new(RaftLogs::new(bounds.members, clocks.timing));
        let model = |bounds, liveness| Self {
            bounds,
            disabled_rule,
            liveness,
            clocks: clocks.clone(),
            logs: logs.clone(),
            action_cache: member::ActionCache::default(),
            exit_cache: member::ExitCache::default(),
            plan_cache: planner::PlanCache::default(),
            ack_cache: planner::AckCache::default(),
        };
        let liveness = (liveness_every > 0).then(|| {
            let unbounded = Bounds { terms: 14, epochs: 14, guards: 14, restarts: 0, ..bounds };
            LivenessCheck { every: liveness_every, unbounded: Box::new(model(unbounded, None)) }
        });
        model(bounds, liveness)
    }

    fn without(&self, rule: LeaseRule) -> bool {
        self.disabled_rule == Some(rule)
    }

    /// Returns the state in which the first leader has granted [`FIRST_EPOCH`] to the first member.
    /// All nodes know of the grant, but it is not yet accepted.
    fn granted_state(&self) -> LeaseState {
        let node = |name: u8| ControllerState {
            term: 1,
            log: ROOT,
            commit: ROOT,
            is_leader: name == 0,
            ledger: (name == 0)
                .then_some(CompactLedger { elected: self.clocks.max_age, acked: None }),
            early: false,
            intent: None,
            name,
        };
        let member = |m: usize| {
            let exists = m < usize::from(self.bounds.members);
            let promised = FIRST_EPOCH;
            let before = if m == 0 { FIRST_EPOCH - 1 } else { 0 };
            let record =
                CompactRecord { promised, held: before, ended: before, running: 1, emptied: 0 };
            LeaseMember {
                record,
                reported: (record.ended, record.emptied),
                tree: ProcessTree {
                    phase: if exists { TreePhase::Running } else { TreePhase::Gone },
                    guard: 1,
                    ..ProcessTree::none()
                },
                view: self.logs.get(ROOT).views.get(m).copied().unwrap_or(ROOT),
                process: ProcessView::Sealed { promise: FIRST_EPOCH, settled: true },
                lease: None,
                claim: 0,
                renewal: Renewal::None,
            }
        };
        LeaseState {
            nodes: [0, 1, 2].map(node),
            members: [0, 1, 2].map(member),
            restarts: self.bounds.restarts,
            unexpected: false,
        }
        .sorted()
    }

    /// Returns a later state in which the first member is primary with a fresh lease. It is
    /// reachable from the initial state and shortens later traces.
    fn promoted_state(&self) -> LeaseState {
        let mut state = self.granted_state();
        let epoch = FIRST_EPOCH;
        for node in state.nodes.iter_mut().filter(|n| n.is_leader) {
            node.ledger =
                Some(CompactLedger { elected: self.clocks.max_age, acked: Some((epoch, 0)) });
        }
        let [member, ..] = &mut state.members;
        member.record.held = epoch;
        member.tree.role = epoch;
        member.tree.promoted = epoch;
        member.tree.armed = Some(0);
        member.process = ProcessView::Primary { epoch, promoted: true };
        member.claim = epoch;
        member.lease = Some((epoch, 0));
        state.sorted()
    }

    /// Returns a later state in which the epoch is closed without having been accepted.
    fn closed_state(&self) -> LeaseState {
        let mut state = self.granted_state();
        let cmd = Cmd::Close { epoch: FIRST_EPOCH, stopped: false };
        let log = self.logs.append(ROOT, Entry { term: 1, cmd });
        for node in &mut state.nodes {
            node.log = log;
            if node.is_leader {
                node.commit = log;
            }
        }
        state.sorted()
    }

    /// Advances time by one tick: all ages grow, and due kernel timers fire.
    fn tick(&self, state: &mut LeaseState) {
        let older = |age| self.clocks.older(age);
        for node in &mut state.nodes {
            if let Some(ledger) = &mut node.ledger {
                ledger.elected = older(ledger.elected);
                ledger.acked = ledger.acked.map(|(epoch, age)| (epoch, older(age)));
            }
        }
        for member in &mut state.members {
            member.lease = member.lease.map(|(epoch, age)| (epoch, older(age)));
            member.tree.armed = member.tree.armed.map(older);
            if member.tree.armed.is_some_and(|age| age >= self.clocks.kill_age)
                && !self.without(LeaseRule::GuardTimer)
            {
                self.terminate_tree(member);
            }
            match &mut member.renewal {
                Renewal::None => {}
                Renewal::Arrived { claim, since, .. } | Renewal::Approved { claim, since, .. } => {
                    claim.age = older(claim.age);
                    *since = older(*since);
                }
                Renewal::Sent { claim }
                | Renewal::ApprovedEarly { claim, .. }
                | Renewal::Acknowledged { claim } => claim.age = older(claim.age),
            }
        }
    }

    /// Clears state that can no longer make a difference.
    fn clear_irrelevant(&self, state: &mut LeaseState) {
        for node in &mut state.nodes {
            let Some(ledger) = &mut node.ledger else { continue };
            let epoch = self.logs.get(node.commit).tenure.epoch;
            ledger.acked = ledger.acked.filter(|(e, age)| *e >= epoch && *age < ledger.elected);
        }
        for member in &mut state.members {
            let is_expired = |age| age >= self.clocks.kill_age;
            if member.lease.is_some_and(|(epoch, age)| {
                let counts =
                    matches!(member.process, ProcessView::Primary { epoch: e, .. } if e == epoch);
                is_expired(age) && !counts
            }) {
                member.lease = None;
            }
            // Both sides have abandoned the renewal, since it could not yield a lease.
            if member.renewal.claim().is_some_and(|c| is_expired(c.age))
                && !self.without(LeaseRule::LeaseFromSending)
            {
                member.renewal = Renewal::None;
            }
        }
    }

    /// Returns the state after `action`, before it is put in canonical order.
    fn step(&self, last: &LeaseState, action: Action) -> Option<LeaseState> {
        let mut state = *last;
        match action {
            Action::Tick => self.tick(&mut state),
            _ if action.member().is_some() => self.member_step(&mut state, action)?,
            _ => self.raft_step(&mut state, action)?,
        }
        self.clear_irrelevant(&mut state);
        Some(state)
    }

    fn all_actions(&self, state: &LeaseState, actions: &mut Vec<Action>) {
        actions.push(Action::Tick);
        self.raft_actions(state, actions);
        for m in 0..self.bounds.members {
            self.member_actions(state, m, actions);
        }
    }
}

const ONE_WRITER: &str = "at most one member accepts writes";
const INVARIANTS: &str = "the invariants of the replicated state hold";
const RAFT_LOGS_AGREE: &str = "committed Raft logs agree";
const ONLY_MODELED_ACTIONS: &str = "only modeled actions occur";
const RECOVERS: &str = "the cluster recovers";

impl Model for LeaseModel {
    type State = LeaseState;
    type Action = Action;

    fn init_states(&self) -> Vec<LeaseState> {
        match self.bounds.start {
            StartStates::Anywhere => {
                vec![self.granted_state(), self.promoted_state(), self.closed_state()]
            }
            StartStates::Closed => vec![self.closed_state()],
        }
    }

    fn actions(&self, state: &LeaseState, actions: &mut Vec<Action>) {
        self.all_actions(state, actions);
    }

    fn next_state(&self, last: &LeaseState, action: Action) -> Option<LeaseState> {
        let next = self.step(last, action)?.sorted();
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, state: &LeaseState| {
                state.members.iter().filter(|m| m.can_write()).count() <= 1
            }),
            Property::always(INVARIANTS, |model: &LeaseModel, state: &LeaseState| {
                state.nodes.iter().all(|n| model.logs.get(n.commit).violation.is_none())
            }),
            Property::always(RAFT_LOGS_AGREE, |model: &LeaseModel, state: &LeaseState| {
                let [a, b, c] = state.nodes.map(|n| n.commit);
                let agree = |a, b| a == b || model.logs.agree(a, b);
                agree(a, b) && agree(b, c) && agree(a, c)
            }),
            Property::always(ONLY_MODELED_ACTIONS, |_, state: &LeaseState| !state.unexpected),
            Property::always(RECOVERS, |model: &LeaseModel, state: &LeaseState| {
                model.recovers_if_sampled(state)
            }),
        ]
    }
}

//! Transitions of a member's processes and agent, using production's `reconcile`, record and lease
//! code.

use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::member::reconcile::{self, LocalState, ProcessState, reconcile};
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::state::observation::{DataDirState, SealedState};
use quorate_types::{Epoch, SystemId};

use super::clocks::Age;
use super::memo::Memo;
use super::planner::{fixed_lsn, lineage};
use super::raft_logs::{LogId, UNKNOWN, guard_id, member_name};
use super::state::{
    Claim, CompactRecord, LeaseMember, LeaseState, ProcessTree, ProcessView, Renewal, TreePhase,
};
use super::{Action, LeaseModel, LeaseRule};

/// All inputs that an agent's step depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReconcileInput {
    member: u8,
    view: LogId,
    record: CompactRecord,
    guard: u8,
    process: ProcessView,
    lease: Option<(u8, Age)>,
}

/// The agent's next action: the subset of production actions that occur in this model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentAction {
    Nothing,
    ProveEnd,
    EndEpoch(u8),
    StartSealed(u8),
    Seal(u8),
    Accept(u8),
    Promote(u8),
    Disown(u8),
    /// An action that the model does not cover.
    Unexpected,
}

/// Cache of `reconcile` results.
pub type ActionCache = Memo<ReconcileInput, AgentAction>;
/// Cache of member records after an epoch has ended.
pub type ExitCache = Memo<(CompactRecord, u8), CompactRecord>;

fn epoch_from_u8(epoch: u8) -> Epoch {
    Epoch(u64::from(epoch))
}

fn epoch_to_u8(epoch: Epoch) -> u8 {
    u8::try_from(epoch.0).unwrap_or(u8::MAX)
}

impl LeaseModel {
    /// Adds the actions that are enabled on member `m`.
    pub fn member_actions(&self, state: &LeaseState, m: u8, actions: &mut Vec<Action>) {
        let member = &state.members[usize::from(m)];
        match member.tree.phase {
            // If the tree cannot be restarted, its exit matters only to an epoch that it holds.
            TreePhase::Running
                if self.bounds.deaths
                    && (member.tree.guard < self.bounds.guards
                        || member.tree.role != 0
                        || self.bounds.stepwise) =>
            {
                actions.push(Action::Die { member: m });
            }
            TreePhase::Running => {}
            TreePhase::Ending => actions.push(Action::Vanish { member: m }),
            TreePhase::Gone | TreePhase::Empty => {}
        }
        if member.tree.phase == TreePhase::Running && member.tree.promoting != 0 {
            actions.push(Action::Promoted { member: m });
        }
        if state.restarts > 0 {
            actions.push(Action::RestartAgent { member: m });
        }
        for (n, node) in (0..).zip(&state.nodes) {
            if node.ledger.is_some() && self.newer_view(member.view, node.commit, m).is_some() {
                let learn = match self.bounds.stepwise {
                    true => Action::Learn { member: m, from: n },
                    false => Action::LearnAndAct { member: m, from: n },
                };
                actions.push(learn);
            }
        }
        actions.push(Action::Agent { member: m });
        let same = Claim { age: 0, epoch: member.claim, guard: member.tree.guard };
        // A new renewal replaces one in flight.
        if member.claim != 0 && member.renewal.claim() != Some(same) {
            self.renewals(state, m, same, actions);
        }
        if let Renewal::Acknowledged { .. } = member.renewal {
            actions.push(Action::TakeLease { member: m });
        }
        if let Renewal::Approved { .. } = member.renewal
            && !self.bounds.stepwise
        {
            actions.push(Action::TakeLease { member: m });
        }
        if self.without(LeaseRule::ArmBeforeLease)
            && member.lease.is_some_and(|(_, age)| member.tree.armed != Some(age))
        {
            actions.push(Action::ArmLate { member: m });
        }
        if self.without(LeaseRule::StopFinal)
            && member.tree.phase == TreePhase::Gone
            && member.tree.guard < self.bounds.guards
            && self.holds_lease(member, member.record.held)
        {
            actions.push(Action::RunAgain { member: m });
        }
    }

    fn renewals(&self, state: &LeaseState, m: u8, claim: Claim, actions: &mut Vec<Action>) {
        // A renewal that is checked before it arrives needs separate steps.
        if self.bounds.stepwise || self.without(LeaseRule::CheckAfterBarrier) {
            actions.push(Action::Renew { member: m });
        }
        if self.bounds.stepwise {
            return;
        }
        for (n, node) in (0..).zip(&state.nodes) {
            if node.ledger.is_some() && self.is_claim_valid(node.commit, m, claim) {
                actions.push(Action::RenewAt { member: m, leader: n });
            }
        }
    }

    /// Executes a member's action. Returns `None` if it has no effect.
    pub fn member_step(&self, state: &mut LeaseState, action: Action) -> Option<()> {
        let m = action.member()?;
        if let Action::Agent { .. } = action {
            return self.agent_step(state, m);
        }
        if let Action::RestartAgent { .. } = action {
            state.restarts -= 1;
        }
        if let Action::TakeLease { .. } = action {
            // This does nothing if the acknowledgment was already sent.
            let _ = self.complete_renewal(state, m);
        }
        if let Action::LearnAndAct { from, .. } = action {
            let commit = state.nodes[usize::from(from)].commit;
            let mut informed = *state;
            let member = &mut informed.members[usize::from(m)];
            member.view = self.newer_view(member.view, commit, m)?;
            let before = informed;
            self.agent_step(&mut informed, m)?;
            *state = informed;
            return (informed != before).then_some(());
        }
        let commit = match action {
            Action::Learn { from, .. } => state.nodes[usize::from(from)].commit,
            _ => UNKNOWN,
        };
        let member = &mut state.members[usize::from(m)];
        match action {
            Action::Die { .. } if self.exits_stepwise() => member.tree.phase = TreePhase::Ending,
            Action::Die { .. } => self.terminate_tree(member),
            Action::Vanish { .. } => self.empty_tree(member),
            Action::Promoted { .. } => {
                member.tree.promoted = std::mem::take(&mut member.tree.promoting);
                if let ProcessView::Primary { epoch, promoted } = &mut member.process
                    && *epoch == member.tree.promoted
                {
                    *promoted = true;
                }
            }
            Action::RestartAgent { .. } => self.restart_agent(member),
            Action::Learn { .. } => member.view = self.newer_view(member.view, commit, m)?,
            Action::Renew { .. } => {
                let claim = Claim { age: 0, epoch: member.claim, guard: member.tree.guard };
                member.renewal = Renewal::Sent { claim };
            }
            Action::TakeLease { .. } => self.take_lease(member),
            Action::ArmLate { .. } => member.tree.armed = member.lease.map(|(_, age)| age),
            Action::RunAgain { .. } => {
                let epoch = member.record.held;
                self.start(member, epoch);
                member.tree.armed = member.lease.map(|(_, age)| age);
                member.tree.role = epoch;
                member.tree.promoted = epoch;
                member.process = ProcessView::Primary { epoch, promoted: true };
            }
            _ => return None,
        }
        Some(())
    }

    // ---- processes ----

    /// Checks whether a process tree exits in several steps.
    fn exits_stepwise(&self) -> bool {
        self.bounds.stepwise || self.without(LeaseRule::ProofBeforeReport)
    }

    /// Removes the process tree. If exits take one step, the agent also records it.
    pub fn terminate_tree(&self, member: &mut LeaseMember) {
        self.empty_tree(member);
        if !self.exits_stepwise() {
            self.detect_exit(member);
            self.prove_end(member);
        }
    }

    /// Marks the process tree as empty.
    fn empty_tree(&self, member: &mut LeaseMember) {
        let guard = member.tree.guard;
        member.tree = ProcessTree { phase: TreePhase::Empty, guard, ..ProcessTree::none() };
    }

    // Starts a new guard incarnation with PostgreSQL as a standby. The record is written before
    // anything runs.
    fn start(&self, member: &mut LeaseMember, promise: u8) {
        let guard = member.tree.guard + 1;
        member.record.promised = member.record.promised.max(promise);
        member.record.running = guard;
        member.tree = ProcessTree { phase: TreePhase::Running, guard, ..ProcessTree::none() };
    }

    // ---- the agent ----

    fn newer_view(&self, current: LogId, commit: LogId, m: u8) -> Option<LogId> {
        let view = self.logs.get(commit).views[usize::from(m)];
        let newer = current == UNKNOWN || self.logs.get(view).depth > self.logs.get(current).depth;
        newer.then_some(view)
    }

    fn holder_lease(&self, lease: Option<(u8, Age)>) -> Option<HolderLease> {
        lease.map(|(epoch, age)| self.clocks.lease(epoch, age))
    }

    fn holds_lease(&self, member: &LeaseMember, epoch: u8) -> bool {
        let lease = self.holder_lease(member.lease);
        lease.is_some_and(|lease| lease.may_write(epoch_from_u8(epoch), self.clocks.holder_now()))
    }

    /// Handles an acknowledged renewal: the guard arms the kernel's timer, and then the lease takes
    /// effect. Arming follows the real guard's rules.
    fn take_lease(&self, member: &mut LeaseMember) {
        let Renewal::Acknowledged { claim } = member.renewal else { return };
        member.renewal = Renewal::None;
        let age = if self.without(LeaseRule::LeaseFromSending) { 0 } else { claim.age };
        let lease = self.clocks.lease(claim.epoch, age);
        let alive = matches!(member.tree.phase, TreePhase::Running | TreePhase::Ending);
        let passed = lease.kill_at <= self.clocks.holder_now();
        let backwards = member.tree.armed.is_some_and(|armed| age > armed);
        if !alive || claim.guard != member.tree.guard || passed || backwards {
            return;
        }
        if !self.without(LeaseRule::ArmBeforeLease) {
            member.tree.armed = Some(age);
        }
        let longer = self.holder_lease(member.lease).map(|older| older.extend(lease));
        if longer.is_none_or(|longer| longer == lease) {
            member.lease = Some((claim.epoch, age));
        }
    }

    /// Restarts the agent: it loses its memory and adopts the running processes.
    fn restart_agent(&self, member: &mut LeaseMember) {
        member.view = UNKNOWN;
        member.lease = None;
        member.claim = 0;
        member.renewal = Renewal::None;
        let CompactRecord { held, ended, running, .. } = member.record;
        let open_epoch = if held > ended { held } else { 0 };
        member.process = match (member.tree.phase, member.tree.role) {
            (TreePhase::Running, 0) => {
                ProcessView::Sealed { promise: member.record.promised, settled: false }
            }
            (TreePhase::Running, epoch) if ended < epoch && held == epoch => {
                member.lease = member.tree.armed.map(|age| (epoch, age));
                member.claim = epoch;
                ProcessView::Primary { epoch, promoted: member.tree.promoted == epoch }
            }
            // The tree's role is unknown, or it must not run, so terminate it.
            (TreePhase::Running | TreePhase::Ending, _) => {
                member.process = ProcessView::Ending(open_epoch);
                self.prove_end(member);
                member.process
            }
            (TreePhase::Gone | TreePhase::Empty, _) => {
                if open_epoch != 0 || running != 0 {
                    self.record_end(member, open_epoch);
                }
                ProcessView::Down
            }
        };
    }

    /// Runs one iteration of the agent's worker: detect an exited tree, choose an action and
    /// execute it.
    fn agent_step(&self, state: &mut LeaseState, m: u8) -> Option<()> {
        let member = &mut state.members[usize::from(m)];
        self.detect_exit(member);
        match self.next_action(member, m) {
            AgentAction::Nothing => {}
            AgentAction::ProveEnd => self.prove_end(member),
            AgentAction::EndEpoch(epoch) => {
                member.claim = 0;
                member.process = ProcessView::Ending(epoch);
                self.prove_end(member);
            }
            AgentAction::StartSealed(promise) => {
                if member.tree.guard >= self.bounds.guards {
                    return None;
                }
                self.start(member, promise);
                member.process = ProcessView::Sealed { promise, settled: true };
            }
            // Sealing is merged with the grant.
            AgentAction::Seal(_)
                if !self.bounds.stepwise
                    && matches!(member.process, ProcessView::Sealed { settled: true, .. }) =>
            {
                return None;
            }
            AgentAction::Seal(promise) => {
                member.record.promised = member.record.promised.max(promise);
                member.process = ProcessView::Sealed { promise, settled: true };
            }
            AgentAction::Accept(epoch) => {
                member.record.held = member.record.held.max(epoch);
                member.record.promised = member.record.promised.max(epoch);
                member.process = ProcessView::Primary { epoch, promoted: false };
                member.tree.role = epoch;
                member.claim = epoch;
                if self.without(LeaseRule::LeaseByRenewal) {
                    member.lease = Some((epoch, 0));
                    member.tree.armed = Some(0);
                }
            }
            // Nothing is checked after this point: the promotion happens, however long it takes.
            AgentAction::Promote(epoch) => member.tree.promoting = epoch,
            AgentAction::Disown(epoch) => {
                member.record.ended = member.record.ended.max(epoch);
                member.claim = 0;
                member.reported.0 = member.record.ended;
            }
            AgentAction::Unexpected => state.unexpected = true,
        }
        Some(())
    }

    fn detect_exit(&self, member: &mut LeaseMember) {
        let ended = matches!(member.tree.phase, TreePhase::Ending | TreePhase::Empty);
        if ended && !matches!(member.process, ProcessView::Down | ProcessView::Ending(_)) {
            member.process = match member.process {
                ProcessView::Primary { epoch, .. } => ProcessView::Ending(epoch),
                _ => ProcessView::Ending(0),
            };
            member.claim = 0;
        }
    }

    /// Kills the remaining processes and, once none is left, records that.
    fn prove_end(&self, member: &mut LeaseMember) {
        let ProcessView::Ending(epoch) = member.process else { return };
        match member.tree.phase {
            TreePhase::Running if !self.exits_stepwise() => {
                self.empty_tree(member);
                self.prove_end(member);
            }
            TreePhase::Running => member.tree.phase = TreePhase::Ending,
            TreePhase::Ending if self.without(LeaseRule::ProofBeforeReport) => {
                let guard = member.tree.guard;
                member.reported = (member.record.ended.max(epoch), 1 << guard);
            }
            TreePhase::Ending => {}
            TreePhase::Empty | TreePhase::Gone => {
                self.record_end(member, epoch);
                member.process = ProcessView::Down;
                member.claim = 0;
            }
        }
    }

    /// Records that the tree is empty. This is persisted before it may be reported.
    fn record_end(&self, member: &mut LeaseMember, epoch: u8) {
        let before = member.record;
        member.record = self.exit_cache.get((before, epoch), || {
            let mut record = production_record(0, &before);
            record.ended = record.ended.max(epoch_from_u8(epoch));
            record.record_exit(true);
            let emptied = |g: &u8| record.emptied.contains(&guard_id(0, *g));
            CompactRecord {
                ended: epoch_to_u8(record.ended),
                running: 0,
                emptied: (1..16).filter(emptied).map(|g| 1 << g).sum(),
                ..before
            }
        });
        member.reported = (member.record.ended, member.record.emptied);
        member.tree = ProcessTree { guard: member.tree.guard, ..ProcessTree::none() };
    }

    fn next_action(&self, member: &LeaseMember, m: u8) -> AgentAction {
        let has_guard = member.tree.phase != TreePhase::Gone;
        let input = ReconcileInput {
            member: m,
            view: member.view,
            record: member.record,
            guard: if has_guard { member.tree.guard } else { 0 },
            process: member.process,
            lease: member.lease,
        };
        self.action_cache.get(input, || self.run_reconcile(input))
    }

    fn run_reconcile(&self, input: ReconcileInput) -> AgentAction {
        let now = self.clocks.holder_now();
        let lease = self.holder_lease(input.lease);
        if input.view == UNKNOWN {
            // Matches the worker's behavior before it has received any state.
            let may_write =
                |epoch| lease.is_some_and(|lease| lease.may_write(epoch_from_u8(epoch), now));
            return match input.process {
                ProcessView::Ending(_) => AgentAction::ProveEnd,
                ProcessView::Primary { epoch, .. } if !may_write(epoch) => {
                    AgentAction::EndEpoch(epoch)
                }
                _ => AgentAction::Nothing,
            };
        }
        let (record, data) = (
            production_record(input.member, &input.record),
            DataDirState::Present { system_id: SystemId(7) },
        );
        let local = LocalState {
            guard: (input.guard != 0).then(|| guard_id(input.member, input.guard)),
            process: production_process(&input),
            lease,
            consistent: true,
            ..LocalState::new(record, data)
        };
        let log = self.logs.get(input.view);
        let desired_state = &log.desired[usize::from(input.member)];
        match reconcile(&member_name(input.member), desired_state, &local, now) {
            reconcile::Action::Nothing { .. } => AgentAction::Nothing,
            reconcile::Action::ProveEnd => AgentAction::ProveEnd,
            reconcile::Action::EndEpoch { epoch, .. } => AgentAction::EndEpoch(epoch_to_u8(epoch)),
            reconcile::Action::StartSealed { promise } => {
                AgentAction::StartSealed(epoch_to_u8(promise))
            }
            reconcile::Action::Seal { promise } => AgentAction::Seal(epoch_to_u8(promise)),
            reconcile::Action::Accept { epoch } => AgentAction::Accept(epoch_to_u8(epoch)),
            reconcile::Action::Promote { epoch, .. } => AgentAction::Promote(epoch_to_u8(epoch)),
            reconcile::Action::Disown { epoch } => AgentAction::Disown(epoch_to_u8(epoch)),
            // The barrier after a promotion belongs to the data model.
            reconcile::Action::ConfirmSync { .. } => AgentAction::Nothing,
            _ => AgentAction::Unexpected,
        }
    }
}

fn production_record(member: u8, record: &CompactRecord) -> MemberRecord {
    let mut full = MemberRecord::new(super::raft_logs::cluster(), member_name(member));
    full.system_id = Some(SystemId(7));
    full.promised = epoch_from_u8(record.promised);
    full.held = epoch_from_u8(record.held);
    full.ended = epoch_from_u8(record.ended);
    full.running = (record.running != 0).then(|| guard_id(member, record.running));
    let incarnations = (1..16).filter(|g| record.emptied & (1 << g) != 0);
    full.emptied = incarnations.map(|g| guard_id(member, g)).collect();
    full
}

fn production_process(input: &ReconcileInput) -> ProcessState {
    match input.process {
        ProcessView::Down => ProcessState::Down,
        ProcessView::Ending(_) => ProcessState::Exiting,
        ProcessView::Sealed { promise, settled } => ProcessState::Sealed {
            promise: epoch_from_u8(promise),
            position: settled.then(|| SealedState {
                no_room: false,
                replaying: false,
                system_id: None,
                member: member_name(input.member),
                guard: guard_id(input.member, input.guard),
                promised: epoch_from_u8(input.record.promised),
                wal_epoch: Epoch(1),
                lsn: fixed_lsn(),
                held: epoch_from_u8(input.record.held),
                lineage: lineage(),
            }),
        },
        ProcessView::Primary { epoch, promoted } => {
            let epoch = epoch_from_u8(epoch);
            ProcessState::Primary { epoch, promoted, confirmed: None, writes_open: false }
        }
    }
}

impl ProcessTree {
    /// Returns a tree without processes.
    pub const fn none() -> Self {
        ProcessTree {
            phase: TreePhase::Gone,
            guard: 0,
            armed: None,
            role: 0,
            promoting: 0,
            promoted: 0,
        }
    }
}

//! The modeled Raft group: elections, replication, commits and leaders' replies to renewals.
//!
//! An election is one step. A voter that votes earlier merely receives less from the old leader in
//! the meantime, which equals a lost message. One other node completes the majority of three.

use super::raft_logs::{Cmd, Entry, LogId, ROOT};
use super::state::{Claim, CompactLedger, ControllerState, LeaseMember, LeaseState, Renewal};
use super::{Action, LeaseModel, LeaseRule};

fn node(state: &LeaseState, n: u8) -> &ControllerState {
    &state.nodes[usize::from(n)]
}

impl LeaseModel {
    /// Adds the enabled actions of the Raft group.
    pub fn raft_actions(&self, state: &LeaseState, actions: &mut Vec<Action>) {
        for n in 0..3 {
            let me = node(state, n);
            for other in (0..3).filter(|o| *o != n) {
                let them = node(state, other);
                if me.term.max(them.term) < self.bounds.terms && self.up_to_date(me, them) {
                    actions.push(Action::Elect { node: n, voter: other });
                }
                if me.is_leader && them.term <= me.term {
                    if them.log != me.log || them.term < me.term {
                        actions.push(Action::Replicate { leader: n, to: other, part: false });
                    }
                    let all_but_last = self.logs.get(me.log).parent;
                    if self.logs.common_prefix(all_but_last, them.log) != all_but_last {
                        actions.push(Action::Replicate { leader: n, to: other, part: true });
                    }
                }
            }
            if !me.is_leader {
                continue;
            }
            if self.committable(state, n).is_some() {
                actions.push(Action::Commit { leader: n });
            }
            if self.without(LeaseRule::BarrierAfterArrival) && !me.early && me.ledger.is_some() {
                let voters = (0..3).filter(|o| *o != n && node(state, *o).term <= me.term);
                actions.extend(voters.map(|by| Action::EarlyBarrier { leader: n, by }));
            }
            if let Some(cmd) = me.intent {
                actions.push(Action::Append { leader: n, cmd });
            }
            if me.ledger.is_some() {
                self.proposals(state, n, actions);
            }
        }
        for m in 0..self.bounds.members {
            self.renewal_actions(state, m, actions);
        }
    }

    fn renewal_actions(&self, state: &LeaseState, m: u8, actions: &mut Vec<Action>) {
        match state.members[usize::from(m)].renewal {
            Renewal::None | Renewal::Acknowledged { .. } => {}
            Renewal::Approved { .. } if !self.bounds.stepwise => {}
            Renewal::Sent { .. } => {
                for n in (0..3).filter(|n| node(state, *n).is_leader) {
                    if node(state, n).ledger.is_some() {
                        actions.push(Action::Arrive { member: m, leader: n });
                    } else if self.without(LeaseRule::CheckAfterBarrier) {
                        actions.push(Action::Prejudge { member: m, leader: n });
                    }
                }
            }
            Renewal::ApprovedEarly { node: n, .. } => {
                if node(state, n).ledger.is_some() {
                    actions.push(Action::Arrive { member: m, leader: n });
                }
            }
            Renewal::Arrived { node: n, .. } => {
                let leader = node(state, n);
                if self.without(LeaseRule::WaitForBarrier) {
                    actions.push(Action::Confirm { member: m, by: n });
                    return;
                }
                for by in (0..3).filter(|by| *by != n && node(state, *by).term <= leader.term) {
                    actions.push(Action::Confirm { member: m, by });
                }
            }
            Renewal::Approved { .. } => actions.push(Action::Settle { member: m }),
        }
    }

    /// Executes an action of the Raft group. Returns `None` if it has no effect.
    pub fn raft_step(&self, state: &mut LeaseState, action: Action) -> Option<()> {
        match action {
            Action::Elect { node: n, voter } => self.elect(state, n, voter),
            Action::Replicate { leader, to, part } => {
                let ControllerState { term, log, .. } = *node(state, leader);
                self.observe_term(state, to, term);
                let all_but_last = self.logs.get(log).parent;
                state.nodes[usize::from(to)].log = if part { all_but_last } else { log };
            }
            Action::Commit { leader } => {
                let commit = self.committable(state, leader)?;
                let node = &mut state.nodes[usize::from(leader)];
                node.commit = commit;
                // The ledger starts when the leader notices the commit, which is now at the
                // earliest.
                node.ledger.get_or_insert(CompactLedger { elected: 0, acked: None });
            }
            Action::EarlyBarrier { leader, by } => {
                let term = node(state, leader).term;
                self.observe_term(state, by, term);
                state.nodes[usize::from(leader)].early = true;
            }
            Action::Decide { leader, cmd } => {
                state.nodes[usize::from(leader)].intent = Some(cmd);
            }
            Action::Append { leader, cmd } => {
                if let Cmd::Grant { epoch, member, .. } = cmd
                    && !self.bounds.stepwise
                {
                    let record = &mut state.members[usize::from(member)].record;
                    record.promised = record.promised.max(epoch + 1);
                }
                let node = &mut state.nodes[usize::from(leader)];
                node.log = self.logs.append(node.log, Entry { term: node.term, cmd });
                if node.intent == Some(cmd) {
                    node.intent = None;
                }
            }
            Action::Prejudge { member, leader } => {
                let renewal = &mut state.members[usize::from(member)].renewal;
                let claim = renewal.claim()?;
                if !self.is_claim_valid(state.nodes[usize::from(leader)].commit, member, claim) {
                    return None;
                }
                *renewal = Renewal::ApprovedEarly { claim, node: leader };
            }
            Action::Arrive { member, leader } => {
                let renewal = state.members[usize::from(member)].renewal;
                let claim = renewal.claim()?;
                let valid = matches!(renewal, Renewal::ApprovedEarly { .. })
                    || self.is_claim_valid(node(state, leader).commit, member, claim);
                let arrived = match node(state, leader).early && valid {
                    true => Renewal::Approved { claim, node: leader, since: 0 },
                    false => Renewal::Arrived { claim, node: leader, since: 0, valid },
                };
                state.members[usize::from(member)].renewal = arrived;
            }
            Action::Confirm { member, by } => {
                let Renewal::Arrived { claim, node: n, since, valid } =
                    state.members[usize::from(member)].renewal
                else {
                    return None;
                };
                let term = node(state, n).term;
                if by != n {
                    self.observe_term(state, by, term);
                }
                // Check against the state at the read index or a later one.
                if !valid && !self.is_claim_valid(node(state, n).commit, member, claim) {
                    return None;
                }
                state.members[usize::from(member)].renewal =
                    Renewal::Approved { claim, node: n, since };
            }
            Action::RenewAt { member, leader } => {
                let (epoch, guard) = {
                    let member = &state.members[usize::from(member)];
                    (member.claim, member.tree.guard)
                };
                let claim = Claim { age: 0, epoch, guard };
                state.members[usize::from(member)].renewal = match node(state, leader).early {
                    true => Renewal::Approved { claim, node: leader, since: 0 },
                    false => Renewal::Arrived { claim, node: leader, since: 0, valid: true },
                };
            }
            Action::Settle { member } => self.complete_renewal(state, member)?,
            _ => return None,
        }
        Some(())
    }

    /// The controller turns a pending renewal into an acknowledged one.
    pub fn complete_renewal(&self, state: &mut LeaseState, member: u8) -> Option<()> {
        let Renewal::Approved { claim, node: n, .. } = state.members[usize::from(member)].renewal
        else {
            return None;
        };
        let ledger = self.acknowledge(state, n, member)?;
        state.nodes[usize::from(n)].ledger = Some(ledger);
        state.members[usize::from(member)].renewal = Renewal::Acknowledged { claim };
        Some(())
    }

    /// Checks Raft's election restriction: whether the candidate's log is at least as up to date as
    /// the voter's.
    fn up_to_date(&self, candidate: &ControllerState, voter: &ControllerState) -> bool {
        let rank = |log: LogId| {
            let log = self.logs.get(log);
            (log.entry.term, log.depth)
        };
        candidate.log == voter.log || rank(candidate.log) >= rank(voter.log)
    }

    fn elect(&self, state: &mut LeaseState, n: u8, voter: u8) {
        let term = node(state, n).term.max(node(state, voter).term) + 1;
        self.observe_term(state, voter, term);
        self.observe_term(state, n, term);
        let node = &mut state.nodes[usize::from(n)];
        node.is_leader = true;
        if !self.without(LeaseRule::FirstEntry) {
            node.log = self.logs.append(node.log, Entry { term, cmd: Cmd::Noop });
        }
        if self.without(LeaseRule::OwnTermBeforeReply) {
            node.ledger = Some(CompactLedger { elected: 0, acked: None });
        }
    }

    /// Updates a node's term. A leader of an older term steps down and drops its ledger and pending
    /// renewals.
    fn observe_term(&self, state: &mut LeaseState, n: u8, term: u8) {
        let node = &mut state.nodes[usize::from(n)];
        if node.term >= term {
            return;
        }
        node.term = term;
        node.early = false;
        if !std::mem::take(&mut node.is_leader) {
            return;
        }
        node.ledger = None;
        if !self.remembers_commits() {
            // A leader replies only after an entry of its own term is committed, so its earlier
            // commit index is irrelevant.
            node.commit = ROOT;
        }
        self.drop_renewals(state, n);
    }

    /// Checks whether a node may reply based on commits from before its own leadership.
    fn remembers_commits(&self) -> bool {
        self.without(LeaseRule::OwnTermBeforeReply) || self.without(LeaseRule::CheckAfterBarrier)
    }

    fn drop_renewals(&self, state: &mut LeaseState, n: u8) {
        for LeaseMember { renewal, .. } in &mut state.members {
            match *renewal {
                Renewal::Approved { claim, node, .. } if node == n && !self.bounds.stepwise => {
                    *renewal = Renewal::Acknowledged { claim };
                }
                _ if renewal.node() == Some(n) => *renewal = Renewal::None,
                _ => {}
            }
        }
    }

    /// Returns the longest prefix that a leader may commit: another node has it too, and its last
    /// entry is of the leader's term.
    fn committable(&self, state: &LeaseState, n: u8) -> Option<LogId> {
        let me = node(state, n);
        let depth = |log: LogId| self.logs.get(log).depth;
        let shared =
            (0..3).filter(|o| *o != n).map(|o| self.logs.common_prefix(me.log, node(state, o).log));
        let best = shared.max_by_key(|log| depth(*log))?;
        let own =
            self.logs.get(best).entry.term == me.term || self.without(LeaseRule::OwnTermCommit);
        (own && depth(best) > depth(me.commit)).then_some(best)
    }

    /// Validates a renewal as the controller's service does: the state of `log` must name this
    /// member, guard incarnation and epoch, and the epoch must not be closed.
    pub fn is_claim_valid(&self, log: LogId, member: u8, claim: Claim) -> bool {
        let tenure = self.logs.get(log).tenure;
        tenure.epoch == claim.epoch
            && tenure.member == member
            && (tenure.guard == claim.guard || self.without(LeaseRule::GuardInRenewal))
            && !tenure.closed
    }
}

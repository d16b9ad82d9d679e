//! The leader's decisions, made by production's planner and lease ledger.

use quorate_domain::plan::plan;
use quorate_domain::protocol::lease::{LeaderLedger, RenewalTicket};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::command::{Change, GrantBasis};
use quorate_domain::state::observation::{
    DataDirState, Fencing, MemberCondition, MemberReport, Observations, ReportSequence, StandbyView,
};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, SystemId, WallMillis};
use serde_json::json;

use super::clocks::Age;
use super::memo::Memo;
use super::raft_logs::{Cmd, LogId, cluster, evidence, from_json, guard_id, member_name};
use super::state::{CompactLedger, LeaseState, MEMBERS_MAX, ProcessView, TreePhase};
use super::{Action, LeaseModel, LeaseRule};

/// All inputs that one planner pass depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlannerInput {
    log: LogId,
    term: u8,
    ledger: CompactLedger,
    pending: PendingRenewals,
    received: ReceivedReport,
}

/// The report that the leader has received. Only one report at a time makes a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ReceivedReport {
    member: u8,
    ended: u8,
    emptied: u16,
    /// Guard incarnation and promised epoch, if the member is sealed.
    sealed: Option<(u8, u8)>,
}

/// The pending renewals of a leader, by member.
type PendingRenewals = [Option<(u8, Age)>; MEMBERS_MAX];

/// Cache of ledgers after a member's pending renewal is acknowledged.
pub type AckCache = Memo<(CompactLedger, PendingRenewals, u8), Option<CompactLedger>>;

/// Cache of planner results.
pub type PlanCache = Memo<PlannerInput, Option<Cmd>>;

impl LeaseModel {
    /// Adds the commands that leader `n` may append now.
    pub fn proposals(&self, state: &LeaseState, n: u8, actions: &mut Vec<Action>) {
        let node = &state.nodes[usize::from(n)];
        let Some(ledger) = node.ledger else { return };
        let applied = match self.without(LeaseRule::CloseCommitted) {
            true => node.log,
            // Only one proposal is in flight at a time.
            false if node.log != node.commit => return,
            false => node.commit,
        };
        let tenure = self.logs.get(applied).tenure;
        if tenure.epoch >= self.bounds.epochs {
            // No later epoch is granted, so closing this one is irrelevant.
            return;
        }
        if !tenure.closed {
            // Suspicion may be mistaken, and an operator may ask at any time.
            let cmd = Cmd::Close { epoch: tenure.epoch, stopped: false };
            actions.push(Action::Append { leader: n, cmd });
        }
        let mut pending = [None; MEMBERS_MAX];
        for (slot, member) in pending.iter_mut().zip(&state.members) {
            *slot = member.renewal.pending(n);
        }
        let mut found: Vec<Cmd> = Vec::new();
        let mut pass = |received: ReceivedReport| {
            let pass = PlannerInput { log: applied, term: node.term, ledger, pending, received };
            let cmd = self.plan_cache.get(pass, || self.plan(pass));
            if let Some(cmd) = cmd.filter(|c| !found.contains(c)) {
                found.push(cmd);
            }
        };
        for m in 0..self.bounds.members {
            let member = &state.members[usize::from(m)];
            let (ended, emptied) = member.reported;
            let sealed = match (member.process, member.tree.phase) {
                (ProcessView::Sealed { settled: true, .. }, TreePhase::Running) => {
                    let promised = match self.bounds.stepwise {
                        true => member.record.promised,
                        false => member.record.promised.max(tenure.epoch + 1),
                    };
                    Some((member.tree.guard, promised))
                }
                _ => None,
            };
            pass(ReceivedReport { member: m, ended, emptied, sealed });
        }
        // Another machine with the same configuration, which never ran the epoch, reports it as
        // ended.
        let (member, ended) = (tenure.member, tenure.epoch);
        pass(ReceivedReport { member, ended, emptied: 0, sealed: None });
        for cmd in found {
            match cmd {
                Cmd::Close { stopped: false, .. } => {}
                Cmd::Grant { expired_in: 1.., .. } if self.bounds.late => {
                    actions.push(Action::Decide { leader: n, cmd });
                }
                _ => actions.push(Action::Append { leader: n, cmd }),
            }
        }
    }

    fn plan(&self, pass: PlannerInput) -> Option<Cmd> {
        let log = self.logs.get(pass.log);
        let name = cluster();
        let state = log.state.cluster(&name)?;
        let now = self.clocks.leader_now();
        let received = pass.received;
        let condition = match received.sealed {
            Some((guard, promised)) => {
                let sealed = evidence(state, received.member, guard, u64::from(promised));
                let view: StandbyView = from_json(json!({
                    "streaming": null,
                    "replay": sealed.lsn,
                    "flushed": sealed.lsn,
                    "wal_epoch": sealed.wal_epoch,
                    "held": sealed.held,
                    "sealed": sealed,
                    "counts": true,
                }));
                MemberCondition::Standby(view)
            }
            None => MemberCondition::Unknown,
        };
        let emptied: Vec<GuardId> = (1..16)
            .filter(|g| received.emptied & (1 << g) != 0)
            .map(|g| guard_id(received.member, g))
            .collect();
        let report: MemberReport = from_json(json!({
            "guard": received.sealed.map(|(guard, _)| guard_id(received.member, guard)),
            "sequence": ReportSequence { run: 1, number: 1 },
            "ended": received.ended,
            "emptied": emptied,
            "crashed": false,
            "data": DataDirState::Present { system_id: SystemId(7) },
            "condition": condition,
            "fencing": Fencing::PidNamespace,
        }));
        let mut observed = Observations::default();
        observed.observe_state(state, BootTime::default());
        observed.record(member_name(received.member), report, now);
        let (ledger, _) = self.ledger(pass.term, pass.ledger, &pass.pending);
        let proposal = plan(&name, state, &observed, &ledger, now, WallMillis(0)).proposal?;
        let small = |epoch: Epoch| u8::try_from(epoch.0).unwrap_or(u8::MAX);
        match proposal {
            Change::Close { expect_epoch, stopped, .. } => {
                Some(Cmd::Close { epoch: small(expect_epoch), stopped })
            }
            Change::RecordStop { expect_epoch } => {
                Some(Cmd::RecordStop { epoch: small(expect_epoch) })
            }
            Change::Grant(grant) => Some(Cmd::Grant {
                epoch: small(grant.expect_epoch),
                member: received.member,
                guard: received.sealed.map_or(0, |(guard, _)| guard),
                expired_in: match grant.basis {
                    GrantBasis::Stopped => 0,
                    GrantBasis::Expired { term } => u8::try_from(term).unwrap_or(u8::MAX),
                    // Replication is asynchronous here, so early failover never applies.
                    GrantBasis::Sealed => return None,
                },
            }),
            // Irrelevant to leases.
            _ => None,
        }
    }

    /// Builds the production ledger, with the tickets of the pending renewals.
    fn ledger(
        &self,
        term: u8,
        ledger: CompactLedger,
        pending: &PendingRenewals,
    ) -> (LeaderLedger, [Option<RenewalTicket>; MEMBERS_MAX]) {
        let at = |age: Age| self.clocks.leader_at(age);
        let mut full = LeaderLedger::new(u64::from(term), at(ledger.elected));
        let mut arrive =
            |epoch: u8, age: Age| full.record_arrival(cluster(), Epoch(u64::from(epoch)), at(age));
        let acked = ledger.acked.map(|(epoch, age)| arrive(epoch, age));
        let tickets = pending.map(|p| p.map(|(epoch, age)| arrive(epoch, age)));
        if let Some(ticket) = acked {
            assert!(full.acknowledge(ticket), "the lease ledger rejected its own ticket");
        }
        (full, tickets)
    }

    /// Returns the ledger after a pending renewal is acknowledged, or `None` if it may not be.
    pub fn acknowledge(&self, state: &LeaseState, n: u8, member: u8) -> Option<CompactLedger> {
        let node = &state.nodes[usize::from(n)];
        let ledger = node.ledger?;
        let mut pending = [None; MEMBERS_MAX];
        for (slot, member) in pending.iter_mut().zip(&state.members) {
            *slot = member.renewal.pending(n);
        }
        self.ack_cache.get((ledger, pending, member), || {
            let (mut full, tickets) = self.ledger(1, ledger, &pending);
            let ticket = tickets[usize::from(member)]?;
            if !full.acknowledge(ticket) {
                return None;
            }
            // Convert back to the compact form by finding the candidate age that matches.
            let candidates = [ledger.acked, pending[usize::from(member)]];
            let acked = candidates.into_iter().flatten().find(|(epoch, age)| {
                let epoch = Epoch(u64::from(*epoch));
                full.last_acknowledged(&cluster(), epoch) == Some(self.clocks.leader_at(*age))
            });
            Some(CompactLedger { acked, ..ledger })
        })
    }
}

/// Returns the lineage that every member has.
pub fn lineage() -> Lineage {
    Lineage::root(Epoch(1))
}

/// Returns a fixed LSN, since this model ignores members' data.
pub fn fixed_lsn() -> Lsn {
    Lsn(1000)
}

//! Enumerates the changes that can be committed next: a superset of what production could propose,
//! each checked by production's `apply`.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_domain::apply::{RaftPosition, apply};
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::command::{Change, Command, CommandReply, Grant, GrantBasis};
use quorate_domain::state::observation::SealedState;
use quorate_domain::state::{
    CloseReason, ClusterSpec, ControlState, OperationOutcome, SynchronousMode, Tags, Tenure,
    TenureStage, invariants,
};
use quorate_types::{Epoch, MemberName, NodeName, WallMillis, ZoneName};

use super::bounds::{MEMBERS_MAX, SyncChoice};
use super::state::Id;
use super::tables::{InternTables, SYSTEM, TERM, cluster_name, epoch, epoch_to_u8};
use super::wal::ModelWal;

/// A proposal that `apply` accepted.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// Description for traces.
    pub text: Arc<str>,
    /// Resulting cluster state.
    pub to: Id,
    pub kind: ProposalKind,
}

/// Kind of proposal, which determines the bound that it counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalKind {
    /// Closes an epoch, whichever member holds it.
    Close,
    /// A step that production takes automatically.
    Step,
    /// A change of the synchronous configuration.
    Change,
    /// An operator's operation.
    Operation,
}

/// Input for enumerating proposals: the reports that the leader received, and what the bounds still
/// allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalInput {
    /// Committed cluster state.
    pub cluster: Id,
    /// WAL of the epoch's holder at its promotion.
    pub promotion: ModelWal,
    /// List of configurations that the holder's barrier confirmed.
    pub confirmed: Id,
    /// Seal evidence of each member.
    pub evidence: [Id; MEMBERS_MAX],
    /// Whether each member streams from the holder and counts in quorums.
    pub streaming: [bool; MEMBERS_MAX],
    /// Whether a change of the synchronous configuration may begin.
    pub may_change: bool,
    /// Whether an operation may begin.
    pub may_operate: bool,
}

impl InternTables {
    /// Returns the initial cluster state: the first member has bootstrapped, and no epoch has been
    /// granted since.
    pub fn initial(&mut self) -> Id {
        let spec = ClusterSpec {
            synchronous: SynchronousMode::Quorum,
            write_quorum: self.bounds.write_quorum,
            early_takeover: self.bounds.early,
            ..ClusterSpec::new(self.names.clone())
        };
        let mut control = ControlState::default();
        let first = self.names[0].clone();
        let mut changes = vec![Change::CreateCluster { spec }];
        changes.extend(self.names.iter().map(|member| Change::RegisterMember {
            member: member.clone(),
            node: NodeName::new(member.as_str()).expect("a valid node name"),
            address: member.to_string(),
            agent_address: None,
            priority: 0,
            tags: Tags::default(),
            system_id: None,
        }));
        changes.extend(self.names.iter().enumerate().filter_map(|(i, member)| {
            let zone = ZoneName::new(self.bounds.zone(i)?).ok();
            Some(Change::SetZone { member: member.clone(), zone })
        }));
        changes.push(Change::BeginBootstrap { member: first.clone() });
        changes.push(Change::FinishBootstrap { member: first, system_id: SYSTEM, epoch: Epoch(1) });
        for change in changes {
            assert!(
                matches!(apply_change(&mut control, change), CommandReply::Applied { .. }),
                "a setup command was not applied"
            );
        }
        self.cluster_id(control, false)
    }

    /// Returns the state after `change`, or `None` if it is rejected or changes nothing relevant.
    pub fn apply(&mut self, id: Id, change: Change) -> Option<Id> {
        let before = &self.cluster(id).control;
        let mut after = before.clone();
        if !matches!(apply_change(&mut after, change), CommandReply::Applied { .. }) {
            return None;
        }
        let broken = !invariants::check(&after).is_empty()
            || !invariants::check_step(before, &after).is_empty();
        let to = self.cluster_id(after, broken);
        (to != id).then_some(to)
    }

    /// Returns all proposals that change the state, a superset of what production would propose.
    pub fn proposals(&mut self, input: ProposalInput) -> Arc<Vec<Proposal>> {
        if let Some(cached) = self.proposals.get(&input) {
            return cached.clone();
        }
        let ProposalInput { cluster: id, evidence, may_operate, .. } = input;
        let mut found = Vec::new();
        if self.cluster(id).open {
            self.open_proposals(&input, &mut found);
        } else {
            self.grants(id, evidence, &mut found);
        }
        if self.bounds.operations > 0 {
            self.operations(id, may_operate, &mut found);
        }
        let found = Arc::new(found);
        self.proposals.insert(input, found.clone());
        found
    }

    fn propose(
        &mut self,
        id: Id,
        change: Change,
        kind: ProposalKind,
        text: &str,
        out: &mut Vec<Proposal>,
    ) {
        if let Some(to) = self.apply(id, change)
            && out.iter().all(|p| p.to != to)
        {
            out.push(Proposal { text: text.into(), to, kind });
        }
    }

    fn tenure(&self, id: Id) -> (Tenure, Vec<SyncConfig>, u64) {
        let state = self.cluster(id).control.cluster(&cluster_name()).expect("the cluster exists");
        (
            state.tenure.clone().expect("the cluster has had a primary"),
            state.syncs.clone(),
            state.next_sync,
        )
    }

    fn open_proposals(&mut self, input: &ProposalInput, out: &mut Vec<Proposal>) {
        let ProposalInput { cluster: id, promotion, confirmed, may_change, .. } = *input;
        let (tenure, syncs, next_sync) = self.tenure(id);
        let (expect_epoch, guard) = (tenure.epoch, tenure.guard.clone());
        if epoch_to_u8(expect_epoch) < self.bounds.last_epoch {
            let close =
                Change::Close { expect_epoch, reason: CloseReason::LeaseLost, stopped: false };
            self.propose(id, close, ProposalKind::Close, "committed: the epoch is closed", out);
        }
        if promotion != ModelWal::default() {
            let mut lineage = promotion.lineage();
            if let Some(last) = lineage.0.last_mut() {
                // This changes nothing unless a promotion may choose any timeline ID.
                last.epoch = expect_epoch;
            }
            let change = Change::RecordPromotion { expect_epoch, guard: guard.clone(), lineage };
            self.propose(id, change, ProposalKind::Step, "committed: the primary is promoted", out);
        }
        if confirmed != 0 {
            let expect_syncs = self.lists[usize::from(confirmed)].clone();
            let change = Change::Activate {
                expect_epoch,
                guard,
                expect_syncs: expect_syncs.clone(),
                postmaster_start_us: 0,
            };
            self.propose(id, change, ProposalKind::Step, "committed: the primary is active", out);
            let change = Change::FinishSyncChange { expect_epoch, expect_syncs };
            self.propose(
                id,
                change,
                ProposalKind::Step,
                "committed: only the newest synchronous configuration is in force",
                out,
            );
        }
        if may_change && tenure.stage != TenureStage::Granted {
            let primary = self.member(&tenure.member);
            for mut to in self.choices(primary, tenure.epoch) {
                to.seq = next_sync;
                let same = |c: &SyncConfig| c.w == to.w && c.members == to.members;
                let Some(current) = syncs.last() else { continue };
                let planned = self.bounds.choice != SyncChoice::Planned
                    || self.is_plannable(current, &to, &input.streaming, tenure.stage);
                if same(current) || !planned {
                    continue;
                }
                let text = format!("committed: changing to {to}");
                let expect_syncs = syncs.clone();
                let change = Change::BeginSyncChange { expect_epoch, expect_syncs, to };
                self.propose(id, change, ProposalKind::Change, &text, out);
            }
        }
    }

    /// Checks whether production could propose this change. It adds members that stream and count,
    /// and removes those that are gone. Before activation, it adds responsive members only if too
    /// few stream.
    fn is_plannable(
        &self,
        current: &SyncConfig,
        to: &SyncConfig,
        streaming: &[bool; MEMBERS_MAX],
        stage: TenureStage,
    ) -> bool {
        let streams = |m: &MemberName| streaming[self.member(m)];
        let streaming_count = current.members.iter().filter(|m| streams(m)).count();
        let named = |i: &usize| streaming[*i];
        let includes_all_streaming =
            (0..self.names.len()).filter(named).all(|i| to.members.contains(&self.names[i]));
        let adds_only_streaming =
            to.members.iter().all(|m| streams(m) || current.members.contains(m));
        match stage {
            TenureStage::Active { .. } => includes_all_streaming && adds_only_streaming,
            _ => includes_all_streaming && streaming_count < current.w as usize,
        }
    }

    /// Returns the synchronous configurations that may be proposed.
    fn choices(&self, primary: usize, epoch: Epoch) -> Vec<SyncConfig> {
        let others: Vec<&MemberName> =
            self.names.iter().enumerate().filter(|(i, _)| *i != primary).map(|(_, n)| n).collect();
        let all = (1u32 << others.len()) - 1;
        let sets: Vec<u32> = match self.bounds.choice {
            SyncChoice::Others => vec![all],
            SyncChoice::Planned | SyncChoice::Subsets => (1..=all).rev().collect(),
            SyncChoice::WithAsync => (0..=all).rev().collect(),
        };
        let config = |set: u32| {
            let members = others.iter().enumerate().filter(|(i, _)| set & (1 << i) != 0);
            let members: BTreeSet<MemberName> = members.map(|(_, n)| (*n).clone()).collect();
            let w = self.bounds.write_quorum.min(members.len() as u32);
            SyncConfig { epoch, seq: 0, w, members, order: Vec::new(), private: false }
        };
        sets.into_iter().map(config).collect()
    }

    /// Proposes grants for every subset of the evidence, since any report may have arrived too
    /// late.
    fn grants(&mut self, id: Id, reported: [Id; MEMBERS_MAX], out: &mut Vec<Proposal>) {
        let (tenure, expect_syncs, next_sync) = self.tenure(id);
        // The first epoch never had a primary.
        let basis = match self.bounds.early && tenure.epoch > Epoch(1) {
            true => GrantBasis::Sealed,
            false => GrantBasis::Expired { term: TERM },
        };
        let usable: Vec<usize> = (0..self.bounds.members).filter(|i| reported[*i] != 0).collect();
        for subset in 1..1u32 << usable.len() {
            let evidence: Vec<SealedState> = usable
                .iter()
                .enumerate()
                .filter(|(bit, _)| subset & (1 << bit) != 0)
                .map(|(_, i)| self.evidence[usize::from(reported[*i])].clone())
                .collect();
            // Try every candidate: `apply` rejects all but the best.
            for best in evidence.clone() {
                let member = self.member(&best.member);
                let sealed_others =
                    evidence.iter().map(|s| &s.member).filter(|m| **m != best.member);
                let sealed_others: BTreeSet<MemberName> = sealed_others.cloned().collect();
                for mut sync in self.choices(member, tenure.epoch.next()) {
                    sync.seq = next_sync;
                    // Production picks the other sealed members, or all standbys if there are none.
                    let all = self.bounds.members - 1;
                    let planned = sync.members == sealed_others
                        || sealed_others.is_empty() && sync.members.len() == all;
                    if self.bounds.choice == SyncChoice::Planned && !planned {
                        continue;
                    }
                    let text = format!(
                        "committed: {} is granted epoch {}, {sync}",
                        best.member, sync.epoch
                    );
                    let grant = Change::Grant(Grant {
                        expect_epoch: tenure.epoch,
                        expect_syncs: expect_syncs.clone(),
                        member: best.member.clone(),
                        guard: best.guard.clone(),
                        basis,
                        evidence: evidence.clone(),
                        sync,
                        accept_data_loss: None,
                        witnesses: Default::default(),
                        within_lag_of: None,
                        uncounted: Default::default(),
                    });
                    self.propose(id, grant, ProposalKind::Step, &text, out);
                }
            }
        }
    }

    fn operations(&mut self, id: Id, may_operate: bool, out: &mut Vec<Proposal>) {
        let expect_epoch = epoch(self.cluster(id).epoch);
        let outcome = OperationOutcome::Failed { why: String::new() };
        let change = Change::FinishOperation { operation: 0, outcome };
        self.propose(id, change, ProposalKind::Step, "committed: the operation is aborted", out);
        if !may_operate {
            return;
        }
        for target in self.names.clone() {
            let by = String::new();
            let text = format!("operator: switchover to {target}");
            let change = Change::StartSwitchover {
                expect_epoch,
                target: target.clone(),
                by: by.clone(),
                requires_slots: false,
            };
            self.propose(id, change, ProposalKind::Operation, &text, out);
            if epoch_to_u8(expect_epoch) < self.bounds.last_epoch {
                let text = format!("operator: failover to {target}");
                let (target, accept_data_loss) = (Some(target), false);
                let change = Change::StartFailover {
                    expect_epoch,
                    target,
                    accept_data_loss,
                    primary_is_down: false,
                    by,
                };
                self.propose(id, change, ProposalKind::Operation, &text, out);
            }
        }
    }
}

fn apply_change(control: &mut ControlState, change: Change) -> CommandReply {
    let command = Command { cluster: cluster_name(), at: WallMillis(0), change };
    apply(control, RaftPosition { term: TERM, index: 0 }, &command)
}

//! Intern tables for values that are too large to store in each state, and caches of production
//! code's results.
//!
//! The results are pure functions of their inputs, so caching affects only speed.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_domain::member::desired::{DesiredState, desired};
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::observation::SealedState;
use quorate_domain::state::{CloseReason, ControlState, TenureStage};
use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, SystemId, WallMillis};

use super::bounds::{Bounds, MEMBERS_MAX};
use super::next_step::MemberStep;
use super::proposals::{Proposal, ProposalInput};
use super::state::{Id, ModelMember, name};
use super::wal::ModelWal;

/// The only Raft term. Terms and leases belong to the lease model.
pub(super) const TERM: u64 = 1;
pub(super) const SYSTEM: SystemId = SystemId(1);

/// A committed cluster state, with its frequently used properties precomputed.
#[derive(Debug, Clone)]
pub struct InternedCluster {
    pub(super) control: ControlState,
    /// The highest granted epoch.
    pub epoch: u8,
    /// Index of the member that holds the epoch.
    pub holder: usize,
    /// Incarnation of the holder's guard.
    pub guard: u8,
    /// Whether the epoch is open.
    pub open: bool,
    /// Whether the promotion is recorded.
    pub promoted: bool,
    /// Whether the epoch is active.
    pub active: bool,
    /// The oldest epoch of a synchronous configuration in force.
    pub oldest_sync: u8,
    /// Desired state of each member.
    pub views: [Id; MEMBERS_MAX],
    /// Whether an invariant is violated.
    pub broken: bool,
}

/// Intern tables and caches of one exploration.
#[derive(Debug)]
pub struct InternTables {
    pub(super) bounds: Bounds,
    pub(super) names: Vec<MemberName>,
    /// Desired state of each member at the start of the exploration.
    pub first_views: [Id; MEMBERS_MAX],
    clusters: Vec<InternedCluster>,
    cluster_ids: BTreeMap<Vec<u8>, Id>,
    pub(super) views: Vec<DesiredState>,
    view_ids: BTreeMap<String, Id>,
    configs: Vec<SyncConfig>,
    config_ids: BTreeMap<SyncConfig, Id>,
    pub(super) lists: Vec<Vec<SyncConfig>>,
    list_ids: BTreeMap<Vec<SyncConfig>, Id>,
    pub(super) evidence: Vec<SealedState>,
    evidence_ids: BTreeMap<(usize, u8, u8, u8, u8, ModelWal), Id>,
    pub(super) proposals: BTreeMap<ProposalInput, Arc<Vec<Proposal>>>,
    pub(super) steps: BTreeMap<(usize, ModelMember), MemberStep>,
}

pub(super) fn cluster_name() -> ClusterName {
    ClusterName::new("main").expect("a valid cluster name")
}

pub(super) fn guard_id(member: usize, incarnation: u8) -> GuardId {
    let mut bytes = [0; 16];
    (bytes[0], bytes[1]) = (member as u8 + 1, incarnation);
    GuardId::from_bytes(bytes)
}

fn incarnation_of(guard: &GuardId) -> u8 {
    u8::from_str_radix(&guard.as_str()[2..4], 16).unwrap_or(0)
}

pub(super) fn epoch_to_u8(epoch: Epoch) -> u8 {
    u8::try_from(epoch.0).expect("the epoch fits in a u8")
}

pub(super) fn epoch(number: u8) -> Epoch {
    Epoch(u64::from(number))
}

fn as_id(number: usize) -> Id {
    Id::try_from(number).expect("the number of distinct values fits the table's ID type")
}

impl InternTables {
    /// Creates the tables. Index 0 of each holds a placeholder that a state can refer to from the
    /// start.
    pub fn new(bounds: &Bounds) -> Self {
        let names: Vec<MemberName> = (0..bounds.members)
            .map(|i| MemberName::new(name(i).to_string()).expect("a valid member name"))
            .collect();
        let none = SyncConfig::asynchronous(Epoch(0), 0);
        let mut tables = Self {
            bounds: *bounds,
            names,
            first_views: [0; MEMBERS_MAX],
            clusters: Vec::new(),
            cluster_ids: BTreeMap::new(),
            views: vec![DesiredState::Register],
            view_ids: BTreeMap::new(),
            configs: Vec::new(),
            config_ids: BTreeMap::new(),
            lists: Vec::new(),
            list_ids: BTreeMap::new(),
            evidence: Vec::new(),
            evidence_ids: BTreeMap::new(),
            proposals: BTreeMap::new(),
            steps: BTreeMap::new(),
        };
        tables.config_id(&none);
        tables.list_id(&[]);
        tables.evidence_id(0, 0, 0, 0, 0, ModelWal::default());
        tables
    }

    pub(super) fn config_id(&mut self, config: &SyncConfig) -> Id {
        if let Some(id) = self.config_ids.get(config) {
            return *id;
        }
        let id = as_id(self.configs.len());
        self.configs.push(config.clone());
        self.config_ids.insert(config.clone(), id);
        id
    }

    pub(super) fn list_id(&mut self, list: &[SyncConfig]) -> Id {
        if let Some(id) = self.list_ids.get(list) {
            return *id;
        }
        let id = as_id(self.lists.len());
        self.lists.push(list.to_vec());
        self.list_ids.insert(list.to_vec(), id);
        id
    }

    /// Interns a member's seal evidence.
    pub fn evidence_id(
        &mut self,
        member: usize,
        guard: u8,
        promised: u8,
        held: u8,
        wal_epoch: u8,
        wal: ModelWal,
    ) -> Id {
        let key = (member, guard, promised, held, wal_epoch, wal);
        if let Some(id) = self.evidence_ids.get(&key) {
            return *id;
        }
        let id = as_id(self.evidence.len());
        self.evidence.push(self.sealed(member, guard, promised, held, wal_epoch, wal));
        self.evidence_ids.insert(key, id);
        id
    }

    pub(super) fn sealed(
        &self,
        member: usize,
        guard: u8,
        promised: u8,
        held: u8,
        wal_epoch: u8,
        wal: ModelWal,
    ) -> SealedState {
        SealedState {
            no_room: false,
            replaying: false,
            system_id: None,
            member: self.names[member].clone(),
            guard: guard_id(member, guard),
            promised: epoch(promised),
            wal_epoch: epoch(wal_epoch),
            lsn: Lsn(u64::from(wal.len())),
            held: epoch(held),
            lineage: wal.lineage(),
        }
    }

    /// Returns the promised epoch in the given seal evidence.
    pub fn promise_of(&self, evidence: Id) -> u8 {
        epoch_to_u8(self.evidence[usize::from(evidence)].promised)
    }

    /// Returns the guard incarnation in the given seal evidence.
    pub fn guard_of(&self, evidence: Id) -> u8 {
        incarnation_of(&self.evidence[usize::from(evidence)].guard)
    }

    /// Interns the asynchronous configuration.
    pub fn asynchronous(&mut self) -> Id {
        self.config_id(&SyncConfig::asynchronous(Epoch(0), u64::MAX))
    }

    /// Returns W and whether each member counts.
    pub fn config(&self, id: Id) -> (usize, [bool; MEMBERS_MAX]) {
        let config = &self.configs[usize::from(id)];
        let mut members = [false; MEMBERS_MAX];
        for (i, name) in self.names.iter().enumerate() {
            members[i] = config.members.contains(name);
        }
        (config.w as usize, members)
    }

    pub fn cluster(&self, id: Id) -> &InternedCluster {
        &self.clusters[usize::from(id)]
    }

    /// Returns the guard incarnation that a desired state names, or 0.
    pub fn guard_in_view(&self, view: Id) -> u8 {
        match &self.views[usize::from(view)] {
            DesiredState::Primary(duty) => incarnation_of(&duty.guard),
            _ => 0,
        }
    }

    /// Interns a control state after clearing what is irrelevant here: histories, event numbers,
    /// wall-clock times, and whether a stop is proven, since lease expiry may be claimed at any
    /// time.
    pub(super) fn cluster_id(&mut self, mut control: ControlState, broken: bool) -> Id {
        control.clusters.update_all(|cluster| {
            cluster.history.clear();
            cluster.finished.clear();
            cluster.crashes.clear();
            (cluster.next_event, cluster.next_operation) = (1, 1);
            if let Some(tenure) = &mut cluster.tenure {
                tenure.stopped = false;
                if let TenureStage::Active { postmaster_start_us } = &mut tenure.stage {
                    *postmaster_start_us = 0;
                }
                if let Some(closed) = &mut tenure.closed {
                    (closed.reason, closed.at) = (CloseReason::LeaseLost, WallMillis(0));
                }
            }
            if let Some(operation) = &mut cluster.operation {
                operation.id = 0;
            }
        });
        let mut key = serde_json::to_vec(&control).expect("serialize the replicated state");
        key.push(u8::from(broken));
        if let Some(id) = self.cluster_ids.get(&key) {
            return *id;
        }
        let id = as_id(self.clusters.len());
        let cluster = self.describe(control, broken);
        self.clusters.push(cluster);
        self.cluster_ids.insert(key, id);
        id
    }

    fn describe(&mut self, control: ControlState, broken: bool) -> InternedCluster {
        let state = control.cluster(&cluster_name()).expect("the cluster exists").clone();
        let tenure = state.tenure.clone().expect("the cluster has had a primary");
        let mut views = [0; MEMBERS_MAX];
        for (i, view) in views.iter_mut().enumerate().take(self.bounds.members) {
            *view = self.view_id(desired(&state, &self.names[i]));
        }
        InternedCluster {
            epoch: epoch_to_u8(state.epoch),
            holder: self.member(&tenure.member),
            guard: incarnation_of(&tenure.guard),
            open: tenure.closed.is_none(),
            promoted: tenure.stage == TenureStage::Promoted,
            active: matches!(tenure.stage, TenureStage::Active { .. }),
            oldest_sync: state.syncs.iter().map(|c| epoch_to_u8(c.epoch)).min().unwrap_or(0),
            views,
            broken,
            control,
        }
    }

    fn view_id(&mut self, view: DesiredState) -> Id {
        let key = format!("{view:?}");
        if let Some(id) = self.view_ids.get(&key) {
            return *id;
        }
        let id = as_id(self.views.len());
        self.views.push(view);
        self.view_ids.insert(key, id);
        id
    }

    pub(super) fn member(&self, name: &MemberName) -> usize {
        self.names.iter().position(|n| n == name).expect("the member exists")
    }
}

//! Simplified consensus model that replaces openraft in fast runs.
//!
//! Holds the disk contents and process state of all controllers in a world. It follows Raft's
//! rules: a majority elects only a candidate that has all committed entries, an entry commits once
//! a majority has it on disk, a partitioned leader does not know that it is partitioned, and a
//! leader that sees a later term steps down.
//!
//! It omits what makes Raft expensive: a message refers to a whole log by ID, an election takes one
//! instant, and nothing is encoded. Links, disks and processes are those of the simulated world,
//! including their faults.

mod elections;
mod replication;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use quorate_domain::CommandReply;
use quorate_host::clock::Clock as _;
use quorate_host::watch;
use quorate_raft::transport::wire::StoreId;
use quorate_raft::types::Proposal;
use quorate_raft::{AppliedState, LeaderFitness, LeaderInfo, Peer, Role};
use quorate_types::lock::MutexExt;
use quorate_world::exec::{self, MachineClock, MachineId, Nanos, RngStream, ScopeId};
use quorate_world::net;
use tokio::sync::oneshot;

use crate::disk::SimKvEngine;
use crate::transport;

const MS: Nanos = 1_000_000;
/// Range of the interval between heartbeats.
const HEARTBEAT_INTERVAL: (Nanos, Nanos) = (60 * MS, 100 * MS);
/// A controller that has heard from a leader within this time votes for no other candidate.
const LEADER_LEASE: Nanos = 500 * MS;
/// Range of a follower's election timeout.
const ELECTION_TIMEOUT: (Nanos, Nanos) = (850 * MS, 1_000 * MS);
/// Range of the delay after a lost election.
const ELECTION_BACKOFF: (Nanos, Nanos) = (350 * MS, 500 * MS);
/// Duration of a write after which the disk counts as stalled.
const DISK_STALL_TIMEOUT: Nanos = 1_000 * MS;
/// Timing of a leader without a quorum, as in production: time until it stops sending, length of
/// the pause, and length of the retry period.
const QUORUM_LOSS_TIMING: (Nanos, Nanos, Nanos) = (2_000 * MS, 3_000 * MS, 1_000 * MS);

/// Membership of the Raft group.
#[derive(Clone, Default)]
pub(super) struct GroupMembers {
    pub(super) voters: BTreeMap<u64, Peer>,
    /// Learners receive the log but count toward no majority.
    pub(super) learners: BTreeMap<u64, Peer>,
}

/// A log entry. Its position in the entry table also identifies the log that ends with it.
struct ModelEntry {
    previous: usize,
    index: u64,
    term: u64,
    body: EntryBody,
    /// Group membership from this entry on.
    members: Arc<GroupMembers>,
}

/// Payload of a log entry.
pub(super) enum EntryBody {
    /// The empty first entry of a term.
    Blank,
    /// A command.
    Proposal(Box<Proposal>),
    /// A membership change.
    Members(GroupMembers),
}

/// A controller's durable state, and its process if one is running.
pub(super) struct ControllerState {
    pub(super) store: StoreId,
    machine: MachineId,
    pub(super) term: u64,
    log: usize,
    committed: usize,
    applied: Arc<AppliedState>,
    pub(super) process: Option<ControllerProcess>,
}

/// Volatile state of a controller process.
pub(super) struct ControllerProcess {
    pub(super) process_id: u64,
    scope: ScopeId,
    pub(super) engine: Arc<SimKvEngine>,
    role: watch::Sender<Role>,
    applied: watch::Sender<Arc<AppliedState>>,
    fitness: watch::Sender<LeaderFitness>,
    leader: Option<u64>,
    last_contact: Nanos,
    election_timeout: Nanos,
    /// The log that is on disk. `writing` is the log being written, with the time since which a
    /// write has been pending.
    stored: usize,
    writing: Option<(usize, Nanos)>,
    leadership: Option<LeaderState>,
}

/// Volatile state of a leader.
struct LeaderState {
    since: Nanos,
    stored: BTreeMap<u64, usize>,
    last_contact: BTreeMap<u64, Nanos>,
    waiting: Vec<(usize, oneshot::Sender<CommandReply>)>,
}

/// Watch channels of a process: role, applied state and fitness.
pub(super) type Watchers =
    (watch::Receiver<Role>, watch::Receiver<Arc<AppliedState>>, watch::Receiver<LeaderFitness>);

pub(super) struct ConsensusState {
    weak_self: Weak<Mutex<ConsensusState>>,
    entries: Vec<ModelEntry>,
    pub(super) controllers: BTreeMap<u64, ControllerState>,
    rng: RngStream,
    last_process_id: u64,
}

/// Consensus state of all controllers in a world. Clones share it.
#[derive(Clone)]
pub struct FastConsensus(Arc<Mutex<ConsensusState>>);

impl FastConsensus {
    /// Creates a group with these voters and no leader.
    pub fn new(voters: BTreeMap<u64, Peer>) -> Self {
        let members = Arc::new(GroupMembers { voters, learners: BTreeMap::new() });
        let root = ModelEntry { previous: 0, index: 0, term: 0, body: EntryBody::Blank, members };
        let weak_self = Arc::new_cyclic(|weak_self: &Weak<Mutex<ConsensusState>>| {
            Mutex::new(ConsensusState {
                weak_self: weak_self.clone(),
                entries: vec![root],
                controllers: BTreeMap::new(),
                rng: exec::rng_stream("agreement"),
                last_process_id: 0,
            })
        });
        Self(weak_self)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ConsensusState> {
        self.0.lock_unpoisoned()
    }
}

fn apply_membership(applied: &mut AppliedState, GroupMembers { voters, learners }: &GroupMembers) {
    let all = voters.iter().chain(learners);
    let nodes = all.map(|(id, p)| (*id, (p.name.clone(), p.address.clone()))).collect();
    let configs: [BTreeSet<u64>; 1] = [voters.keys().copied().collect()];
    Arc::make_mut(&mut applied.state).nodes.apply_membership(&configs, &nodes);
}

impl ControllerState {
    fn is_running(&self) -> bool {
        self.process.as_ref().is_some_and(|process| exec::is_running(process.scope))
    }

    fn leadership(&self) -> Option<&LeaderState> {
        self.process.as_ref()?.leadership.as_ref()
    }

    fn is_stalled(&self) -> bool {
        let writing = self.process.as_ref().and_then(|process| process.writing);
        writing.is_some_and(|(_, since)| exec::now() - since > DISK_STALL_TIMEOUT)
    }
}

impl ConsensusState {
    /// Schedules a callback after a delay.
    fn schedule(&self, delay: Nanos, callback: impl FnOnce(&mut Self) + 'static) {
        let weak_self = self.weak_self.clone();
        exec::at(exec::now() + delay, move || {
            if let Some(weak_self) = weak_self.upgrade() {
                callback(&mut weak_self.lock_unpoisoned());
            }
        });
    }

    // ---- logs ----

    /// Returns whether the log `short` is a prefix of `long`.
    fn is_prefix(&self, short: usize, long: usize) -> bool {
        let mut at = long;
        while self.entries[at].index > self.entries[short].index {
            at = self.entries[at].previous;
        }
        at == short
    }

    fn last_log_id(&self, log: usize) -> (u64, u64) {
        (self.entries[log].term, self.entries[log].index)
    }

    pub(super) fn members(&self, id: u64) -> Arc<GroupMembers> {
        self.entries[self.controllers[&id].log].members.clone()
    }

    // ---- processes ----

    /// Registers a controller process, which starts from its durable state.
    pub(super) fn join(
        &mut self,
        id: u64,
        store: StoreId,
        engine: Arc<SimKvEngine>,
    ) -> (u64, Watchers) {
        let scope = exec::current_scope();
        let machine = exec::machine_of(scope);
        if self.controllers.is_empty() {
            self.schedule(HEARTBEAT_INTERVAL.1, Self::heartbeat_tick);
        }
        let members = self.entries[0].members.clone();
        let controller = self.controllers.entry(id).or_insert_with(|| {
            let mut applied = AppliedState::default();
            apply_membership(&mut applied, &members);
            let (applied, process) = (Arc::new(applied), None);
            ControllerState { store, machine, term: 0, log: 0, committed: 0, applied, process }
        });
        self.last_process_id += 1;
        let process_id = self.last_process_id;
        let initial_role = Role {
            leader: None,
            is_leader: false,
            established: false,
            term: controller.term,
            since: MachineClock(machine).now(),
            ended: None,
        };
        let (role, role_rx) = watch::channel(initial_role);
        let (applied, applied_rx) = watch::channel(controller.applied.clone());
        let (fitness, fitness_rx) = watch::channel(LeaderFitness::default());
        controller.process = Some(ControllerProcess {
            process_id,
            scope,
            engine,
            role,
            applied,
            fitness,
            leader: None,
            last_contact: exec::now(),
            election_timeout: self.rng.between(ELECTION_TIMEOUT.0, ELECTION_TIMEOUT.1),
            stored: controller.log,
            writing: None,
            leadership: None,
        });
        let weak_self = self.weak_self.clone();
        exec::on_exit(scope, move || {
            if let Some(weak_self) = weak_self.upgrade() {
                weak_self.lock_unpoisoned().leave(id, process_id);
            }
        });
        (process_id, (role_rx, applied_rx, fitness_rx))
    }

    /// Unregisters a controller process.
    pub(super) fn leave(&mut self, id: u64, process_id: u64) {
        if let Some(controller) = self.controllers.get_mut(&id) {
            controller.process.take_if(|process| process.process_id == process_id);
        }
    }

    fn publish_role(&mut self, id: u64) {
        let voters = &self.members(id).voters;
        let controller = &self.controllers[&id];
        let Some(process) = &controller.process else { return };
        let (is_leader, before) = (process.leadership.is_some(), process.role.get());
        let led = before.is_leader.then_some(before.term);
        let leads = is_leader.then_some(controller.term);
        let leader = if is_leader { Some(id) } else { process.leader };
        let role = Role {
            leader: leader.and_then(|id| Some(LeaderInfo { id, peer: voters.get(&id)?.clone() })),
            is_leader,
            established: is_leader && self.entries[controller.committed].term == controller.term,
            term: controller.term,
            since: if led == leads { before.since } else { MachineClock(controller.machine).now() },
            ended: None,
        };
        if role != before {
            process.role.send_replace(role);
        }
    }

    /// Returns the delay of a message sent now, or `None` if it is lost.
    fn one_way_delay(&self, from: u64, to: u64) -> Option<Nanos> {
        let (from, to) = (self.controllers.get(&from)?, self.controllers.get(&to)?);
        net::packet_delay(from.machine, to.machine, transport::RAFT_PORT)
    }

    /// Returns the round-trip time to a controller, or `None` if it is not running or a message is
    /// lost.
    pub(super) fn round_trip(&self, from: u64, to: u64) -> Option<Nanos> {
        let running = self.controllers.get(&to).filter(|to| to.is_running()).is_some();
        let (to, back) = (self.one_way_delay(from, to)?, self.one_way_delay(to, from)?);
        running.then_some(to + back)
    }

    // ---- leader queries ----

    /// Returns the voters other than this controller.
    pub(super) fn other_voters(&self, id: u64) -> Vec<u64> {
        self.members(id).voters.keys().copied().filter(|other| *other != id).collect()
    }

    /// Returns the voters and learners to which this controller replicates as leader.
    fn replication_targets(&self, id: u64) -> Vec<u64> {
        let mut receivers = self.other_voters(id);
        receivers.extend(self.members(id).learners.keys());
        receivers
    }

    /// Returns the time a majority needs to confirm this controller's leadership, or `None` if it
    /// cannot.
    pub(super) fn quorum_delay(&self, id: u64) -> Option<Nanos> {
        let term = self.controllers[&id].term;
        let agrees = |other: &u64| self.controllers.get(other).is_some_and(|c| c.term <= term);
        let others = self.other_voters(id);
        let mut delays: Vec<Nanos> =
            others.iter().filter(|o| agrees(o)).filter_map(|o| self.round_trip(id, *o)).collect();
        delays.sort_unstable();
        let needed = others.len().div_ceil(2);
        needed.checked_sub(1).map_or(Some(0), |last| delays.get(last).copied())
    }

    /// Returns whether this controller leads `term` and a majority knows no later term.
    pub(super) fn still_leads(&self, id: u64, term: u64) -> bool {
        let voters = &self.members(id).voters;
        let same = |id: &&u64| self.controllers.get(*id).is_some_and(|c| c.term <= term);
        let leads =
            self.controllers[&id].leadership().is_some() && self.controllers[&id].term == term;
        leads && 2 * voters.keys().filter(same).count() > voters.len()
    }

    /// Returns each follower's lag in entries and the time since its last response.
    pub(super) fn followers(&self, id: u64) -> BTreeMap<u64, (Option<u64>, Option<Nanos>)> {
        let controller = &self.controllers[&id];
        let Some(lead) = controller.leadership() else { return BTreeMap::new() };
        let end = self.entries[controller.log].index;
        let lag =
            |other: &u64| lead.stored.get(other).map(|log| end - self.entries[*log].index.min(end));
        let since = |other: &u64| lead.last_contact.get(other).map(|at| exec::now() - at);
        self.replication_targets(id)
            .into_iter()
            .map(|other| (other, (lag(&other), since(&other))))
            .collect()
    }

    /// Returns the indexes of the last entry and the last committed entry.
    pub(super) fn indices(&self, id: u64) -> (u64, u64) {
        let controller = &self.controllers[&id];
        (self.entries[controller.log].index, self.entries[controller.committed].index)
    }

    /// Returns the time of a controller's last contact with its leader.
    pub(super) fn last_contact(&self, id: u64) -> Nanos {
        self.controllers[&id].process.as_ref().map_or(0, |process| process.last_contact)
    }
}

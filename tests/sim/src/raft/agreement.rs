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
mod entries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use quorate_domain::Reply;
use quorate_host::clock::Clock as _;
use quorate_host::watch;
use quorate_raft::types::Proposal;
use quorate_raft::wire::StoreId;
use quorate_raft::{Applied, Fitness, Leader, Peer, Role};
use quorate_world::exec::{self, MachineClock, MachineId, Nanos, ScopeId, Stream};
use quorate_world::net;
use tokio::sync::oneshot;

use crate::disk::Engine;
use crate::transport;

const MS: Nanos = 1_000_000;
/// Range of the interval between heartbeats.
const BEAT: (Nanos, Nanos) = (60 * MS, 100 * MS);
/// A controller that has heard from a leader within this time votes for no other candidate.
const LEASE: Nanos = 500 * MS;
/// Range of a follower's election timeout.
const PATIENCE: (Nanos, Nanos) = (850 * MS, 1_000 * MS);
/// Range of the delay after a lost election.
const AGAIN: (Nanos, Nanos) = (350 * MS, 500 * MS);
/// Duration of a write after which the disk counts as stalled.
const WRITE_MAX: Nanos = 1_000 * MS;
/// Timing of a leader without a quorum, as in production: time until it stops sending, length of
/// the pause, and length of the retry period.
const QUIET: (Nanos, Nanos, Nanos) = (2_000 * MS, 3_000 * MS, 1_000 * MS);

/// Membership of the Raft group.
#[derive(Clone, Default)]
pub(super) struct Members {
    pub(super) voters: BTreeMap<u64, Peer>,
    /// Learners receive the log but count toward no majority.
    pub(super) learners: BTreeMap<u64, Peer>,
}

/// A log entry. Its position in the entry table also identifies the log that ends with it.
struct Entry {
    before: usize,
    index: u64,
    term: u64,
    body: Body,
    /// Group membership from this entry on.
    members: Arc<Members>,
}

/// Payload of a log entry.
pub(super) enum Body {
    /// The empty first entry of a term.
    Nothing,
    /// A command.
    Proposal(Box<Proposal>),
    /// A membership change.
    Members(Members),
}

/// A controller's durable state, and its process if one is running.
pub(super) struct Controller {
    pub(super) store: StoreId,
    machine: MachineId,
    pub(super) term: u64,
    log: usize,
    agreed: usize,
    applied: Arc<Applied>,
    pub(super) life: Option<Life>,
}

/// Volatile state of a controller process.
pub(super) struct Life {
    pub(super) number: u64,
    scope: ScopeId,
    pub(super) engine: Arc<Engine>,
    role: watch::Sender<Role>,
    applied: watch::Sender<Arc<Applied>>,
    fitness: watch::Sender<Fitness>,
    leader: Option<u64>,
    heard: Nanos,
    patience: Nanos,
    /// The log that is on disk. `writing` is the log being written, with the time since which a
    /// write has been pending.
    stored: usize,
    writing: Option<(usize, Nanos)>,
    lead: Option<Lead>,
}

/// Volatile state of a leader.
struct Lead {
    since: Nanos,
    stored: BTreeMap<u64, usize>,
    heard: BTreeMap<u64, Nanos>,
    waiting: Vec<(usize, oneshot::Sender<Reply>)>,
}

/// Watch channels of a process: role, applied state and fitness.
pub(super) type Views =
    (watch::Receiver<Role>, watch::Receiver<Arc<Applied>>, watch::Receiver<Fitness>);

pub(super) struct State {
    own: Weak<Mutex<State>>,
    entries: Vec<Entry>,
    pub(super) controllers: BTreeMap<u64, Controller>,
    draws: Stream,
    lives: u64,
}

/// Consensus state of all controllers in a world. Clones share it.
#[derive(Clone)]
pub struct Agreement(Arc<Mutex<State>>);

impl Agreement {
    /// Creates a group with these voters and no leader.
    pub fn new(voters: BTreeMap<u64, Peer>) -> Self {
        let members = Arc::new(Members { voters, learners: BTreeMap::new() });
        let root = Entry { before: 0, index: 0, term: 0, body: Body::Nothing, members };
        let own = Arc::new_cyclic(|own: &Weak<Mutex<State>>| {
            Mutex::new(State {
                own: own.clone(),
                entries: vec![root],
                controllers: BTreeMap::new(),
                draws: exec::stream("agreement"),
                lives: 0,
            })
        });
        Self(own)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn note_members(applied: &mut Applied, Members { voters, learners }: &Members) {
    let all = voters.iter().chain(learners);
    let nodes = all.map(|(id, p)| (*id, (p.name.clone(), p.address.clone()))).collect();
    let configs: [BTreeSet<u64>; 1] = [voters.keys().copied().collect()];
    Arc::make_mut(&mut applied.state).nodes.note_membership(&configs, &nodes);
}

impl Controller {
    fn is_awake(&self) -> bool {
        self.life.as_ref().is_some_and(|life| exec::is_running(life.scope))
    }

    fn lead(&self) -> Option<&Lead> {
        self.life.as_ref()?.lead.as_ref()
    }

    fn is_stalled(&self) -> bool {
        let writing = self.life.as_ref().and_then(|life| life.writing);
        writing.is_some_and(|(_, since)| exec::now() - since > WRITE_MAX)
    }
}

impl State {
    /// Schedules a callback after a delay.
    fn later(&self, delay: Nanos, act: impl FnOnce(&mut Self) + 'static) {
        let own = self.own.clone();
        exec::at(exec::now() + delay, move || {
            if let Some(own) = own.upgrade() {
                act(&mut own.lock().unwrap_or_else(PoisonError::into_inner));
            }
        });
    }

    // ---- logs ----

    /// Returns whether the log `short` is a prefix of `long`.
    fn begins(&self, short: usize, long: usize) -> bool {
        let mut at = long;
        while self.entries[at].index > self.entries[short].index {
            at = self.entries[at].before;
        }
        at == short
    }

    fn newest(&self, log: usize) -> (u64, u64) {
        (self.entries[log].term, self.entries[log].index)
    }

    pub(super) fn members(&self, id: u64) -> Arc<Members> {
        self.entries[self.controllers[&id].log].members.clone()
    }

    // ---- processes ----

    /// Registers a controller process, which starts from its durable state.
    pub(super) fn join(&mut self, id: u64, store: StoreId, engine: Arc<Engine>) -> (u64, Views) {
        let scope = exec::current_scope();
        let machine = exec::machine_of(scope);
        if self.controllers.is_empty() {
            self.later(BEAT.1, Self::beat);
        }
        let members = self.entries[0].members.clone();
        let controller = self.controllers.entry(id).or_insert_with(|| {
            let mut applied = Applied::default();
            note_members(&mut applied, &members);
            let (applied, life) = (Arc::new(applied), None);
            Controller { store, machine, term: 0, log: 0, agreed: 0, applied, life }
        });
        self.lives += 1;
        let number = self.lives;
        let nobody = Role {
            leader: None,
            is_leader: false,
            established: false,
            term: controller.term,
            since: MachineClock(machine).now(),
            ended: None,
        };
        let (role, follow_role) = watch::channel(nobody);
        let (applied, follow_applied) = watch::channel(controller.applied.clone());
        let (fitness, follow_fitness) = watch::channel(Fitness::default());
        controller.life = Some(Life {
            number,
            scope,
            engine,
            role,
            applied,
            fitness,
            leader: None,
            heard: exec::now(),
            patience: self.draws.between(PATIENCE.0, PATIENCE.1),
            stored: controller.log,
            writing: None,
            lead: None,
        });
        let own = self.own.clone();
        exec::on_exit(scope, move || {
            if let Some(own) = own.upgrade() {
                own.lock().unwrap_or_else(PoisonError::into_inner).leave(id, number);
            }
        });
        (number, (follow_role, follow_applied, follow_fitness))
    }

    /// Unregisters a controller process.
    pub(super) fn leave(&mut self, id: u64, number: u64) {
        if let Some(controller) = self.controllers.get_mut(&id) {
            controller.life.take_if(|life| life.number == number);
        }
    }

    fn publish_role(&mut self, id: u64) {
        let voters = &self.members(id).voters;
        let controller = &self.controllers[&id];
        let Some(life) = &controller.life else { return };
        let (is_leader, before) = (life.lead.is_some(), life.role.get());
        let led = before.is_leader.then_some(before.term);
        let leads = is_leader.then_some(controller.term);
        let leader = if is_leader { Some(id) } else { life.leader };
        let role = Role {
            leader: leader.and_then(|id| Some(Leader { id, peer: voters.get(&id)?.clone() })),
            is_leader,
            established: is_leader && self.entries[controller.agreed].term == controller.term,
            term: controller.term,
            since: if led == leads { before.since } else { MachineClock(controller.machine).now() },
            ended: None,
        };
        if role != before {
            life.role.send_replace(role);
        }
    }

    /// Returns the delay of a message sent now, or `None` if it is lost.
    fn way(&self, from: u64, to: u64) -> Option<Nanos> {
        let (from, to) = (self.controllers.get(&from)?, self.controllers.get(&to)?);
        net::packet(from.machine, to.machine, transport::RAFT)
    }

    /// Returns the round-trip time to a controller, or `None` if it is not running or a message is
    /// lost.
    pub(super) fn round(&self, from: u64, to: u64) -> Option<Nanos> {
        let there = self.controllers.get(&to).filter(|to| to.is_awake()).is_some();
        let (to, back) = (self.way(from, to)?, self.way(to, from)?);
        there.then_some(to + back)
    }

    // ---- leader queries ----

    /// Returns the voters other than this controller.
    pub(super) fn others(&self, id: u64) -> Vec<u64> {
        self.members(id).voters.keys().copied().filter(|other| *other != id).collect()
    }

    /// Returns the voters and learners to which this controller replicates as leader.
    fn receivers(&self, id: u64) -> Vec<u64> {
        let mut receivers = self.others(id);
        receivers.extend(self.members(id).learners.keys());
        receivers
    }

    /// Returns the time a majority needs to confirm this controller's leadership, or `None` if it
    /// cannot.
    pub(super) fn confirmed_after(&self, id: u64) -> Option<Nanos> {
        let term = self.controllers[&id].term;
        let agrees = |other: &u64| self.controllers.get(other).is_some_and(|c| c.term <= term);
        let others = self.others(id);
        let mut delays: Vec<Nanos> =
            others.iter().filter(|o| agrees(o)).filter_map(|o| self.round(id, *o)).collect();
        delays.sort_unstable();
        let needed = others.len().div_ceil(2);
        needed.checked_sub(1).map_or(Some(0), |last| delays.get(last).copied())
    }

    /// Returns whether this controller leads `term` and a majority knows no later term.
    pub(super) fn still_leads(&self, id: u64, term: u64) -> bool {
        let voters = &self.members(id).voters;
        let same = |id: &&u64| self.controllers.get(*id).is_some_and(|c| c.term <= term);
        let leads = self.controllers[&id].lead().is_some() && self.controllers[&id].term == term;
        leads && 2 * voters.keys().filter(same).count() > voters.len()
    }

    /// Returns each follower's lag in entries and the time since its last response.
    pub(super) fn followers(&self, id: u64) -> BTreeMap<u64, (Option<u64>, Option<Nanos>)> {
        let controller = &self.controllers[&id];
        let Some(lead) = controller.lead() else { return BTreeMap::new() };
        let end = self.entries[controller.log].index;
        let lag =
            |other: &u64| lead.stored.get(other).map(|log| end - self.entries[*log].index.min(end));
        let since = |other: &u64| lead.heard.get(other).map(|at| exec::now() - at);
        self.receivers(id).into_iter().map(|other| (other, (lag(&other), since(&other)))).collect()
    }

    /// Returns the indexes of the last entry and the last committed entry.
    pub(super) fn indices(&self, id: u64) -> (u64, u64) {
        let controller = &self.controllers[&id];
        (self.entries[controller.log].index, self.entries[controller.agreed].index)
    }

    /// Returns the time of a controller's last contact with its leader.
    pub(super) fn heard(&self, id: u64) -> Nanos {
        self.controllers[&id].life.as_ref().map_or(0, |life| life.heard)
    }
}

//! What controllers agree on, without openraft: below the controllers of a fast run.
//!
//! Owns what is on the disks of all controllers of a world, and what their processes know. The rules are those
//! of Raft: a majority elects only whoever has everything that is agreed on, an entry is agreed on
//! once a majority has it on disk, a leader that is cut off does not know it, and whoever hears of a
//! later term leads no more. What is left out is what makes Raft dear: a message carries a whole
//! log by its name, a ballot is one moment, and nothing is encoded. Links, disks and processes are
//! those of the world, with their faults.
//!
//! ```text
//!   elections  who leads
//!   entries    what is agreed on
//! ```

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
/// Time between two heartbeats.
const BEAT: (Nanos, Nanos) = (60 * MS, 100 * MS);
/// Whoever has heard a leader within this time votes for nobody else.
const LEASE: Nanos = 500 * MS;
/// How long a follower waits for its leader.
const PATIENCE: (Nanos, Nanos) = (850 * MS, 1_000 * MS);
/// How long a candidate that was refused waits.
const AGAIN: (Nanos, Nanos) = (350 * MS, 500 * MS);
/// How long a write may take, until the disk counts as stalled.
const WRITE_MAX: Nanos = 1_000 * MS;
/// A leader that hears no majority is silent after the first, for the second, and tries again for
/// the third: as in production.
const QUIET: (Nanos, Nanos, Nanos) = (2_000 * MS, 3_000 * MS, 1_000 * MS);

/// Who is in the group.
#[derive(Clone, Default)]
pub(super) struct Members {
    pub(super) voters: BTreeMap<u64, Peer>,
    /// They are sent the log, and count in no majority.
    pub(super) learners: BTreeMap<u64, Peer>,
}

/// An entry, and by it the log that ends with it.
struct Entry {
    before: usize,
    index: u64,
    term: u64,
    body: Body,
    /// Who is in the group from this entry on.
    members: Arc<Members>,
}

/// What an entry holds.
pub(super) enum Body {
    /// Nothing: the first of a leadership.
    Nothing,
    /// A command.
    Proposal(Box<Proposal>),
    /// Other members.
    Members(Members),
}

/// A controller: what is on its disk.
pub(super) struct Controller {
    pub(super) store: StoreId,
    machine: MachineId,
    pub(super) term: u64,
    log: usize,
    agreed: usize,
    applied: Arc<Applied>,
    pub(super) life: Option<Life>,
}

/// What its process knows.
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
    /// The log that is on disk, and the one on its way there with the time since when any is.
    stored: usize,
    writing: Option<(usize, Nanos)>,
    lead: Option<Lead>,
}

/// What a leader knows.
struct Lead {
    since: Nanos,
    stored: BTreeMap<u64, usize>,
    heard: BTreeMap<u64, Nanos>,
    waiting: Vec<(usize, oneshot::Sender<Reply>)>,
}

/// What a process follows.
pub(super) type Views =
    (watch::Receiver<Role>, watch::Receiver<Arc<Applied>>, watch::Receiver<Fitness>);

pub(super) struct State {
    own: Weak<Mutex<State>>,
    entries: Vec<Entry>,
    pub(super) controllers: BTreeMap<u64, Controller>,
    draws: Stream,
    lives: u64,
}

/// The agreement of a world's controllers. Clones share it.
#[derive(Clone)]
pub struct Agreement(Arc<Mutex<State>>);

impl Agreement {
    /// Nobody leads yet, and these vote.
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
    /// Does something after a while.
    fn later(&self, delay: Nanos, act: impl FnOnce(&mut Self) + 'static) {
        let own = self.own.clone();
        exec::at(exec::now() + delay, move || {
            if let Some(own) = own.upgrade() {
                act(&mut own.lock().unwrap_or_else(PoisonError::into_inner));
            }
        });
    }

    // ---- logs ----

    /// Whether the log `short` is the beginning of `long`.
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

    /// A process takes part, with what is on its disk.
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

    /// A process takes no part any more.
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

    /// After how long a message that is sent now arrives.
    fn way(&self, from: u64, to: u64) -> Option<Nanos> {
        let (from, to) = (self.controllers.get(&from)?, self.controllers.get(&to)?);
        net::packet(from.machine, to.machine, transport::RAFT)
    }

    /// After how long an answer of an awake controller is back.
    pub(super) fn round(&self, from: u64, to: u64) -> Option<Nanos> {
        let there = self.controllers.get(&to).filter(|to| to.is_awake()).is_some();
        let (to, back) = (self.way(from, to)?, self.way(to, from)?);
        there.then_some(to + back)
    }

    // ---- questions of a leader ----

    /// Who votes beside this controller.
    pub(super) fn others(&self, id: u64) -> Vec<u64> {
        self.members(id).voters.keys().copied().filter(|other| *other != id).collect()
    }

    /// Who is sent the log of this controller while it leads.
    fn receivers(&self, id: u64) -> Vec<u64> {
        let mut receivers = self.others(id);
        receivers.extend(self.members(id).learners.keys());
        receivers
    }

    /// After how long a majority can have confirmed that this controller leads, if it can.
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

    /// Whether a majority knows of no later term than the one that this controller leads.
    pub(super) fn still_leads(&self, id: u64, term: u64) -> bool {
        let voters = &self.members(id).voters;
        let same = |id: &&u64| self.controllers.get(*id).is_some_and(|c| c.term <= term);
        let leads = self.controllers[&id].lead().is_some() && self.controllers[&id].term == term;
        leads && 2 * voters.keys().filter(same).count() > voters.len()
    }

    /// How many entries each other member lacks, and how long ago it has answered.
    pub(super) fn followers(&self, id: u64) -> BTreeMap<u64, (Option<u64>, Option<Nanos>)> {
        let controller = &self.controllers[&id];
        let Some(lead) = controller.lead() else { return BTreeMap::new() };
        let end = self.entries[controller.log].index;
        let lag =
            |other: &u64| lead.stored.get(other).map(|log| end - self.entries[*log].index.min(end));
        let since = |other: &u64| lead.heard.get(other).map(|at| exec::now() - at);
        self.receivers(id).into_iter().map(|other| (other, (lag(&other), since(&other)))).collect()
    }

    /// The indices of the last entry, and of the last one that is agreed on.
    pub(super) fn indices(&self, id: u64) -> (u64, u64) {
        let controller = &self.controllers[&id];
        (self.entries[controller.log].index, self.entries[controller.agreed].index)
    }

    /// When a controller last heard its leader.
    pub(super) fn heard(&self, id: u64) -> Nanos {
        self.controllers[&id].life.as_ref().map_or(0, |life| life.heard)
    }
}

//! One controller's handle to the fast consensus model, the counterpart of the production Raft
//! handle.
//!
//! Implements waiting and error reporting, with the same results as production.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::Reply;
use quorate_domain::level::Level;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::nodes::{Group, LAG_ENTRIES_MAX, Step};
use quorate_host::watch;
use quorate_raft::kv::{Batch, Error, KvEngine as _};
use quorate_raft::types::Proposal;
use quorate_raft::{
    Applied, AsyncRuntime as _, BarrierError, FatalReason, Fitness, FormationError, Leader,
    MembershipError, Metrics, Options, Peer, ProposeError, Role, StartError, TransferError,
    identity,
};
use quorate_world::exec::Nanos;
use tokio::sync::oneshot;

use super::agreement::{Agreement, Body, Members, State, Views};
use crate::Rt;
use crate::disk::Engine;

const POLL: Duration = Duration::from_millis(10);

/// A participating controller. Clones are handles to the same one.
#[derive(Clone)]
pub struct Seat(Arc<Inner>);

struct Inner {
    agreement: Agreement,
    options: Options,
    number: u64,
    views: Views,
}

fn time(nanos: Nanos) -> Duration {
    Duration::from_nanos(nanos)
}

impl Seat {
    /// Joins the group. Must run as a task of the process that has the store open.
    ///
    /// # Errors
    /// The store differs from the one that this controller used before.
    pub async fn take(
        agreement: &Agreement,
        options: Options,
        engine: Arc<Engine>,
    ) -> Result<Self, StartError> {
        let id = options.node_id;
        let store = identity::load_or_create::<Rt>(&*engine, id, &options.control_plane).await?;
        let known = agreement.lock().controllers.get(&id).map(|c| c.store.clone());
        if let Some(known) = known.filter(|known| *known != store) {
            let peer = options.members.get(&id).cloned().unwrap_or_default();
            return Err(FormationError::Wiped { node_id: id, peer, known }.into());
        }
        let (number, views) = agreement.lock().join(id, store, engine);
        let agreement = agreement.clone();
        Ok(Self(Arc::new(Inner { agreement, options, number, views })))
    }

    fn id(&self) -> u64 {
        self.0.options.node_id
    }

    /// Runs a closure on the consensus state, if this process still participates.
    fn with<R>(&self, ask: impl FnOnce(&mut State, u64) -> R) -> Result<R, FatalReason> {
        let mut state = self.0.agreement.lock();
        let life = state.controllers.get(&self.id()).and_then(|c| c.life.as_ref());
        match life.is_some_and(|life| life.number == self.0.number) {
            true => Ok(ask(&mut state, self.id())),
            false => Err(self.role().get().ended.unwrap_or(FatalReason::Stopped)),
        }
    }

    pub(super) fn role(&self) -> watch::Receiver<Role> {
        self.0.views.0.clone()
    }

    pub(super) fn applied(&self) -> watch::Receiver<Arc<Applied>> {
        self.0.views.1.clone()
    }

    pub(super) fn fitness(&self) -> watch::Receiver<Fitness> {
        self.0.views.2.clone()
    }

    pub(super) fn options(&self) -> &Options {
        &self.0.options
    }

    pub(super) fn known_leader(&self) -> Option<Leader> {
        let heard = self.with(|state, id| quorate_world::exec::now() - state.heard(id)).ok()?;
        let leader = self.role().get().leader?;
        (leader.id != self.id() && time(heard) <= self.options().election_max).then_some(leader)
    }

    pub(super) async fn propose(
        &self,
        command: Proposal,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        if !self.role().get().is_leader || self.fitness().get().disk_stalled {
            return Err(ProposeError::NotLeader { leader: self.known_leader() });
        }
        let body = Body::Proposal(Box::new(command));
        let answered = self.append(body, deadline).await.map_err(ProposeError::Fatal)?;
        answered.ok_or(ProposeError::Unknown)
    }

    async fn append(&self, body: Body, deadline: Duration) -> Result<Option<Reply>, FatalReason> {
        let (answer, answered) = oneshot::channel();
        self.with(|state, id| state.append(id, body, Some(answer)))?;
        Ok(Rt::timeout(deadline, answered).await.ok().and_then(Result::ok))
    }

    pub(super) async fn read_barrier(
        &self,
        deadline: Duration,
    ) -> Result<Arc<Applied>, BarrierError> {
        let mut applied = self.applied();
        if without(Mutant::BarrierSkipped) {
            return Ok(applied.get());
        }
        match self.fitness().get() {
            Fitness { disk_stalled: true, .. } => return Err(BarrierError::DiskStalled),
            Fitness { quiet: true, .. } => return Err(BarrierError::NoQuorum),
            _ => {}
        }
        let not_leader = || BarrierError::NotLeader { leader: self.known_leader() };
        let role = self.role().get();
        if !role.is_leader {
            return Err(not_leader());
        }
        let asked = self.with(|state, id| (state.confirmed_after(id), state.indices(id).1));
        let (delay, index) = asked.map_err(BarrierError::Fatal)?;
        let passed = async {
            match delay {
                Some(delay) => Rt::sleep(time(delay)).await,
                None => pending().await,
            }
            let leads = self.with(|state, id| state.still_leads(id, role.term));
            if !leads.map_err(BarrierError::Fatal)? {
                return Err(not_leader());
            }
            let own = applied.wait_for(|a| a.index >= index && a.term == role.term).await;
            own.map_err(|_| BarrierError::Fatal(FatalReason::Stopped))
        };
        Rt::timeout(deadline, passed).await.unwrap_or(Err(BarrierError::Timeout))
    }

    pub(super) async fn disk_answers(&self, within: Duration) -> bool {
        let (answer, answered) = oneshot::channel();
        let done = move |written: Result<(), Error>| _ = answer.send(written.is_ok());
        let engine = self
            .with(|state, id| state.controllers[&id].life.as_ref().map(|life| life.engine.clone()));
        let Ok(Some(engine)) = engine else { return false };
        engine.submit(Batch::new(), true, Box::new(done));
        drop(engine);
        matches!(Rt::timeout(within, answered).await, Ok(Ok(true)))
    }

    pub(super) fn metrics(&self) -> Metrics {
        let role = self.role().get();
        let asked = self.with(|state, id| {
            (state.indices(id), (*state.members(id)).clone(), state.followers(id))
        });
        let ((last, agreed), Members { voters, learners }, followers) = asked.unwrap_or_default();
        let contact = |(id, (_, since)): (&u64, &(_, Option<Nanos>))| Some((*id, time((*since)?)));
        Metrics {
            state: if role.is_leader { "leader" } else { "follower" }.to_owned(),
            term: role.term,
            last_log: Some(last),
            committed: Some(agreed),
            last_applied: Some(agreed),
            snapshot: None,
            purged: None,
            voters,
            learners,
            contacts: followers.iter().filter_map(contact).collect(),
            lag_entries: followers.iter().map(|(id, (lag, _))| (*id, *lag)).collect(),
            stalled: std::collections::BTreeMap::new(),
            append_latency: Duration::ZERO,
            commit_latency: Duration::ZERO,
            disk_stalled: self.fitness().get().disk_stalled,
        }
    }

    /// Returns (lag, ID) of the followers that responded within `within` and lag by at most
    /// `lag_max` entries.
    fn near(&self, within: Duration, lag_max: u64) -> Vec<(u64, u64)> {
        let followers = self.with(|state, id| state.followers(id)).unwrap_or_default();
        let near = followers.into_iter().filter_map(|(id, (lag, since))| {
            let lag = lag.filter(|lag| *lag <= lag_max)?;
            (time(since?) <= within).then_some((lag, id))
        });
        near.collect()
    }

    pub(super) fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)> {
        let mut near = self.near(4 * self.options().heartbeat, lag_max);
        near.sort_unstable();
        let voters = self.metrics().voters;
        near.into_iter().filter_map(|(_, id)| Some((id, voters.get(&id)?.clone()))).collect()
    }

    pub(super) async fn transfer_leadership(
        &self,
        to: u64,
        deadline: Duration,
    ) -> Result<(), TransferError> {
        if to == self.id() || !self.metrics().voters.contains_key(&to) {
            return Err(TransferError::BadTarget(to));
        }
        let mut role = self.role();
        let ready = async {
            while !self.successors(0).iter().any(|(id, _)| *id == to) {
                Rt::sleep(POLL).await;
            }
        };
        if !role.get().is_leader {
            return Err(TransferError::NotLeader { leader: self.known_leader() });
        }
        Rt::timeout(deadline, ready).await.map_err(|_| TransferError::Behind(to))?;
        let asked = self.with(|state, _| state.stand(to, true));
        asked.map_err(TransferError::Fatal)?;
        let other = |r: &Role| !r.is_leader && (r.leader.is_some() || r.ended.is_some());
        let moved = Rt::timeout(deadline, role.wait_for(other)).await;
        let moved = moved.map_err(|_| TransferError::Timeout)?;
        match moved.ok().and_then(|role| role.leader) {
            Some(leader) if leader.id == to => Ok(()),
            Some(leader) => Err(TransferError::Another(leader)),
            None => Err(TransferError::Fatal(FatalReason::Stopped)),
        }
    }

    /// Performs one step of a membership change. Voters change one at a time, so there is no joint
    /// configuration.
    pub(super) async fn change_nodes(
        &self,
        step: Step,
        peer: Peer,
        term: u64,
        deadline: Duration,
    ) -> Result<(), MembershipError> {
        let (group, now) = self.group().ok_or(MembershipError::NotLeader { leader: None })?;
        if !group.settled || now != term {
            return Err(MembershipError::InProgress);
        }
        let Metrics { mut voters, mut learners, .. } = self.metrics();
        match step {
            Step::AddLearner(id) => _ = learners.insert(id, peer),
            Step::Promote(id) => voters.extend(learners.remove_entry(&id)),
            Step::RemoveVoter(id) => _ = voters.remove(&id),
            Step::RemoveLearner(id) => _ = learners.remove(&id),
            Step::Flatten | Step::HandOver | Step::Expire(_) => return Ok(()),
        }
        let answered = self.append(Body::Members(Members { voters, learners }), deadline).await;
        answered.map_err(MembershipError::Fatal)?.map(drop).ok_or(MembershipError::Unknown)
    }

    /// Returns the group and the term if this controller is the leader.
    pub(super) fn group(&self) -> Option<(Group, u64)> {
        let role = self.role().get();
        let (last, agreed) = self.with(|state, id| state.indices(id)).ok()?;
        let near = self.near(2 * self.options().election_max, LAG_ENTRIES_MAX);
        let Metrics { voters, learners, .. } = self.metrics();
        let group = Group {
            own: self.id(),
            configs: vec![voters.into_keys().collect()],
            learners: learners.into_keys().collect(),
            settled: role.established && last == agreed,
            caught_up: near.into_iter().map(|(_, id)| id).collect(),
        };
        role.is_leader.then_some((group, role.term))
    }

    /// Returns the feature level of each reachable controller. All controllers in a world have the
    /// same level.
    pub(super) fn levels(&self, further: Option<(u64, Peer)>) -> BTreeMap<u64, Level> {
        let near = self.near(2 * self.options().election_max, u64::MAX);
        let answers = |to: &u64| matches!(self.with(|state, id| state.round(id, *to)), Ok(Some(_)));
        let further = further.map(|(id, _)| id).filter(answers);
        let all = near.into_iter().map(|(_, id)| id).chain(further);
        all.map(|id| (id, self.options().level)).collect()
    }

    pub(super) fn shut_down(&self) {
        self.0.agreement.lock().leave(self.id(), self.0.number);
    }
}

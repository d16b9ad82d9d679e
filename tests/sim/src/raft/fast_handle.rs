//! One controller's handle to the fast consensus model, the counterpart of the production Raft
//! handle.
//!
//! Implements waiting and error reporting, with the same results as production.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::CommandReply;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::nodes::{LAG_ENTRIES_MAX, MembershipStep, RaftGroupView};
use quorate_host::watch;
use quorate_raft::storage::identity;
use quorate_raft::storage::kv::{Batch, Error, KvEngine as _};
use quorate_raft::types::Proposal;
use quorate_raft::{
    AppliedState, AsyncRuntime as _, BarrierError, FatalReason, FormationError, LeaderFitness,
    LeaderInfo, MembershipError, Options, Peer, ProposeError, RaftNodeMetrics, Role, StartError,
    TransferError,
};
use quorate_world::exec::Nanos;
use tokio::sync::oneshot;

use super::fast_consensus::{ConsensusState, EntryBody, FastConsensus, GroupMembers, Watchers};
use crate::Rt;
use crate::disk::SimKvEngine;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A participating controller. Clones are handles to the same one.
#[derive(Clone)]
pub struct FastHandle(Arc<Inner>);

struct Inner {
    consensus: FastConsensus,
    options: Options,
    process_id: u64,
    watchers: Watchers,
}

fn to_duration(nanos: Nanos) -> Duration {
    Duration::from_nanos(nanos)
}

impl FastHandle {
    /// Joins the group. Must run as a task of the process that has the store open.
    ///
    /// # Errors
    /// The store differs from the one that this controller used before.
    pub async fn join(
        consensus: &FastConsensus,
        options: Options,
        engine: Arc<SimKvEngine>,
    ) -> Result<Self, StartError> {
        let id = options.node_id;
        let store = identity::load_or_create::<Rt>(&*engine, id, &options.control_plane).await?;
        let known_store = consensus.lock().controllers.get(&id).map(|c| c.store.clone());
        if let Some(known_store) = known_store.filter(|known_store| *known_store != store) {
            let peer = options.members.get(&id).cloned().unwrap_or_default();
            return Err(FormationError::Wiped { node_id: id, peer, known: known_store }.into());
        }
        let (process_id, watchers) = consensus.lock().join(id, store, engine);
        let consensus = consensus.clone();
        Ok(Self(Arc::new(Inner { consensus, options, process_id, watchers })))
    }

    fn id(&self) -> u64 {
        self.0.options.node_id
    }

    /// Runs a closure on the consensus state, if this process still participates.
    fn with_state<R>(
        &self,
        f: impl FnOnce(&mut ConsensusState, u64) -> R,
    ) -> Result<R, FatalReason> {
        let mut state = self.0.consensus.lock();
        let process = state.controllers.get(&self.id()).and_then(|c| c.process.as_ref());
        match process.is_some_and(|process| process.process_id == self.0.process_id) {
            true => Ok(f(&mut state, self.id())),
            false => Err(self.role().get().ended.unwrap_or(FatalReason::Stopped)),
        }
    }

    pub(super) fn role(&self) -> watch::Receiver<Role> {
        self.0.watchers.0.clone()
    }

    pub(super) fn applied(&self) -> watch::Receiver<Arc<AppliedState>> {
        self.0.watchers.1.clone()
    }

    pub(super) fn fitness(&self) -> watch::Receiver<LeaderFitness> {
        self.0.watchers.2.clone()
    }

    pub(super) fn options(&self) -> &Options {
        &self.0.options
    }

    pub(super) fn known_leader(&self) -> Option<LeaderInfo> {
        let since_contact = self
            .with_state(|state, id| quorate_world::exec::now() - state.last_contact(id))
            .ok()?;
        let leader = self.role().get().leader?;
        (leader.id != self.id() && to_duration(since_contact) <= self.options().election_max)
            .then_some(leader)
    }

    pub(super) async fn propose(
        &self,
        command: Proposal,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        if !self.role().get().is_leader || self.fitness().get().disk_stalled {
            return Err(ProposeError::NotLeader { leader: self.known_leader() });
        }
        let body = EntryBody::Proposal(Box::new(command));
        let answered = self.append(body, deadline).await.map_err(ProposeError::Fatal)?;
        answered.ok_or(ProposeError::Unknown)
    }

    async fn append(
        &self,
        body: EntryBody,
        deadline: Duration,
    ) -> Result<Option<CommandReply>, FatalReason> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.with_state(|state, id| state.append(id, body, Some(reply_tx)))?;
        Ok(Rt::timeout(deadline, reply_rx).await.ok().and_then(Result::ok))
    }

    pub(super) async fn read_barrier(
        &self,
        deadline: Duration,
    ) -> Result<Arc<AppliedState>, BarrierError> {
        let mut applied = self.applied();
        if without(Mutant::BarrierSkipped) {
            return Ok(applied.get());
        }
        match self.fitness().get() {
            LeaderFitness { disk_stalled: true, .. } => return Err(BarrierError::DiskStalled),
            LeaderFitness { quorum_lost: true, .. } => return Err(BarrierError::NoQuorum),
            _ => {}
        }
        let not_leader = || BarrierError::NotLeader { leader: self.known_leader() };
        let role = self.role().get();
        if !role.is_leader {
            return Err(not_leader());
        }
        let result = self.with_state(|state, id| (state.quorum_delay(id), state.indices(id).1));
        let (delay, index) = result.map_err(BarrierError::Fatal)?;
        let passed = async {
            match delay {
                Some(delay) => Rt::sleep(to_duration(delay)).await,
                None => pending().await,
            }
            let leads = self.with_state(|state, id| state.still_leads(id, role.term));
            if !leads.map_err(BarrierError::Fatal)? {
                return Err(not_leader());
            }
            let own = applied.wait_for(|a| a.index >= index && a.term == role.term).await;
            own.map_err(|_| BarrierError::Fatal(FatalReason::Stopped))
        };
        Rt::timeout(deadline, passed).await.unwrap_or(Err(BarrierError::Timeout))
    }

    pub(super) async fn probe_disk(&self, within: Duration) -> bool {
        let (reply_tx, reply_rx) = oneshot::channel();
        let done = move |written: Result<(), Error>| _ = reply_tx.send(written.is_ok());
        let engine = self.with_state(|state, id| {
            state.controllers[&id].process.as_ref().map(|process| process.engine.clone())
        });
        let Ok(Some(engine)) = engine else { return false };
        engine.submit(Batch::new(), true, Box::new(done));
        drop(engine);
        matches!(Rt::timeout(within, reply_rx).await, Ok(Ok(true)))
    }

    pub(super) fn metrics(&self) -> RaftNodeMetrics {
        let role = self.role().get();
        let result = self.with_state(|state, id| {
            (state.indices(id), (*state.members(id)).clone(), state.followers(id))
        });
        let ((last, committed), GroupMembers { voters, learners }, followers) =
            result.unwrap_or_default();
        let contact =
            |(id, (_, since)): (&u64, &(_, Option<Nanos>))| Some((*id, to_duration((*since)?)));
        RaftNodeMetrics {
            state: if role.is_leader { "leader" } else { "follower" }.to_owned(),
            term: role.term,
            last_log: Some(last),
            committed: Some(committed),
            last_applied: Some(committed),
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
    fn caught_up_followers(&self, within: Duration, lag_max: u64) -> Vec<(u64, u64)> {
        let followers = self.with_state(|state, id| state.followers(id)).unwrap_or_default();
        let caught_up = followers.into_iter().filter_map(|(id, (lag, since))| {
            let lag = lag.filter(|lag| *lag <= lag_max)?;
            (to_duration(since?) <= within).then_some((lag, id))
        });
        caught_up.collect()
    }

    pub(super) fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)> {
        let mut caught_up = self.caught_up_followers(4 * self.options().heartbeat, lag_max);
        caught_up.sort_unstable();
        let voters = self.metrics().voters;
        caught_up.into_iter().filter_map(|(_, id)| Some((id, voters.get(&id)?.clone()))).collect()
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
                Rt::sleep(POLL_INTERVAL).await;
            }
        };
        if !role.get().is_leader {
            return Err(TransferError::NotLeader { leader: self.known_leader() });
        }
        Rt::timeout(deadline, ready).await.map_err(|_| TransferError::Behind(to))?;
        let result = self.with_state(|state, _| state.run_election(to, true));
        result.map_err(TransferError::Fatal)?;
        let other = |r: &Role| !r.is_leader && (r.leader.is_some() || r.ended.is_some());
        let moved = Rt::timeout(deadline, role.wait_for(other)).await;
        let moved = moved.map_err(|_| TransferError::Timeout)?;
        match moved.ok().and_then(|role| role.leader) {
            Some(leader) if leader.id == to => Ok(()),
            Some(leader) => Err(TransferError::OtherLeader(leader)),
            None => Err(TransferError::Fatal(FatalReason::Stopped)),
        }
    }

    /// Performs one step of a membership change. Voters change one at a time, so there is no joint
    /// configuration.
    pub(super) async fn change_nodes(
        &self,
        step: MembershipStep,
        peer: Peer,
        term: u64,
        deadline: Duration,
    ) -> Result<(), MembershipError> {
        let (group, now) = self.group().ok_or(MembershipError::NotLeader { leader: None })?;
        if !group.committed || now != term {
            return Err(MembershipError::InProgress);
        }
        let RaftNodeMetrics { mut voters, mut learners, .. } = self.metrics();
        match step {
            MembershipStep::AddLearner(id) => _ = learners.insert(id, peer),
            MembershipStep::Promote(id) => voters.extend(learners.remove_entry(&id)),
            MembershipStep::RemoveVoter(id) => _ = voters.remove(&id),
            MembershipStep::RemoveLearner(id) => _ = learners.remove(&id),
            MembershipStep::LeaveJoint
            | MembershipStep::TransferLeadership
            | MembershipStep::Expire(_) => return Ok(()),
        }
        let answered =
            self.append(EntryBody::Members(GroupMembers { voters, learners }), deadline).await;
        answered.map_err(MembershipError::Fatal)?.map(drop).ok_or(MembershipError::Unknown)
    }

    /// Returns the group and the term if this controller is the leader.
    pub(super) fn group(&self) -> Option<(RaftGroupView, u64)> {
        let role = self.role().get();
        let (last, committed) = self.with_state(|state, id| state.indices(id)).ok()?;
        let caught_up = self.caught_up_followers(2 * self.options().election_max, LAG_ENTRIES_MAX);
        let RaftNodeMetrics { voters, learners, .. } = self.metrics();
        let group = RaftGroupView {
            leader: self.id(),
            configs: vec![voters.into_keys().collect()],
            learners: learners.into_keys().collect(),
            committed: role.established && last == committed,
            caught_up: caught_up.into_iter().map(|(_, id)| id).collect(),
        };
        role.is_leader.then_some((group, role.term))
    }

    /// Returns the feature level of each reachable controller. All controllers in a world have the
    /// same level.
    pub(super) fn peer_levels(&self, further: Option<(u64, Peer)>) -> BTreeMap<u64, FeatureLevel> {
        let caught_up = self.caught_up_followers(2 * self.options().election_max, u64::MAX);
        let answers = |to: &u64| {
            matches!(self.with_state(|state, id| state.round_trip(id, *to)), Ok(Some(_)))
        };
        let further = further.map(|(id, _)| id).filter(answers);
        let all = caught_up.into_iter().map(|(_, id)| id).chain(further);
        all.map(|id| (id, self.options().level)).collect()
    }

    pub(super) fn shut_down(&self) {
        self.0.consensus.lock().leave(self.id(), self.0.process_id);
    }
}

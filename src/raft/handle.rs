//! The daemon's interface to Raft: proposals, read barriers, state and role subscriptions, metrics
//! and shutdown.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{AsyncRuntime, Instant};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::access::Caller;
use quorate_domain::state::feature_level::{FeatureLevel, RaiseLevelCommand};
use quorate_domain::state::generation::Generation;
use quorate_domain::state::nodes::NodesCommand;
use quorate_domain::{Command, CommandReply};
use quorate_host::watch;
use quorate_types::ZoneName;
use quorate_types::lock::MutexExt;

use crate::addresses::{AddressBook, Announcer};
use crate::barrier::ReadBarriers;
use crate::error::{BarrierError, FatalReason, LeaderInfo, ProposeError};
use crate::generation::GenerationTracker;
use crate::health::append_monitor::AppendMonitor;
use crate::health::fitness::{self, LeaderFitness};
use crate::health::slow_disks::SyncLatencies;
use crate::health::slow_peers::Acknowledgements;
use crate::health::stalls::StallTracker;
use crate::removal::HelloBroadcaster;
use crate::role::{Role, fatal_reason};
use crate::storage::log_store::LogStore;
use crate::storage::record;
use crate::storage::state_machine::AppliedState;
use crate::transport::service::{RaftCore, RaftService};
use crate::types::{Asked, Peer, Proposal};

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct HandleState<RT: AsyncRuntime> {
    pub(super) node_id: u64,
    pub(super) command_bytes_max: usize,
    pub(super) core: RaftCore<RT>,
    pub(super) service: RaftService<RT>,
    pub(super) addresses: AddressBook,
    pub(super) announce: Announcer,
    pub(super) applied: watch::Receiver<Arc<AppliedState>>,
    pub(super) role: watch::Receiver<Role>,
    pub(super) barriers: Arc<ReadBarriers<RT>>,
    pub(super) acknowledgements: Acknowledgements,
    pub(super) stalls: Mutex<StallTracker<RT::Instant>>,
    pub(super) log: LogStore<RT>,
    pub(super) monitor: Arc<AppendMonitor<RT>>,
    /// Commit latency of the last proposal, in microseconds; 0 before the first.
    pub(super) commit_us: AtomicU64,
    pub(super) fitness: fitness::SharedFitness,
    pub(super) generation: GenerationTracker,
    pub(super) hello_all: HelloBroadcaster,
    /// Makes the other controllers measure their disks.
    pub(super) probe_disks: HelloBroadcaster,
    /// Sends `contact_round` to the other controllers.
    pub(super) announce_round: HelloBroadcaster,
    pub(super) contact_round: watch::Sender<Option<u64>>,
    pub(super) syncs: SyncLatencies,
    pub(super) vote_timeout: Duration,
    pub(super) level: FeatureLevel,
    pub(super) removed: watch::Receiver<bool>,
    /// A member that has not responded for this long counts as unreachable.
    pub(super) contact_timeout: Duration,
    /// A Raft leader that has not been in contact for this long is no longer reported to callers as
    /// a redirect target.
    pub(super) leader_hint_timeout: Duration,
    /// A member that has not responded for this long is not a target for a leadership transfer.
    pub(super) transfer_contact_timeout: Duration,
}

/// A running Raft node. Cheap to clone. Dropping it does not stop the node:
/// [`shutdown`](Self::shutdown) does.
pub struct RaftHandle<RT: AsyncRuntime>(pub(super) Arc<HandleState<RT>>);

impl<RT: AsyncRuntime> Clone for RaftHandle<RT> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// Raft metrics of one node, for status and monitoring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftNodeMetrics {
    /// Raft state: leader, follower, candidate or learner.
    pub state: String,
    pub term: u64,
    /// Index of the last entry in the local Raft log.
    pub last_log: Option<u64>,
    /// Index of the last entry that this node knows to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry that was applied.
    pub last_applied: Option<u64>,
    /// Index up to which the log is covered by a snapshot.
    pub snapshot: Option<u64>,
    /// Index up to which the Raft log has been purged.
    pub purged: Option<u64>,
    pub voters: BTreeMap<u64, Peer>,
    /// Members without a vote.
    pub learners: BTreeMap<u64, Peer>,
    /// On a leader: time since each other member last responded. Omits members that never did.
    pub contacts: BTreeMap<u64, Duration>,
    /// On a leader: how many entries each other member is behind; `None` is not known yet.
    pub lag_entries: BTreeMap<u64, Option<u64>>,
    /// On a leader: for each reachable, lagging member, the time since it last accepted an entry.
    pub stalled: BTreeMap<u64, Duration>,
    /// Time that the last local append took to become durable.
    pub append_latency: Duration,
    /// Commit latency of this node's last proposal; zero before the first.
    pub commit_latency: Duration,
    /// An append has been waiting for the disk for longer than an election timeout.
    pub disk_stalled: bool,
}

impl<RT: AsyncRuntime> RaftHandle<RT> {
    pub fn node_id(&self) -> u64 {
        self.0.node_id
    }

    /// Returns this node's control plane generation, a number that each recovery from a lost
    /// majority raises.
    pub fn generation(&self) -> Generation {
        self.0.generation.own()
    }

    /// Records the control plane generation that another node reports. A higher one means that a
    /// recovered control plane has replaced this Raft group. This node then stops immediately and
    /// permanently: it proposes and acknowledges nothing more.
    pub fn observe_generation(&self, generation: Generation) {
        self.0.generation.observe(generation);
    }

    /// Returns the reason for stopping this node if it has seen a recovered control plane with a
    /// higher generation, which replaces its Raft group.
    pub fn superseded(&self) -> Option<FatalReason> {
        let by = self.0.generation.superseded()?;
        Some(FatalReason::Superseded { own: self.generation(), by })
    }

    /// Proposes a command and waits until it is applied here. [`ProposeError::Unknown`] after
    /// `deadline`: the command may still take effect.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        self.propose_any(Proposal::Cluster(command), deadline).await
    }

    /// Proposes a command that changes the nodes of the control plane.
    pub async fn propose_nodes(
        &self,
        command: NodesCommand,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        self.propose_any(Proposal::Nodes(command), deadline).await
    }

    /// Permanently raises the feature level. Every controller and agent must support the new level.
    pub async fn raise_level(
        &self,
        to: FeatureLevel,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        self.propose_any(Proposal::Level(RaiseLevelCommand { raise_level: to }), deadline).await
    }

    /// Proposes a command together with the caller that requested it.
    pub async fn propose_for_caller(
        &self,
        caller: Caller,
        asked: Proposal,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        let asked = Box::new(asked);
        self.propose_any(Proposal::Asked(Asked { caller, asked }), deadline).await
    }

    /// Submits a proposal of any kind and waits until it is applied.
    pub async fn propose_any(
        &self,
        proposal: Proposal,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        let shared = &self.0;
        if let Some(reason) = self.superseded() {
            return Err(ProposeError::Fatal(reason));
        }
        if shared.fitness.get().disk_stalled {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let bytes_max = shared.command_bytes_max;
        let bytes = record::encode(&proposal).map_or(usize::MAX, |encoded| encoded.len());
        if bytes > bytes_max {
            return Err(ProposeError::TooLong { bytes, bytes_max });
        }
        let started = RT::Instant::now();
        let write = RT::timeout(deadline, shared.core.client_write(proposal));
        match write.await {
            Err(_) => Err(ProposeError::Unknown),
            Ok(Ok(written)) => {
                let latency = RT::Instant::now().saturating_duration_since(started).as_micros();
                shared.commit_us.store(latency.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
                Ok(written.data)
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Err(ProposeError::NotLeader { leader: self.leader(to.leader_id, to.leader_node) })
            }
            Ok(Err(RaftError::APIError(_))) => Err(ProposeError::Unknown),
            Ok(Err(RaftError::Fatal(e))) => Err(ProposeError::Fatal(fatal_reason(&e))),
        }
    }

    /// Returns a state that includes everything acknowledged anywhere before this call.
    ///
    /// A majority confirms this node's leadership through a heartbeat sent after this call, an
    /// entry of this term is committed, and the state is applied up to the read index. No clock is
    /// involved. The disk is involved while entries are in flight: a follower whose disk is hung
    /// stops answering heartbeats. Proposals that can wait should therefore not
    /// be made while the disk is stalled: see [`Self::probe_disk`].
    pub async fn read_barrier(
        &self,
        deadline: Duration,
    ) -> Result<Arc<AppliedState>, BarrierError> {
        if without(Mutant::BarrierSkipped) {
            return Ok(self.0.applied.get());
        }
        let stalled = || self.0.fitness.get().disk_stalled;
        if stalled() {
            return Err(BarrierError::DiskStalled);
        }
        if self.0.fitness.get().quorum_lost {
            return Err(BarrierError::NoQuorum);
        }
        let passed = RT::timeout(deadline, self.0.barriers.pass()).await;
        let outcome = passed.unwrap_or(Err(BarrierError::Timeout));
        if let Some(reason) = self.superseded() {
            return Err(BarrierError::Fatal(reason));
        }
        match outcome {
            Ok(_) if stalled() => Err(BarrierError::DiskStalled),
            Err(BarrierError::NotLeader { leader: hint }) => {
                let hint = hint.and_then(|l| self.leader(Some(l.id), Some(l.peer)));
                Err(BarrierError::NotLeader { leader: hint.or_else(|| self.known_leader()) })
            }
            outcome => outcome,
        }
    }

    /// Checks whether the local disk completes a write within the given time.
    pub async fn probe_disk(&self, within: Duration) -> bool {
        self.0.log.probe_disk(within).await
    }

    /// Returns the sync latency of each reachable controller that is too slow for a normal election.
    pub fn slow_disks(&self) -> BTreeMap<u64, Duration> {
        let latencies = self.reachable().into_iter().map(|id| (id, self.0.syncs.of(id)));
        latencies.filter(|(_, latency)| *latency > self.0.vote_timeout).collect()
    }

    /// Subscribes to the applied state.
    pub fn applied(&self) -> watch::Receiver<Arc<AppliedState>> {
        self.0.applied.clone()
    }

    /// Subscribes to this node's role and the current leader.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.0.role.clone()
    }

    /// Returns the leader, if it is another node that is still in contact. A redirect to a dead
    /// leader would cost the caller the duration of an election.
    pub fn known_leader(&self) -> Option<LeaderInfo> {
        let leader = self.0.role.get().leader?;
        self.leader(Some(leader.id), Some(leader.peer))
    }

    /// Checks whether this node is able to lead: see [`fitness`](Self::fitness).
    pub fn is_fit(&self) -> bool {
        self.0.fitness.get().is_fit()
    }

    /// Subscribes to whether this node is able to lead. An unfit leader may have been deposed long
    /// ago without knowing it, so its answers must not be trusted.
    pub fn fitness(&self) -> watch::Receiver<LeaderFitness> {
        self.0.fitness.subscribe()
    }

    pub fn metrics(&self) -> RaftNodeMetrics {
        let now = RT::Instant::now();
        let metrics = self.0.core.metrics();
        let m = metrics.borrow_watched();
        let membership = m.membership_config.membership();
        let address = |id: u64| {
            let stored = membership.get_node(&id).cloned().unwrap_or_default();
            (id, self.0.addresses.resolve(id, &stored))
        };
        let end = m.last_log_index.map_or(0, |i| i + 1);
        let lag = |matched: &Option<crate::types::LogId>| {
            matched.map(|id| end.saturating_sub(id.index + 1))
        };
        let is_reachable = |id: &u64| {
            let at =
                m.heartbeat.as_ref().and_then(|heartbeats| heartbeats.get(id)?.as_deref().copied());
            at.is_some_and(|at| now.saturating_duration_since(at) <= self.0.contact_timeout)
        };
        let lagging = m.replication.iter().flatten();
        let lagging =
            lagging.filter(|(id, at)| **id != m.id && lag(at) != Some(0) && is_reachable(id));
        let lagging = lagging.map(|(id, matched)| (*id, matched.map(|entry| entry.index)));
        let stalled = self.0.stalls.lock_unpoisoned().update(lagging, now);
        RaftNodeMetrics {
            stalled,
            state: format!("{:?}", m.state).to_lowercase(),
            term: m.current_term,
            last_log: m.last_log_index,
            committed: m.local_committed.map(|id| id.index),
            last_applied: m.last_applied.map(|id| id.index),
            snapshot: m.snapshot.map(|id| id.index),
            purged: m.purged.map(|id| id.index),
            voters: membership.voter_ids().map(address).collect(),
            learners: membership.learner_ids().map(address).collect(),
            contacts: m
                .heartbeat
                .iter()
                .flatten()
                .filter(|(id, _)| **id != m.id)
                .filter_map(|(id, at)| Some((*id, now.saturating_duration_since(*at.as_deref()?))))
                .collect(),
            lag_entries: m
                .replication
                .iter()
                .flatten()
                .filter(|(id, _)| **id != m.id)
                .map(|(id, matched)| (*id, lag(matched)))
                .collect(),
            append_latency: self.0.monitor.last_append_latency(),
            commit_latency: Duration::from_micros(self.0.commit_us.load(Ordering::Relaxed)),
            disk_stalled: self.0.fitness.get().disk_stalled,
        }
    }

    /// Stops the Raft core. It may hang on a stuck disk, so it is abandoned after 5 s; the process
    /// must then exit.
    pub async fn shutdown(&self) {
        if RT::timeout(SHUTDOWN_TIMEOUT, self.0.core.shutdown()).await.is_err() {
            tracing::warn!("timed out stopping the Raft core; abandoning it");
        }
    }

    /// Waits for the Raft core to stop and returns the reason. The caller must drop all components
    /// of the Raft node, and then reopen the store or exit.
    pub async fn wait_for_fatal(&self) -> FatalReason {
        let mut role = self.0.role.clone();
        let ended = role.wait_for(|r| r.ended.is_some()).await;
        ended.ok().and_then(|r| r.ended).unwrap_or(FatalReason::Panicked)
    }

    /// Waits until this node learns that it was removed from the control plane. Never returns if
    /// the node stops for another reason.
    pub async fn wait_for_removal(&self) {
        let mut removed = self.0.removed.clone();
        if removed.wait_for(|is_removed| *is_removed).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the software versions of the other members that respond within a second.
    pub async fn peer_versions(&self) -> BTreeMap<u64, String> {
        let replies = (self.0.hello_all)(None).await;
        replies.into_iter().map(|(id, reply)| (id, reply.version)).collect()
    }

    /// Returns the highest feature level that this version supports.
    pub fn level(&self) -> FeatureLevel {
        self.0.level
    }

    /// Returns the highest feature level that each other Raft member, and `extra_peer` if given,
    /// supports. Omits those that do not respond within a second.
    pub async fn peer_levels(
        &self,
        extra_peer: Option<(u64, Peer)>,
    ) -> BTreeMap<u64, FeatureLevel> {
        let replies = (self.0.hello_all)(extra_peer).await;
        replies.into_iter().map(|(id, reply)| (id, reply.level)).collect()
    }

    /// Returns the zones of the other members that respond within a second.
    pub async fn peer_zones(&self) -> BTreeMap<u64, Option<ZoneName>> {
        let replies = (self.0.hello_all)(None).await;
        replies.into_iter().map(|(id, reply)| (id, reply.zone)).collect()
    }

    /// Subscribes to the last contact round that this node has announced or received.
    pub fn contact_round(&self) -> watch::Receiver<Option<u64>> {
        self.0.contact_round.subscribe()
    }

    /// Returns the contact round of this node, and of the other members that respond within a second.
    pub async fn contact_rounds(&self) -> BTreeMap<u64, Option<u64>> {
        let own = (self.0.node_id, self.0.contact_round.get());
        let replies = (self.0.hello_all)(None).await;
        replies.into_iter().map(|(id, reply)| (id, reply.contact_round)).chain([own]).collect()
    }

    /// Sets the contact round of this node, and of the members that follow it.
    pub async fn announce_contact_round(&self, round: u64) {
        self.0.contact_round.send_replace(Some(round));
        (self.0.announce_round)(None).await;
    }

    /// Triggers a snapshot now, in addition to openraft's own policy.
    pub async fn snapshot(&self) -> Result<(), FatalReason> {
        self.0.core.trigger().snapshot().await.map_err(|e| fatal_reason(&e))
    }

    pub(super) fn leader(&self, id: Option<u64>, node: Option<Peer>) -> Option<LeaderInfo> {
        let in_contact = || self.0.service.leader_contact_within(self.0.leader_hint_timeout);
        // A leader that is transferring leadership names its successor without having received a
        // heartbeat from it.
        let id = id.filter(|id| *id != self.0.node_id)?;
        if !self.0.role.get().is_leader && !in_contact() {
            return None;
        }
        let stored = node.as_ref().or(self.0.addresses.configured().get(&id))?;
        Some(LeaderInfo { id, peer: self.0.addresses.resolve(id, stored) })
    }
}

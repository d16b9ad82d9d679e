//! The handle: all that the rest of the daemon sees of Raft.
//!
//! Owns proposing, read barriers, the view of state and role, and the end of it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{AsyncRuntime, Instant};
use quorate_domain::access::Caller;
use quorate_domain::generation::Generation;
use quorate_domain::level::{Level, Raise};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::nodes::NodesCommand;
use quorate_domain::{Command, Reply};
use quorate_host::watch;

use crate::append_monitor::AppendMonitor;
use crate::barrier::Barriers;
use crate::error::{BarrierError, FatalReason, Leader, ProposeError};
use crate::fitness::{self, Fitness};
use crate::generation::Standing;
use crate::log_store::LogStore;
use crate::record;
use crate::removal::Greeter;
use crate::role::{Role, fatal_reason};
use crate::service::{Core, Service};
use crate::slow_peers::Acknowledgements;
use crate::stalls::Stalls;
use crate::state_machine::Applied;
use crate::types::{Asked, Peer, Proposal};

const SHUTDOWN_MAX: Duration = Duration::from_secs(5);

pub(super) struct Shared<RT: AsyncRuntime> {
    pub(super) node_id: u64,
    pub(super) command_bytes_max: usize,
    pub(super) core: Core<RT>,
    pub(super) service: Service<RT>,
    pub(super) members: BTreeMap<u64, Peer>,
    pub(super) applied: watch::Receiver<Arc<Applied>>,
    pub(super) role: watch::Receiver<Role>,
    pub(super) barriers: Arc<Barriers<RT>>,
    pub(super) acknowledgements: Acknowledgements,
    pub(super) stalls: Mutex<Stalls<RT::Instant>>,
    pub(super) log: LogStore<RT>,
    pub(super) monitor: Arc<AppendMonitor<RT>>,
    /// How long the last proposal took until it was agreed on, in microseconds; 0 for none yet.
    pub(super) commit_us: AtomicU64,
    pub(super) fitness: fitness::Shared,
    pub(super) standing: Standing,
    pub(super) greet: Greeter,
    pub(super) level: Level,
    pub(super) removed: watch::Receiver<bool>,
    /// Who has not answered for longer is not there.
    pub(super) contact_max: Duration,
    /// A leader that was not heard for longer is not named any more.
    pub(super) leader_max: Duration,
    /// Who has not answered for longer is handed nothing.
    pub(super) heard_max: Duration,
}

/// A running Raft node. Cheap to clone. Dropping it does not stop the node:
/// [`shutdown`](Self::shutdown) does.
pub struct Handle<RT: AsyncRuntime>(pub(super) Arc<Shared<RT>>);

impl<RT: AsyncRuntime> Clone for Handle<RT> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// Numbers of one node, for status and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metrics {
    /// What this node is: leader, follower, candidate, learner.
    pub state: String,
    /// The Raft term.
    pub term: u64,
    /// Index of the last entry of the own log.
    pub last_log: Option<u64>,
    /// Index of the last entry that this node knows to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry that was applied.
    pub last_applied: Option<u64>,
    /// Index up to which the log is covered by a snapshot.
    pub snapshot: Option<u64>,
    /// Index up to which the log is gone.
    pub purged: Option<u64>,
    /// The voters.
    pub voters: BTreeMap<u64, Peer>,
    /// Members without a vote.
    pub learners: BTreeMap<u64, Peer>,
    /// On a leader: how long ago each other member has answered; left out where it never did.
    pub contacts: BTreeMap<u64, Duration>,
    /// On a leader: how many entries each other member is behind; `None` is not known yet.
    pub lag_entries: BTreeMap<u64, Option<u64>>,
    /// On a leader: for how long each member that answers and lacks entries has accepted none.
    pub stalled: BTreeMap<u64, Duration>,
    /// How long the last append to the own log took until it was on disk.
    pub append_latency: Duration,
    /// How long the last proposal of this node took until it was agreed on; zero before the first.
    pub commit_latency: Duration,
    /// An append has been waiting for the disk for longer than an election timeout.
    pub disk_stalled: bool,
}

impl<RT: AsyncRuntime> Handle<RT> {
    /// This node.
    pub fn node_id(&self) -> u64 {
        self.0.node_id
    }

    /// Of which generation of the control plane this node is.
    pub fn generation(&self) -> Generation {
        self.0.standing.own()
    }

    /// Takes note of somebody's generation. A higher one than the own ends this node for good, at
    /// once: from here on it proposes and confirms nothing.
    pub fn hear(&self, generation: Generation) {
        self.0.standing.hear(generation);
    }

    /// Why this node ends, once it has heard of a higher generation.
    pub fn superseded(&self) -> Option<FatalReason> {
        let by = self.0.standing.superseded()?;
        Some(FatalReason::Superseded { own: self.generation(), by })
    }

    /// Proposes a command and waits until it is applied here. [`ProposeError::Unknown`] after
    /// `deadline`: the command may still take effect.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.propose_any(Proposal::Cluster(command), deadline).await
    }

    /// The same with a command about the nodes of the control plane.
    pub async fn propose_nodes(
        &self,
        command: NodesCommand,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.propose_any(Proposal::Nodes(command), deadline).await
    }

    /// Raises the level of features, for good: only where every controller and every agent knows it.
    pub async fn raise_level(&self, to: Level, deadline: Duration) -> Result<Reply, ProposeError> {
        self.propose_any(Proposal::Level(Raise { raise_level: to }), deadline).await
    }

    /// Proposes what somebody asked for.
    pub async fn propose_asked(
        &self,
        caller: Caller,
        asked: Proposal,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        let asked = Box::new(asked);
        self.propose_any(Proposal::Asked(Asked { caller, asked }), deadline).await
    }

    /// Proposes a command.
    pub async fn propose_any(
        &self,
        proposal: Proposal,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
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
        let begun = RT::Instant::now();
        let write = RT::timeout(deadline, shared.core.client_write(proposal));
        match write.await {
            Err(_) => Err(ProposeError::Unknown),
            Ok(Ok(written)) => {
                let took = RT::Instant::now().saturating_duration_since(begun).as_micros();
                shared.commit_us.store(took.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
                Ok(written.data)
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Err(ProposeError::NotLeader { leader: self.leader(to.leader_id, to.leader_node) })
            }
            Ok(Err(RaftError::APIError(_))) => Err(ProposeError::Unknown),
            Ok(Err(RaftError::Fatal(e))) => Err(ProposeError::Fatal(fatal_reason(&e))),
        }
    }

    /// The state that contains everything that was acknowledged anywhere before this call.
    ///
    /// A majority confirms this node's leadership by a heartbeat that is sent after this call, an
    /// entry of this leadership is committed, and the state is applied up to the read index. No
    /// clock takes part. A disk does where entries are on their way: a follower answers a heartbeat
    /// only once all that it has accepted is flushed. So what can wait is not proposed while the
    /// disk stands still: see [`disk_answers`](Self::disk_answers).
    pub async fn read_barrier(&self, deadline: Duration) -> Result<Arc<Applied>, BarrierError> {
        if without(Mutant::BarrierSkipped) {
            return Ok(self.0.applied.get());
        }
        let stalled = || self.0.fitness.get().disk_stalled;
        if stalled() {
            return Err(BarrierError::DiskStalled);
        }
        if self.0.fitness.get().quiet {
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

    /// Whether the own disk takes a write within this time.
    pub async fn disk_answers(&self, within: Duration) -> bool {
        self.0.log.disk_answers(within).await
    }

    /// Follows the state.
    pub fn applied(&self) -> watch::Receiver<Arc<Applied>> {
        self.0.applied.clone()
    }

    /// Follows who leads.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.0.role.clone()
    }

    /// The leader, where that is another node that this one still hears: whoever is sent to one that is
    /// dead loses the time that an election takes.
    pub fn known_leader(&self) -> Option<Leader> {
        let leader = self.0.role.get().leader?;
        self.leader(Some(leader.id), Some(leader.peer))
    }

    /// Whether this node could lead: see [`fitness`](Self::fitness).
    pub fn is_fit(&self) -> bool {
        self.0.fitness.get().is_fit()
    }

    /// Follows whether this node could lead. A leader that is not fit may be deposed for long
    /// without knowing it: nobody is to rely on what it answers.
    pub fn fitness(&self) -> watch::Receiver<Fitness> {
        self.0.fitness.follow()
    }

    /// The numbers of now.
    pub fn metrics(&self) -> Metrics {
        let now = RT::Instant::now();
        let metrics = self.0.core.metrics();
        let m = metrics.borrow_watched();
        let membership = m.membership_config.membership();
        let address = |id: u64| {
            let configured = self.0.members.get(&id).or_else(|| membership.get_node(&id));
            (id, configured.cloned().unwrap_or_default())
        };
        let end = m.last_log_index.map_or(0, |i| i + 1);
        let lag = |matched: &Option<crate::types::LogId>| {
            matched.map(|id| end.saturating_sub(id.index + 1))
        };
        let answers = |id: &u64| {
            let at = m.heartbeat.as_ref().and_then(|heard| heard.get(id)?.as_deref().copied());
            at.is_some_and(|at| now.saturating_duration_since(at) <= self.0.contact_max)
        };
        let lagging = m.replication.iter().flatten();
        let lagging = lagging.filter(|(id, at)| **id != m.id && lag(at) != Some(0) && answers(id));
        let lagging = lagging.map(|(id, matched)| (*id, matched.map(|entry| entry.index)));
        let stalled =
            self.0.stalls.lock().unwrap_or_else(PoisonError::into_inner).update(lagging, now);
        Metrics {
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

    /// Stops the Raft core. It may hang on a stuck disk, so it is left behind after 5 s; then the
    /// process has to end.
    pub async fn shutdown(&self) {
        if RT::timeout(SHUTDOWN_MAX, self.0.core.shutdown()).await.is_err() {
            tracing::warn!("the Raft core does not stop; it is left behind");
        }
    }

    /// Waits until the Raft core has ended, and tells why. The caller drops everything of it, and
    /// opens the store anew or ends the process.
    pub async fn fatal(&self) -> FatalReason {
        let mut role = self.0.role.clone();
        let ended = role.wait_for(|r| r.ended.is_some()).await;
        ended.ok().and_then(|r| r.ended).unwrap_or(FatalReason::Panicked)
    }

    /// Waits until this node is told that it was removed from the control plane. It may end for
    /// other reasons without that: then this waits for ever.
    pub async fn removed(&self) {
        let mut removed = self.0.removed.clone();
        if removed.wait_for(|told| *told).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// The versions of the other members that answer within a second.
    pub async fn versions(&self) -> BTreeMap<u64, String> {
        let answers = (self.0.greet)(None).await;
        answers.into_iter().map(|(id, reply)| (id, reply.version)).collect()
    }

    /// The highest level of features that this version knows.
    pub fn level(&self) -> Level {
        self.0.level
    }

    /// The same of the other members that answer within a second, and of `further`, which may be none.
    pub async fn levels(&self, further: Option<(u64, Peer)>) -> BTreeMap<u64, Level> {
        let answers = (self.0.greet)(further).await;
        answers.into_iter().map(|(id, reply)| (id, reply.level)).collect()
    }

    /// Asks openraft for a snapshot now, beside its own policy.
    pub async fn snapshot(&self) -> Result<(), FatalReason> {
        self.0.core.trigger().snapshot().await.map_err(|e| fatal_reason(&e))
    }

    pub(super) fn leader(&self, id: Option<u64>, node: Option<Peer>) -> Option<Leader> {
        let heard = || self.0.service.heard_within(self.0.leader_max);
        // Whoever leads and hands it over names the next one, and hears nobody.
        let id = id.filter(|id| *id != self.0.node_id)?;
        if !self.0.role.get().is_leader && !heard() {
            return None;
        }
        let peer = self.0.members.get(&id).cloned().or(node)?;
        Some(Leader { id, peer })
    }
}

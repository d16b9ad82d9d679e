//! The long poll with which agents follow the committed state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_agent_rpc::wire::{self, PollReply, PollRequest, RpcError};
use quorate_domain::member::logical_slots;
use quorate_domain::state::ClusterState;
use quorate_domain::state::nodes::RaftMember;
use quorate_host::clock::{Clock, next_tick};
use quorate_host::runtime::{self, Runtime as _};
use quorate_raft::AppliedState;
use quorate_types::{ClusterName, NodeName};

use crate::change_index::ChangeSubscription;
use crate::service::{BARRIER_TIMEOUT, barrier_error};
use crate::{Consensus, ControllerService, LeaderMemory};

/// Maximum time for which the controller holds a long poll before it replies.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Minimum interval between checks of a held poll for changes of presence.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Counts as an open poll of a node until it is dropped.
struct OpenPoll<'a> {
    memory: &'a LeaderMemory,
    node: NodeName,
    term: u64,
}

impl<'a> OpenPoll<'a> {
    fn new(memory: &'a LeaderMemory, node: NodeName) -> Option<Self> {
        let mut inner = memory.lock();
        let leadership = inner.as_mut()?;
        leadership.sessions.count_poll(&node, true);
        Some(Self { memory, node, term: leadership.ledger.term() })
    }
}

impl Drop for OpenPoll<'_> {
    fn drop(&mut self) {
        if let Some(leadership) = self.memory.lock().as_mut()
            && leadership.ledger.term() == self.term
        {
            leadership.sessions.count_poll(&self.node, false);
        }
    }
}

impl<R: Consensus, C: Clock> ControllerService<R, C> {
    pub(super) async fn poll(&self, request: PollRequest) -> Result<PollReply, RpcError> {
        self.check_generation(request.generation)?;
        // An index from an older generation is meaningless in this one.
        let same_generation = request.generation == self.raft.generation();
        let known_index = if same_generation { request.known_index } else { 0 };
        let request = PollRequest { known_index, ..request };
        let changes_only = request.changes_only.as_ref();
        let _open = changes_only.and_then(|c| OpenPoll::new(&self.memory, c.node.clone()));
        if request.known_index == 0 {
            // An agent without any state cannot detect a stale one, and a deposed leader may not
            // know that it was deposed. So a quorum must confirm the first reply.
            let latest = self.raft.read_barrier(BARRIER_TIMEOUT).await.map_err(barrier_error)?;
            let _turn = self.take_turn().await.ok_or_else(|| self.busy())?;
            return Ok(self.poll_reply(&request, &latest, None));
        }
        let wait = |ms: u64| Duration::from_millis(ms).min(WAIT_MAX);
        let (started, interval) = (self.clock.now(), wait(request.wait_ms));
        let deadline = started.plus(changes_only.map_or(interval, |c| wait(c.idle_ms)));
        let next_check = |now| next_tick(now, interval.max(CHECK_INTERVAL_MIN)).min(deadline);
        let mut check_at = if changes_only.is_some() { next_check(started) } else { deadline };
        let (mut role, mut fitness) = (self.raft.role(), self.raft.fitness());
        let mut subscription = self.changes.subscribe(&request.clusters);
        // A new leader's state may briefly lag behind what the agent has seen.
        loop {
            if !self.is_active_leader() {
                return Err(self.not_leader());
            }
            self.changes.update(self.raft.applied().get());
            let now = self.clock.now();
            let mut is_due = subscription.last_change() > request.known_index || now >= deadline;
            if !is_due && now >= check_at {
                let known = changes_only.map(|c| c.known).unwrap_or_default();
                // When a zone is lost, every node has unreachable peers.
                let counts_silence = now.since(started) >= self.pacing().progress_interval();
                is_due = self.memory.has_new_presence(&request.clusters, known, counts_silence);
                check_at = next_check(now);
            }
            if is_due {
                // Changes that are committed during this wait share the reply.
                let _turn = self.take_poll_turn().await.ok_or_else(|| self.busy())?;
                let latest = self.raft.applied().get();
                // Update first, so that the reply's content is never newer than its index.
                self.changes.update(latest.clone());
                return Ok(self.poll_reply(&request, &latest, Some(&subscription)));
            }
            runtime::first_of(vec![
                Box::pin(subscription.next_change()),
                Box::pin(role.changed_or_pending()),
                Box::pin(fitness.changed_or_pending()),
                Box::pin(R::Runtime::sleep(check_at.since(now))),
            ])
            .await;
        }
    }

    /// Builds the reply to a long poll. An agent that already has the last change that concerns it
    /// gets its own index back, and no cluster state.
    fn poll_reply(
        &self,
        request: &PollRequest,
        applied: &AppliedState,
        subscription: Option<&ChangeSubscription>,
    ) -> PollReply {
        let changed = subscription.map_or(applied.index, ChangeSubscription::last_change);
        let is_current = (changed..=applied.index).contains(&request.known_index);
        let index = if is_current { request.known_index } else { applied.index };
        let has_changes = index != request.known_index;
        let is_new =
            |i: usize| subscription.is_none_or(|s| s.last_change_of(i) > request.known_index);
        // Only a complete reply can show that a cluster is gone.
        let partial = request.changes_only.is_some()
            && subscription.is_some()
            && request.known_index <= applied.index
            && (request.clusters.iter().enumerate())
                .all(|(i, name)| !is_new(i) || applied.state.cluster(name).is_some());
        let known = request.changes_only.as_ref().map(|c| c.known).unwrap_or_default();
        let mut clusters: BTreeMap<ClusterName, ClusterState> = BTreeMap::new();
        let mut presence = BTreeMap::new();
        // Read first, so that no change is skipped.
        let revision = self.memory.presence_revision();
        let now = self.clock.now();
        for (i, name) in request.clusters.iter().enumerate() {
            let Some(cluster) = applied.state.cluster(name) else { continue };
            let is_sent = has_changes && (!partial || is_new(i));
            if is_sent {
                clusters.insert(name.clone(), without_history(cluster));
            }
            if is_sent
                || !partial
                || self.memory.has_new_presence(std::slice::from_ref(name), known, true)
            {
                presence.insert(name.clone(), self.memory.presence(name, cluster, now));
            }
        }
        let own_address = |id: &u64| self.address.as_ref().filter(|_| *id == self.raft.node_id());
        let controller = |(id, n): (&u64, &RaftMember)| wire::ControllerInfo {
            id: *id,
            name: n.name.clone(),
            address: own_address(id).unwrap_or(&n.address).clone(),
        };
        let controllers = applied.state.nodes.voters().map(controller).collect();
        let gone =
            request.clusters.iter().filter(|name| has_changes && applied.state.is_removed(name));
        let removed = gone.cloned().collect();
        let generation = self.raft.generation();
        let level = applied.state.level;
        let mut former: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for gone in applied.state.removed_clusters.iter().filter(|_| has_changes) {
            if let Some(id) = gone.system_id.filter(|_| request.clusters.contains(&gone.name)) {
                former.entry(gone.name.clone()).or_default().insert(id);
            }
        }
        let access = &applied.state.access;
        let access = request.needs_access_rules(access).then(|| access.without_audit_log());
        PollReply {
            index,
            clusters,
            removed,
            presence,
            controllers,
            generation,
            level,
            former,
            access,
            partial,
            revision,
            crowd: self.pacing().0,
        }
    }
}

fn without_history(cluster: &ClusterState) -> ClusterState {
    let mut copy = cluster.clone();
    copy.history.clear();
    copy.history.extend(logical_slots::promotion_events(cluster).cloned());
    copy.spec_history.clear();
    copy.finished.clear();
    copy.alarms.clear();
    copy.noticed.clear();
    copy
}

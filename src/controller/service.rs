//! The controller's RPC handlers for agents: registration, reports, polls and lease renewals.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::forwarding;
use quorate_agent_rpc::pacing::Pacing;
use quorate_agent_rpc::wire::{
    self, CatalogReply, CatalogRequest, DrainReply, DrainRequest, LeaseClaim, Method,
    RegisterReply, RegisterRequest, RenewReply, RenewRequest, Renewal, ReportReply, ReportRequest,
    ReportsReply, ReportsRequest, RpcError, Transport, TransportError,
};
use quorate_domain::RaftPosition;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::overload::LATENESS_MIN;
use quorate_domain::spec::settings_catalog::ENTRIES_MAX;
use quorate_domain::state::command::{Change, Command, CommandReply};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::{ClusterPhase, ClusterSpec, ClusterState};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Boxed, Runtime as _, yield_now};
use quorate_host::watch;
use quorate_raft::{AppliedState, BarrierError, FatalReason, LeaderInfo, ProposeError};
use quorate_types::{BootTime, ClusterName, Epoch, MemberName, NodeName};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::admission::{Admission, CallQueue};
use crate::barrier_batch::{BarrierBatcher, Urgency};
use crate::change_index::{self, ChangeIndex};
use crate::memory::Arrivals;
use crate::{Consensus, LeaderMemory};

/// Maximum number of lease claims in one renewal request from an agent.
const CLAIMS_MAX: usize = 10_000;
/// Maximum time for which the controller holds a drain request before it replies.
const DRAIN_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum wait for a Raft read barrier, in which a quorum confirms that this node is still the
/// leader. The calling agent's own timeout, which follows from its lease, normally cancels the
/// request first.
pub(super) const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the Raft proposal that registers a cluster member.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of calls other than renewals that are served at a time, the number that may wait, and for
/// how long in a small control plane. The refusal arrives before the agent would repeat the call.
const CALL_TURNS: usize = 8;
const CALLS_WAITING_MAX: usize = 4096;
const CALL_WAIT_MAX: Duration = LATENESS_MIN;
/// The same for registrations that need a Raft log entry.
const REGISTRATION_TURNS: usize = 64;
const REGISTRATIONS_WAITING_MAX: usize = 8192;
const REGISTRATION_WAIT_MAX: Duration = Duration::from_secs(3);

/// Callback that names the proxies for which a primary must still wait while it drains its clients,
/// given its cluster, its epoch and how long it has waited.
pub type AwaitedProxies = Arc<dyn Fn((&ClusterName, Epoch), Duration) -> DrainReply + Send + Sync>;

/// Callback that forwards an agent's request to the controller at a given address.
type Forwarder =
    Arc<dyn Fn(String, Method, Vec<u8>, Duration) -> Boxed<'static, Option<Vec<u8>>> + Send + Sync>;

/// Handles RPCs from agents. Clones share one service.
pub struct ControllerService<R: Consensus, C> {
    pub(super) raft: R,
    pub(super) memory: Arc<LeaderMemory>,
    pub(super) clock: Arc<C>,
    pub(super) changes: Arc<ChangeIndex>,
    batcher: Arc<BarrierBatcher>,
    calls: Arc<CallQueue>,
    registrations: Arc<CallQueue>,
    pub(super) address: Option<String>,
    proxies: Option<(AwaitedProxies, watch::Receiver<()>)>,
    forwarder: Option<Forwarder>,
}

impl<R: Consensus, C> Clone for ControllerService<R, C> {
    fn clone(&self) -> Self {
        Self {
            raft: self.raft.clone(),
            memory: self.memory.clone(),
            clock: self.clock.clone(),
            changes: self.changes.clone(),
            batcher: self.batcher.clone(),
            calls: self.calls.clone(),
            registrations: self.registrations.clone(),
            address: self.address.clone(),
            proxies: self.proxies.clone(),
            forwarder: self.forwarder.clone(),
        }
    }
}

impl<R: Consensus, C: Clock> ControllerService<R, C> {
    /// Creates the controller's RPC service, which shares the Raft leader's `memory` with the
    /// planning loop. Must be called inside an async runtime.
    pub fn new(raft: R, memory: Arc<LeaderMemory>, clock: Arc<C>) -> Self {
        let changes = Arc::new(ChangeIndex::new(raft.applied().get()));
        // Dropping the handle detaches the task, which ends with the service.
        drop(R::Runtime::spawn(change_index::track_applied(
            Arc::downgrade(&changes),
            raft.applied(),
        )));
        Self {
            raft,
            memory,
            clock,
            changes,
            batcher: Arc::default(),
            calls: Arc::new(CallQueue::new(CALL_TURNS, CALLS_WAITING_MAX)),
            registrations: Arc::new(CallQueue::new(REGISTRATION_TURNS, REGISTRATIONS_WAITING_MAX)),
            address: None,
            proxies: None,
            forwarder: None,
        }
    }

    /// Sets the address that agents are given for this node. It overrides the replicated one,
    /// because the node's configuration file is newer.
    pub fn with_advertised_address(self, address: Option<String>) -> Self {
        Self { address, ..self }
    }

    /// Sets the callback that names the proxies for which a primary must still wait while it drains
    /// its clients. It is called again on each notification from `updates`.
    pub fn with_proxies(self, awaited: AwaitedProxies, updates: watch::Receiver<()>) -> Self {
        Self { proxies: Some((awaited, updates)), ..self }
    }

    /// Uses `transport` to forward the requests of agents that cannot reach the leader.
    pub fn with_forwarding<T: Transport>(self, transport: T) -> Self {
        let transport = Arc::new(transport);
        let forwarder: Forwarder = Arc::new(
            move |address: String,
                  method: Method,
                  body: Vec<u8>,
                  timeout: Duration|
                  -> Boxed<'static, Option<Vec<u8>>> {
                let transport = transport.clone();
                Box::pin(async move { transport.call(&address, method, body, timeout).await.ok() })
            },
        );
        Self { forwarder: Some(forwarder), ..self }
    }

    /// Forwards an agent's request to the Raft leader and returns the reply, if the agent asked for
    /// forwarding. Leases stay safe: the agent counts from before it sent a renewal, and the leader
    /// from after it arrived.
    async fn forward(&self, method: Method, body: &[u8]) -> Option<Vec<u8>> {
        let forwarder = self.forwarder.as_ref().filter(|_| !without(Mutant::NoForwarding))?;
        let leader = self.raft.known_leader()?;
        let (body, timeout) = forwarding::unwrap_for(body, &leader.peer.address)?;
        let (mut role, id) = (self.raft.role(), leader.id);
        let replaced: Boxed<'_, Option<Vec<u8>>> = Box::pin(async move {
            let _ = role.wait_for(|role| role.leader.as_ref().is_none_or(|l| l.id != id)).await;
            None
        });
        runtime::first_of(vec![forwarder(leader.peer.address, method, body, timeout), replaced])
            .await
    }

    /// Handles one RPC request from an agent. Application errors are encoded in the reply.
    pub async fn handle(&self, method: Method, body: &[u8]) -> Result<Vec<u8>, TransportError> {
        match self.admit(method).await {
            Ok(admission) => self.serve(admission, method, body).await,
            Err(refusal) => Ok(refusal),
        }
    }

    /// Waits for a call's turn, or returns the encoded refusal.
    pub async fn admit(&self, method: Method) -> Result<Admission, Vec<u8>> {
        if method == Method::Renew || without(Mutant::NoAdmission) {
            return Ok(Admission::IMMEDIATE);
        }
        self.take_turn().await.ok_or_else(|| reply::<()>(Err(self.busy())).unwrap_or_default())
    }

    /// Waits for a turn to do work of lower priority than a renewal.
    pub(super) async fn take_turn(&self) -> Option<Admission> {
        // Older agents would have repeated the call before a longer wait ends.
        let wait_max = match self.raft.applied().get().state.level >= FeatureLevel::THIRD {
            true => CALL_WAIT_MAX + self.pacing().queue_allowance(),
            false => CALL_WAIT_MAX,
        };
        self.await_turn(self.calls.enter::<R::Runtime>(wait_max)).await
    }

    pub(super) fn pacing(&self) -> Pacing {
        Pacing::of(self.raft.applied().get().state.clusters.len())
    }

    /// Waits for a turn to answer a node's long poll. A refusal would cost as much as the reply, and
    /// the node would learn of a grant only after its backoff.
    pub(super) async fn take_poll_turn(&self) -> Option<Admission> {
        self.await_turn(self.calls.enter_without_refusal()).await
    }

    async fn await_turn(&self, turn: impl Future<Output = Option<Admission>>) -> Option<Admission> {
        let arrived = self.clock.now();
        let turn = turn.await;
        if turn.is_some() {
            yield_now().await;
        }
        let now = self.clock.now();
        if now.since(arrived) >= LATENESS_MIN {
            self.memory.record_lateness(arrived, now);
        }
        turn
    }

    pub(super) fn busy(&self) -> RpcError {
        match self.raft.applied().get().state.level >= FeatureLevel::THIRD {
            true => RpcError::Busy,
            false => RpcError::Unavailable { why: "the controller is overloaded".to_owned() },
        }
    }

    /// Serves an admitted call. Its turn ends before it waits for anything.
    pub async fn serve(
        &self,
        admission: Admission,
        method: Method,
        body: &[u8],
    ) -> Result<Vec<u8>, TransportError> {
        let mut admission = Some(admission);
        if !self.raft.role().borrow().is_leader {
            admission = None;
            if let Some(reply) = self.forward(method, body).await {
                return Ok(reply);
            }
        }
        match method {
            Method::Register => reply(match decode_and_release(body, admission) {
                Ok(request) => self.register(request).await,
                Err(error) => Err(error),
            }),
            Method::Report => reply(decode(body).and_then(|request| self.report(request, None))),
            Method::Reports => reply(decode(body).and_then(|request| self.reports(request))),
            Method::Poll => reply(match decode_and_release(body, admission) {
                Ok(request) => self.poll(request).await,
                Err(error) => Err(error),
            }),
            Method::Catalog => reply(decode(body).and_then(|r| self.receive_catalog(r))),
            Method::Drain => reply(match decode_and_release(body, admission) {
                Ok(request) => self.drain(request).await,
                Err(error) => Err(error),
            }),
            Method::Renew => reply(match decode_and_release(body, admission) {
                Ok(request) => self.renew(request).await,
                Err(error) => Err(error),
            }),
            Method::Promise => Err(TransportError::Refused(
                "failsafe requests must be sent to an agent, not a controller".to_owned(),
            )),
        }
    }

    pub(super) fn not_leader(&self) -> RpcError {
        // A leader that has not yet committed an entry of its own names no leader, because no other
        // node can serve the request.
        not_leader(self.raft.known_leader())
    }

    /// Checks whether this node is the Raft leader and able to act. A leader that is unable to act
    /// may have been deposed long ago without knowing it, and an agent that kept calling it would
    /// never reach the real leader.
    pub(super) fn is_active_leader(&self) -> bool {
        self.raft.role().get().established && self.raft.is_fit() && self.raft.superseded().is_none()
    }

    /// Refuses a caller that follows a higher generation of the control plane, created by a manual
    /// recovery from a lost majority. Such a call also stops this controller, because the recovered
    /// Raft group has replaced its own.
    pub(super) fn check_generation(&self, generation: Generation) -> Result<(), RpcError> {
        self.raft.observe_generation(generation);
        match self.raft.superseded() {
            Some(FatalReason::Superseded { by, .. }) => {
                Err(RpcError::Generation { own: by, got: generation })
            }
            _ => Ok(()),
        }
    }

    async fn propose(&self, cluster: &ClusterName, change: Change) -> Result<(), RpcError> {
        let command = Command { cluster: cluster.clone(), at: self.clock.wall(), change };
        if changes_nothing(&self.raft.applied().get(), &command) {
            return Ok(());
        }
        let turn = self.registrations.enter::<R::Runtime>(REGISTRATION_WAIT_MAX).await;
        let _turn = turn.ok_or_else(|| self.busy())?;
        // Another member of the cluster may have created it meanwhile.
        if changes_nothing(&self.raft.applied().get(), &command) {
            return Ok(());
        }
        match self.raft.propose(command, PROPOSE_TIMEOUT).await {
            Ok(CommandReply::Rejected(rejection)) => Err(RpcError::Rejected(rejection)),
            Ok(_) => Ok(()),
            Err(ProposeError::NotLeader { leader }) => Err(not_leader(leader)),
            Err(error) => Err(RpcError::Unavailable { why: error.to_string() }),
        }
    }

    async fn register(&self, request: RegisterRequest) -> Result<RegisterReply, RpcError> {
        self.check_generation(request.generation)?;
        if !self.is_active_leader() {
            return Err(self.not_leader());
        }
        let current = self.raft.applied().get().state.clone();
        if current.cluster(&request.cluster).is_none() {
            let spec = request.spec.clone();
            if current.level < spec.required_level() {
                // A new control plane learns within seconds that all its nodes support them.
                let reason = "the cluster configuration uses features that not all nodes are known to \
                     support yet; install this version on all nodes";
                return Err(RpcError::Unavailable { why: reason.to_owned() });
            }
            self.propose(&request.cluster, Change::CreateCluster { spec }).await?;
        }
        // Data that awaits adoption does not belong to a cluster yet. Nothing is bootstrapped
        // beside it, because its member does not report an empty data directory.
        let current = self.raft.applied().get().state.clone();
        let awaits_adoption = request.adopt
            && current
                .cluster(&request.cluster)
                .is_none_or(|c| c.phase == ClusterPhase::AwaitingMembers);
        let change = Change::RegisterMember {
            member: request.member.clone(),
            node: request.node.clone(),
            address: request.address.clone(),
            agent_address: request.agent_address.clone(),
            priority: request.priority,
            tags: request.tags.clone(),
            system_id: request.system_id.filter(|_| !awaits_adoption),
        };
        let outcome = self.propose(&request.cluster, change).await;
        let refusal = match &outcome {
            Err(RpcError::Rejected(rejection)) => Some(rejection.clone()),
            _ => None,
        };
        let now = self.clock.now();
        self.memory.record_registration(&request.cluster, &request.member, refusal, now);
        outcome?;
        let state = self.raft.applied().get().state.clone();
        let differences = state
            .cluster(&request.cluster)
            .map(|c| spec_differences(c, &request.spec))
            .unwrap_or_default();
        Ok(RegisterReply { differences })
    }

    fn reports(&self, request: ReportsRequest) -> Result<ReportsReply, RpcError> {
        let term = self.memory.presence_revision().term;
        let mut replies = Vec::new();
        for report in request.reports {
            match self.report(report, Some(request.run)) {
                Err(error @ (RpcError::NotLeader { .. } | RpcError::Generation { .. })) => {
                    return Err(error);
                }
                outcome => replies.push(outcome),
            }
        }
        Ok(ReportsReply { term, replies })
    }

    fn report(&self, request: ReportRequest, run: Option<u64>) -> Result<ReportReply, RpcError> {
        self.check_generation(request.generation)?;
        if !self.is_active_leader() {
            return Err(self.not_leader());
        }
        self.check_member_node(&request.cluster, &request.member, &request.node)?;
        if request.generation < self.raft.generation() {
            // A promise made to an older generation does not hold for this one.
            return Ok(ReportReply { wants_catalogue: false, shutdown: None });
        }
        let now = self.clock.now();
        let state = self.raft.applied().get().state.clone();
        let wants_catalog = state
            .cluster(&request.cluster)
            .is_some_and(|c| self.memory.needs_catalog(&request.cluster, c, &request.report));
        let (cluster, member) = (request.cluster.clone(), request.member.clone());
        let shutdown_age = request.report.service.shutdown_ms.map(Duration::from_millis);
        if !self.memory.record_report(request, run, now) {
            return Err(self.not_leader());
        }
        let shutdown = shutdown_age.and_then(|age| {
            let proxies = self.proxies.as_ref().map(|(awaited, _)| awaited);
            self.memory.shutdown_advice(&state, (&cluster, &member), age, proxies, &*self.clock)
        });
        Ok(ReportReply { wants_catalogue: wants_catalog, shutdown })
    }

    fn receive_catalog(&self, request: CatalogRequest) -> Result<CatalogReply, RpcError> {
        if !self.is_active_leader() {
            return Err(self.not_leader());
        }
        let entries = request.catalogue.entries.len();
        if entries > ENTRIES_MAX {
            let reason = format!("too many parameters: {entries}, maximum is {ENTRIES_MAX}");
            return Err(RpcError::Malformed { why: reason });
        }
        self.check_member_node(&request.cluster, &request.member, &request.node)?;
        if self.memory.store_catalog(request.cluster, request.catalogue) {
            Ok(CatalogReply {})
        } else {
            Err(self.not_leader())
        }
    }

    /// Handles a primary's drain request: replies as soon as no proxy remains to be waited for, or
    /// the wait times out. Draining only spares clients disruption; safety does not depend on it.
    async fn drain(&self, request: DrainRequest) -> Result<DrainReply, RpcError> {
        let Some((awaited, mut updates)) = self.proxies.clone() else {
            return Ok(DrainReply::default());
        };
        let (started, wait) = (self.clock.now(), Duration::from_millis(request.wait_ms));
        loop {
            if !self.is_active_leader() {
                return Err(self.not_leader());
            }
            updates.borrow_and_update();
            let elapsed = self.clock.now().since(started);
            let waited = Duration::from_millis(request.waited_ms).saturating_add(elapsed);
            let reply = awaited((&request.cluster, request.epoch), waited);
            let remaining = wait.min(DRAIN_WAIT_MAX).saturating_sub(elapsed);
            if reply.proxies.is_empty() || remaining.is_zero() {
                let state = self.raft.applied().get().state.clone();
                let resumable_slots =
                    self.memory.resumable_slots(&state, &request.cluster, self.clock.now());
                return Ok(DrainReply { resumable_slots, ..reply });
            }
            runtime::first_of(vec![
                Box::pin(updates.changed_or_pending()),
                Box::pin(R::Runtime::sleep(remaining)),
            ])
            .await;
        }
    }

    /// Checks that the request comes from the node to which the member is registered.
    fn check_member_node(
        &self,
        cluster: &ClusterName,
        member: &MemberName,
        node: &NodeName,
    ) -> Result<(), RpcError> {
        let state = self.raft.applied().get().state.clone();
        let bound = state.cluster(cluster).and_then(|c| {
            let removed = || c.removed.get(member).map(|r| &r.node);
            c.members.get(member).map(|m| &m.node).or_else(removed)
        });
        if bound != Some(node) {
            let reason = format!("{member} is not registered on node {node}");
            return Err(RpcError::Unavailable { why: reason });
        }
        Ok(())
    }

    /// Renews the leases that an agent's request claims. One Raft read barrier
    /// serves all claims of a call and all calls waiting for one. The
    /// barrier starts after their arrival was recorded, and every claim is checked against the
    /// state that it returns.
    async fn renew(&self, request: RenewRequest) -> Result<RenewReply, RpcError> {
        self.check_generation(request.generation)?;
        let own = self.raft.generation();
        if request.generation < own {
            // The agent must durably accept this generation before it may hold a lease in it.
            return Err(RpcError::Generation { own, got: request.generation });
        }
        if request.claims.len() > CLAIMS_MAX {
            let reason = format!("too many lease renewals in one request: maximum is {CLAIMS_MAX}");
            return Err(RpcError::Malformed { why: reason });
        }
        let claims = request.claims.iter().map(|c| (c.cluster.clone(), c.epoch));
        let now = self.clock.now();
        let interval = request.heartbeat.as_ref().map(|h| Duration::from_millis(h.interval_ms));
        let heartbeat = request.heartbeat.and_then(|heartbeat| {
            self.memory.record_heartbeat(&request.node, heartbeat, &request.claims, now)
        });
        if request.claims.is_empty() {
            // Without a lease to renew, leadership needs no confirmation.
            return match self.is_active_leader() {
                true => Ok(RenewReply { renewals: Vec::new(), generation: own, heartbeat }),
                false => Err(self.not_leader()),
            };
        }
        let Some(pending) = PendingRenewals::record(self.memory.clone(), claims, now) else {
            return Err(self.not_leader());
        };
        let urgency = match pending.arrivals.are_routine {
            true => Urgency::Routine { heartbeat: interval },
            false => Urgency::Urgent,
        };
        let wait = self.batcher.delay(urgency, now, self.pacing());
        if !wait.is_zero() {
            R::Runtime::sleep(wait).await;
        }
        let mut lateness = BarrierWait { service: self, since: Some(now) };
        let barrier = self.raft.read_barrier(BARRIER_TIMEOUT).await;
        lateness.since.take_if(|_| barrier.is_ok());
        let renewals: Vec<Renewal> = match &barrier {
            Ok(applied) => request.claims.iter().map(|c| evaluate_claim(applied, c)).collect(),
            Err(_) => Vec::new(),
        };
        let acknowledged = |i: usize| matches!(renewals.get(i), Some(Renewal::Acknowledged));
        let still_leads = pending.resolve(acknowledged);
        for (_, claim) in request.claims.iter().enumerate().filter(|(i, _)| acknowledged(*i)) {
            if let Some(revision) = request.timing_changes.get(&claim.cluster) {
                self.memory.confirm_timing(&claim.cluster, *revision, self.clock.now());
            }
        }
        match barrier {
            Err(error) => Err(barrier_error(error)),
            Ok(_) if !still_leads => Err(self.not_leader()),
            Ok(_) => Ok(RenewReply { renewals, generation: own, heartbeat }),
        }
    }
}

/// Checks whether a command would succeed without any effect, and so needs no Raft log entry.
fn changes_nothing(applied: &AppliedState, command: &Command) -> bool {
    let Some(before) = applied.state.cluster(&command.cluster) else { return false };
    let mut after = quorate_domain::ControlState::clone(&applied.state);
    let position = RaftPosition { term: applied.term, index: applied.index + 1 };
    matches!(quorate_domain::apply(&mut after, position, command), CommandReply::Nothing)
        && after.cluster(&command.cluster) == Some(before)
}

fn not_leader(leader: Option<LeaderInfo>) -> RpcError {
    RpcError::NotLeader { leader: leader.map(|l| l.peer.address) }
}

pub(super) fn barrier_error(error: BarrierError) -> RpcError {
    match error {
        BarrierError::NotLeader { leader } => not_leader(leader),
        other => RpcError::Unavailable { why: other.to_string() },
    }
}

/// Counts the wait for a read barrier as the leader's lateness if the barrier fails, or if the
/// caller gives up first.
struct BarrierWait<'a, R: Consensus, C: Clock> {
    service: &'a ControllerService<R, C>,
    since: Option<BootTime>,
}

impl<R: Consensus, C: Clock> Drop for BarrierWait<'_, R, C> {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            self.service.memory.record_lateness(since, self.service.clock.now());
        }
    }
}

/// Lease renewals that an RPC handler has not answered yet. A caller that disconnects can cancel
/// its handler at any point; renewals still unresolved are then refused on drop, because no reply
/// can be sent.
struct PendingRenewals {
    memory: Arc<LeaderMemory>,
    arrivals: Arrivals,
}

impl PendingRenewals {
    fn record(
        memory: Arc<LeaderMemory>,
        claims: impl Iterator<Item = (ClusterName, Epoch)>,
        now: BootTime,
    ) -> Option<Self> {
        let arrivals = memory.record_renewals(claims, now)?;
        Some(Self { memory, arrivals })
    }

    /// Records each pending lease renewal as acknowledged or refused. Returns `false` if Raft
    /// leadership has ended, so that none may be acknowledged.
    fn resolve(mut self, acknowledged: impl Fn(usize) -> bool) -> bool {
        let tickets = std::mem::take(&mut self.arrivals.tickets);
        let verdicts: Vec<_> =
            tickets.into_iter().enumerate().map(|(i, ticket)| (ticket, acknowledged(i))).collect();
        self.memory.resolve_renewals(self.arrivals.term, &verdicts)
    }
}

impl Drop for PendingRenewals {
    fn drop(&mut self) {
        let refused: Vec<_> =
            self.arrivals.tickets.drain(..).map(|ticket| (ticket, false)).collect();
        if !refused.is_empty() {
            self.memory.resolve_renewals(self.arrivals.term, &refused);
        }
    }
}

/// Acknowledges a primary's lease renewal if its member, fencing process (guard) and epoch match
/// the replicated state, and the control plane has not ended that epoch.
fn evaluate_claim(applied: &AppliedState, claim: &LeaseClaim) -> Renewal {
    let refused = |reason: String| Renewal::Refused { why: reason };
    let Some(cluster) = applied.state.cluster(&claim.cluster) else {
        return refused(format!("cluster {} does not exist", claim.cluster));
    };
    let Some(tenure) = &cluster.tenure else {
        return refused("the cluster has no primary".to_owned());
    };
    if tenure.epoch != claim.epoch {
        return refused(format!(
            "the cluster is on timeline {}, not {}",
            tenure.epoch, claim.epoch
        ));
    }
    if tenure.member != claim.member || tenure.guard != claim.guard {
        return refused(format!("timeline {} is assigned to {}", tenure.epoch, tenure.member));
    }
    match &tenure.closed {
        Some(closed) => {
            refused(format!("timeline {} has ended: {:?}", tenure.epoch, closed.reason))
        }
        None => Renewal::Acknowledged,
    }
}

/// Returns the spec keys in which a node's configuration differs from the cluster's. Once the spec
/// has been changed through the API, only immutable keys are compared, because the file holds just
/// the initial spec.
fn spec_differences(cluster: &ClusterState, local: &ClusterSpec) -> Vec<String> {
    let committed = &cluster.spec;
    let matters = |key: &str| cluster.spec_revision <= 1 || key == "bootstrap_members";
    let as_map = |spec: &ClusterSpec| match serde_json::to_value(spec) {
        Ok(serde_json::Value::Object(map)) => map,
        _ => serde_json::Map::new(),
    };
    let local = as_map(local);
    let committed = as_map(committed);
    let differing =
        committed.iter().filter(|(key, value)| local.get(*key) != Some(value) && matters(key));
    let mut keys: Vec<String> = differing.map(|(key, _)| key.clone()).collect();
    // An edit of `[cluster.initdb]` has no effect in any revision. The default is not serialized.
    let is_edited = local.get("initdb").is_some_and(|own| committed.get("initdb") != Some(own));
    if is_edited && !keys.iter().any(|key| key == "initdb") {
        keys.push("initdb".to_owned());
    }
    keys
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, RpcError> {
    wire::decode(body).map_err(|error| RpcError::Malformed { why: error.to_string() })
}

fn decode_and_release<T: DeserializeOwned>(
    body: &[u8],
    _turn: Option<Admission>,
) -> Result<T, RpcError> {
    decode(body)
}

fn reply<T: Serialize>(outcome: Result<T, RpcError>) -> Result<Vec<u8>, TransportError> {
    wire::encode(&outcome)
}

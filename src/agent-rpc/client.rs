//! The agent's RPC client, which finds the leader and follows leader changes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::failsafe::PromiseRequest;
use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_domain::state::generation::Generation;
use quorate_host::watch;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::forwarding;
use crate::pacing::Pacing;
use crate::wire::{
    CatalogReply, CatalogRequest, ControllerInfo, DrainReply, DrainRequest, Method, PollReply,
    PollRequest, PromiseReply, RegisterReply, RegisterRequest, RenewReply, RenewRequest,
    ReportReply, ReportRequest, RpcError, Transport, TransportError, decode, encode,
};

/// Maximum time added to an RPC timeout when the controllers have been replying slowly.
const EXTENSION_MAX: Duration = Duration::from_secs(5);
/// Minimum delay before a call that an overloaded leader refused is repeated.
const BUSY_BACKOFF: Duration = Duration::from_millis(250);
/// Maximum number of concurrent registrations of a node, so that the load on the leader follows the
/// number of nodes when all members start at once.
const REGISTRATIONS_MAX: usize = 4;
/// Time added to the timeout of the first poll each time all controllers have failed it.
const FIRST_POLL_EXTENSION: Duration = Duration::from_secs(1);

/// Failure of an RPC to a controller.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum RpcFailure {
    /// No reply arrived from the controller.
    #[error("controller {address}: {error}")]
    Transport { address: String, error: TransportError },
    /// The controller replied with an error.
    #[error("controller {address}: {error}")]
    Remote { address: String, error: RpcError },
}

/// RPC client for the controllers. Clones share what they learn about the leader.
pub struct RpcClient<T> {
    transport: Arc<T>,
    controllers: Arc<Mutex<ControllerAddresses>>,
    reported_controllers: Arc<watch::Sender<Vec<ControllerInfo>>>,
    elections: Arc<watch::Sender<()>>,
    // The controller to call next: an index into `controllers`, or an address from a redirect.
    next: Arc<Mutex<NextTarget>>,
}

#[derive(Debug)]
struct ControllerAddresses {
    // Configured addresses. Never dropped, because those in the Raft log may be outdated.
    configured: Vec<String>,
    // All addresses, in the order in which they are tried.
    all: Vec<String>,
    // Generation and index of the last controller list from the leader.
    reported_at: (Generation, u64),
    // `None` until the first poll is answered.
    pacing: Option<Pacing>,
    // Number of consecutive failed calls.
    failures: usize,
    // Controllers that did not answer. If one of them leads, a follower forwards calls to it.
    unreachable: BTreeSet<String>,
    // Duration of the last successful report or renewal.
    latency: Duration,
    // The same for the last call that took a turn in the leader's queue, even if it was refused.
    queue_latency: Duration,
    // Whether the node sends heartbeats. They alone then decide whether a controller responds, so
    // that slow calls of lower priority do not send the lease renewals elsewhere.
    has_heartbeat: bool,
    registrations: usize,
    last_registration: Option<BootTime>,
}

#[derive(Debug, Clone)]
struct NextTarget {
    address: String,
    index: usize,
}

/// Counts toward the limit of concurrent registrations until it is dropped.
pub struct RegistrationTurn(Arc<Mutex<ControllerAddresses>>);

impl Drop for RegistrationTurn {
    fn drop(&mut self) {
        self.0.lock_unpoisoned().registrations -= 1;
    }
}

impl<T> Clone for RpcClient<T> {
    fn clone(&self) -> Self {
        Self {
            transport: self.transport.clone(),
            controllers: self.controllers.clone(),
            reported_controllers: self.reported_controllers.clone(),
            elections: self.elections.clone(),
            next: self.next.clone(),
        }
    }
}

impl<T: Transport> RpcClient<T> {
    /// Creates a client for these controller addresses. There must be at least one.
    pub fn new(transport: Arc<T>, controllers: Vec<String>) -> Self {
        let address = controllers.first().cloned().unwrap_or_default();
        Self {
            transport,
            controllers: Arc::new(Mutex::new(ControllerAddresses {
                configured: controllers.clone(),
                all: controllers,
                reported_at: (Generation(0), 0),
                pacing: None,
                failures: 0,
                unreachable: BTreeSet::new(),
                latency: Duration::ZERO,
                queue_latency: Duration::ZERO,
                has_heartbeat: false,
                registrations: 0,
                last_registration: None,
            })),
            reported_controllers: Arc::default(),
            elections: Arc::default(),
            next: Arc::new(Mutex::new(NextTarget { address, index: 0 })),
        }
    }

    /// Returns the number of known controllers, which is the number of attempts needed to try each
    /// once.
    pub fn controllers(&self) -> usize {
        self.addresses().all.len()
    }

    /// Returns the parameter that lengthens the agent's RPC intervals as the number of clusters
    /// grows, as last reported by the control plane leader.
    pub fn pacing(&self) -> Pacing {
        self.addresses().pacing.unwrap_or_default()
    }

    pub(super) fn set_pacing(&self, pacing: Pacing) {
        self.addresses().pacing = Some(pacing);
    }

    /// Returns the parameter that lengthens the backoff after a failed RPC as the number of
    /// clusters grows. No slowdown applies until every controller has been tried, because the
    /// leader may simply have changed.
    pub fn retry_pacing(&self) -> Pacing {
        let addresses = self.addresses();
        addresses.pacing.filter(|_| addresses.failures > addresses.all.len()).unwrap_or_default()
    }

    /// Returns the delay before a failed call is repeated, at least `usual`.
    pub fn backoff(&self, failure: &RpcFailure, usual: Duration) -> Duration {
        match failure {
            RpcFailure::Remote { error: RpcError::Busy, .. } => {
                self.pacing().repeat_interval(usual.max(BUSY_BACKOFF))
            }
            _ => self.retry_pacing().repeat_interval(usual),
        }
    }

    /// Returns the pacing for rules that all controllers must know, which they do if the node sends
    /// heartbeats.
    pub(super) fn heartbeat_pacing(&self) -> Pacing {
        let addresses = self.addresses();
        addresses.pacing.filter(|_| addresses.has_heartbeat).unwrap_or_default()
    }

    /// Returns the extra time for which a call to `address` may be waiting in the leader's queue.
    /// There is none once the client has moved to another controller.
    pub fn queue_allowance(&self, address: &str) -> Duration {
        match self.target() == address {
            true => self.heartbeat_pacing().queue_allowance(),
            false => Duration::ZERO,
        }
    }

    /// Returns `timeout`, extended if the controllers have been replying slowly.
    pub fn extend_timeout(&self, timeout: Duration) -> Duration {
        timeout + (2 * self.addresses().latency).min(EXTENSION_MAX)
    }

    /// Records whether the node sends heartbeats.
    pub fn set_heartbeat(&self, has_heartbeat: bool) {
        self.addresses().has_heartbeat = has_heartbeat;
    }

    /// Checks whether a slow call of this method is a reason to try another controller.
    pub(super) fn detects_failure(&self, method: Method) -> bool {
        method == Method::Renew || !self.addresses().has_heartbeat
    }

    fn addresses(&self) -> MutexGuard<'_, ControllerAddresses> {
        self.controllers.lock_unpoisoned()
    }

    /// Updates the client's list of controllers to the one that the leader reported. Ignores an
    /// empty list, and one older than the last, judging by control plane generation and Raft log
    /// index. Configured addresses missing from the list are kept and tried last, because the Raft
    /// log may be older than the controllers' configuration files.
    pub fn update_controllers(&self, reported: Vec<ControllerInfo>, at: (Generation, u64)) {
        if reported.is_empty() {
            return;
        }
        {
            let addresses = &mut *self.addresses();
            if at < addresses.reported_at {
                return;
            }
            addresses.reported_at = at;
            if *self.reported_controllers.borrow() == reported {
                return;
            }
            addresses.unreachable.clear();
            addresses.all.retain(|address| reported.iter().any(|c| c.address == *address));
            let reported = reported.iter().map(|c| &c.address);
            for address in reported.chain(&addresses.configured) {
                if !addresses.all.contains(address) {
                    addresses.all.push(address.clone());
                }
            }
        }
        self.reported_controllers.send_replace(reported);
    }

    /// Adds addresses to try until the leader next reports a different list of controllers.
    pub fn add_controllers(&self, announced: Vec<String>) {
        let all = &mut self.addresses().all;
        for address in announced {
            if !all.contains(&address) {
                all.push(address);
            }
        }
    }

    /// Subscribes to the controller list reported by the leader. Empty until the first report.
    pub fn reported_controllers(&self) -> watch::Receiver<Vec<ControllerInfo>> {
        self.reported_controllers.subscribe()
    }

    /// Directs the next calls to a newly elected leader. If that did not answer this client before,
    /// they go to a follower, which forwards them.
    pub fn follow_leader(&self, address: &str) {
        if !self.addresses().unreachable.contains(address) {
            self.return_to(address);
        }
        self.elections.send_replace(());
    }

    /// Subscribes to the calls of [`Self::follow_leader`].
    pub fn elections(&self) -> watch::Receiver<()> {
        self.elections.subscribe()
    }

    /// Returns the address of the controller that gets the next call.
    pub fn target(&self) -> String {
        self.next.lock_unpoisoned().address.clone()
    }

    /// Switches to another controller, unless a concurrent call has already moved on from `failed`.
    fn switch_from(&self, failed: &str, hint: Option<&str>) {
        let mut next = self.next.lock_unpoisoned();
        if next.address != failed || without(Mutant::AsksOneController) {
            return;
        }
        match hint {
            Some(leader) if leader != failed => next.address = leader.to_owned(),
            _ => {
                let addresses = self.addresses();
                // A redirect leaves the index behind, so the next address may be the same.
                let step = |index: usize| (index + 1) % addresses.all.len().max(1);
                next.index = step(next.index);
                if addresses.all.get(next.index).is_some_and(|address| address == failed) {
                    next.index = step(next.index);
                }
                if let Some(address) = addresses.all.get(next.index) {
                    next.address.clone_from(address);
                }
            }
        }
    }

    /// Makes one attempt at an RPC. A failure switches to the next controller, so that a retry
    /// reaches a different one.
    async fn attempt<Q: Serialize, R: DeserializeOwned>(
        &self,
        method: Method,
        request: &Q,
        deadline: Duration,
    ) -> Result<R, RpcFailure> {
        let deadline = self.extend_timeout(deadline) + self.heartbeat_pacing().queue_allowance();
        let (address, body) = self.prepare_call(request, deadline);
        let result = self.exchange(address.clone(), method, body, deadline).await;
        self.note_result(method, &address, &result);
        result
    }

    /// Chooses the controller for a request, and encodes the request.
    pub(super) fn prepare_call<Q: Serialize>(
        &self,
        request: &Q,
        deadline: Duration,
    ) -> (String, Result<Vec<u8>, TransportError>) {
        let address = self.target();
        let mut unreachable = self.addresses().unreachable.clone();
        unreachable.remove(&address);
        (address, forwarding::encode(request, unreachable, deadline))
    }

    /// Sends one RPC to the controller at `address`, without changing which controller later RPCs
    /// go to.
    pub(super) async fn exchange<R: DeserializeOwned>(
        &self,
        address: String,
        method: Method,
        body: Result<Vec<u8>, TransportError>,
        deadline: Duration,
    ) -> Result<R, RpcFailure> {
        let outcome = match body {
            Ok(body) => self.transport.call(&address, method, body, deadline).await,
            Err(error) => Err(error),
        };
        if outcome.is_ok() {
            self.addresses().unreachable.remove(&address);
        }
        match outcome.and_then(|bytes| decode::<Result<R, RpcError>>(&bytes)) {
            Ok(Ok(reply)) => {
                if method == Method::Renew {
                    self.transport.warm_up(&self.addresses().all);
                }
                Ok(reply)
            }
            Ok(Err(error)) => Err(RpcFailure::Remote { address, error }),
            Err(error) => Err(RpcFailure::Transport { address, error }),
        }
    }

    /// Chooses the next controller from the result of a call to `address`.
    pub(super) fn note_result<R>(
        &self,
        method: Method,
        address: &str,
        result: &Result<R, RpcFailure>,
    ) {
        match result {
            Ok(_) => self.addresses().failures = 0,
            Err(
                RpcFailure::Transport { error: TransportError::TimedOut, .. }
                | RpcFailure::Remote { error: RpcError::Unavailable { .. }, .. },
            ) if !self.detects_failure(method) => self.addresses().failures += 1,
            Err(RpcFailure::Transport { .. }) => self.note_unanswered(address),
            Err(RpcFailure::Remote { error, .. }) => {
                self.addresses().failures += 1;
                match error {
                    RpcError::NotLeader { leader } => self.switch_from(address, leader.as_deref()),
                    RpcError::Unavailable { .. } | RpcError::Generation { .. } => {
                        self.switch_from(address, None);
                    }
                    RpcError::Busy => self.addresses().queue_latency = BUSY_BACKOFF,
                    RpcError::Rejected(_) | RpcError::Malformed { .. } => {}
                }
            }
        }
    }

    pub(super) fn note_unanswered(&self, address: &str) {
        {
            let addresses = &mut *self.addresses();
            addresses.failures += 1;
            addresses.unreachable.insert(address.to_owned());
        }
        self.switch_from(address, None);
    }

    /// Records how long a call took. Returns that time without the leader's deliberate delay.
    pub(super) fn note_latency(&self, method: Method, took: Duration) -> Duration {
        let addresses = &mut *self.addresses();
        if method == Method::Renew {
            let held = addresses.pacing.unwrap_or_default().barrier_interval();
            addresses.latency = took.saturating_sub(held);
        } else {
            (addresses.latency, addresses.queue_latency) = (took, took);
        }
        addresses.latency
    }

    /// Directs the next RPC back to a controller that turned out to be slow, not down.
    pub(super) fn return_to(&self, address: &str) {
        address.clone_into(&mut self.next.lock_unpoisoned().address);
    }

    /// Retries the unreachable controllers. Once one answers, RPCs to it are no longer forwarded
    /// through a follower.
    pub async fn retry_unreachable(&self, deadline: Duration) {
        let unreachable = self.addresses().unreachable.clone();
        for address in unreachable {
            // An empty request claims nothing.
            if self.transport.call(&address, Method::Renew, Vec::new(), deadline).await.is_ok() {
                self.addresses().unreachable.remove(&address);
            }
        }
    }

    /// Returns a turn if a member of the node may register now. Keep it until the call has ended.
    pub fn take_registration_turn(&self, now: BootTime) -> Option<RegistrationTurn> {
        let addresses = &mut *self.addresses();
        let spacing = match addresses.pacing {
            // The size of the control plane is unknown.
            None => Some(Duration::ZERO),
            Some(pacing) => {
                pacing.registration_spacing(addresses.latency.max(addresses.queue_latency))
            }
        };
        let is_due =
            |spacing| addresses.last_registration.is_none_or(|at| now.since(at) >= spacing);
        let has_turn = match spacing {
            Some(spacing) => addresses.registrations == 0 && is_due(spacing),
            None => addresses.registrations < REGISTRATIONS_MAX,
        };
        has_turn.then(|| {
            addresses.last_registration = Some(now);
            addresses.registrations += 1;
            RegistrationTurn(self.controllers.clone())
        })
    }

    /// Registers a member.
    pub async fn register(
        &self,
        request: &RegisterRequest,
        deadline: Duration,
    ) -> Result<RegisterReply, RpcFailure> {
        let result = self.attempt(Method::Register, request, deadline).await;
        let addresses = &mut *self.addresses();
        match &result {
            // No report may follow that measures it again.
            Ok(_) => addresses.queue_latency /= 2,
            // It causes no work, and is repeated, so it must not use up the other members' turns.
            Err(RpcFailure::Remote { error: RpcError::Rejected(_), .. }) => {
                addresses.last_registration = None;
            }
            Err(_) => {}
        }
        result
    }

    /// Reports a member's status.
    pub async fn report(
        &self,
        request: &ReportRequest,
        deadline: Duration,
    ) -> Result<ReportReply, RpcFailure> {
        self.attempt(Method::Report, request, deadline).await
    }

    /// Long-polls for the committed state.
    pub async fn poll(
        &self,
        request: &PollRequest,
        deadline: Duration,
    ) -> Result<PollReply, RpcFailure> {
        // Until the first reply nothing tells how slow the leader is. If it is busy with the
        // handshakes of all nodes, short timeouts would only send the node to each controller in turn.
        let rounds = {
            let addresses = self.addresses();
            let failures = if addresses.pacing.is_none() { addresses.failures } else { 0 };
            u32::try_from(failures / addresses.all.len().max(1)).unwrap_or(u32::MAX)
        };
        let deadline = deadline + (rounds * FIRST_POLL_EXTENSION).min(EXTENSION_MAX);
        let reply: PollReply = self.attempt(Method::Poll, request, deadline).await?;
        self.set_pacing(Pacing(reply.crowd));
        Ok(reply)
    }

    /// Sends PostgreSQL's settings catalog to the control plane leader.
    pub async fn send_catalog(
        &self,
        request: &CatalogRequest,
        deadline: Duration,
    ) -> Result<CatalogReply, RpcFailure> {
        self.attempt(Method::Catalog, request, deadline).await
    }

    /// Queries which proxies a primary must wait for before a switchover.
    pub async fn drain(
        &self,
        request: &DrainRequest,
        deadline: Duration,
    ) -> Result<DrainReply, RpcFailure> {
        self.attempt(Method::Drain, request, deadline).await
    }

    /// Asks another agent for a failsafe promise: not to help choose a new primary for a time. Does
    /// not affect which controller is called next.
    pub async fn request_promise(
        &self,
        address: &str,
        request: &PromiseRequest,
        deadline: Duration,
    ) -> Result<PromiseReply, TransportError> {
        let body = encode(request)?;
        decode(&self.transport.call(address, Method::Promise, body, deadline).await?)
    }

    /// Probes the host of another agent with a TCP connection.
    pub async fn probe(&self, address: &str, deadline: Duration) -> ProbeResult {
        self.transport.probe(address, deadline).await
    }

    pub async fn renew(
        &self,
        request: &RenewRequest,
        deadline: Duration,
    ) -> Result<RenewReply, RpcFailure> {
        self.attempt(Method::Renew, request, deadline).await
    }
}

/// A transport on which every call times out.
#[cfg(any(test, feature = "fixture"))]
pub struct UnreachableTransport;

#[cfg(any(test, feature = "fixture"))]
impl Transport for UnreachableTransport {
    async fn call(
        &self,
        _: &str,
        _: Method,
        _: Vec<u8>,
        _: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        Err(TransportError::TimedOut)
    }

    async fn probe(&self, _: &str, _: Duration) -> ProbeResult {
        ProbeResult::TimedOut
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(list: &[&str]) -> Vec<ControllerInfo> {
        let controller = |(id, address): (u64, &&str)| ControllerInfo {
            id,
            name: format!("n{id}"),
            address: (*address).to_owned(),
        };
        (1..).zip(list).map(controller).collect()
    }

    #[test]
    fn registrations_are_spaced_by_the_latency_of_a_large_control_plane() {
        let client = RpcClient::new(Arc::new(UnreachableTransport), vec!["n1".to_owned()]);
        let turn = |ms| client.take_registration_turn(quorate_domain::fixture::at_ms(ms));
        let has_turn = |ms| turn(ms).is_some();
        client.note_latency(Method::Reports, Duration::from_millis(100));
        client.note_latency(Method::Renew, Duration::from_millis(1));
        client.addresses().pacing = Some(Pacing(10));
        assert_eq!([0; 9].map(turn).iter().flatten().count(), REGISTRATIONS_MAX);
        client.addresses().pacing = Some(Pacing(1000));
        assert!(!has_turn(3999) && has_turn(4000) && !has_turn(4000));
        client.note_latency(Method::Reports, Duration::from_millis(1));
        let open = turn(4040).unwrap();
        assert!(!has_turn(4080));
        drop(open);
        assert!(has_turn(4080));
        client.note_latency(
            Method::Renew,
            client.pacing().barrier_interval() + Duration::from_millis(2),
        );
        assert!(!has_turn(4159) && has_turn(4160));
    }

    #[test]
    fn announced_leader_is_called_unless_it_was_unreachable() {
        let controllers = ["n1", "n2", "n3"].map(str::to_owned).to_vec();
        let client = RpcClient::new(Arc::new(UnreachableTransport), controllers);
        client.follow_leader("n2");
        assert_eq!(client.target(), "n2");
        client.note_unanswered("n2");
        assert_eq!(client.target(), "n3");
        client.follow_leader("n2");
        assert_eq!(client.target(), "n3");
    }

    #[test]
    fn configured_addresses_are_never_dropped() {
        let given = ["new1", "new2", "new3"].map(str::to_owned).to_vec();
        let client = RpcClient::new(Arc::new(UnreachableTransport), given);
        let all = || client.addresses().all.join(" ");
        // The Raft log still has the old addresses of all controllers except the leader.
        client.update_controllers(told(&["new1", "old2", "old3"]), (Generation(1), 10));
        assert_eq!(all(), "new1 old2 old3 new2 new3");
        // A reported controller that was removed is no longer tried.
        client.update_controllers(told(&["new1", "new2"]), (Generation(1), 11));
        assert_eq!(all(), "new1 new2 new3");
        // Lists from an older index or generation are ignored.
        client.update_controllers(told(&["old1"]), (Generation(1), 9));
        client.update_controllers(told(&["old1"]), (Generation(0), 99));
        assert_eq!(all(), "new1 new2 new3");
        assert_eq!(client.reported_controllers().get(), told(&["new1", "new2"]));
        client.update_controllers(told(&["x4"]), (Generation(2), 1));
        assert_eq!(all(), "x4 new1 new2 new3");
        client.update_controllers(Vec::new(), (Generation(3), 1));
        assert_eq!(client.controllers(), 4);
    }
}

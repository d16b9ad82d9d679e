//! Service slots behind a simulated node's server.
//!
//! As in production, the slots are filled once the store is open and cleared when it fails. The
//! server keeps responding throughout.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent_rpc::wire::{self, PollReply, RpcError, TransportError};
use quorate_controller::LeaderMemory;
use quorate_types::lock::MutexExt;
use quorate_world::exec;
use quorate_world::schedule::CallCosts;

use crate::raft::{self, RaftHandle};
use crate::{Rt, SimClock};

/// Handles of a controller that participates in the Raft group, valid while its store stays open.
#[derive(Clone)]
pub struct ActiveController {
    pub raft: RaftHandle<Rt>,
    /// In-memory state of the leader.
    pub memory: Arc<LeaderMemory>,
}

#[derive(Default)]
struct Inner {
    peers: Option<raft::RaftService<Rt>>,
    agents: Option<quorate_controller::ControllerService<RaftHandle<Rt>, SimClock>>,
    active: Option<ActiveController>,
}

/// The services of one daemon. Clones share them.
#[derive(Clone, Default)]
pub struct NodeServices {
    controller: Arc<Mutex<Inner>>,
    // The agent's service needs no controller and survives controller failures.
    promises: Arc<Mutex<Option<quorate_agent_rpc::PromiseHandler>>>,
    /// The address of the leader that the controller last announced to the agent.
    pub leader: quorate_host::watch::Sender<String>,
    costs: Option<CallCosts>,
    paced_clusters: Option<u32>,
    queued: Arc<AtomicUsize>,
}

/// Counts one agent call as queued until it is served or canceled.
struct QueuedCall<'a>(&'a AtomicUsize);

impl<'a> QueuedCall<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for QueuedCall<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The requested service is not registered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceUnavailable;

impl NodeServices {
    /// Creates empty slots. Calls take CPU time if `costs` is given.
    pub fn new(costs: Option<CallCosts>, paced_clusters: Option<u32>) -> Self {
        Self { costs, paced_clusters, ..Self::default() }
    }

    /// Returns the number of agent calls that wait for admission or for the CPU.
    pub fn queued_calls(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    async fn charge(&self, cost_us: impl FnOnce(CallCosts) -> u64) {
        if let Some(costs) = self.costs {
            exec::use_cpu(Duration::from_micros(cost_us(costs))).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.controller.lock_unpoisoned()
    }

    /// Registers the peer service. A controller handles handshakes before it joins the group.
    pub fn register_peer_service(&self, peers: raft::RaftService<Rt>) {
        self.lock().peers = Some(peers);
    }

    /// Registers the running controller and its service for agents.
    pub fn register_controller(
        &self,
        active: ActiveController,
        agents: quorate_controller::ControllerService<RaftHandle<Rt>, SimClock>,
    ) {
        let mut inner = self.lock();
        inner.active = Some(active);
        inner.agents = Some(agents);
    }

    /// Registers the handler with which this node's agent answers promise requests.
    pub fn register_promises(&self, promises: quorate_agent_rpc::PromiseHandler) {
        *self.promises.lock_unpoisoned() = Some(promises);
    }

    /// Unregisters the controller's services.
    pub fn clear(&self) {
        *self.lock() = Inner::default();
    }

    /// Returns the controller, if it currently participates in the group.
    pub fn active_controller(&self) -> Option<ActiveController> {
        self.lock().active.clone()
    }

    /// Handles a request from a Raft peer.
    ///
    /// # Errors
    /// The controller is not running.
    pub async fn handle_peer(
        &self,
        method: raft::Method,
        body: &[u8],
    ) -> Result<Vec<u8>, ServiceUnavailable> {
        self.charge(|costs| costs.receive_us).await;
        let service = self.lock().peers.clone().ok_or(ServiceUnavailable)?;
        Ok(service.handle(method, body).await)
    }

    /// Handles a request from an agent.
    ///
    /// # Errors
    /// The service is not running, or the request or response could not be converted.
    pub async fn handle_agent(
        &self,
        method: quorate_agent_rpc::Method,
        body: &[u8],
    ) -> Result<Vec<u8>, ServiceUnavailable> {
        let queued = QueuedCall::new(&self.queued);
        self.charge(|costs| costs.receive_us).await;
        if method == quorate_agent_rpc::Method::Promise {
            let promises = self.promises.lock_unpoisoned().clone();
            let request = wire::decode(body).map_err(|_| ServiceUnavailable)?;
            let reply = promises.ok_or(ServiceUnavailable)?(&request);
            return wire::encode(&reply).map_err(|_| ServiceUnavailable);
        }
        let service = self.lock().agents.clone().ok_or(ServiceUnavailable)?;
        let admission = match service.admit(method).await {
            Ok(admission) => admission,
            Err(refusal) => return Ok(refusal),
        };
        let is_renewal = method == quorate_agent_rpc::Method::Renew;
        self.charge(|costs| if is_renewal { costs.renew_us } else { costs.serve_us }).await;
        drop(queued);
        let mut reply = service.serve(admission, method, body).await;
        if let (quorate_agent_rpc::Method::Poll, Some(clusters)) = (method, self.paced_clusters) {
            reply = reply.and_then(|reply| with_cluster_count(&reply, clusters));
        }
        reply.map_err(|_| ServiceUnavailable)
    }
}

/// Replaces the number of clusters in the reply to a poll.
fn with_cluster_count(reply: &[u8], crowd: u32) -> Result<Vec<u8>, TransportError> {
    let reply: Result<PollReply, RpcError> = wire::decode(reply)?;
    wire::encode(&reply.map(|reply| PollReply { crowd, ..reply }))
}

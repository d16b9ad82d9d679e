//! Service slots behind a simulated node's server.
//!
//! As in production, the slots are filled once the store is open and cleared when it fails. The
//! server keeps responding throughout.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_controller::Memory;

use crate::raft::{self, Handle};
use crate::{Rt, SimClock};

/// Handles of a controller that participates in the Raft group, valid while its store stays open.
#[derive(Clone)]
pub struct Part {
    pub raft: Handle<Rt>,
    /// In-memory state of the leader.
    pub memory: Arc<Memory>,
}

#[derive(Default)]
struct Inner {
    peers: Option<raft::Service<Rt>>,
    agents: Option<quorate_controller::Service<Handle<Rt>, SimClock>>,
    part: Option<Part>,
}

/// The services of one daemon. Clones share them.
#[derive(Clone, Default)]
pub struct Fronts {
    controller: Arc<Mutex<Inner>>,
    // The agent's service needs no controller and survives controller failures.
    promises: Arc<Mutex<Option<quorate_agent_rpc::Promises>>>,
}

/// The requested service is not registered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absent;

impl Fronts {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.controller.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the peer service. A controller handles handshakes before it joins the group.
    pub fn greet(&self, peers: raft::Service<Rt>) {
        self.lock().peers = Some(peers);
    }

    /// Registers the running controller and its service for agents.
    pub fn take_part(&self, part: Part, agents: quorate_controller::Service<Handle<Rt>, SimClock>) {
        let mut inner = self.lock();
        inner.part = Some(part);
        inner.agents = Some(agents);
    }

    /// Registers the handler with which this node's agent answers promise requests.
    pub fn promise(&self, promises: quorate_agent_rpc::Promises) {
        *self.promises.lock().unwrap_or_else(PoisonError::into_inner) = Some(promises);
    }

    /// Unregisters the controller's services.
    pub fn clear(&self) {
        *self.lock() = Inner::default();
    }

    /// Returns the controller, if it currently participates in the group.
    pub fn part(&self) -> Option<Part> {
        self.lock().part.clone()
    }

    /// Handles a request from a Raft peer.
    ///
    /// # Errors
    /// The controller is not running.
    pub async fn peer(&self, method: raft::Method, body: &[u8]) -> Result<Vec<u8>, Absent> {
        let service = self.lock().peers.clone().ok_or(Absent)?;
        Ok(service.handle(method, body).await)
    }

    /// Handles a request from an agent.
    ///
    /// # Errors
    /// The service is not running, or the request or response could not be converted.
    pub async fn agent(
        &self,
        method: quorate_agent_rpc::Method,
        body: &[u8],
    ) -> Result<Vec<u8>, Absent> {
        if method == quorate_agent_rpc::Method::Promise {
            let promises = self.promises.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let question = quorate_agent_rpc::wire::decode(body).map_err(|_| Absent)?;
            let reply = promises.ok_or(Absent)?(&question);
            return quorate_agent_rpc::wire::encode(&reply).map_err(|_| Absent);
        }
        let service = self.lock().agents.clone().ok_or(Absent)?;
        service.handle(method, body).await.map_err(|_| Absent)
    }
}

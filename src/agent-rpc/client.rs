//! The agent's RPC client, which finds the leader and follows leader changes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_domain::failsafe::Question;
use quorate_domain::generation::Generation;
use quorate_domain::lookout::Knock;
use quorate_domain::mutant::{Mutant, without};
use quorate_host::watch;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::crowd::Crowd;
use crate::forwarding;
use crate::wire::{
    CatalogueReply, CatalogueRequest, Controller, DrainReply, DrainRequest, Method, PollReply,
    PollRequest, PromiseReply, RegisterReply, RegisterRequest, RenewReply, RenewRequest,
    ReportReply, ReportRequest, SessionError, Transport, TransportError, decode, encode,
};

/// Maximum extension of a timeout for slow replies.
const EXTENSION_MAX: Duration = Duration::from_secs(5);

/// Failure of an RPC to a controller.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Failure {
    /// No reply arrived.
    #[error("controller {address}: {error}")]
    Transport { address: String, error: TransportError },
    /// The controller replied with an error.
    #[error("controller {address}: {error}")]
    Session { address: String, error: SessionError },
}

/// RPC client for the controllers. Clones share what they learn about the leader.
pub struct Client<T> {
    transport: Arc<T>,
    controllers: Arc<Mutex<Addresses>>,
    told: Arc<watch::Sender<Vec<Controller>>>,
    // The controller to call next: an index into `controllers`, or an address from a redirect.
    next: Arc<Mutex<Next>>,
}

#[derive(Debug)]
struct Addresses {
    // Configured addresses. Never dropped, because those in the Raft log may be outdated.
    given: Vec<String>,
    // All addresses, in the order in which they are tried.
    all: Vec<String>,
    // Generation and index of the last controller list from the leader.
    told_at: (Generation, u64),
    crowd: Crowd,
    // Number of consecutive failed calls.
    failures: usize,
    // Controllers that did not answer. If one of them leads, a follower forwards calls to it.
    unreachable: BTreeSet<String>,
    // Duration of the last successful report or renewal.
    latency: Duration,
}

#[derive(Debug, Clone)]
struct Next {
    address: String,
    turn: usize,
}

impl<T> Clone for Client<T> {
    fn clone(&self) -> Self {
        Self {
            transport: self.transport.clone(),
            controllers: self.controllers.clone(),
            told: self.told.clone(),
            next: self.next.clone(),
        }
    }
}

impl<T: Transport> Client<T> {
    /// Creates a client for these controller addresses. There must be at least one.
    pub fn new(transport: Arc<T>, controllers: Vec<String>) -> Self {
        let address = controllers.first().cloned().unwrap_or_default();
        Self {
            transport,
            controllers: Arc::new(Mutex::new(Addresses {
                given: controllers.clone(),
                all: controllers,
                told_at: (Generation(0), 0),
                crowd: Crowd::default(),
                failures: 0,
                unreachable: BTreeSet::new(),
                latency: Duration::ZERO,
            })),
            told: Arc::default(),
            next: Arc::new(Mutex::new(Next { address, turn: 0 })),
        }
    }

    /// Returns the number of known controllers, which is the number of attempts needed to try each
    /// once.
    pub fn controllers(&self) -> usize {
        self.addresses().all.len()
    }

    /// Returns the pacing for the cluster count that the leader last reported.
    pub fn crowd(&self) -> Crowd {
        self.addresses().crowd
    }

    /// Returns the pacing for the backoff after a failure. No slowdown applies until every
    /// controller has been tried, because the leader may simply have changed.
    pub fn crowd_in_vain(&self) -> Crowd {
        let known = self.addresses();
        if known.failures > known.all.len() { known.crowd } else { Crowd::default() }
    }

    fn addresses(&self) -> MutexGuard<'_, Addresses> {
        self.controllers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the controller list from the leader's state at this generation and index. Ignores an
    /// empty list, and one older than the last. Configured addresses missing from the list are kept
    /// and tried last, because the Raft log may be older than the controllers' configuration files.
    pub fn learn(&self, told: Vec<Controller>, at: (Generation, u64)) {
        if told.is_empty() {
            return;
        }
        {
            let known = &mut *self.addresses();
            if at < known.told_at {
                return;
            }
            known.told_at = at;
            if *self.told.borrow() == told {
                return;
            }
            known.unreachable.clear();
            known.all.retain(|address| told.iter().any(|c| c.address == *address));
            let told = told.iter().map(|c| &c.address);
            for address in told.chain(&known.given) {
                if !known.all.contains(address) {
                    known.all.push(address.clone());
                }
            }
        }
        self.told.send_replace(told);
    }

    /// Subscribes to the controller list reported by the leader. Empty until the first report.
    pub fn told(&self) -> watch::Receiver<Vec<Controller>> {
        self.told.subscribe()
    }

    fn target(&self) -> String {
        self.next.lock().unwrap_or_else(PoisonError::into_inner).address.clone()
    }

    /// Switches to another controller, unless a concurrent call has already moved on from `failed`.
    fn turn_from(&self, failed: &str, hint: Option<&str>) {
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        if next.address != failed || without(Mutant::AsksOneController) {
            return;
        }
        match hint {
            Some(leader) if leader != failed => next.address = leader.to_owned(),
            _ => {
                let known = self.addresses();
                next.turn = (next.turn + 1) % known.all.len().max(1);
                if let Some(address) = known.all.get(next.turn) {
                    next.address.clone_from(address);
                }
            }
        }
    }

    /// Makes one attempt. A failure switches to the next controller, so that a retry reaches a
    /// different one.
    async fn attempt<Q: Serialize, R: DeserializeOwned>(
        &self,
        method: Method,
        request: &Q,
        deadline: Duration,
    ) -> Result<R, Failure> {
        let deadline = deadline + (2 * self.addresses().latency).min(EXTENSION_MAX);
        let (address, body) = self.prepare_call(request, deadline);
        let result = self.exchange(address.clone(), method, body, deadline).await;
        self.note_result(&address, &result);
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

    /// Makes one call, without changing which controller is asked next.
    pub(super) async fn exchange<R: DeserializeOwned>(
        &self,
        address: String,
        method: Method,
        body: Result<Vec<u8>, TransportError>,
        deadline: Duration,
    ) -> Result<R, Failure> {
        let outcome = match body {
            Ok(body) => self.transport.call(&address, method, body, deadline).await,
            Err(error) => Err(error),
        };
        if outcome.is_ok() {
            self.addresses().unreachable.remove(&address);
        }
        match outcome.and_then(|bytes| decode::<Result<R, SessionError>>(&bytes)) {
            Ok(Ok(reply)) => {
                if method == Method::Renew {
                    self.transport.prepare(&self.addresses().all);
                }
                Ok(reply)
            }
            Ok(Err(error)) => Err(Failure::Session { address, error }),
            Err(error) => Err(Failure::Transport { address, error }),
        }
    }

    /// Chooses the next controller from the result of a call to `address`.
    pub(super) fn note_result<R>(&self, address: &str, result: &Result<R, Failure>) {
        match result {
            Ok(_) => self.addresses().failures = 0,
            Err(Failure::Transport { .. }) => self.note_unanswered(address),
            Err(Failure::Session { error, .. }) => {
                self.addresses().failures += 1;
                match error {
                    SessionError::NotLeader { leader } => {
                        self.turn_from(address, leader.as_deref())
                    }
                    SessionError::Unavailable { .. } | SessionError::Generation { .. } => {
                        self.turn_from(address, None);
                    }
                    SessionError::Rejected(_) | SessionError::Malformed { .. } => {}
                }
            }
        }
    }

    pub(super) fn note_unanswered(&self, address: &str) {
        {
            let known = &mut *self.addresses();
            known.failures += 1;
            known.unreachable.insert(address.to_owned());
        }
        self.turn_from(address, None);
    }

    pub(super) fn note_latency(&self, latency: Duration) {
        self.addresses().latency = latency;
    }

    /// Asks this controller next: it was slow, not down.
    pub(super) fn return_to(&self, address: &str) {
        address.clone_into(&mut self.next.lock().unwrap_or_else(PoisonError::into_inner).address);
    }

    /// Tries the controllers that did not answer. Calls to one that answers are no longer forwarded.
    pub async fn retry_unreachable(&self, deadline: Duration) {
        let unreachable = self.addresses().unreachable.clone();
        for address in unreachable {
            // An empty request claims nothing.
            if self.transport.call(&address, Method::Renew, Vec::new(), deadline).await.is_ok() {
                self.addresses().unreachable.remove(&address);
            }
        }
    }

    pub async fn register(
        &self,
        request: &RegisterRequest,
        deadline: Duration,
    ) -> Result<RegisterReply, Failure> {
        self.attempt(Method::Register, request, deadline).await
    }

    /// Reports a member's status.
    pub async fn report(
        &self,
        request: &ReportRequest,
        deadline: Duration,
    ) -> Result<ReportReply, Failure> {
        self.attempt(Method::Report, request, deadline).await
    }

    /// Long-polls for the committed state.
    pub async fn poll(
        &self,
        request: &PollRequest,
        deadline: Duration,
    ) -> Result<PollReply, Failure> {
        let reply: PollReply = self.attempt(Method::Poll, request, deadline).await?;
        self.addresses().crowd = Crowd(reply.crowd);
        Ok(reply)
    }

    /// Sends PostgreSQL's settings catalog.
    pub async fn catalogue(
        &self,
        request: &CatalogueRequest,
        deadline: Duration,
    ) -> Result<CatalogueReply, Failure> {
        self.attempt(Method::Catalogue, request, deadline).await
    }

    /// Queries which proxies a primary must wait for before a switchover.
    pub async fn drain(
        &self,
        request: &DrainRequest,
        deadline: Duration,
    ) -> Result<DrainReply, Failure> {
        self.attempt(Method::Drain, request, deadline).await
    }

    /// Asks another agent to promise not to take part in a grant. Does not affect which controller
    /// is called next.
    pub async fn ask(
        &self,
        address: &str,
        question: &Question,
        deadline: Duration,
    ) -> Result<PromiseReply, TransportError> {
        let body = encode(question)?;
        decode(&self.transport.call(address, Method::Promise, body, deadline).await?)
    }

    /// Probes the host of another agent with a TCP connection.
    pub async fn knock(&self, address: &str, deadline: Duration) -> Knock {
        self.transport.knock(address, deadline).await
    }

    pub async fn renew(
        &self,
        request: &RenewRequest,
        deadline: Duration,
    ) -> Result<RenewReply, Failure> {
        self.attempt(Method::Renew, request, deadline).await
    }
}

/// A transport on which every call times out.
#[cfg(any(test, feature = "fixture"))]
pub struct Nobody;

#[cfg(any(test, feature = "fixture"))]
impl Transport for Nobody {
    async fn call(
        &self,
        _: &str,
        _: Method,
        _: Vec<u8>,
        _: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        Err(TransportError::TimedOut)
    }

    async fn knock(&self, _: &str, _: Duration) -> Knock {
        Knock::Silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(list: &[&str]) -> Vec<Controller> {
        let of = |(id, address): (u64, &&str)| Controller {
            id,
            name: format!("n{id}"),
            address: (*address).to_owned(),
        };
        (1..).zip(list).map(of).collect()
    }

    #[test]
    fn addresses_that_were_given_are_never_forgotten() {
        let given = ["new1", "new2", "new3"].map(str::to_owned).to_vec();
        let client = Client::new(Arc::new(Nobody), given);
        let all = || client.addresses().all.join(" ");
        // The Raft log still has the old addresses of all controllers except the leader.
        client.learn(told(&["new1", "old2", "old3"]), (Generation(1), 10));
        assert_eq!(all(), "new1 old2 old3 new2 new3");
        // A reported controller that was removed is no longer tried.
        client.learn(told(&["new1", "new2"]), (Generation(1), 11));
        assert_eq!(all(), "new1 new2 new3");
        // Lists from an older index or generation are ignored.
        client.learn(told(&["old1"]), (Generation(1), 9));
        client.learn(told(&["old1"]), (Generation(0), 99));
        assert_eq!(all(), "new1 new2 new3");
        assert_eq!(client.told().get(), told(&["new1", "new2"]));
        client.learn(told(&["x4"]), (Generation(2), 1));
        assert_eq!(all(), "x4 new1 new2 new3");
        client.learn(Vec::new(), (Generation(3), 1));
        assert_eq!(client.controllers(), 4);
    }
}

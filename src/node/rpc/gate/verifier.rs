//! Finds out, once for each run of a daemon, whether its address leads to it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use quorate_config::Config;
use quorate_domain::protocol::machine::{MachineClaim, MachineRefusal};
use quorate_host::resolver;
use quorate_net::{CallerCredentials, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use quorate_types::NodeName;
use quorate_types::lock::MutexExt as _;
use tokio::time::{sleep, timeout};

/// Timeout of a DNS lookup, and of a callback with its handshakes.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for a machine that is admitted if nothing responds. It delays a lease renewal.
const OPTIONAL_CALLBACK_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a refusal is repeated without another callback.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

type Verdict = Result<(), MachineRefusal>;

pub(super) struct Verifier {
    identity: NodeIdentity,
    /// The controllers' addresses in this node's file, which may be other routes to them.
    routes: BTreeMap<NodeName, String>,
    /// The run that each node's address last led to.
    verified: Mutex<BTreeMap<NodeName, u64>>,
    /// Verifications in progress, and recent refusals, by run.
    pending: Mutex<BTreeMap<u64, Shared<BoxFuture<'static, Verdict>>>>,
}

impl Verifier {
    pub(super) fn new(config: &Config, identity: NodeIdentity) -> Self {
        let routes = config.controllers.iter().map(|c| (c.name.clone(), c.address.to_string()));
        Self {
            identity,
            routes: routes.collect(),
            verified: Mutex::default(),
            pending: Mutex::default(),
        }
    }

    pub(super) fn is_verified(&self, claim: &MachineClaim) -> bool {
        self.verified.lock_unpoisoned().get(&claim.node) == Some(&claim.run)
    }

    /// Whether the claimed host name last led to another daemon.
    pub(super) fn may_be_replaced(&self, claim: &MachineClaim) -> bool {
        claim.address.parse::<SocketAddr>().is_err()
            && self.verified.lock_unpoisoned().get(&claim.node).is_some_and(|run| *run != claim.run)
    }

    /// Verifies a claim. The work continues if the caller times out, so that its retry succeeds.
    pub(super) async fn verify(
        self: &Arc<Self>,
        claim: &MachineClaim,
        source: Option<IpAddr>,
    ) -> Verdict {
        let start = || {
            let (verifier, claim) = (self.clone(), claim.clone());
            let (sender, verdict) = tokio::sync::oneshot::channel();
            tokio::spawn(async move {
                let verdict = verifier.examine(&claim, source).await;
                if verdict.is_ok() {
                    verifier.verified.lock_unpoisoned().insert(claim.node, claim.run);
                }
                let delay = if verdict.is_ok() { Duration::ZERO } else { RETRY_INTERVAL };
                let _ = sender.send(verdict);
                sleep(delay).await;
                verifier.pending.lock_unpoisoned().remove(&claim.run);
            });
            verdict.map(|sent| sent.unwrap_or(Err(MachineRefusal::Unverified))).boxed().shared()
        };
        let verdict = self.pending.lock_unpoisoned().entry(claim.run).or_insert_with(start).clone();
        verdict.await
    }

    async fn examine(&self, claim: &MachineClaim, source: Option<IpAddr>) -> Verdict {
        let resolved =
            timeout(CALLBACK_TIMEOUT, resolver::resolve_socket_addrs(&claim.address)).await;
        let resolved = resolved.ok().and_then(Result::ok).unwrap_or_default();
        let resolved: Vec<IpAddr> = resolved.iter().map(SocketAddr::ip).collect();
        if claim.is_proven_by_source(source, &resolved) {
            return Ok(());
        }
        let limit = if claim.is_local { OPTIONAL_CALLBACK_TIMEOUT } else { CALLBACK_TIMEOUT };
        let mut found = timeout(limit, self.call_back(&claim.address)).await.ok().flatten();
        let route = self.routes.get(&claim.node).filter(|route| **route != claim.address);
        if let Some(route) = route.filter(|_| found.is_none()) {
            // The route may instead be the node's former address, where its former machine runs.
            found = timeout(limit, self.call_back(route)).await.ok().flatten();
            found.take_if(|found| found.address != claim.address);
        }
        claim.check_callback(found.as_ref())
    }

    /// Asks the daemon at `address` for its claim. A pooled connection could predate a DNS change.
    async fn call_back(&self, address: &str) -> Option<MachineClaim> {
        let caller = CallerCredentials::Node(self.identity.clone());
        let channel = quorate_net::dial(address, caller, &crate::dial_options()).ok()?;
        let request =
            pb::AgentRequest { method: pb::AgentMethod::Identify.into(), body: Vec::new() };
        let reply = pb::agent_client::AgentClient::new(channel).call(request).await.ok()?;
        serde_json::from_slice(&reply.into_inner().body).ok()
    }
}

//! Finds out, once for each run of a daemon, whether its address leads to it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use quorate_config::Config;
use quorate_domain::protocol::machine::{MachineClaim, MachineRefusal};
use quorate_host::clock::boot_now;
use quorate_host::resolver;
use quorate_net::{CallerCredentials, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use quorate_types::lock::MutexExt as _;
use quorate_types::{BootTime, NodeName};
use tokio::time::{sleep, timeout};

/// Timeout of a DNS lookup, and of a callback with its handshakes.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of a callback to a machine that is admitted if nothing responds.
const OPTIONAL_CALLBACK_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a refusal is repeated without another callback.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between lookups of a controller's host name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

type Verdict = Result<(), MachineRefusal>;
type PendingVerdict = Shared<BoxFuture<'static, Verdict>>;
/// A run of a daemon, and an address that should lead to it.
type Binding = (u64, String);

pub(super) struct Verifier {
    identity: NodeIdentity,
    /// The controllers' addresses in this node's file, which may be other routes to them.
    routes: BTreeMap<NodeName, String>,
    /// The last verified binding of each node, or `None` if its DNS record has changed since.
    verified: Mutex<BTreeMap<NodeName, Option<Binding>>>,
    /// Verifications in progress, and recent refusals.
    pending: Mutex<BTreeMap<Binding, PendingVerdict>>,
    /// The time of the next lookup of each controller's address, and the last result.
    lookups: Mutex<BTreeMap<String, (BootTime, Vec<IpAddr>)>>,
}

impl Verifier {
    pub(super) fn new(config: &Config, identity: NodeIdentity) -> Self {
        let routes = config.controllers.iter().map(|c| (c.name.clone(), c.address.to_string()));
        let (verified, pending, lookups) = Default::default();
        Self { identity, routes: routes.collect(), verified, pending, lookups }
    }

    pub(super) fn is_verified(&self, claim: &MachineClaim, address: &str) -> bool {
        let verified = self.verified.lock_unpoisoned();
        matches!(verified.get(&claim.node), Some(Some((run, at))) if *run == claim.run && at == address)
    }

    fn is_known(&self, node: &NodeName) -> bool {
        self.verified.lock_unpoisoned().contains_key(node)
    }

    /// Whether the claimed host name last led to another daemon, or has changed its IP address.
    pub(super) fn may_be_replaced(&self, claim: &MachineClaim) -> bool {
        has_host_name(claim)
            && self.is_known(&claim.node)
            && !self.is_verified(claim, &claim.address)
    }

    /// Has a controller verified again when its DNS record changes. Behind a partition, the others
    /// may be counting the vote of the machine that the name now leads to.
    pub(super) fn watch_name(self: &Arc<Self>, claim: &MachineClaim) {
        if !has_host_name(claim) {
            return;
        }
        let (mut lookups, now) = (self.lookups.lock_unpoisoned(), boot_now());
        let (due, _) = lookups.entry(claim.address.clone()).or_default();
        if now < *due {
            return;
        }
        *due = now.plus(LOOKUP_INTERVAL);
        let (verifier, MachineClaim { node, address, .. }) = (self.clone(), claim.clone());
        tokio::spawn(async move {
            let Some(found) = resolve(&address).await else { return };
            let mut lookups = verifier.lookups.lock_unpoisoned();
            let (_, before) = lookups.entry(address).or_default();
            if before.iter().any(|ip| !found.contains(ip)) {
                verifier.verified.lock_unpoisoned().insert(node, None);
            }
            *before = found;
        });
    }

    /// Starts verifying a claim, so that later calls need not wait.
    pub(super) fn prepare(self: &Arc<Self>, claim: &MachineClaim, source: Option<IpAddr>) {
        if !self.is_verified(claim, &claim.address) {
            drop(self.verify(claim, &claim.address, source));
        }
    }

    /// Verifies that `address` leads to the caller. The work continues if the caller times out, so
    /// that its retry succeeds.
    pub(super) fn verify(
        self: &Arc<Self>,
        claim: &MachineClaim,
        address: &str,
        source: Option<IpAddr>,
    ) -> PendingVerdict {
        let start = |binding: &Binding| {
            let (verifier, claim, binding) = (self.clone(), claim.clone(), binding.clone());
            let (sender, verdict) = tokio::sync::oneshot::channel();
            tokio::spawn(async move {
                let verdict = verifier.examine(&claim, &binding.1, source).await;
                if verdict.is_ok() {
                    verifier.verified.lock_unpoisoned().insert(claim.node, Some(binding.clone()));
                }
                let delay = if verdict.is_ok() { Duration::ZERO } else { RETRY_INTERVAL };
                let _ = sender.send(verdict);
                sleep(delay).await;
                verifier.pending.lock_unpoisoned().remove(&binding);
            });
            verdict.map(|sent| sent.unwrap_or(Err(MachineRefusal::Unverified))).boxed().shared()
        };
        let binding = (claim.run, address.to_owned());
        self.pending.lock_unpoisoned().entry(binding).or_insert_with_key(start).clone()
    }

    async fn examine(
        &self,
        claim: &MachineClaim,
        address: &str,
        source: Option<IpAddr>,
    ) -> Verdict {
        if address != claim.address {
            let found = timeout(CALLBACK_TIMEOUT, self.call_back(address)).await.ok().flatten();
            return claim.check_callback(found.as_ref(), false);
        }
        let is_proven =
            claim.is_proven_by_source(source, &resolve(address).await.unwrap_or_default());
        if is_proven && !(claim.is_translated(source) && self.is_known(&claim.node)) {
            return Ok(());
        }
        let is_plausible = is_proven || claim.is_multihomed(source);
        let limit = if is_plausible { OPTIONAL_CALLBACK_TIMEOUT } else { CALLBACK_TIMEOUT };
        let mut found = timeout(limit, self.call_back(address)).await.ok().flatten();
        let route = self.routes.get(&claim.node).filter(|route| *route != address);
        if let Some(route) = route.filter(|_| found.is_none()) {
            // The route may instead be the node's former address, where its former machine runs.
            found = timeout(limit, self.call_back(route)).await.ok().flatten();
            found.take_if(|found| found.address != address);
        }
        claim.check_callback(found.as_ref(), is_plausible)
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

fn has_host_name(claim: &MachineClaim) -> bool {
    claim.address.parse::<SocketAddr>().is_err()
}

async fn resolve(address: &str) -> Option<Vec<IpAddr>> {
    let found = timeout(CALLBACK_TIMEOUT, resolver::resolve_socket_addrs(address)).await;
    Some(found.ok()?.ok()?.iter().map(SocketAddr::ip).collect())
}

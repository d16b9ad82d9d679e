//! Long-polls the control plane and caches the committed state.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::wire::{ChangesOnly, PollReply, PollRequest, PresenceRevision};
use quorate_agent_rpc::{RpcClient, RpcError, RpcFailure, Transport};
use quorate_domain::state::generation::Generation;
pub use quorate_domain::status::view::AgentSnapshot;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::{BootTime, ClusterName, NodeName};
use tracing::{debug, warn};

use crate::heartbeat::{self, LeaderSession};

/// Maximum time that the leader holds a poll open while nothing changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Long poll timeout for a node that sends heartbeats. A follower forwards a call for up to 30 s.
const IDLE_POLL_TIMEOUT: Duration = Duration::from_secs(25);
/// Time allowed for the leader's reply, in addition to the wait of the long poll.
const REPLY_GRACE: Duration = Duration::from_millis(400);
/// Delay after a failed poll for the committed state.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// Interval and timeout of attempts to reach controllers that did not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The newest committed state that this node has received. It never regresses: a reply from a
/// deposed or lagging leader has a lower Raft log index, and one from a control plane that was
/// replaced after quorum loss has a lower generation number, whatever its index.
#[derive(Clone)]
pub(super) struct StateCache(Arc<watch::Sender<Arc<AgentSnapshot>>>);

impl StateCache {
    pub fn new() -> Self {
        Self(Arc::new(watch::Sender::new(Arc::new(AgentSnapshot::default()))))
    }

    pub fn watch(&self) -> watch::Receiver<Arc<AgentSnapshot>> {
        self.0.subscribe()
    }

    pub fn get(&self) -> Arc<AgentSnapshot> {
        self.0.borrow().clone()
    }

    /// Raises the minimum control plane generation, a number that increases with each recovery from
    /// quorum loss. State from lower generations is rejected from now on.
    pub fn raise_generation(&self, generation: Generation) {
        self.0.send_if_modified(|cached| {
            let higher = generation > cached.generation;
            if higher {
                *cached = Arc::new(AgentSnapshot { generation, ..AgentSnapshot::default() });
            }
            higher
        });
    }

    /// Records that the leader has nothing newer. Readers tell that by the new allocation.
    pub fn confirm(&self) {
        self.0.send_if_modified(|cached| {
            *cached = Arc::new(AgentSnapshot::clone(cached));
            false
        });
    }

    pub fn update(&self, mut snapshot: AgentSnapshot) {
        self.0.send_if_modified(|cached| {
            let (new, old) =
                ((snapshot.generation, snapshot.index), (cached.generation, cached.index));
            let newer = new > old;
            if new == old {
                // Only presence has changed, which wakes no subscriber.
                snapshot.clusters.clone_from(&cached.clusters);
                snapshot.removed.clone_from(&cached.removed);
                snapshot.former.clone_from(&cached.former);
            }
            if new >= old {
                *cached = Arc::new(snapshot);
            }
            newer
        });
    }
}

fn warn_once(last_warning: &mut Option<String>, text: String) {
    if last_warning.as_ref() != Some(&text) {
        warn!(%text, "controller belongs to another control plane generation");
        *last_warning = Some(text);
    }
}

pub(super) async fn run<RT: Runtime, T: Transport, C: Clock>(
    (node, clusters): (NodeName, Vec<ClusterName>),
    client: RpcClient<T>,
    cache: StateCache,
    session: Arc<LeaderSession>,
    clock: Arc<C>,
) {
    let mut revision = PresenceRevision::default();
    // Log a refusal once, not on every attempt.
    let mut last_warning = None;
    loop {
        let (cached, wait) = (cache.get(), client.pacing().poll_wait(LONG_POLL_TIMEOUT));
        let changes_only = heartbeat::is_supported(&cache).then(|| ChangesOnly {
            node: node.clone(),
            known: revision,
            idle_ms: IDLE_POLL_TIMEOUT.as_millis() as u64,
        });
        let is_held = changes_only.is_some();
        let request = PollRequest {
            clusters: clusters.clone(),
            generation: cached.generation,
            known_index: cached.index,
            known_access: cached.access.revision,
            wait_ms: wait.as_millis() as u64,
            changes_only,
        };
        let timeout = if is_held { IDLE_POLL_TIMEOUT } else { wait } + REPLY_GRACE;
        let sent = clock.now();
        let outcome = runtime::first_of(vec![
            Box::pin(async { Some(client.poll(&request, timeout).await) }),
            Box::pin(async {
                match is_held {
                    true => until_lost::<RT, T>(&session, &client, sent).await,
                    false => std::future::pending().await,
                }
                None
            }),
        ]);
        let Some(outcome) = outcome.await else { continue };
        match outcome {
            Ok(reply) => {
                let reply = PollReply { generation: reply.generation.or_first(), ..reply };
                if reply.generation < cache.get().generation {
                    let (theirs, own) = (reply.generation, cache.get().generation);
                    let text = format!(
                        "rule generation.current: ignoring state from control plane generation \
                         {theirs}, because this node follows generation {own}"
                    );
                    warn_once(&mut last_warning, text);
                    RT::sleep(RETRY_BACKOFF).await;
                    continue;
                }
                // Accept the list of controllers only from the current generation.
                client.update_controllers(reply.controllers, (reply.generation, reply.index));
                // A partial reply adds to the state that the request named.
                let (mut clusters, mut presence) = match reply.partial {
                    true => (cached.clusters.clone(), cached.presence.clone()),
                    false => Default::default(),
                };
                clusters.extend(reply.clusters.into_iter().map(|(k, v)| (k, Arc::new(v))));
                presence.extend(reply.presence);
                if reply.index >= cached.index {
                    revision = reply.revision;
                }
                let access = reply.access.map_or_else(|| cached.access.clone(), Arc::new);
                let PollReply { index, generation, removed, level, former, .. } = reply;
                let snapshot = AgentSnapshot {
                    generation,
                    index,
                    clusters,
                    removed,
                    presence,
                    level,
                    former,
                    access,
                };
                cache.update(snapshot);
            }
            Err(failure) => {
                if let RpcFailure::Remote { error: RpcError::Generation { .. }, .. } = &failure {
                    warn_once(&mut last_warning, failure.to_string());
                }
                debug!(%failure, "could not poll the control plane");
                RT::sleep(client.backoff(&failure, RETRY_BACKOFF)).await;
            }
        }
    }
}

/// Completes when the heartbeat shows that the poll that was sent at `sent` will get no reply: there
/// is a new leader, or the leader does not hold the poll.
async fn until_lost<RT: Runtime, T: Transport>(
    session: &LeaderSession,
    client: &RpcClient<T>,
    sent: BootTime,
) {
    let (mut term, mut doubts) = (session.term.subscribe(), session.poll_doubted_at.subscribe());
    let (known_term, grace) = (term.get(), client.extend_timeout(REPLY_GRACE));
    let address = client.target();
    runtime::first_of(vec![
        Box::pin(async { _ = term.wait_for(|term| *term != known_term).await }),
        Box::pin(async {
            _ = doubts.wait_for(|at| *at >= sent.plus(grace / 2)).await;
            // The reply may be on its way.
            RT::sleep(grace).await;
            let allowance = client.queue_allowance(&address);
            if !allowance.is_zero() {
                RT::sleep(allowance).await;
            }
        }),
    ])
    .await;
}

/// Periodically retries unreachable controllers, so that RPCs stop being forwarded through a Raft
/// follower once the leader can be reached directly again.
pub(super) async fn retry_unreachable<RT: Runtime, T: Transport, C: Clock>(
    client: RpcClient<T>,
    clock: Arc<C>,
) {
    loop {
        RT::sleep(clock.until_tick(RETRY_INTERVAL)).await;
        client.retry_unreachable(RETRY_INTERVAL).await;
    }
}

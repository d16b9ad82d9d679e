//! Long-polls the control plane and caches the committed state.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::wire::{PollReply, PollRequest};
use quorate_agent_rpc::{Client, Failure, SessionError, Transport};
use quorate_domain::generation::Generation;
pub use quorate_domain::view::Snapshot;
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_types::ClusterName;
use tracing::{debug, warn};

/// Maximum time that the leader holds a poll open while nothing changes.
const WAIT: Duration = Duration::from_millis(500);
/// Extra time allowed for the reply.
const GRACE: Duration = Duration::from_millis(400);
/// Delay after a failed attempt.
const PAUSE: Duration = Duration::from_millis(25);

/// Interval and timeout of attempts to reach controllers that did not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The newest committed state that this node has received. It never regresses: a reply from a
/// deposed or lagging leader has a lower index, and one from a replaced control plane has a lower
/// generation, whatever its index.
#[derive(Clone)]
pub(super) struct Known(Arc<watch::Sender<Arc<Snapshot>>>);

impl Known {
    pub fn new() -> Self {
        Self(Arc::new(watch::Sender::new(Arc::new(Snapshot::default()))))
    }

    pub fn watch(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.0.subscribe()
    }

    pub fn get(&self) -> Arc<Snapshot> {
        self.0.borrow().clone()
    }

    /// Rejects all state from generations below this one from now on.
    pub fn raise(&self, generation: Generation) {
        self.0.send_if_modified(|held| {
            let higher = generation > held.generation;
            if higher {
                *held = Arc::new(Snapshot { generation, ..Snapshot::default() });
            }
            higher
        });
    }

    pub fn take(&self, mut snapshot: Snapshot) {
        self.0.send_if_modified(|held| {
            let (new, old) = ((snapshot.generation, snapshot.index), (held.generation, held.index));
            let newer = new > old;
            if new == old {
                // Only presence has changed, which wakes no subscriber.
                snapshot.clusters.clone_from(&held.clusters);
                snapshot.removed.clone_from(&held.removed);
                snapshot.former.clone_from(&held.former);
            }
            if new >= old {
                *held = Arc::new(snapshot);
            }
            newer
        });
    }
}

fn say_once(said: &mut Option<String>, text: String) {
    if said.as_ref() != Some(&text) {
        warn!(%text, "a controller of another generation");
        *said = Some(text);
    }
}

pub(super) async fn run<RT: Runtime, T: Transport>(
    client: Client<T>,
    clusters: Vec<ClusterName>,
    known: Known,
) {
    // Log a refusal once, not on every attempt.
    let mut said = None;
    loop {
        let (held, wait) = (known.get(), client.crowd().poll_wait(WAIT));
        let request = PollRequest {
            clusters: clusters.clone(),
            generation: held.generation,
            known_index: held.index,
            known_access: held.access.revision,
            wait_ms: wait.as_millis() as u64,
        };
        match client.poll(&request, wait + GRACE).await {
            Ok(reply) => {
                let reply = PollReply { generation: reply.generation.or_first(), ..reply };
                if reply.generation < known.get().generation {
                    let (theirs, own) = (reply.generation, known.get().generation);
                    let text = format!(
                        "rule generation.current: a state of generation {theirs} is refused, since \
                         generation {own} is obeyed"
                    );
                    say_once(&mut said, text);
                    RT::sleep(PAUSE).await;
                    continue;
                }
                // Accept the list of controllers only from the current generation.
                client.learn(reply.controllers, (reply.generation, reply.index));
                let clusters = reply.clusters.into_iter().map(|(k, v)| (k, Arc::new(v))).collect();
                let access = reply.access.map_or_else(|| held.access.clone(), Arc::new);
                let PollReply { index, generation, removed, presence, level, former, .. } = reply;
                let told = Snapshot {
                    generation,
                    index,
                    clusters,
                    removed,
                    presence,
                    level,
                    former,
                    access,
                };
                known.take(told);
            }
            Err(failure) => {
                if let Failure::Session { error: SessionError::Generation { .. }, .. } = &failure {
                    say_once(&mut said, failure.to_string());
                }
                debug!(%failure, "no news from the control plane");
                RT::sleep(client.crowd_in_vain().again(PAUSE)).await;
            }
        }
    }
}

/// Ends forwarding through a follower once the leader can be reached directly again.
pub(super) async fn retry_unreachable<RT: Runtime, T: Transport>(client: Client<T>) {
    loop {
        RT::sleep(RETRY_INTERVAL).await;
        client.retry_unreachable(RETRY_INTERVAL).await;
    }
}

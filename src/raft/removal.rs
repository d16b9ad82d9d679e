//! Detects that this node was removed from the Raft group.
//!
//! The leader sends nothing to a removed node, which may therefore keep the old membership and wait
//! forever. After a long time without a leader, the node queries the peers it knows. If one has
//! committed a membership without it, the removal is recorded in the store and the node no longer
//! participates, even after a restart. The delay is harmless, because no node with the new
//! membership counts its vote.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use quorate_host::watch;

use crate::kv::{Batch, Error, KvEngine, Space};
use crate::log_store::write_synced;
use crate::network::Caller;
use crate::record;
use crate::role::own_leadership;
use crate::service::{Core, Service};
use crate::types::Peer;
use crate::wire::{Hello, HelloReply, Method, Transport};

const REMOVED: &[u8] = b"removed";
const ASK_DEADLINE: Duration = Duration::from_secs(1);

/// Sends a hello to all other members, and optionally to one more node, and returns the replies.
pub(super) type Greeter =
    Arc<dyn Fn(Option<(u64, Peer)>) -> BoxFuture<'static, BTreeMap<u64, HelloReply>> + Send + Sync>;

/// Checks whether the store records that its node was removed.
pub(super) fn is_marked(engine: &dyn KvEngine) -> Result<bool, Error> {
    Ok(record::get::<bool>(engine, Space::Meta, REMOVED)?.unwrap_or(false))
}

/// Sends a hello to `members` concurrently. Nodes that do not reply in time are omitted.
pub(super) async fn ask_all<RT: AsyncRuntime, T: Transport>(
    caller: &Caller<T>,
    members: &BTreeMap<u64, Peer>,
    hello: &Hello,
) -> BTreeMap<u64, HelloReply> {
    let asked = members.iter().map(|(id, peer)| async move {
        let to = (*id, peer);
        let answer = caller.ask::<RT, _, _>(to, Method::Hello, (hello, &[]), ASK_DEADLINE).await;
        answer.ok().map(|(_, reply)| (*id, reply))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Returns a hello broadcaster for the members of `core`'s group and those in `configured`.
pub(super) fn greeter<RT: AsyncRuntime, T: Transport>(
    core: &Core<RT>,
    caller: Arc<Caller<T>>,
    configured: BTreeMap<u64, Peer>,
    own: u64,
    hello: Hello,
) -> Greeter {
    let metrics = core.metrics();
    Arc::new(move |further| {
        let mut members = {
            let m = metrics.borrow_watched();
            let nodes = m.membership_config.membership().nodes();
            let nodes: BTreeMap<u64, Peer> = nodes.map(|(id, p)| (*id, p.clone())).collect();
            nodes
        };
        members.extend(configured.clone());
        members.extend(further);
        members.remove(&own);
        let caller = caller.clone();
        Box::pin(async move { ask_all::<RT, T>(&caller, &members, &hello).await })
    })
}

/// Runs until a peer reports that this node was removed, or the core terminates.
pub(super) async fn watch<RT: AsyncRuntime>(
    core: Core<RT>,
    service: Service<RT>,
    engine: Arc<dyn KvEngine>,
    greet: Greeter,
    (own, address): (u64, String),
    (silence, publish): (Duration, watch::Sender<bool>),
) {
    let metrics = core.metrics();
    drop(core);
    let mut warned = false;
    loop {
        RT::sleep(silence).await;
        {
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            if own_leadership(&m).is_some() {
                continue;
            }
        }
        if service.heard_within(silence) {
            continue;
        }
        let answers = greet(None).await;
        let stored = answers.values().find_map(|answer| answer.group.get(&own));
        if !warned && let Some(stored) = stored.filter(|peer| peer.address != address) {
            warned = true;
            tracing::warn!(
                configured = %address,
                stored = %stored.address,
                "no Raft leader contacts this controller, and the others have stored a different \
                 address for it. Hint: set the new address in [[controller]] on the other controllers"
            );
        }
        if !answers.values().any(|a| a.established && a.gone.contains(&own)) {
            continue;
        }
        let mut batch = Batch::new();
        let written = match record::put(&mut batch, Space::Meta, REMOVED, &true) {
            Ok(()) => write_synced::<RT>(&*engine, batch).await,
            Err(e) => Err(e),
        };
        if let Err(error) = written {
            // The peers are queried again at the next start.
            tracing::warn!(%error, "that this node was removed is not kept in its store");
        }
        publish.send_replace(true);
        return;
    }
}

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

use crate::role::leader_term;
use crate::storage::kv::{Batch, Error, Keyspace, KvEngine};
use crate::storage::log_store::write_synced;
use crate::storage::record;
use crate::transport::network::PeerCaller;
use crate::transport::service::{RaftCore, RaftService};
use crate::transport::wire::{Hello, HelloReply, Method, Transport};
use crate::types::Peer;

const REMOVED_KEY: &[u8] = b"removed";
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Function that sends a hello RPC to all other Raft members, and optionally to one more node, and
/// returns the replies.
pub(super) type HelloBroadcaster =
    Arc<dyn Fn(Option<(u64, Peer)>) -> BoxFuture<'static, BTreeMap<u64, HelloReply>> + Send + Sync>;

/// Checks whether the store records that its node was removed.
pub(super) fn is_removed(engine: &dyn KvEngine) -> Result<bool, Error> {
    Ok(record::get::<bool>(engine, Keyspace::Meta, REMOVED_KEY)?.unwrap_or(false))
}

/// Sends a hello to `members` concurrently. Nodes that do not reply in time are omitted.
pub(super) async fn broadcast_hello<RT: AsyncRuntime, T: Transport>(
    caller: &PeerCaller<T>,
    members: &BTreeMap<u64, Peer>,
    hello: &Hello,
) -> BTreeMap<u64, HelloReply> {
    let calls = members.iter().map(|(id, peer)| async move {
        let to = (*id, peer);
        let answer = caller.call::<RT, _, _>(to, Method::Hello, (hello, &[]), HELLO_TIMEOUT).await;
        answer.ok().map(|(_, reply)| (*id, reply))
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// Returns a function that sends a hello RPC to the members of `core`'s Raft group and to the
/// configured ones.
pub(super) fn hello_broadcaster<RT: AsyncRuntime, T: Transport>(
    core: &RaftCore<RT>,
    caller: Arc<PeerCaller<T>>,
    own_id: u64,
    hello: impl Fn() -> Hello + Send + Sync + 'static,
) -> HelloBroadcaster {
    let metrics = core.metrics();
    Arc::new(move |extra| {
        let mut members = {
            let m = metrics.borrow_watched();
            let nodes = m.membership_config.membership().nodes();
            let nodes: BTreeMap<u64, Peer> = nodes.map(|(id, p)| (*id, p.clone())).collect();
            nodes
        };
        members.extend(caller.addresses.configured().clone());
        for (id, peer) in &mut members {
            *peer = caller.addresses.resolve(*id, peer);
        }
        members.extend(extra);
        members.remove(&own_id);
        let (caller, hello) = (caller.clone(), hello());
        Box::pin(async move { broadcast_hello::<RT, T>(&caller, &members, &hello).await })
    })
}

/// Runs until a peer reports that this node was removed, or the core terminates.
pub(super) async fn monitor_removal<RT: AsyncRuntime>(
    core: RaftCore<RT>,
    service: RaftService<RT>,
    engine: Arc<dyn KvEngine>,
    broadcast: HelloBroadcaster,
    (own_id, address): (u64, String),
    (leader_timeout, publish): (Duration, watch::Sender<bool>),
) {
    let metrics = core.metrics();
    drop(core);
    let mut warned = false;
    loop {
        RT::sleep(leader_timeout).await;
        {
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            if leader_term(&m).is_some() {
                continue;
            }
        }
        if service.leader_contact_within(leader_timeout) {
            continue;
        }
        let replies = broadcast(None).await;
        // Newer versions follow a move, and report their address.
        let mut older = replies.values().filter(|answer| answer.address.is_none());
        let stored = older.find_map(|answer| answer.group.get(&own_id));
        if !warned && let Some(stored) = stored.filter(|peer| peer.address != address) {
            warned = true;
            tracing::warn!(
                configured = %address,
                stored = %stored.address,
                "no Raft leader contacts this controller, and a controller of an older version has \
                 stored a different address for it. Hint: set the new address in [[controller]] \
                 there, or upgrade it"
            );
        }
        if !replies.values().any(|a| a.established && a.gone.contains(&own_id)) {
            continue;
        }
        let mut batch = Batch::new();
        let written = match record::put(&mut batch, Keyspace::Meta, REMOVED_KEY, &true) {
            Ok(()) => write_synced::<RT>(&*engine, batch).await,
            Err(e) => Err(e),
        };
        if let Err(error) = written {
            // The peers are queried again at the next start.
            tracing::warn!(%error, "could not record this node's removal in its Raft store");
        }
        publish.send_replace(true);
        return;
    }
}

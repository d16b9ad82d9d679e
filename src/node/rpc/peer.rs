//! Bulk calls between agents, over gRPC: the package of a major version upgrade, and the blocks
//! that a switchover's target should cache.

use std::sync::{Arc, Weak};
use std::time::Duration;

use pb::agent_client::AgentClient;
use quorate_agent_rpc::wire::{MESSAGE_BYTES_MAX, decode, encode};
use quorate_driver::{PackageRequest, PeerClient, PgDatabase, PrewarmRequest};
use quorate_net::{ChannelPool, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use serde::Serialize;
use tonic::Status;

/// The drivers of the node's members, which answer the calls.
pub(crate) type LocalDatabases = Vec<Weak<PgDatabase>>;

/// Gives a driver its own connections, so that no lease renewal queues behind its calls.
pub(crate) fn set_clients(database: &mut PgDatabase, identity: NodeIdentity) {
    let pool = Arc::new(ChannelPool::new(identity, crate::dial_options(), Duration::ZERO));
    database.set_package_client(client(pool.clone(), pb::AgentMethod::Package));
    database.set_prewarm_client(client(pool, pb::AgentMethod::Prewarm));
}

/// Returns a function that calls `method` on another node.
pub(crate) fn client<R: Serialize>(
    pool: Arc<ChannelPool<()>>,
    method: pb::AgentMethod,
) -> PeerClient<R> {
    Arc::new(move |address, request, timeout| {
        let (pool, body) = (pool.clone(), encode(&request).map_err(|error| error.to_string()));
        Box::pin(async move {
            let request = pb::AgentRequest { method: method.into(), body: body? };
            call(pool, address, request, timeout).await
        })
    })
}

async fn call(
    pool: Arc<ChannelPool<()>>,
    address: String,
    request: pb::AgentRequest,
    timeout: Duration,
) -> Result<Vec<u8>, String> {
    let reply = pool.call((&address, ()), timeout, request, |channel, request| async move {
        AgentClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).call(request).await
    });
    reply.await.map(|reply| reply.body).map_err(|status| status.message().to_owned())
}

/// Answers another agent's request for a part of a package.
pub(crate) async fn serve_package(
    databases: &[Weak<PgDatabase>],
    body: &[u8],
) -> Result<Vec<u8>, Status> {
    let request: PackageRequest =
        decode(body).map_err(|error| Status::invalid_argument(error.to_string()))?;
    for database in databases.iter().filter_map(Weak::upgrade) {
        let chunk = database.read_package(&request).await;
        if let Some(chunk) = chunk.map_err(|error| Status::internal(error.to_string()))? {
            return Ok(chunk);
        }
    }
    Err(Status::not_found(format!(
        "this node has no package of operation {} of cluster {}",
        request.operation, request.cluster
    )))
}

/// Answers a primary's request to read blocks into the cache.
pub(crate) async fn serve_prewarm(
    databases: &[Weak<PgDatabase>],
    body: &[u8],
) -> Result<(), Status> {
    let request: PrewarmRequest =
        decode(body).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut databases = databases.iter().filter_map(Weak::upgrade);
    let Some(database) = databases.find(|database| request.is_for(database)) else {
        return Err(Status::not_found(format!(
            "this node has no member {} of cluster {}",
            request.member, request.cluster
        )));
    };
    database.prewarm(request).await.map_err(|error| Status::internal(error.to_string()))
}

//! Transfers the package of a major version upgrade between agents, over gRPC.

use std::sync::{Arc, Weak};
use std::time::Duration;

use pb::agent_client::AgentClient;
use quorate_agent_rpc::wire::{MESSAGE_BYTES_MAX, decode, encode};
use quorate_driver::{PackageClient, PackageRequest, PgDatabase};
use quorate_net::{ChannelPool, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use tonic::Status;

/// The drivers of the node's members, whose packages it serves.
pub(crate) type LocalDatabases = Vec<Weak<PgDatabase>>;

/// Creates a client with its own connections, so that no lease renewal queues behind a package.
pub(crate) fn client(identity: NodeIdentity) -> PackageClient {
    let pool = Arc::new(ChannelPool::new(identity, crate::dial_options(), Duration::ZERO));
    Arc::new(move |address, request, timeout| {
        Box::pin(fetch_chunk(pool.clone(), address, request, timeout))
    })
}

async fn fetch_chunk(
    pool: Arc<ChannelPool<()>>,
    address: String,
    request: PackageRequest,
    timeout: Duration,
) -> Result<Vec<u8>, String> {
    let body = encode(&request).map_err(|error| error.to_string())?;
    let request = pb::AgentRequest { method: pb::AgentMethod::Package.into(), body };
    let reply = pool.call((&address, ()), timeout, request, |channel, request| async move {
        AgentClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).call(request).await
    });
    reply.await.map(|reply| reply.body).map_err(|status| status.message().to_owned())
}

/// Answers another agent's request for a part of a package.
pub(crate) async fn serve(databases: &[Weak<PgDatabase>], body: &[u8]) -> Result<Vec<u8>, Status> {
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

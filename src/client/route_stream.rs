//! A proxy's watch of its routes. A leader that is too old for `WatchRoutes` is watched with
//! `WatchStatus`.

use std::collections::BTreeSet;

use quorate_pb::v1;
use tonic::{Code, Response, Status, Streaming};

use crate::{Client, Connection, Error};

/// Heartbeat interval of a status watch, in milliseconds.
const STATUS_HEARTBEAT_MS: u32 = 500;

/// The updates that one Raft leader sends on the routes of some clusters.
#[derive(Debug)]
pub struct RouteStream(UpdateSource);

#[derive(Debug)]
enum UpdateSource {
    Routes(Streaming<v1::WatchRoutesResponse>),
    Status(Streaming<v1::WatchStatusResponse>, BTreeSet<String>),
}

impl RouteStream {
    /// Returns the next update, or `None` if the leader closed the stream. Cancel-safe.
    ///
    /// # Errors
    /// The node is no longer the leader, or the connection failed.
    pub async fn message(&mut self) -> Result<Option<v1::WatchRoutesResponse>, Status> {
        match &mut self.0 {
            UpdateSource::Routes(stream) => stream.message().await,
            UpdateSource::Status(stream, wanted) => {
                let status = stream.message().await?.map(|m| m.status.unwrap_or_default());
                Ok(status.map(|status| update_from_status(status, wanted)))
            }
        }
    }
}

impl Client {
    /// Finds the leader and watches the routes of the requested clusters.
    pub async fn watch_routes(
        &mut self,
        request: &v1::WatchRoutesRequest,
    ) -> Result<RouteStream, Error> {
        self.ask(true, request, open).await.map(RouteStream)
    }
}

async fn open(
    mut connection: Connection,
    request: v1::WatchRoutesRequest,
) -> Result<Response<UpdateSource>, Status> {
    let wanted = request.clusters.iter().cloned().collect();
    let refusal = match connection.watch_routes(request).await {
        Ok(response) => return Ok(response.map(UpdateSource::Routes)),
        Err(refusal) => refusal,
    };
    // An older node requires the admin role for a method that it does not know. A status watch
    // also serves a proxy with more clusters than one route watch may name.
    if !matches!(
        refusal.code(),
        Code::Unimplemented | Code::PermissionDenied | Code::InvalidArgument
    ) {
        return Err(refusal);
    }
    let request = v1::WatchStatusRequest {
        from_leader: true,
        heartbeat_ms: STATUS_HEARTBEAT_MS,
        ..Default::default()
    };
    let response = connection.watch_status(request).await?;
    Ok(response.map(|stream| UpdateSource::Status(stream, wanted)))
}

fn update_from_status(status: v1::Status, wanted: &BTreeSet<String>) -> v1::WatchRoutesResponse {
    let (mut clusters, mut removed) = (status.clusters, wanted.clone());
    clusters.retain(|cluster| removed.remove(&cluster.name));
    let controllers = status.raft.into_iter().flat_map(|raft| raft.controllers);
    v1::WatchRoutesResponse {
        clusters,
        removed: removed.into_iter().collect(),
        controllers: controllers.map(|controller| controller.address).collect(),
        node: status.node,
    }
}

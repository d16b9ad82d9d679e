//! The gRPC control API used by `hactl` and other clients.
//!
//! Contains the service `quorate.v1.ControlPlane`, its errors, and the health and reflection
//! services. It makes no decisions: it validates requests, runs the domain's checks, proposes
//! commands and reports state. Responses are a function of the node's
//! `NodeView`. Everything else that it needs from the node comes through
//! [`NodeSource`].
//!
//! ```text
//! request -> validation -> service -> Source::propose / view
//!                             |
//!        error  <- refusal ---+--- response -> convert
//! ```

#![forbid(unsafe_code)]

mod auth;
pub mod convert;
mod error;
mod forward;
mod handlers;
mod health;
mod in_process;
mod proxy;
mod request;
mod service;
mod source;
mod timer;
mod work_queue;

use std::sync::Arc;

use quorate_pb::DESCRIPTORS;
use quorate_pb::v1::control_plane_server::ControlPlaneServer;
use tokio::sync::watch::Receiver;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use auth::AuthLayer;
pub use auth::caller;
pub use error::Error;
pub use handlers::clients::{PROXIES_MAX, ProxyRegistry};
pub use in_process::InProcessClient;
pub use service::Api;
pub use source::{
    FileSystemUsage, JoinSettings, LogBatch, LogFilter, LogReader, LoggedLine, NodeDescription,
    NodeSource, ProposeError,
};
pub use work_queue::QUEUED_CALLS_MAX;

/// Maximum size of a control API request, in bytes.
pub const REQUEST_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of a health or reflection request, which holds one name and needs no credentials.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 4096;
/// Maximum number of concurrent streaming API calls (watches), apart from those of proxies.
pub const WATCHES_MAX: usize = 256;
/// Metadata key with which a caller may name the intended control plane. A wrong name is refused.
/// The key is optional, so that manual calls work.
pub const CONTROL_PLANE_HEADER: &str = "quorate-control-plane";
/// Error metadata key that carries the leader's address.
pub const LEADER_HEADER: &str = "quorate-leader";

/// The compiled-in reflection descriptors are invalid, which indicates a broken build.
#[derive(Debug, thiserror::Error)]
#[error("could not read the descriptors of the gRPC reflection service: {0}")]
pub struct ReflectionError(String);

/// Returns the API's services: control, health (`grpc.health.v1`) and reflection
/// (`grpc.reflection.v1`, plus `v1alpha` for Python and older clients). They can share the peer
/// port or be served alone. Once `shutdown` is true, watches end, waiting calls return their
/// current result, and health reports `NOT_SERVING`.
///
/// The health of the service name "" is that of the process: `SERVING` while it responds. Use
/// `GetStatus` to find out whether there is a leader.
pub fn routes(
    source: Arc<dyn NodeSource>,
    shutdown: Receiver<bool>,
) -> Result<Routes, ReflectionError> {
    let name_check = ControlPlaneCheck { control_plane: source.view().control_plane.clone() };
    let api = ControlPlaneServer::new(Api::new(source.clone(), shutdown.clone()))
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    let api = AuthLayer::new(source, api);
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let unreadable = |e: tonic_reflection::server::Error| ReflectionError(e.to_string());
    let current = reflection().build_v1().map_err(unreadable)?;
    let alpha = reflection().build_v1alpha().map_err(unreadable)?;
    let health = tonic_health::pb::health_server::HealthServer::new(health::Health::new(shutdown));
    Ok(Routes::new(InterceptedService::new(api, name_check))
        .add_service(health.max_decoding_message_size(ANONYMOUS_REQUEST_BYTES_MAX))
        .add_service(current.max_decoding_message_size(ANONYMOUS_REQUEST_BYTES_MAX))
        .add_service(alpha.max_decoding_message_size(ANONYMOUS_REQUEST_BYTES_MAX)))
}

/// Refuses calls that are addressed to another control plane.
#[derive(Debug, Clone)]
struct ControlPlaneCheck {
    control_plane: String,
}

impl tonic::service::Interceptor for ControlPlaneCheck {
    fn call(&mut self, request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        match request.metadata().get(CONTROL_PLANE_HEADER) {
            Some(meant) if meant.as_bytes() != self.control_plane.as_bytes() => {
                let meant = String::from_utf8_lossy(meant.as_bytes()).into_owned();
                Err(Error::OtherControlPlane { meant, this: self.control_plane.clone() }.into())
            }
            _ => Ok(request),
        }
    }
}

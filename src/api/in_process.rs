//! In-process API client for the web UI, since browsers do not speak gRPC.
//!
//! Its calls pass through the same authentication layer as all others, which also forwards them to
//! the leader.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quorate_domain::state::access::Role;
use quorate_net::{AUTHORIZATION_HEADER, FORWARD_TO_HEADER, PeerInfo, PeerTransport};
use quorate_pb::details;
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_pb::v1::control_plane_server::ControlPlaneServer;
use quorate_types::WallMillis;
use tokio::sync::watch::Receiver;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Response, Status};

use crate::auth::{self, AuthError, AuthLayer};
use crate::error::Error;
use crate::service::Api;
use crate::source::NodeSource;
use crate::{LEADER_HEADER, REQUEST_BYTES_MAX};

/// Maximum response size in bytes, enough for the status of thousands of clusters.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// An in-process connection to the API with a caller's identity.
#[derive(Clone)]
pub struct InProcessClient {
    source: Arc<dyn NodeSource>,
    auth: AuthLayer<ControlPlaneServer<Api>>,
    peer: PeerInfo,
    token: Option<http::HeaderValue>,
    node: Option<http::HeaderValue>,
    /// Whether every call is safe to send twice.
    is_repeatable: bool,
}

impl InProcessClient {
    /// Creates an in-process API client with the identity of this process, which runs as `user`.
    pub fn new(source: Arc<dyn NodeSource>, shutdown: Receiver<bool>, user: u32) -> Self {
        let api = ControlPlaneServer::new(Api::new(source.clone(), shutdown))
            .max_decoding_message_size(REQUEST_BYTES_MAX);
        let gate = AuthLayer::new(source.clone(), api);
        let peer = PeerInfo { address: None, transport: PeerTransport::Socket { user } };
        Self { source, auth: gate, peer, token: None, node: None, is_repeatable: false }
    }

    /// Returns a client that calls with this API token, as if from `address` over an encrypted
    /// connection.
    ///
    /// # Errors
    /// The token is not a valid header value.
    pub fn with_token(&self, key: &str, address: Option<SocketAddr>) -> Result<Self, Status> {
        let key = format!("Bearer {key}").parse::<http::HeaderValue>();
        let mut key = key.map_err(|_| Error::from(AuthError::InvalidToken))?;
        key.set_sensitive(true);
        let peer = PeerInfo { address, transport: PeerTransport::Encrypted { node: None } };
        Ok(Self { peer, token: Some(key), ..self.clone() })
    }

    /// Returns a client for calls that are safe to send twice. It also tries the next controller
    /// when one is unreachable, although that one may have received the call.
    #[must_use]
    pub fn repeatable(self) -> Self {
        Self { is_repeatable: true, ..self }
    }

    /// Returns the name and role of an API token.
    ///
    /// # Errors
    /// The token is unknown or has expired.
    pub fn token_holder(&self, key: &str) -> Result<(String, Role), AuthError> {
        auth::token_holder(&self.source.view().state.access, key, self.source.wall())
    }

    /// Returns a gRPC client that calls this node's control API in-process.
    pub fn local_client(&self) -> ControlPlaneClient<Self> {
        ControlPlaneClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Returns the wall-clock time.
    pub fn wall(&self) -> WallMillis {
        self.source.wall()
    }

    /// Makes a call at the leader, wherever it is. Unless the client is
    /// [repeatable](Self::repeatable), the call is retried only after a refusal that changed nothing.
    ///
    /// # Errors
    /// The call was refused, or there is no leader.
    pub async fn at_leader<R: Clone, T, F, Fut>(
        &self,
        request: R,
        call: F,
    ) -> Result<Response<T>, Status>
    where
        F: Fn(ControlPlaneClient<Self>, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let view = self.source.view();
        let mut others =
            view.controllers.iter().filter(|c| c.name != view.node).map(|c| &c.address);
        let mut node = None;
        let mut tries = view.controllers.len() + 1;
        loop {
            let target = Self { node: node.clone(), ..self.clone() };
            let refused = match call(target.local_client(), request.clone()).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let may_repeat = self.is_repeatable && refused.code() == Code::Unavailable;
            if tries == 0 || !(may_repeat || is_not_leader(&refused)) {
                return Err(refused);
            }
            tries -= 1;
            let leader = refused.metadata().get(LEADER_HEADER).and_then(|at| at.to_str().ok());
            let next = leader.or_else(|| others.next().map(String::as_str));
            let Some(next) = next.and_then(|next| next.parse().ok()) else { return Err(refused) };
            node = Some(next);
        }
    }
}

/// Checks whether the call was refused because its target is not the leader, or is no longer listed
/// as a controller.
fn is_not_leader(status: &Status) -> bool {
    let infos = details::decode(status.details());
    infos.iter().any(|info| matches!(info.rule.as_str(), "leader.here" | "access.target"))
}

impl Service<http::Request<Body>> for InProcessClient {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.auth.poll_ready(cx)
    }

    fn call(&mut self, mut call: http::Request<Body>) -> Self::Future {
        call.extensions_mut().insert(self.peer);
        for (name, value) in [(AUTHORIZATION_HEADER, &self.token), (FORWARD_TO_HEADER, &self.node)]
        {
            if let Some(value) = value {
                call.headers_mut().insert(name, value.clone());
            }
        }
        self.auth.call(call)
    }
}

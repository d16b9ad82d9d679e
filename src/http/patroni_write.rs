//! The endpoints of Patroni's REST API that change something, such as `POST /switchover`.
//!
//! This module authenticates and parses a request. The node carries it out through the gRPC API,
//! which authorizes and audits it.

mod action;
mod config;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body as _, Bytes, Incoming};
use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use quorate_domain::state::access::Role;
use quorate_types::{ClusterName, MemberName};

use action::Endpoint;
pub use action::{RestartOptions, RestartRole, WriteAction};
pub use config::{ConfigPatch, PatchedConfig, config_response};

use crate::request::{HttpCaller, HttpRequest};
use crate::routes::{self, HttpPort, HttpResponse};
use crate::server::{Body, full_response};
use crate::token::api_token;
use crate::web_ui::WebUiBackend;

const BODY_BYTES_MAX: usize = 512 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a response waits for its operation.
pub const WAIT_MAX: Duration = Duration::from_secs(600);

/// An authenticated request to change something.
pub struct WriteRequest {
    pub action: WriteAction,
    /// The member whose port received the request; `None` on a node without members.
    pub member: Option<(ClusterName, MemberName)>,
    /// The caller's API token.
    pub token: String,
    pub caller: HttpCaller,
}

/// Function that carries out a request and returns Patroni's response to it.
pub type WriteExecutor =
    Arc<dyn Fn(WriteRequest) -> BoxFuture<'static, HttpResponse> + Send + Sync>;

/// Serves Patroni's write endpoints on one port.
pub struct WriteApi {
    /// Verifies tokens and knows the local addresses.
    node: Arc<dyn WebUiBackend>,
    execute: WriteExecutor,
    port: HttpPort,
}

impl WriteApi {
    pub fn new(node: Arc<dyn WebUiBackend>, execute: WriteExecutor, port: HttpPort) -> Self {
        Self { node, execute, port }
    }

    /// Returns the role of the request's API token, if it is valid and the connection is private.
    pub(crate) fn token_role(&self, request: &HttpRequest, caller: HttpCaller) -> Option<Role> {
        let token = api_token(request, caller, |address| self.node.is_local_address(address));
        self.node.authenticate(&token.ok()??).ok().map(|(_, role)| role)
    }

    /// Returns the write endpoint that a request addresses, if any.
    ///
    /// A request with neither credentials nor the required body is no attempt to change anything.
    /// It gets the same 501 as from versions without these endpoints.
    pub(crate) fn endpoint(request: &HttpRequest, body: &Incoming) -> Option<Endpoint> {
        let is_bare = request.authorization.is_none() && body.is_end_stream();
        Endpoint::find(request.method, request.normalized_path())
            .filter(|endpoint| !(is_bare && endpoint.requires_body()))
    }

    pub(crate) async fn handle(
        &self,
        endpoint: Endpoint,
        (head, body): (&Parts, Incoming),
        caller: HttpCaller,
    ) -> Response<Body> {
        let result = match self.read(endpoint, (head, body), caller).await {
            Ok(request) => (self.execute)(request).await,
            Err(refusal) => refusal,
        };
        let mut response =
            full_response(result.status, result.content_type, Bytes::from(result.body));
        // Some clients send credentials only when challenged, and must not do so in clear text.
        if response.status() == StatusCode::UNAUTHORIZED
            && caller.is_private(|address| self.node.is_local_address(address))
        {
            let challenge = HeaderValue::from_static("Basic realm=\"Quorate\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        response
    }

    async fn read(
        &self,
        endpoint: Endpoint,
        (head, body): (&Parts, Incoming),
        caller: HttpCaller,
    ) -> Result<WriteRequest, HttpResponse> {
        let token = credentials(head, caller, |address| self.node.is_local_address(address))?;
        self.node.authenticate(&token).map_err(|reason| reply(401, reason))?;
        if self.port.member.is_none() && !self.port.member_ports.is_empty() {
            return Err(routes::no_member(&self.port));
        }
        // The content type is ignored, as in Patroni: `curl -d` calls its JSON a form.
        let body = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, BODY_BYTES_MAX).collect());
        let body = body.await.map_err(|_| reply(408, "timed out reading the request body"))?;
        let body = body.map_err(|error| {
            reply(400, format!("could not read a body of at most {BODY_BYTES_MAX} bytes: {error}"))
        })?;
        let action = endpoint.parse(&body.to_bytes())?;
        Ok(WriteRequest { action, member: self.port.member.clone(), token, caller })
    }
}

/// Returns the API token of a request that does not come from a web page.
///
/// A browser repeats cached basic credentials for any site, but it always marks such a request with
/// one of two headers that a page cannot remove.
fn credentials(
    head: &Parts,
    caller: HttpCaller,
    is_local_address: impl Fn(IpAddr) -> bool,
) -> Result<String, HttpResponse> {
    if ["origin", "sec-fetch-site"].into_iter().any(|name| head.headers.contains_key(name)) {
        return Err(reply(403, "requests from web pages are not accepted: use the web UI"));
    }
    match api_token(&HttpRequest::from_parts(head), caller, is_local_address) {
        Ok(Some(token)) => Ok(token),
        Ok(None) => Err(reply(
            401,
            "no auth header received\nHint: create an API token with `hactl access add NAME --role \
             operator`, and send it over HTTPS with `curl -u NAME:TOKEN`",
        )),
        Err(error) => {
            Err(reply(error.status(), format!("{}\nHint: {}", error.message(), error.hint())))
        }
    }
}

/// Builds a text response. Like Patroni's, it has no final newline, because scripts compare it.
pub fn reply(status: u16, text: impl Into<String>) -> HttpResponse {
    HttpResponse { status, content_type: routes::TEXT_CONTENT_TYPE, body: text.into() }
}

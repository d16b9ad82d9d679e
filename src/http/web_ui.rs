//! The web UI, which shows all clusters live in a browser.
//!
//! This module serves the static files and authorizes reads and actions. The node supplies the data
//! and performs the actions through [`WebUiBackend`]. The UI uses no cookies: the API token is sent
//! with each request, which prevents cross-site request forgery.

mod action;
mod auth;
mod stream;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Request, Response, StatusCode};
use quorate_domain::state::access::Role;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::request::{HttpCaller, HttpRequest};
use crate::routes::{HttpPort, HttpResponse};
use crate::server::{Body, full_response};
pub use action::{ActionKind, UiAction};
use auth::WebUiAuth;

const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
const SCRIPT_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
/// Base path of the web UI.
const BASE_PATH: &str = "/page";
/// Maximum body size of a web UI request for an action such as a switchover, in bytes.
const ACTION_BYTES_MAX: usize = 4096;
/// Maximum number of concurrent event streams to browsers that have the web UI open.
const PAGES_MAX: usize = 128;

/// Static files, as (path, content type, content).
const STATIC_FILES: &[(&str, &str, &str)] = &[
    (BASE_PATH, "text/html; charset=utf-8", include_str!("web_ui/page.html")),
    ("/page/page.css", "text/css; charset=utf-8", include_str!("web_ui/page.css")),
    ("/page/page.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/page.js")),
    ("/page/act.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/act.js")),
    ("/page/dom.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/dom.js")),
    ("/page/draw.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/draw.js")),
    ("/page/failovers.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/failovers.js")),
    ("/page/findings.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/findings.js")),
    ("/page/format.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/format.js")),
    ("/page/graphs.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/graphs.js")),
    ("/page/health.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/health.js")),
    ("/page/members.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/members.js")),
    ("/page/panels.js", SCRIPT_CONTENT_TYPE, include_str!("web_ui/panels.js")),
    ("/page/icon.svg", "image/svg+xml", include_str!("web_ui/icon.svg")),
];

/// The node's services that the web UI depends on.
pub trait WebUiBackend: Send + Sync + 'static {
    /// Subscribes to the state of all clusters, as JSON. The value is empty until the first state
    /// is known. The state is only fetched while there are subscribers.
    fn subscribe(&self) -> watch::Receiver<Arc<str>>;
    /// Returns the hosts of the other nodes, which also serve the web UI.
    fn hosts(&self) -> Vec<String>;
    /// Checks whether viewing the cluster state in the web UI requires an API token.
    fn is_closed(&self) -> bool;
    /// Returns the name and role of an API token's holder.
    ///
    /// # Errors
    /// Returns the reason if the token is not valid.
    fn authenticate(&self, token: &str) -> Result<(String, Role), String>;
    /// Checks whether the address belongs to this machine, so that traffic from it has not crossed
    /// a network.
    fn is_local_address(&self, address: IpAddr) -> bool;
    /// Returns the node's name and software version.
    fn node_info(&self) -> (String, &'static str);
    /// Returns a cluster's graph samples, pools and recent events, as JSON.
    fn cluster_details(&self, cluster: String) -> ActionFuture;
    /// Performs a web UI action, such as a switchover, on behalf of the API token's holder. A dry
    /// run only validates it.
    fn perform_action(&self, action: UiAction, token: String, caller: HttpCaller) -> ActionFuture;
}

/// The future result of a web UI request, such as a switchover.
pub type ActionFuture = Pin<Box<dyn Future<Output = Result<Value, WebUiError>> + Send>>;

/// An error response of the web UI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebUiError {
    /// HTTP status code.
    pub status: u16,
    pub message: String,
    /// Suggested fix for the error, shown to the user. May be empty.
    pub hint: String,
}

impl WebUiError {
    pub(crate) fn new(status: u16, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { status, message: message.into(), hint: hint.into() }
    }
}

/// The web UI of one HTTP port.
pub struct WebUi {
    backend: Arc<dyn WebUiBackend>,
    port: HttpPort,
    stream_permits: Arc<Semaphore>,
}

impl WebUi {
    pub fn new(backend: Arc<dyn WebUiBackend>, port: HttpPort) -> Self {
        Self { backend, port, stream_permits: Arc::new(Semaphore::new(PAGES_MAX)) }
    }

    /// Checks whether a path belongs to the web UI.
    pub(crate) fn handles_path(&self, path: &str) -> bool {
        path.strip_prefix(BASE_PATH).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Replaces the response body with the web UI when a browser requests `/`. The status code is
    /// kept, because a health check may depend on it.
    pub(crate) fn index_for_browser(
        &self,
        request: &HttpRequest,
        response: &HttpResponse,
    ) -> Option<Response<Body>> {
        let wanted = request.method == "GET" && request.path == "/" && accepts_html(request);
        let (_, content_type, content) = STATIC_FILES.first().filter(|_| wanted)?;
        Some(match request.host_or_origin_error(&self.port.host_names) {
            None => self.static_file(response.status, content_type, content),
            Some((_, message)) => {
                full_response(response.status, TEXT_CONTENT_TYPE, Bytes::from(message))
            }
        })
    }

    /// Handles a web UI request.
    pub(crate) async fn handle(
        &self,
        request: Request<Incoming>,
        caller: HttpCaller,
        time_left: std::time::Duration,
    ) -> Response<Body> {
        let (head, body) = request.into_parts();
        let request_info = HttpRequest::from_parts(&head);
        let auth =
            WebUiAuth { request: &request_info, backend: &*self.backend, port: &self.port, caller };
        let cors_origin = auth.peer_origin();
        let response = match (request_info.method, request_info.normalized_path()) {
            ("OPTIONS", _) => auth.preflight().map(|()| json_response(204, &Value::Null)),
            ("GET" | "HEAD", "/page/stream") => auth.authorize_read().and_then(|principal| {
                let mut response = self.event_stream(principal.as_ref(), caller, time_left)?;
                response.extensions_mut().insert(auth.stream_permission(self.backend.clone())?);
                Ok(response)
            }),
            ("GET" | "HEAD", "/page/details") => match auth.authorize_read() {
                Ok(_) => self.cluster_details(request_info.parameter("cluster")).await,
                Err(error) => Err(error),
            },
            ("GET" | "HEAD", "/page/who") => auth.authenticate().map(|(name, role)| {
                json_response(200, &json!({ "name": name, "role": role.as_str() }))
            }),
            ("POST", "/page/act") => match auth.authorize_action() {
                Ok(token) => self.handle_action(body, token, caller).await,
                Err(error) => Err(error),
            },
            ("GET" | "HEAD", path) => {
                let file = STATIC_FILES.iter().find(|(name, ..)| *name == path);
                let file = file
                    .map(|(_, content_type, content)| self.static_file(200, content_type, content));
                let missing = || {
                    WebUiError::new(
                        404,
                        format!("path {path} not found"),
                        format!("the web UI is at {BASE_PATH}"),
                    )
                };
                auth.check_host_and_origin().and_then(|()| file.ok_or_else(missing))
            }
            (method, path) => {
                let message = format!("method {method} is not allowed for {path}");
                Err(WebUiError::new(
                    405,
                    message,
                    "use GET to read, and POST /page/act for actions",
                ))
            }
        };
        let mut response = response.unwrap_or_else(|error| {
            if accepts_html(&request_info) {
                let text = [error.message, error.hint].join("\n");
                return full_response(error.status, TEXT_CONTENT_TYPE, Bytes::from(text));
            }
            // The sign-in form needs to know whether a token may be sent over this connection.
            let private = auth::is_private(&*self.backend, caller);
            let error_body =
                json!({ "error": error.message, "todo": error.hint, "private": private });
            json_response(error.status, &error_body)
        });
        if let Some(origin) = cors_origin {
            set_header(&mut response, "access-control-allow-origin", &origin);
            set_header(&mut response, "access-control-allow-headers", "authorization");
            set_header(&mut response, "access-control-max-age", "600");
        }
        set_header(&mut response, "vary", "origin");
        response
    }

    fn event_stream(
        &self,
        principal: Option<&(String, Role)>,
        caller: HttpCaller,
        time_left: std::time::Duration,
    ) -> Result<Response<Body>, WebUiError> {
        let permit = self.stream_permits.clone().try_acquire_owned().map_err(|_| {
            let message =
                format!("too many web UI sessions on this node (the limit is {PAGES_MAX})");
            WebUiError::new(503, message, "open the web UI of another node")
        })?;
        let (node, version) = self.backend.node_info();
        let hello = json!({
            "node": node,
            "version": version,
            "port": self.port.number,
            "private": auth::is_private(&*self.backend, caller),
            "name": principal.map(|(name, _)| name),
            "role": principal.map(|(_, role)| role.as_str()),
        });
        let body = stream::body(&hello, self.backend.subscribe(), time_left, permit);
        let mut response = Response::new(body);
        set_header(&mut response, "content-type", "text/event-stream");
        set_header(&mut response, "cache-control", "no-store");
        // Close the connection, so that the next stream gets a new one with a full lifetime.
        set_header(&mut response, "connection", "close");
        Ok(response)
    }

    async fn cluster_details(&self, cluster: Option<String>) -> Result<Response<Body>, WebUiError> {
        let missing =
            || WebUiError::new(400, "no cluster specified", "add ?cluster=NAME to the URL");
        Ok(json_response(200, &self.backend.cluster_details(cluster.ok_or_else(missing)?).await?))
    }

    async fn handle_action(
        &self,
        body: Incoming,
        token: String,
        caller: HttpCaller,
    ) -> Result<Response<Body>, WebUiError> {
        let body = Limited::new(body, ACTION_BYTES_MAX).collect().await.map_err(|_| {
            let message =
                format!("request body is incomplete or larger than {ACTION_BYTES_MAX} bytes");
            WebUiError::new(413, message, "")
        })?;
        let action = UiAction::parse(&body.to_bytes())?;
        Ok(json_response(200, &self.backend.perform_action(action, token, caller).await?))
    }

    /// Serves a static file with security headers.
    fn static_file(
        &self,
        status: u16,
        content_type: &str,
        content: &'static str,
    ) -> Response<Body> {
        let mut response =
            full_response(status, content_type, Bytes::from_static(content.as_bytes()));
        set_header(&mut response, "content-security-policy", &self.content_security_policy());
        set_header(&mut response, "cache-control", "no-store");
        set_header(&mut response, "referrer-policy", "no-referrer");
        set_header(&mut response, "x-content-type-options", "nosniff");
        response
    }

    /// Builds the web UI's Content-Security-Policy. The only external requests it allows fetch the
    /// cluster state from other nodes.
    fn content_security_policy(&self) -> String {
        let number = self.port.number;
        let hosts = self.backend.hosts();
        let others: String =
            hosts.iter().map(|h| format!(" http://{h}:{number} https://{h}:{number}")).collect();
        format!(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
             'self'{others}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'"
        )
    }
}

/// Checks whether a browser will display the response directly. The UI's own requests get JSON and
/// render it themselves.
fn accepts_html(request: &HttpRequest) -> bool {
    request.accept.is_some_and(|kinds| kinds.contains("text/html"))
}

fn json_response(status: u16, value: &Value) -> Response<Body> {
    let text = if value.is_null() { String::new() } else { value.to_string() };
    let mut response = full_response(status, "application/json", Bytes::from(text));
    if status == StatusCode::UNAUTHORIZED {
        set_header(&mut response, "www-authenticate", "Bearer");
    }
    set_header(&mut response, "cache-control", "no-store");
    response
}

/// Sets a header, skipping a value that is not valid in a header.
fn set_header(response: &mut Response<Body>, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(HeaderName::from_static(name), value);
    }
}

#[cfg(test)]
mod tests;

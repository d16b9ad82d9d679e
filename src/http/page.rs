//! The web UI, which shows all clusters live in a browser.
//!
//! This module serves the static files and authorizes reads and actions. The node supplies the data
//! and performs the actions through [`Desk`]. The UI uses no cookies: the API token is sent with
//! each request, which prevents cross-site request forgery.

mod act;
mod door;
mod stream;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Request, Response, StatusCode};
use quorate_domain::access::Role;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::answer::{Answer, Port};
use crate::request::{Asked, Caller};
use crate::server::{Body, full};
pub use act::{Act, Deed};
use door::Door;

const TEXT: &str = "text/plain; charset=utf-8";
/// Base path of the web UI.
const HOME: &str = "/page";
/// Maximum size of an action request's body, in bytes.
const ACT_BYTES_MAX: usize = 4096;
/// Maximum number of concurrent event streams.
const PAGES_MAX: usize = 128;

/// Static files, as (path, content type, content).
const FILES: &[(&str, &str, &str)] = &[
    (HOME, "text/html; charset=utf-8", include_str!("page/page.html")),
    ("/page/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/page/page.js", "text/javascript; charset=utf-8", include_str!("page/page.js")),
    ("/page/draw.js", "text/javascript; charset=utf-8", include_str!("page/draw.js")),
    ("/page/act.js", "text/javascript; charset=utf-8", include_str!("page/act.js")),
    ("/page/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

/// The node's services that the web UI depends on.
pub trait Desk: Send + Sync + 'static {
    /// Subscribes to the state of all clusters, as JSON. The value is empty until the first state
    /// is known. The state is only fetched while there are subscribers.
    fn follow(&self) -> watch::Receiver<Arc<str>>;
    /// Returns the hosts of the other nodes, which also serve the web UI.
    fn hosts(&self) -> Vec<String>;
    /// Checks whether reading requires an API token.
    fn is_closed(&self) -> bool;
    /// Returns the name and role of an API token's holder.
    ///
    /// # Errors
    /// Returns the reason if the token is not valid.
    fn holder(&self, key: &str) -> Result<(String, Role), String>;
    /// Checks whether the address belongs to this machine, so that traffic from it has not crossed
    /// a network.
    fn is_here(&self, address: IpAddr) -> bool;
    /// Returns the node's name and software version.
    fn who(&self) -> (String, &'static str);
    /// Performs an action on behalf of the token's holder, or only validates it in a dry run.
    fn act(&self, act: Act, key: String, caller: Caller) -> Acting;
}

/// The future result of an action.
pub type Acting = Pin<Box<dyn Future<Output = Result<Value, Refusal>> + Send>>;

/// An error response of the web UI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// HTTP status code.
    pub status: u16,
    pub why: String,
    /// Suggested fix. May be empty.
    pub todo: String,
}

impl Refusal {
    pub(crate) fn new(status: u16, why: impl Into<String>, todo: impl Into<String>) -> Self {
        Self { status, why: why.into(), todo: todo.into() }
    }
}

/// The web UI of one HTTP port.
pub struct Page {
    desk: Arc<dyn Desk>,
    port: Port,
    places: Arc<Semaphore>,
}

impl Page {
    pub fn new(desk: Arc<dyn Desk>, port: Port) -> Self {
        Self { desk, port, places: Arc::new(Semaphore::new(PAGES_MAX)) }
    }

    /// Checks whether a path belongs to the web UI.
    pub(crate) fn has(&self, path: &str) -> bool {
        path.strip_prefix(HOME).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Replaces the response body with the web UI when a browser requests `/`. The status code is
    /// kept, because a health check may depend on it.
    pub(crate) fn instead(&self, asked: &Asked, answer: &Answer) -> Option<Response<Body>> {
        let wanted = asked.method == "GET" && asked.path == "/" && is_read_by_a_person(asked);
        let (_, kind, content) = FILES.first().filter(|_| wanted)?;
        Some(match asked.foreign(&self.port.names) {
            None => self.file(answer.status, kind, content),
            Some((_, why)) => full(answer.status, TEXT, Bytes::from(why)),
        })
    }

    /// Handles a web UI request.
    pub(crate) async fn answer(
        &self,
        request: Request<Incoming>,
        caller: Caller,
        left: std::time::Duration,
    ) -> Response<Body> {
        let (head, body) = request.into_parts();
        let asked = Asked::of(&head);
        let door = Door { asked: &asked, desk: &*self.desk, port: &self.port, caller };
        let allowed = door.origin();
        let answer = match (asked.method, asked.bare_path()) {
            ("OPTIONS", _) => door.preflight().map(|()| reply(204, &Value::Null)),
            ("GET" | "HEAD", "/page/stream") => {
                door.reads().and_then(|who| self.stream(who.as_ref(), caller, left))
            }
            ("GET" | "HEAD", "/page/who") => door
                .holds()
                .map(|(name, role)| reply(200, &json!({ "name": name, "role": role.as_str() }))),
            ("POST", "/page/act") => match door.acts() {
                Ok(key) => self.act(body, key, caller).await,
                Err(refusal) => Err(refusal),
            },
            ("GET" | "HEAD", path) => {
                let file = FILES.iter().find(|(name, ..)| *name == path);
                let file = file.map(|(_, kind, content)| self.file(200, kind, content));
                let missing = || {
                    Refusal::new(
                        404,
                        format!("there is no {path}"),
                        format!("the page is at {HOME}"),
                    )
                };
                door.known().and_then(|()| file.ok_or_else(missing))
            }
            (method, path) => {
                let why = format!("{path} does not take {method}");
                Err(Refusal::new(405, why, "the page is to be read, and acts by POST /page/act"))
            }
        };
        let mut answer = answer.unwrap_or_else(|refusal| {
            if is_read_by_a_person(&asked) {
                let text = [refusal.why, refusal.todo].join("\n");
                return full(refusal.status, TEXT, Bytes::from(text));
            }
            // The sign-in form needs to know whether a token may be sent over this connection.
            let private = door::is_private(&*self.desk, caller);
            let told = json!({ "error": refusal.why, "todo": refusal.todo, "private": private });
            reply(refusal.status, &told)
        });
        if let Some(origin) = allowed {
            put(&mut answer, "access-control-allow-origin", &origin);
            put(&mut answer, "access-control-allow-headers", "authorization");
            put(&mut answer, "access-control-max-age", "600");
        }
        put(&mut answer, "vary", "origin");
        answer
    }

    fn stream(
        &self,
        who: Option<&(String, Role)>,
        caller: Caller,
        left: std::time::Duration,
    ) -> Result<Response<Body>, Refusal> {
        let place = self.places.clone().try_acquire_owned().map_err(|_| {
            let why = format!("this node shows {PAGES_MAX} pages already");
            Refusal::new(503, why, "open the page of another node")
        })?;
        let (node, version) = self.desk.who();
        let hello = json!({
            "node": node,
            "version": version,
            "port": self.port.number,
            "private": door::is_private(&*self.desk, caller),
            "name": who.map(|(name, _)| name),
            "role": who.map(|(_, role)| role.as_str()),
        });
        let body = stream::body(&hello, self.desk.follow(), left, place);
        let mut answer = Response::new(body);
        put(&mut answer, "content-type", "text/event-stream");
        put(&mut answer, "cache-control", "no-store");
        // Close the connection, so that the next stream gets a new one with a full lifetime.
        put(&mut answer, "connection", "close");
        Ok(answer)
    }

    async fn act(
        &self,
        body: Incoming,
        key: String,
        caller: Caller,
    ) -> Result<Response<Body>, Refusal> {
        let body = Limited::new(body, ACT_BYTES_MAX).collect().await.map_err(|_| {
            let why = format!("the request is longer than {ACT_BYTES_MAX} bytes, or was cut off");
            Refusal::new(413, why, "")
        })?;
        let act = Act::read(&body.to_bytes())?;
        Ok(reply(200, &self.desk.act(act, key, caller).await?))
    }

    /// Serves a static file with security headers.
    fn file(&self, status: u16, kind: &str, content: &'static str) -> Response<Body> {
        let mut answer = full(status, kind, Bytes::from_static(content.as_bytes()));
        put(&mut answer, "content-security-policy", &self.policy());
        put(&mut answer, "cache-control", "no-store");
        put(&mut answer, "referrer-policy", "no-referrer");
        put(&mut answer, "x-content-type-options", "nosniff");
        answer
    }

    /// Builds the Content-Security-Policy. The only external requests it allows are for the state
    /// from other nodes.
    fn policy(&self) -> String {
        let number = self.port.number;
        let hosts = self.desk.hosts();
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
fn is_read_by_a_person(asked: &Asked) -> bool {
    asked.accept.is_some_and(|kinds| kinds.contains("text/html"))
}

fn reply(status: u16, value: &Value) -> Response<Body> {
    let text = if value.is_null() { String::new() } else { value.to_string() };
    let mut answer = full(status, "application/json", Bytes::from(text));
    if status == StatusCode::UNAUTHORIZED {
        put(&mut answer, "www-authenticate", "Bearer");
    }
    put(&mut answer, "cache-control", "no-store");
    answer
}

/// Sets a header, skipping a value that is not valid in a header.
fn put(answer: &mut Response<Body>, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        answer.headers_mut().insert(HeaderName::from_static(name), value);
    }
}

#[cfg(test)]
mod tests;

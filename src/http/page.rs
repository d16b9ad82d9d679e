//! The page that shows all clusters in a browser, live.
//!
//! Owns its files, who may read it, and who may act by it. What it shows and does comes from the node by
//! [`Desk`]. A browser keeps no cookie of this: a key is shown with each request, so that no other site can
//! act by a browser that has one.
//!
//! ```text
//!   door    who may read, and who may act
//!   act     what a person wants to be done, as the page says it
//!   stream  the state as it changes
//! ```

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
/// Where the page is.
const HOME: &str = "/page";
/// Longest request to act, in bytes.
const ACT_BYTES_MAX: usize = 4096;
/// Most pages that are shown at a time.
const PAGES_MAX: usize = 128;

/// The files of the page: path, kind, content.
const FILES: &[(&str, &str, &str)] = &[
    (HOME, "text/html; charset=utf-8", include_str!("page/page.html")),
    ("/page/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/page/page.js", "text/javascript; charset=utf-8", include_str!("page/page.js")),
    ("/page/draw.js", "text/javascript; charset=utf-8", include_str!("page/draw.js")),
    ("/page/act.js", "text/javascript; charset=utf-8", include_str!("page/act.js")),
    ("/page/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

/// What the page needs of its node.
pub trait Desk: Send + Sync + 'static {
    /// Follows the state of all clusters, as JSON. Empty before the first is known. Nothing is asked for
    /// while nobody follows.
    fn follow(&self) -> watch::Receiver<Arc<str>>;
    /// Where the page is as well: the hosts of the other nodes.
    fn hosts(&self) -> Vec<String>;
    /// Whether only holders of keys may read.
    fn is_closed(&self) -> bool;
    /// Whose a key is, and what it opens; or why it opens nothing.
    ///
    /// # Errors
    /// It opens nothing.
    fn holder(&self, key: &str) -> Result<(String, Role), String>;
    /// Whether this is an address of this machine: what comes from there was on no network.
    fn is_here(&self, address: IpAddr) -> bool;
    /// The name of the node, and the version of its program.
    fn who(&self) -> (String, &'static str);
    /// Does what the holder of a key wants, or only checks it.
    fn act(&self, act: Act, key: String, caller: Caller) -> Acting;
}

/// What becomes of an act.
pub type Acting = Pin<Box<dyn Future<Output = Result<Value, Refusal>> + Send>>;

/// Why something is not done, or not told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The status code.
    pub status: u16,
    /// Why.
    pub why: String,
    /// What to do about it; may be empty.
    pub todo: String,
}

impl Refusal {
    pub(crate) fn new(status: u16, why: impl Into<String>, todo: impl Into<String>) -> Self {
        Self { status, why: why.into(), todo: todo.into() }
    }
}

/// The page of one port.
pub struct Page {
    desk: Arc<dyn Desk>,
    port: Port,
    places: Arc<Semaphore>,
}

impl Page {
    /// The page that `port` shows.
    pub fn new(desk: Arc<dyn Desk>, port: Port) -> Self {
        Self { desk, port, places: Arc::new(Semaphore::new(PAGES_MAX)) }
    }

    /// Whether a path is one of the page.
    pub(crate) fn has(&self, path: &str) -> bool {
        path.strip_prefix(HOME).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// The page instead of the body of an answer, where a browser asks for the node as such. The status code
    /// stays: somebody may go by it.
    pub(crate) fn instead(&self, asked: &Asked, answer: &Answer) -> Option<Response<Body>> {
        let wanted = asked.method == "GET" && asked.path == "/" && is_read_by_a_person(asked);
        let (_, kind, content) = FILES.first().filter(|_| wanted)?;
        Some(match asked.foreign(&self.port.names) {
            None => self.file(answer.status, kind, content),
            Some((_, why)) => full(answer.status, TEXT, Bytes::from(why)),
        })
    }

    /// Answers a request of the page.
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
            // Whoever has to sign in has to know whether he can do so here.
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
        // The next stream begins with a connection of its own, and its whole time.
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

    /// A file, with what a browser is to permit it.
    fn file(&self, status: u16, kind: &str, content: &'static str) -> Response<Body> {
        let mut answer = full(status, kind, Bytes::from_static(content.as_bytes()));
        put(&mut answer, "content-security-policy", &self.policy());
        put(&mut answer, "cache-control", "no-store");
        put(&mut answer, "referrer-policy", "no-referrer");
        put(&mut answer, "x-content-type-options", "nosniff");
        answer
    }

    /// Nothing from elsewhere, but the state from other nodes.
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

/// Whether a browser shows the answer as such. What the page itself asks for it shows in its own way.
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

/// Sets a header. What cannot be one is left out.
fn put(answer: &mut Response<Body>, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        answer.headers_mut().insert(HeaderName::from_static(name), value);
    }
}

#[cfg(test)]
mod tests;

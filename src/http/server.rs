//! The HTTP connection loop, with connection limits and timeouts.
//!
//! Health checks arrive every second from many sources and finish immediately. Long-lived
//! connections are closed, so that idle clients cannot lock out a load balancer.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_types::lock::MutexExt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::debug;

use crate::patroni_write::{self, WriteApi};
use crate::request::{HttpCaller, HttpRequest};
use crate::routes::HttpResponse;
use crate::web_ui::WebUi;

/// Maximum number of concurrent connections. Further ones are closed immediately.
const CONNECTIONS_MAX: usize = 512;
/// Maximum number of connections from one address, so that one client cannot use up all of them.
const CONNECTIONS_PER_ADDRESS_MAX: usize = 64;
/// Timeout for reading the request headers. It also limits how long a connection may be idle.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request headers, in bytes.
const HEADER_BYTES_MAX: usize = 16 * 1024;
/// Maximum lifetime of an HTTP connection. Its last response then gets `SHUTDOWN_GRACE` to finish.
const CONNECTION_TTL: Duration = Duration::from_secs(120);
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
const PERMISSION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A response body, which may be streamed.
pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Attached to a streamed response. Its connection is closed once the function returns false.
#[derive(Clone)]
pub(crate) struct StreamPermission(pub(crate) Arc<dyn Fn() -> bool + Send + Sync>);

/// Completes when the connection has a stream whose permission is lost.
async fn revocation(mut streams: watch::Receiver<Option<StreamPermission>>) {
    if streams.changed().await.is_err() {
        return std::future::pending().await;
    }
    while streams.borrow().as_ref().is_some_and(|permission| permission.0()) {
        tokio::time::sleep(PERMISSION_CHECK_INTERVAL).await;
    }
}

/// Serves HTTP on these connections until `shutdown` completes, including the web UI and
/// Patroni's write endpoints if they are given.
pub async fn serve<S>(
    connections: impl Stream<Item = io::Result<(HttpCaller, S)>>,
    handler: impl Fn(&HttpRequest) -> HttpResponse + Send + Sync + 'static,
    web_ui: Option<WebUi>,
    writes: Option<WriteApi>,
    shutdown: impl Future<Output = ()>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let limiter = Arc::new(ConnectionLimiter::default());
    let handlers = Arc::new(Handlers { handler, web_ui, writes });
    let (mut connections, mut shutdown) = (pin!(connections), pin!(shutdown));
    loop {
        let connection = tokio::select! {
            () = &mut shutdown => return,
            connection = connections.next() => connection,
        };
        let Some(connection) = connection else { return };
        let Ok((caller, connection)) = connection else { continue };
        let Some(permit) = limiter.try_acquire(caller.address.map(|address| address.ip())) else {
            debug!("HTTP connection rejected: too many connections");
            continue;
        };
        let handlers = handlers.clone();
        tokio::spawn(async move {
            let (streams, opened) = watch::channel(None);
            tokio::select! {
                () = serve_connection(connection, caller, handlers, streams) => {}
                () = revocation(opened) => {}
            }
            drop(permit);
        });
    }
}

/// Counts open connections by client address.
#[derive(Default)]
struct ConnectionLimiter(Mutex<BTreeMap<Option<IpAddr>, usize>>);

/// Counts one open HTTP connection toward the connection limits until dropped.
struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    from: Option<IpAddr>,
}

impl ConnectionLimiter {
    fn counts(&self) -> MutexGuard<'_, BTreeMap<Option<IpAddr>, usize>> {
        self.0.lock_unpoisoned()
    }

    fn try_acquire(self: &Arc<Self>, from: Option<IpAddr>) -> Option<ConnectionPermit> {
        let mut counts = self.counts();
        let count = counts.get(&from).copied().unwrap_or_default();
        if counts.values().sum::<usize>() >= CONNECTIONS_MAX || count >= CONNECTIONS_PER_ADDRESS_MAX
        {
            return None;
        }
        counts.insert(from, count + 1);
        Some(ConnectionPermit { limiter: self.clone(), from })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts();
        match counts.get_mut(&self.from) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.remove(&self.from),
        }
    }
}

/// The request handler, and the optional web UI and write endpoints.
struct Handlers<A> {
    handler: A,
    web_ui: Option<WebUi>,
    writes: Option<WriteApi>,
}

async fn serve_connection<S, A>(
    stream: S,
    caller: HttpCaller,
    handlers: Arc<Handlers<A>>,
    streams: watch::Sender<Option<StreamPermission>>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    A: Fn(&HttpRequest) -> HttpResponse + Send + Sync + 'static,
{
    let deadline = Instant::now() + CONNECTION_TTL;
    let is_writing = Arc::new(AtomicBool::new(false));
    let writing = is_writing.clone();
    let service = service_fn(move |request| {
        let (handlers, time_left) = (handlers.clone(), deadline - Instant::now());
        let (writing, streams) = (writing.clone(), streams.clone());
        async move {
            let mut response = handlers.respond(request, caller, time_left, &writing).await;
            if let Some(permission) = response.extensions_mut().remove::<StreamPermission>() {
                streams.send_replace(Some(permission));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        // Many load balancers half-close the connection after sending a health check.
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let result = match tokio::time::timeout(CONNECTION_TTL, connection.as_mut()).await {
        Ok(result) => result,
        Err(_) => {
            connection.as_mut().graceful_shutdown();
            // The response to a restart waits for it, which can take minutes.
            let grace = match is_writing.load(Ordering::Relaxed) {
                true => patroni_write::WAIT_MAX + SHUTDOWN_GRACE,
                false => SHUTDOWN_GRACE,
            };
            tokio::time::timeout(grace, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = result {
        // Load balancers often end a health check with a TCP reset.
        debug!(%error, "HTTP connection closed with an error");
    }
}

impl<A: Fn(&HttpRequest) -> HttpResponse> Handlers<A> {
    async fn respond(
        &self,
        request: Request<Incoming>,
        caller: HttpCaller,
        time_left: Duration,
        is_writing: &AtomicBool,
    ) -> Response<Body> {
        if let Some(web_ui) =
            self.web_ui.as_ref().filter(|web_ui| web_ui.handles_path(request.uri().path()))
        {
            return web_ui.handle(request, caller, time_left).await;
        }
        let (head, body) = request.into_parts();
        let mut request_info = HttpRequest::from_parts(&head);
        if let Some(writes) = &self.writes {
            if let Some(endpoint) = WriteApi::endpoint(&request_info, &body) {
                is_writing.store(true, Ordering::Relaxed);
                let response = writes.handle(endpoint, (&head, body), caller).await;
                is_writing.store(false, Ordering::Relaxed);
                return response;
            }
            request_info.role = writes.token_role(&request_info, caller);
        }
        let response = (self.handler)(&request_info);
        if let Some(web_ui) = self
            .web_ui
            .as_ref()
            .and_then(|web_ui| web_ui.index_for_browser(&request_info, &response))
        {
            return web_ui;
        }
        // An OPTIONS response has no body.
        let body = if request_info.method == "OPTIONS" {
            Bytes::new()
        } else {
            Bytes::from(response.body)
        };
        full_response(response.status, response.content_type, body)
    }
}

/// Builds a response with a complete, non-streamed body.
pub(crate) fn full_response(status: u16, content_type: &str, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Full::new(body).boxed_unsync());
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if let Ok(content_type) = HeaderValue::from_str(content_type) {
        response.headers_mut().insert(CONTENT_TYPE, content_type);
    }
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    /// Sends raw bytes and returns everything the server writes until it closes the connection.
    async fn exchange(bytes: &str) -> String {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let answer = |request_info: &HttpRequest| HttpResponse {
            status: if request_info.path == "/primary" { 200 } else { 503 },
            content_type: "text/plain",
            body: format!("{}?{}", request_info.path, request_info.query),
        };
        let one = futures_util::stream::iter([Ok::<(HttpCaller, DuplexStream), io::Error>((
            HttpCaller::default(),
            server,
        ))]);
        serve(one, answer, None, None, std::future::pending()).await;
        client.write_all(bytes.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut out = String::new();
        client.read_to_string(&mut out).await.unwrap();
        out
    }

    #[tokio::test]
    async fn load_balancer_health_checks_are_supported() {
        let bare = exchange("OPTIONS /primary HTTP/1.0\r\n\r\n").await;
        assert!(bare.starts_with("HTTP/1.0 200 OK\r\n") && bare.ends_with("\r\n\r\n"), "{bare}");
        let head = exchange("HEAD /replica?lag=1 HTTP/1.1\r\nHost: x\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 503 ") && head.ends_with("\r\n\r\n"), "{head}");
        let get =
            exchange("GET /replica?lag=1 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
        assert!(get.ends_with("\r\n\r\n/replica?lag=1"), "{get}");
    }

    #[tokio::test]
    async fn one_address_cannot_exhaust_connections() {
        let answer = |_: &HttpRequest| HttpResponse {
            status: 200,
            content_type: "text/plain",
            body: "here".to_owned(),
        };
        let from = |last: u8| HttpCaller {
            address: Some(([10, 0, 0, last], 5000).into()),
            ..HttpCaller::default()
        };
        let connections = (0..=CONNECTIONS_MAX).map(|n| {
            let (client, server) = tokio::io::duplex(1024);
            (client, Ok::<_, io::Error>((from(u8::from(n == CONNECTIONS_MAX)), server)))
        });
        let (mut clients, connections): (Vec<_>, Vec<_>) = connections.unzip();
        serve(futures_util::stream::iter(connections), answer, None, None, std::future::pending())
            .await;
        let mut last = clients.pop().unwrap();
        last.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let mut out = String::new();
        last.read_to_string(&mut out).await.unwrap();
        assert!(out.ends_with("here"), "{out}");
        // A connection over the limit is closed.
        assert_eq!(clients.pop().unwrap().read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn malformed_request_is_rejected() {
        assert!(exchange("nonsense\r\n\r\n").await.starts_with("HTTP/1.1 4"));
        let long = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(HEADER_BYTES_MAX));
        assert!(exchange(&long).await.starts_with("HTTP/1.1 4"));
    }
}

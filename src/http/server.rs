//! The HTTP connection loop, with connection limits and timeouts.
//!
//! Health checks arrive every second from many sources and finish immediately. Long-lived
//! connections are closed, so that idle clients cannot lock out a load balancer.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tracing::debug;

use crate::answer::Answer;
use crate::page::Page;
use crate::request::{Asked, Caller};

/// Maximum number of concurrent connections. Further ones are closed immediately.
const CONNECTIONS_MAX: usize = 512;
/// Maximum number of connections from one address, so that one client cannot use up all of them.
const ADDRESS_MAX: usize = 64;
/// Timeout for reading the request headers. It also limits how long a connection may be idle.
const HEAD: Duration = Duration::from_secs(10);
/// Maximum size of the request headers, in bytes.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Maximum lifetime of a connection. Its last response then gets `FAREWELL` to finish.
const LIFE: Duration = Duration::from_secs(120);
const FAREWELL: Duration = Duration::from_secs(5);

/// A response body, which may be streamed.
pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Serves HTTP on these connections until `over` completes, including the web UI if one is given.
pub async fn serve<S>(
    connections: impl Stream<Item = io::Result<(Caller, S)>>,
    answer: impl Fn(&Asked) -> Answer + Send + Sync + 'static,
    page: Option<Page>,
    over: impl Future<Output = ()>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let room = Arc::new(Room::default());
    let site = Arc::new(Site { answer, page });
    let (mut connections, mut over) = (pin!(connections), pin!(over));
    loop {
        let connection = tokio::select! {
            () = &mut over => return,
            connection = connections.next() => connection,
        };
        let Some(connection) = connection else { return };
        let Ok((caller, connection)) = connection else { continue };
        let Some(place) = room.take(caller.address.map(|address| address.ip())) else {
            debug!("a connection of HTTP is closed at once: there are too many");
            continue;
        };
        let site = site.clone();
        tokio::spawn(async move {
            talk(connection, caller, site).await;
            drop(place);
        });
    }
}

/// Counts open connections by client address.
#[derive(Default)]
struct Room(Mutex<BTreeMap<Option<IpAddr>, usize>>);

/// Counts one connection until dropped.
struct Place {
    room: Arc<Room>,
    from: Option<IpAddr>,
}

impl Room {
    fn taken(&self) -> MutexGuard<'_, BTreeMap<Option<IpAddr>, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(self: &Arc<Self>, from: Option<IpAddr>) -> Option<Place> {
        let mut taken = self.taken();
        let own = taken.get(&from).copied().unwrap_or_default();
        if taken.values().sum::<usize>() >= CONNECTIONS_MAX || own >= ADDRESS_MAX {
            return None;
        }
        taken.insert(from, own + 1);
        Some(Place { room: self.clone(), from })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.room.taken();
        match taken.get_mut(&self.from) {
            Some(own) if *own > 1 => *own -= 1,
            _ => _ = taken.remove(&self.from),
        }
    }
}

/// The request handler and the optional web UI.
struct Site<A> {
    answer: A,
    page: Option<Page>,
}

async fn talk<S, A>(stream: S, caller: Caller, site: Arc<Site<A>>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    A: Fn(&Asked) -> Answer + Send + Sync + 'static,
{
    let until = Instant::now() + LIFE;
    let service = service_fn(move |request| {
        let (site, left) = (site.clone(), until - Instant::now());
        async move { Ok::<_, Infallible>(site.respond(request, caller, left).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD)
        .max_buf_size(HEAD_BYTES_MAX)
        // Many load balancers half-close the connection after sending a health check.
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let ended = match tokio::time::timeout(LIFE, connection.as_mut()).await {
        Ok(ended) => ended,
        Err(_) => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(FAREWELL, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        // Load balancers often end a health check with a TCP reset.
        debug!(%error, "a connection of HTTP has ended");
    }
}

impl<A: Fn(&Asked) -> Answer> Site<A> {
    async fn respond(
        &self,
        request: Request<Incoming>,
        caller: Caller,
        left: Duration,
    ) -> Response<Body> {
        if let Some(page) = self.page.as_ref().filter(|page| page.has(request.uri().path())) {
            return page.answer(request, caller, left).await;
        }
        let (head, _) = request.into_parts();
        let asked = Asked::of(&head);
        let answer = (self.answer)(&asked);
        if let Some(page) = self.page.as_ref().and_then(|page| page.instead(&asked, &answer)) {
            return page;
        }
        // An OPTIONS response has no body.
        let body = if asked.method == "OPTIONS" { Bytes::new() } else { Bytes::from(answer.body) };
        full(answer.status, answer.kind, body)
    }
}

/// Builds a response with a complete, non-streamed body.
pub(crate) fn full(status: u16, kind: &str, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Full::new(body).boxed_unsync());
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if let Ok(kind) = HeaderValue::from_str(kind) {
        response.headers_mut().insert(CONTENT_TYPE, kind);
    }
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    /// Sends raw bytes and returns everything the server writes until it closes the connection.
    async fn said(bytes: &str) -> String {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let answer = |asked: &Asked| Answer {
            status: if asked.path == "/primary" { 200 } else { 503 },
            kind: "text/plain",
            body: format!("{}?{}", asked.path, asked.query),
        };
        let one = futures_util::stream::iter([Ok::<(Caller, DuplexStream), io::Error>((
            Caller::default(),
            server,
        ))]);
        serve(one, answer, None, std::future::pending()).await;
        client.write_all(bytes.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut out = String::new();
        client.read_to_string(&mut out).await.unwrap();
        out
    }

    #[tokio::test]
    async fn checks_of_load_balancers_are_understood() {
        let bare = said("OPTIONS /primary HTTP/1.0\r\n\r\n").await;
        assert!(bare.starts_with("HTTP/1.0 200 OK\r\n") && bare.ends_with("\r\n\r\n"), "{bare}");
        let head = said("HEAD /replica?lag=1 HTTP/1.1\r\nHost: x\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 503 ") && head.ends_with("\r\n\r\n"), "{head}");
        let get = said("GET /replica?lag=1 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
        assert!(get.ends_with("\r\n\r\n/replica?lag=1"), "{get}");
    }

    #[tokio::test]
    async fn one_address_does_not_keep_others_out() {
        let answer =
            |_: &Asked| Answer { status: 200, kind: "text/plain", body: "here".to_owned() };
        let from = |last: u8| Caller {
            address: Some(([10, 0, 0, last], 5000).into()),
            ..Caller::default()
        };
        let connections = (0..=CONNECTIONS_MAX).map(|n| {
            let (client, server) = tokio::io::duplex(1024);
            (client, Ok::<_, io::Error>((from(u8::from(n == CONNECTIONS_MAX)), server)))
        });
        let (mut clients, connections): (Vec<_>, Vec<_>) = connections.unzip();
        serve(futures_util::stream::iter(connections), answer, None, std::future::pending()).await;
        let mut last = clients.pop().unwrap();
        last.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let mut out = String::new();
        last.read_to_string(&mut out).await.unwrap();
        assert!(out.ends_with("here"), "{out}");
        // A connection over the limit is closed.
        assert_eq!(clients.pop().unwrap().read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn what_is_no_request_is_refused() {
        assert!(said("nonsense\r\n\r\n").await.starts_with("HTTP/1.1 4"));
        let long = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(HEAD_BYTES_MAX));
        assert!(said(&long).await.starts_with("HTTP/1.1 4"));
    }
}

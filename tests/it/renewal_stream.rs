//! Tests the stream that carries an agent's lease renewals, and the fallback to unary calls.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::pending;
use futures_util::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use quorate_agent_rpc::{Method, Transport as _, TransportError};
use quorate_net::{DialOptions, NodeIdentity, OpenCall};
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_pb::internal::v1 as pb;
use tokio::sync::Notify;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A request that is answered only once [`Echo::release`] is notified.
const SLOW: &[u8] = b"slow";

/// A controller that answers each request with its body.
#[derive(Clone)]
struct Echo {
    identity: NodeIdentity,
    /// Number of requests after which it closes a stream.
    stream_length: usize,
    streams: Arc<AtomicUsize>,
    calls: Arc<AtomicUsize>,
    has_slow_request: Arc<Notify>,
    release: Arc<Notify>,
}

#[tonic::async_trait]
impl pb::renewals_server::Renewals for Echo {
    type ExchangeStream = BoxStream<'static, Result<pb::AgentReply, Status>>;

    async fn exchange(
        &self,
        request: Request<Streaming<pb::RenewalRequest>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        self.streams.fetch_add(1, Ordering::SeqCst);
        let (echo, call) = (self.clone(), OpenCall::internal(self.identity.clone(), &request));
        let replies = request.into_inner().take(self.stream_length).and_then(move |request| {
            let (echo, authorized) = (echo.clone(), call.authorize());
            async move {
                if request.body == SLOW {
                    echo.has_slow_request.notify_one();
                    echo.release.notified().await;
                }
                authorized.map(|()| pb::AgentReply { body: request.body })
            }
        });
        Ok(Response::new(replies.boxed()))
    }
}

#[tonic::async_trait]
impl pb::agent_server::Agent for Echo {
    async fn call(
        &self,
        request: Request<pb::AgentRequest>,
    ) -> Result<Response<pb::AgentReply>, Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(pb::AgentReply { body: request.into_inner().body }))
    }
}

struct Fixture {
    echo: Echo,
    address: String,
    transport: GrpcTransport,
}

impl Fixture {
    /// Starts a controller. Without `stream_length` it is one of a version without streams.
    async fn start(stream_length: Option<usize>) -> Self {
        let identity = || NodeIdentity::new("cp", "secret").unwrap();
        let echo = Echo {
            identity: identity(),
            stream_length: stream_length.unwrap_or_default(),
            streams: Arc::default(),
            calls: Arc::default(),
            has_slow_request: Arc::default(),
            release: Arc::default(),
        };
        let mut routes = Routes::new(pb::agent_server::AgentServer::new(echo.clone()));
        if stream_length.is_some() {
            routes = routes.add_service(pb::renewals_server::RenewalsServer::new(echo.clone()));
        }
        let listener = quorate_net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.address.to_string();
        tokio::spawn(quorate_net::serve(listener, routes, echo.identity.clone(), pending()));
        Self { echo, address, transport: GrpcTransport::new(identity(), DialOptions::default()) }
    }

    async fn renew(&self, body: &[u8]) -> Result<Vec<u8>, TransportError> {
        self.transport.call(&self.address, Method::Renew, body.to_vec(), TIMEOUT).await
    }

    async fn renew_times(&self, count: u8) {
        for number in 0..count {
            assert_eq!(self.renew(&[number]).await.unwrap(), [number]);
        }
    }

    fn streams_and_calls(&self) -> (usize, usize) {
        (self.echo.streams.load(Ordering::SeqCst), self.echo.calls.load(Ordering::SeqCst))
    }
}

#[tokio::test]
async fn renewals_share_a_stream_and_replace_a_closed_one_without_an_error() {
    let fixture = Fixture::start(Some(5)).await;
    fixture.renew_times(7).await;
    assert_eq!(fixture.streams_and_calls(), (2, 0));
}

#[tokio::test]
async fn older_controller_gets_unary_calls() {
    let fixture = Fixture::start(None).await;
    fixture.renew_times(3).await;
    assert_eq!(fixture.streams_and_calls(), (0, 3));
}

/// Otherwise a lease would count from a later time than that of the acknowledged request.
#[tokio::test]
async fn reply_to_a_canceled_renewal_never_answers_a_later_one() {
    let fixture = Fixture::start(Some(usize::MAX)).await;
    fixture.renew_times(1).await;
    tokio::select! {
        reply = fixture.renew(SLOW) => panic!("answered before its release: {reply:?}"),
        () = fixture.echo.has_slow_request.notified() => {}
    }
    fixture.echo.release.notify_one();
    fixture.renew_times(2).await;
    assert_eq!(fixture.streams_and_calls(), (2, 0));
}

#[tokio::test]
async fn renewal_does_not_wait_behind_a_slow_one() {
    let fixture = Fixture::start(Some(usize::MAX)).await;
    let (slow, ()) = tokio::join!(fixture.renew(SLOW), async {
        fixture.echo.has_slow_request.notified().await;
        fixture.renew_times(1).await;
        fixture.echo.release.notify_one();
    });
    assert_eq!(slow.unwrap(), SLOW);
}

#[tokio::test]
async fn open_stream_is_refused_once_its_credentials_are() {
    let fixture = Fixture::start(Some(usize::MAX)).await;
    fixture.renew_times(1).await;
    fixture.echo.identity.tls_policy().set_required(true);
    assert!(matches!(fixture.renew(b"late").await, Err(TransportError::Refused(_))));
}

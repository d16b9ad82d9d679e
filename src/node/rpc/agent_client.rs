//! gRPC transport for the agent's RPCs.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pb::agent_client::AgentClient;
use quorate_agent_rpc::wire::{MESSAGE_BYTES_MAX, Method, Transport, TransportError};
use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_net::{ChannelId, ChannelPool, DialOptions, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use quorate_types::lock::MutexExt as _;
use tonic::{Code, Response};

use crate::rpc::gate::OwnRefusal;
use crate::rpc::renewal_client::RenewalStreams;

/// How long TCP data sent by the agent may stay unacknowledged before the connection is closed:
/// about one lease renewal attempt, including one retransmission.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_millis(400);
/// How long TCP data may stay unacknowledged on the latency-tolerant connection for lease renewals,
/// whose late replies are still useful.
const SLOW_UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(4);
/// Minimum RPC timeout at which a lease renewal benefits from the connection that tolerates high
/// latency (see `SLOW_UNACKNOWLEDGED_TIMEOUT`).
const SLOW_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The agent connects to the other controllers in advance every `WARM_UP_EVERY` lease renewals. It
/// first does so after `WARM_UP_FIRST` renewals, by which time a failover has completed.
const WARM_UP_EVERY: u32 = 60;
const WARM_UP_FIRST: u32 = 6;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Calls controllers and other agents over gRPC. Renewals use a separate connection, so that they
/// never queue behind a long poll.
#[derive(Clone)]
pub struct GrpcTransport {
    calls: Arc<ChannelPool<Method>>,
    /// Connections for lease renewals that survive a sudden rise in latency. After a network
    /// partition they are slow to recover, so each carries one renewal at a time, and retries use
    /// `calls`.
    slow_calls: Arc<ChannelPool<Method>>,
    /// The open streams on `slow_calls`.
    streams: Arc<RenewalStreams>,
    /// Controller addresses with a lease renewal in flight on the latency-tolerant connection
    /// (`slow_calls`).
    busy: Arc<Mutex<BTreeSet<String>>>,
    /// Number of lease renewals so far, which schedules the advance connections to other
    /// controllers.
    renewals: Arc<AtomicU32>,
    refusal: OwnRefusal,
}

impl GrpcTransport {
    /// Creates the agent's gRPC transport, which authenticates to every node with `identity`.
    pub fn new(identity: NodeIdentity, options: DialOptions) -> Self {
        let slow =
            DialOptions { tcp_user_timeout: Some(SLOW_UNACKNOWLEDGED_TIMEOUT), ..options.clone() };
        let options = DialOptions { tcp_user_timeout: Some(UNACKNOWLEDGED_TIMEOUT), ..options };
        // No reconnect backoff, because a lease may depend on the next attempt.
        Self {
            slow_calls: Arc::new(ChannelPool::new(identity.clone(), slow, Duration::ZERO)),
            calls: Arc::new(ChannelPool::new(identity, options, Duration::ZERO)),
            busy: Arc::default(),
            streams: Arc::default(),
            renewals: Arc::default(),
            refusal: OwnRefusal::default(),
        }
    }

    /// Reports to `refusal` when a controller refuses this machine.
    pub(crate) fn reporting_to(self, refusal: OwnRefusal) -> Self {
        Self { refusal, ..self }
    }

    fn reserve<'a>(&'a self, address: &'a str) -> Option<Reservation<'a>> {
        let mut busy = self.busy.lock_unpoisoned();
        busy.insert(address.to_owned()).then(|| Reservation { busy: &self.busy, address })
    }
}

/// Reserves the latency-tolerant connection to one controller for a single lease renewal.
struct Reservation<'a> {
    busy: &'a Mutex<BTreeSet<String>>,
    address: &'a str,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.busy.lock_unpoisoned().remove(self.address);
    }
}

/// Selects the pooled gRPC connection for the RPC `method`. Lease renewals have their own, as do
/// promise requests, which ask other members not to take part in a failover while no controller
/// responds.
fn lane(method: Method) -> Method {
    match method {
        Method::Renew | Method::Promise => method,
        Method::Register
        | Method::Report
        | Method::Reports
        | Method::Poll
        | Method::Catalog
        | Method::Drain => Method::Report,
    }
}

impl Transport for GrpcTransport {
    async fn call(
        &self,
        address: &str,
        method: Method,
        body: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        let to = (address, lane(method));
        let may_be_slow = method == Method::Renew && deadline >= SLOW_TIMEOUT_MIN;
        let reservation = if may_be_slow { self.reserve(address) } else { None };
        let calls = if reservation.is_some() { &self.slow_calls } else { &self.calls };
        // An empty request only tests or opens the connection.
        let streams = (reservation.is_some() && !body.is_empty()).then_some(&self.streams);
        let method = match method {
            Method::Register => pb::AgentMethod::Register,
            Method::Report => pb::AgentMethod::Report,
            Method::Reports => pb::AgentMethod::Reports,
            Method::Poll => pb::AgentMethod::Poll,
            Method::Renew => pb::AgentMethod::Renew,
            Method::Catalog => pb::AgentMethod::Catalogue,
            Method::Drain => pb::AgentMethod::Drain,
            Method::Promise => pb::AgentMethod::Promise,
        };
        let request = pb::AgentRequest { method: method.into(), body };
        let reply = calls.call(to, deadline, request, |channel, request| async move {
            if let Some(streams) = streams
                && let Some(id) = request.extensions().get::<ChannelId>()
                && let Some(reply) =
                    streams.renew(address, (&channel, *id), &request.get_ref().body).await?
            {
                return Ok(Response::new(reply));
            }
            let client = AgentClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            client.max_encoding_message_size(MESSAGE_BYTES_MAX).call(request).await
        });
        let reply = reply.await.inspect_err(|status| self.refusal.note(status));
        reply.map(|reply| reply.body).map_err(|status| match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => TransportError::TimedOut,
            Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument => {
                TransportError::Refused(status.message().to_owned())
            }
            Code::ResourceExhausted | Code::OutOfRange => {
                TransportError::Malformed(status.message().to_owned())
            }
            _ => TransportError::Unreachable(status.message().to_owned()),
        })
    }

    /// Connects to all controllers in advance, because a newly elected Raft leader could not
    /// complete handshakes with the agents of a thousand primaries before their leases expire.
    #[allow(clippy::disallowed_methods, reason = "no simulation has this transport")]
    fn warm_up(&self, controllers: &[String]) {
        if self.renewals.fetch_add(1, Ordering::Relaxed) % WARM_UP_EVERY != WARM_UP_FIRST {
            return;
        }
        for address in controllers {
            let (transport, address) = (self.clone(), address.clone());
            // An empty request claims no lease, but leaves an open connection.
            tokio::spawn(async move {
                transport.call(&address, Method::Renew, Vec::new(), WARM_UP_TIMEOUT).await
            });
        }
    }

    async fn probe(&self, address: &str, deadline: Duration) -> ProbeResult {
        match quorate_net::probe_tcp(address, deadline).await.map_err(|error| error.kind()) {
            Err(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) => ProbeResult::Refused,
            Err(ErrorKind::TimedOut) => ProbeResult::TimedOut,
            // A probe that could not be made does not prove that the host is down.
            Ok(()) | Err(_) => ProbeResult::Accepted,
        }
    }
}

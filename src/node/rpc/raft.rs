//! The production Raft transport: client and server adapters between `Transport` and the gRPC
//! service `quorate.internal.v1.Raft`. Payloads are opaque here.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use openraft::AsyncRuntime;
use pb::raft_client::RaftClient;
use pb::raft_server::{Raft, RaftServer};
use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_net::{ChannelPool, DialOptions, NodeIdentity, ServiceSlot};
use quorate_pb::internal::v1 as pb;
use quorate_raft::transport::service::RaftService;
use quorate_raft::transport::wire::{MESSAGE_BYTES_MAX, Method, Transport, TransportError};
use quorate_raft::types::Peer;
use tonic::{Code, Request, Response, Status};

use crate::rpc::gate::{MachineGate, Sender};

/// A connection is re-established after this long without a response: well before an election, but
/// after several heartbeats, so that a busy peer is not redialed repeatedly.
const REDIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Heartbeats find a broken connection first, and each keepalive timer wakes an idle node.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(20);

/// Sends Raft messages to other controllers over gRPC. Each peer has one cached connection, and a
/// second one for snapshots, which would delay heartbeats.
pub struct GrpcTransport {
    channels: ChannelPool<bool>,
    gate: Option<Arc<MachineGate>>,
}

impl GrpcTransport {
    /// Creates a transport that presents `identity` to every peer.
    pub fn new(identity: NodeIdentity, options: DialOptions) -> Self {
        let keepalive_interval = options.keepalive_interval.max(KEEPALIVE_INTERVAL_MIN);
        let options = DialOptions { keepalive_interval, ..options };
        Self { channels: ChannelPool::new(identity, options, REDIAL_TIMEOUT), gate: None }
    }

    /// Accepts votes and acknowledgments only from machines that `gate` admits.
    pub(crate) fn with_gate(self, gate: Arc<MachineGate>) -> Self {
        Self { gate: Some(gate), ..self }
    }
}

impl Transport for GrpcTransport {
    async fn call(
        &self,
        target: &Peer,
        method: Method,
        payload: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        let to = (target.address.as_str(), method == Method::Snapshot);
        let payload = pb::Payload { data: payload };
        let reply = self.channels.call(to, deadline, payload, |channel, request| async move {
            let mut client = RaftClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            let reply = match method {
                Method::Hello => client.hello(request).await,
                Method::Append => client.append(request).await,
                Method::Vote => client.vote(request).await,
                Method::PreVote => client.pre_vote(request).await,
                Method::Snapshot => client.snapshot(request).await,
                Method::TransferLeader => client.transfer_leader(request).await,
            };
            match (&self.gate, &reply) {
                (Some(gate), Ok(reply)) if method != Method::Hello => {
                    gate.admit_reply(reply.metadata(), &reply.get_ref().data).await?;
                }
                (Some(gate), Err(status)) => gate.own_refusal.note(status),
                _ => {}
            }
            reply
        });
        reply.await.map(|payload| payload.data).map_err(|status| match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => TransportError::Timeout,
            Code::Unavailable | Code::Unknown => {
                TransportError::Unreachable(status.message().to_owned())
            }
            code => TransportError::Refused(format!("{code:?}: {}", status.message())),
        })
    }

    async fn probe_host(&self, target: &Peer, deadline: Duration) -> ProbeResult {
        match quorate_net::probe_tcp(&target.address, deadline).await.map_err(|e| e.kind()) {
            Err(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) => ProbeResult::Refused,
            Err(ErrorKind::TimedOut) => ProbeResult::TimedOut,
            // A probe that could not be made does not prove that the host is down.
            Ok(()) | Err(_) => ProbeResult::Accepted,
        }
    }
}

/// The gRPC service that handles Raft messages from other controllers.
pub struct GrpcService<RT: AsyncRuntime> {
    gate: Option<Arc<MachineGate>>,
    service: ServiceSlot<RaftService<RT>>,
}

/// Wraps the Raft service in a gRPC server with message size limits.
pub fn server<RT: AsyncRuntime>(
    gate: Option<Arc<MachineGate>>,
    service: impl Into<ServiceSlot<RaftService<RT>>>,
) -> RaftServer<GrpcService<RT>> {
    RaftServer::new(GrpcService { gate, service: service.into() })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

type RpcResult = Result<Response<pb::Payload>, Status>;

impl<RT: AsyncRuntime> GrpcService<RT> {
    async fn dispatch(&self, method: Method, request: Request<pb::Payload>) -> RpcResult {
        let (sender, message) = (Sender::of(&request), request.into_inner().data);
        if let Some(gate) = &self.gate {
            gate.admit_peer(sender, method, &message).await?;
        }
        let data = self.service.get()?.handle(method, &message).await;
        let mut reply = Response::new(pb::Payload { data });
        if let Some(gate) = &self.gate {
            gate.sign(&mut reply);
        }
        Ok(reply)
    }
}

#[tonic::async_trait]
impl<RT: AsyncRuntime> Raft for GrpcService<RT> {
    async fn hello(&self, request: Request<pb::Payload>) -> RpcResult {
        self.dispatch(Method::Hello, request).await
    }
    async fn append(&self, request: Request<pb::Payload>) -> RpcResult {
        self.dispatch(Method::Append, request).await
    }
    async fn vote(&self, request: Request<pb::Payload>) -> RpcResult {
        self.dispatch(Method::Vote, request).await
    }
    async fn pre_vote(&self, request: Request<pb::Payload>) -> RpcResult {
        self.dispatch(Method::PreVote, request).await
    }
    async fn snapshot(&self, request: Request<pb::Payload>) -> RpcResult {
        self.dispatch(Method::Snapshot, request).await
    }
    async fn transfer_leader(&self, request: Request<pb::Payload>) -> RpcResult {
        self.dispatch(Method::TransferLeader, request).await
    }
}

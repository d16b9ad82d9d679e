//! Raft and agent RPC transports over the simulated network.
//!
//! A request is prefixed with a header that holds the method and the call's deadline. A reply is
//! prefixed with one byte that says whether a service responded. The payloads are those of
//! production. Each transport has its own port, so that faults can target just one.
//!
//! As with gRPC, a handler is canceled at any await point once the caller's deadline passes on the
//! server's clock. The network also cancels it when the caller disconnects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_world::exec::{self, MachineId, ScopeId};
use quorate_world::net::{self, Port, RequestError};

use crate::Rt;
use crate::node::services::{NodeServices, ServiceUnavailable};
use crate::raft::{self, AsyncRuntime as _, Peer};

/// Port for Raft.
pub const RAFT_PORT: Port = 1;
/// Port for agent RPC.
pub const RPC_PORT: Port = 2;
/// Port that accepts connections and sends nothing. Models the kernel's TCP handshake on a daemon's
/// port.
pub const PROBE_PORT: Port = 3;

const STATUS_OK: u8 = 1;
const STATUS_UNAVAILABLE: u8 = 0;

/// Maps host names to machines.
#[derive(Debug, Clone, Default)]
pub struct AddressBook(Arc<BTreeMap<String, MachineId>>);

impl AddressBook {
    pub fn new(machines: impl IntoIterator<Item = (String, MachineId)>) -> Self {
        Self(Arc::new(machines.into_iter().collect()))
    }

    /// Resolves an address to its machine.
    pub fn resolve(&self, address: &str) -> Option<MachineId> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.0.get(host).copied()
    }
}

/// Client for calls to other nodes. Implements both the Raft and the agent RPC transport.
#[derive(Debug, Clone, Default)]
pub struct SimTransport {
    addresses: AddressBook,
}

enum CallError {
    TimedOut,
    Unreachable(&'static str),
}

impl SimTransport {
    pub fn new(addresses: AddressBook) -> Self {
        Self { addresses }
    }

    async fn call(
        &self,
        (address, port): (&str, Port),
        (method, name): (u8, &'static str),
        request: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let to = self.addresses.resolve(address).ok_or(CallError::Unreachable("no such host"))?;
        crate::trace(|| {
            format!(
                "request to {address} {name} {} {:08x}",
                request.len(),
                crc32c::crc32c(&request)
            )
        });
        let header = RequestHeader { method, deadline };
        let outcome = net::call(to, port, header.encode(&request), deadline).await;
        let outcome = match outcome {
            Ok(mut reply) => match reply.first() {
                Some(&STATUS_OK) => Ok(reply.split_off(1)),
                _ => Err(CallError::Unreachable("this controller takes no part now")),
            },
            Err(RequestError::TimedOut) => Err(CallError::TimedOut),
            Err(RequestError::Refused) => {
                Err(CallError::Unreachable("connection refused or reset"))
            }
        };
        crate::trace(|| match &outcome {
            Ok(reply) => {
                let sum = crc32c::crc32c(reply);
                format!("response from {address} {name} {} {sum:08x}", reply.len())
            }
            Err(CallError::TimedOut) => format!("no response from {address} {name}"),
            Err(CallError::Unreachable(reason)) => {
                format!("no response from {address} {name}: {reason}")
            }
        });
        outcome
    }
}

const RAFT_METHODS: [(raft::Method, &str); 6] = [
    (raft::Method::Hello, "hello"),
    (raft::Method::Append, "append"),
    (raft::Method::Vote, "vote"),
    (raft::Method::PreVote, "pre-vote"),
    (raft::Method::Snapshot, "snapshot"),
    (raft::Method::TransferLeader, "transfer-leader"),
];

const RPC_METHODS: [(quorate_agent_rpc::Method, &str); 8] = [
    (quorate_agent_rpc::Method::Register, "register"),
    (quorate_agent_rpc::Method::Report, "report"),
    (quorate_agent_rpc::Method::Poll, "poll"),
    (quorate_agent_rpc::Method::Renew, "renew"),
    (quorate_agent_rpc::Method::Catalog, "catalogue"),
    (quorate_agent_rpc::Method::Promise, "promise"),
    (quorate_agent_rpc::Method::Reports, "reports"),
    (quorate_agent_rpc::Method::Drain, "drain"),
];

fn method_code<M: Copy + PartialEq>(
    methods: &[(M, &'static str)],
    method: M,
) -> (u8, &'static str) {
    let known = (0..).zip(methods).find(|(_, (m, _))| *m == method);
    let Some((code, (_, name))) = known else { panic!("the simulator lacks an RPC method") };
    (code, name)
}

impl raft::Transport for SimTransport {
    async fn call(
        &self,
        target: &Peer,
        method: raft::Method,
        payload: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, raft::TransportError> {
        let method = method_code(&RAFT_METHODS, method);
        let outcome = self.call((&target.address, RAFT_PORT), method, payload, deadline).await;
        outcome.map_err(|e| match e {
            CallError::TimedOut => raft::TransportError::Timeout,
            CallError::Unreachable(reason) => raft::TransportError::Unreachable(reason.to_owned()),
        })
    }

    async fn probe_host(&self, target: &Peer, deadline: Duration) -> ProbeResult {
        quorate_agent_rpc::Transport::probe(self, &target.address, deadline).await
    }
}

impl quorate_agent_rpc::Transport for SimTransport {
    async fn call(
        &self,
        address: &str,
        method: quorate_agent_rpc::Method,
        body: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, quorate_agent_rpc::TransportError> {
        let method = method_code(&RPC_METHODS, method);
        let outcome = self.call((address, RPC_PORT), method, body, deadline).await;
        outcome.map_err(|e| match e {
            CallError::TimedOut => quorate_agent_rpc::TransportError::TimedOut,
            CallError::Unreachable(reason) => {
                quorate_agent_rpc::TransportError::Unreachable(reason.to_owned())
            }
        })
    }

    async fn probe(&self, address: &str, deadline: Duration) -> ProbeResult {
        let Some(to) = self.addresses.resolve(address) else { return ProbeResult::Accepted };
        match net::connect(to, PROBE_PORT, deadline).await {
            Ok(_) => ProbeResult::Accepted,
            Err(net::ConnectError::Refused) => ProbeResult::Refused,
            Err(net::ConnectError::TimedOut) => ProbeResult::TimedOut,
        }
    }
}

/// Header that precedes a request.
struct RequestHeader {
    method: u8,
    deadline: Duration,
}

const HEADER_BYTES: usize = 9;

impl RequestHeader {
    fn encode(&self, request: &[u8]) -> Vec<u8> {
        let micros = u64::try_from(self.deadline.as_micros()).unwrap_or(u64::MAX);
        let mut bytes = Vec::with_capacity(request.len() + HEADER_BYTES);
        bytes.push(self.method);
        bytes.extend_from_slice(&micros.to_le_bytes());
        bytes.extend_from_slice(request);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (method, rest) = bytes.split_first()?;
        let (micros, request) = rest.split_first_chunk()?;
        let deadline = Duration::from_micros(u64::from_le_bytes(*micros));
        Some((Self { method: *method, deadline }, request))
    }
}

/// Runs a handler until it completes or its deadline passes on this machine.
async fn handle_with_deadline(
    deadline: Duration,
    response: impl Future<Output = Result<Vec<u8>, ServiceUnavailable>> + Send,
) -> Option<Vec<u8>> {
    encode_reply(Rt::timeout(deadline, response).await.ok()?)
}

fn encode_reply(response: Result<Vec<u8>, ServiceUnavailable>) -> Option<Vec<u8>> {
    Some(match response {
        Ok(body) => {
            let mut reply = Vec::with_capacity(body.len() + 1);
            reply.push(STATUS_OK);
            reply.extend_from_slice(&body);
            reply
        }
        Err(_) => vec![STATUS_UNAVAILABLE],
    })
}

/// Serves the Raft and RPC ports of the scope's machine, with tasks of that scope, for as long as
/// the scope lives.
pub fn serve(scope: ScopeId, services: &NodeServices) {
    debug_assert!(exec::is_alive(scope));
    let mut probes = net::listen(scope, PROBE_PORT);
    drop(exec::spawn_on(scope, async move { while probes.recv().await.is_some() {} }));
    let peers = services.clone();
    net::serve(
        scope,
        RAFT_PORT,
        Arc::new(move |_, request: Vec<u8>| {
            let services = peers.clone();
            Box::pin(async move {
                let (header, body) = RequestHeader::decode(&request)?;
                let (method, _) = *RAFT_METHODS.get(usize::from(header.method))?;
                handle_with_deadline(header.deadline, services.handle_peer(method, body)).await
            })
        }),
    );
    let agents = services.clone();
    net::serve(
        scope,
        RPC_PORT,
        Arc::new(move |_, request: Vec<u8>| {
            let services = agents.clone();
            Box::pin(async move {
                let (header, body) = RequestHeader::decode(&request)?;
                let (method, _) = *RPC_METHODS.get(usize::from(header.method))?;
                handle_with_deadline(header.deadline, services.handle_agent(method, body)).await
            })
        }),
    );
}

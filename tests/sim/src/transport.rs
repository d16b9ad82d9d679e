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

use quorate_domain::lookout::Knock;
use quorate_world::exec::{self, MachineId, ScopeId};
use quorate_world::net::{self, Failure, Port};

use crate::Rt;
use crate::node::front::{Absent, Fronts};
use crate::raft::{self, AsyncRuntime as _, Peer};

/// Port for Raft.
pub const RAFT: Port = 1;
/// Port for agent RPC.
pub const SESSION: Port = 2;
/// Port that accepts connections and sends nothing. Models the kernel's TCP handshake on a daemon's
/// port.
pub const DOOR: Port = 3;

/// The port on which simulated servers accept connections from each other.
pub const REPLICATION: Port = 5433;

const ANSWERED: u8 = 1;
const ABSENT: u8 = 0;

/// Maps host names to machines.
#[derive(Debug, Clone, Default)]
pub struct Book(Arc<BTreeMap<String, MachineId>>);

impl Book {
    pub fn new(machines: impl IntoIterator<Item = (String, MachineId)>) -> Self {
        Self(Arc::new(machines.into_iter().collect()))
    }

    /// Resolves an address to its machine.
    pub fn find(&self, address: &str) -> Option<MachineId> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.0.get(host).copied()
    }
}

/// Client for calls to other nodes. Implements both the Raft and the agent RPC transport.
#[derive(Debug, Clone, Default)]
pub struct Wire {
    book: Book,
}

enum Failed {
    TimedOut,
    Unreachable(&'static str),
}

impl Wire {
    pub fn new(book: Book) -> Self {
        Self { book }
    }

    async fn call(
        &self,
        (address, port): (&str, Port),
        (method, name): (u8, &'static str),
        request: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, Failed> {
        let to = self.book.find(address).ok_or(Failed::Unreachable("no such host"))?;
        crate::trace(|| {
            format!("ask {address} {name} {} {:08x}", request.len(), crc32c::crc32c(&request))
        });
        let frame = Frame { method, deadline };
        let outcome = net::call(to, port, frame.before(&request), deadline).await;
        let outcome = match outcome {
            Ok(mut reply) => match reply.first() {
                Some(&ANSWERED) => Ok(reply.split_off(1)),
                _ => Err(Failed::Unreachable("this controller takes no part now")),
            },
            Err(Failure::TimedOut) => Err(Failed::TimedOut),
            Err(Failure::Refused) => Err(Failed::Unreachable("connection refused or reset")),
        };
        crate::trace(|| match &outcome {
            Ok(reply) => {
                let sum = crc32c::crc32c(reply);
                format!("answer of {address} {name} {} {sum:08x}", reply.len())
            }
            Err(Failed::TimedOut) => format!("no answer of {address} {name}"),
            Err(Failed::Unreachable(why)) => format!("no answer of {address} {name}: {why}"),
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

const SESSION_METHODS: [(quorate_agent_rpc::Method, &str); 6] = [
    (quorate_agent_rpc::Method::Register, "register"),
    (quorate_agent_rpc::Method::Report, "report"),
    (quorate_agent_rpc::Method::Poll, "poll"),
    (quorate_agent_rpc::Method::Renew, "renew"),
    (quorate_agent_rpc::Method::Catalogue, "catalogue"),
    (quorate_agent_rpc::Method::Promise, "promise"),
];

fn number<M: Copy + PartialEq>(methods: &[(M, &'static str)], method: M) -> (u8, &'static str) {
    let at = methods.iter().position(|(m, _)| *m == method).unwrap_or(methods.len());
    (u8::try_from(at).unwrap_or(u8::MAX), methods.get(at).map_or("", |(_, name)| *name))
}

impl raft::Transport for Wire {
    async fn call(
        &self,
        target: &Peer,
        method: raft::Method,
        payload: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, raft::TransportError> {
        let method = number(&RAFT_METHODS, method);
        let outcome = self.call((&target.address, RAFT), method, payload, deadline).await;
        outcome.map_err(|e| match e {
            Failed::TimedOut => raft::TransportError::Timeout,
            Failed::Unreachable(why) => raft::TransportError::Unreachable(why.to_owned()),
        })
    }
}

impl quorate_agent_rpc::Transport for Wire {
    async fn call(
        &self,
        address: &str,
        method: quorate_agent_rpc::Method,
        body: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, quorate_agent_rpc::TransportError> {
        let method = number(&SESSION_METHODS, method);
        let outcome = self.call((address, SESSION), method, body, deadline).await;
        outcome.map_err(|e| match e {
            Failed::TimedOut => quorate_agent_rpc::TransportError::TimedOut,
            Failed::Unreachable(why) => {
                quorate_agent_rpc::TransportError::Unreachable(why.to_owned())
            }
        })
    }

    async fn knock(&self, address: &str, deadline: Duration) -> Knock {
        let Some(to) = self.book.find(address) else { return Knock::Answered };
        let port = if address.ends_with(":5432") { REPLICATION } else { DOOR };
        match net::connect(to, port, deadline).await {
            Ok(_) => Knock::Answered,
            Err(net::Refused::Nobody) => Knock::Refused,
            Err(net::Refused::TimedOut) => Knock::Silent,
        }
    }
}

/// Header that precedes a request.
struct Frame {
    method: u8,
    deadline: Duration,
}

const FRAME_BYTES: usize = 9;

impl Frame {
    fn before(&self, request: &[u8]) -> Vec<u8> {
        let micros = u64::try_from(self.deadline.as_micros()).unwrap_or(u64::MAX);
        let mut bytes = Vec::with_capacity(request.len() + FRAME_BYTES);
        bytes.push(self.method);
        bytes.extend_from_slice(&micros.to_le_bytes());
        bytes.extend_from_slice(request);
        bytes
    }

    fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (method, rest) = bytes.split_first()?;
        let (micros, request) = rest.split_first_chunk()?;
        let deadline = Duration::from_micros(u64::from_le_bytes(*micros));
        Some((Self { method: *method, deadline }, request))
    }
}

/// Runs a handler until it completes or its deadline passes on this machine.
async fn within(
    deadline: Duration,
    answer: impl Future<Output = Result<Vec<u8>, Absent>> + Send,
) -> Option<Vec<u8>> {
    framed(Rt::timeout(deadline, answer).await.ok()?)
}

fn framed(answer: Result<Vec<u8>, Absent>) -> Option<Vec<u8>> {
    Some(match answer {
        Ok(body) => {
            let mut reply = Vec::with_capacity(body.len() + 1);
            reply.push(ANSWERED);
            reply.extend_from_slice(&body);
            reply
        }
        Err(_) => vec![ABSENT],
    })
}

/// Serves the Raft and RPC ports of the scope's machine, with tasks of that scope, for as long as
/// the scope lives.
pub fn serve(scope: ScopeId, fronts: &Fronts) {
    debug_assert!(exec::is_alive(scope));
    let mut knocks = net::listen(scope, DOOR);
    drop(exec::spawn_on(scope, async move { while knocks.recv().await.is_some() {} }));
    let peers = fronts.clone();
    net::serve(
        scope,
        RAFT,
        Arc::new(move |_, request: Vec<u8>| {
            let fronts = peers.clone();
            Box::pin(async move {
                let (frame, body) = Frame::read(&request)?;
                let (method, _) = *RAFT_METHODS.get(usize::from(frame.method))?;
                within(frame.deadline, fronts.peer(method, body)).await
            })
        }),
    );
    let agents = fronts.clone();
    net::serve(
        scope,
        SESSION,
        Arc::new(move |_, request: Vec<u8>| {
            let fronts = agents.clone();
            Box::pin(async move {
                let (frame, body) = Frame::read(&request)?;
                let (method, _) = *SESSION_METHODS.get(usize::from(frame.method))?;
                within(frame.deadline, fronts.agent(method, body)).await
            })
        }),
    );
}

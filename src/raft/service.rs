//! Server side of the Raft RPCs.
//!
//! Decides which peers are accepted and reassembles incoming snapshots. The service is created
//! before the Raft core runs, because controllers exchange hellos before they form a group.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest};
use openraft::{AsyncRuntime, Instant, Raft};
use quorate_domain::generation::Generation;
use quorate_domain::nodes::{Node, Nodes};
use quorate_host::watch;
use serde::Serialize;

use crate::commit_floor::CommitFloor;
use crate::identity::PeerStores;
use crate::log_store::LogStore;
use crate::network::Identity;
use crate::state_machine::{Applied, StateMachine};
use crate::types::{Peer, Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::wire::{
    self, Chunk, ChunkReply, Hello, HelloReply, Message, Method, Refusal, SNAPSHOT_BYTES_MAX,
};

/// This crate's openraft node.
pub(super) type Core<RT> = Raft<TypeConfig<RT>, StateMachine>;
type Reply = Result<Vec<u8>, Refusal>;
type SnapshotReply<RT> = ChunkReply<SnapshotResponse<TypeConfig<RT>>>;

/// Time limit for serving a request. The caller has timed out long before.
const SERVE_MAX: Duration = Duration::from_secs(30);
/// Timeout of a disk probe that a peer requests; about the same as for a vote.
const WRITE_MAX: Duration = Duration::from_millis(300);

struct Incoming {
    about: Chunk<(Vote, SnapshotMeta)>,
    data: Vec<u8>,
}

struct Inner<RT: AsyncRuntime> {
    identity: Identity,
    members_digest: u32,
    peers: Arc<PeerStores>,
    log: LogStore<RT>,
    floor: CommitFloor,
    core: OnceLock<Core<RT>>,
    /// The locally applied state, once the core runs.
    applied: OnceLock<watch::Receiver<Arc<Applied>>>,
    /// When the last message from a leader arrived.
    heard: Mutex<Option<RT::Instant>>,
    /// Partially received snapshots, at most one per peer.
    incoming: Mutex<BTreeMap<u64, Incoming>>,
}

/// Serves the RPCs of peers. Clones share one service.
pub struct Service<RT: AsyncRuntime>(Arc<Inner<RT>>);

impl<RT: AsyncRuntime> Clone for Service<RT> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<RT: AsyncRuntime> Service<RT> {
    pub(super) fn new(
        identity: Identity,
        members_digest: u32,
        peers: Arc<PeerStores>,
        log: LogStore<RT>,
        floor: CommitFloor,
    ) -> Self {
        let (core, applied) = (OnceLock::new(), OnceLock::new());
        let (heard, incoming) = (Mutex::default(), Mutex::default());
        Self(Arc::new(Inner {
            identity,
            members_digest,
            peers,
            log,
            floor,
            core,
            applied,
            heard,
            incoming,
        }))
    }

    /// Checks whether a message from a leader arrived within `time`.
    pub(super) fn heard_within(&self, time: Duration) -> bool {
        let heard = *self.0.heard.lock().unwrap_or_else(PoisonError::into_inner);
        heard.is_some_and(|at| RT::Instant::now().saturating_duration_since(at) <= time)
    }

    fn hear(&self) {
        let now = RT::Instant::now();
        *self.0.heard.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
    }

    /// Checks whether the locally applied state shows `node` as removed.
    fn is_gone(&self, node: u64) -> bool {
        let applied = self.0.applied.get();
        applied.is_some_and(|applied| applied.get().state.nodes.is_gone(node))
    }

    /// Returns the members and removed nodes in the locally applied state.
    fn nodes(&self) -> Nodes {
        self.0.applied.get().map(|applied| applied.get().state.nodes.clone()).unwrap_or_default()
    }

    /// Starts serving Raft requests in addition to hellos.
    pub(super) fn serve_core(&self, core: Core<RT>, applied: watch::Receiver<Arc<Applied>>) {
        // Set only once, at startup.
        let _ = self.0.applied.set(applied);
        let _ = self.0.core.set(core);
    }

    /// Handles one request. Always returns a message; a rejection is encoded in it.
    pub async fn handle(&self, method: Method, request: &[u8]) -> Vec<u8> {
        let (caller, reply) = match wire::decode(request) {
            Ok(message) => {
                let serving = RT::timeout(SERVE_MAX, self.dispatch(method, &message));
                let reply = serving.await.unwrap_or_else(|_| {
                    Err(Refusal::NotReady("it took too long to answer".to_owned()))
                });
                (message.header.from, reply)
            }
            Err(refusal) => (0, Err(refusal)),
        };
        reply.or_else(|refusal| self.encode::<()>(caller, &Err(refusal))).unwrap_or_default()
    }

    fn encode<B: Serialize>(&self, to: u64, body: &Result<B, Refusal>) -> Reply {
        wire::encode(&self.0.identity.header(to), body, &[])
    }

    async fn dispatch(&self, method: Method, message: &Message<'_>) -> Reply {
        let header = &message.header;
        let own = &self.0.identity;
        if header.control_plane != own.control_plane {
            return Err(Refusal::ControlPlane { theirs: own.control_plane.clone() });
        }
        if header.to != own.node_id {
            return Err(Refusal::WrongNode { node: own.node_id });
        }
        // A hello may come from a node that has not joined a group. In any other request, no
        // generation means the first.
        if method != Method::Hello || header.generation != Generation::NONE {
            own.standing.check(header.generation.or_first())?;
        }
        if method == Method::Hello {
            let hello: Hello = message.body()?;
            let writes = hello.asks_disk && self.0.log.disk_answers(WRITE_MAX).await;
            let nodes = self.nodes();
            let peer = |(id, n): (&u64, &Node)| {
                (*id, Peer { name: n.name.clone(), address: n.address.clone() })
            };
            let committed =
                self.0.core.get().and_then(|core| core.metrics().borrow_watched().local_committed);
            let reply = HelloReply {
                committed: committed.max(self.0.floor.get()),
                established: self.0.log.is_established(),
                known: self.0.peers.get(header.from),
                members: self.0.members_digest,
                generation: own.standing.own(),
                group: nodes.members.iter().map(peer).collect(),
                gone: nodes.removed.keys().copied().filter(|id| nodes.is_gone(*id)).collect(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                level: own.level,
                writes,
            };
            return self.encode(header.from, &Ok(reply));
        }
        let core = self
            .0
            .core
            .get()
            .ok_or_else(|| Refusal::NotReady("it has not joined the group yet".to_owned()))?;
        if self.is_gone(header.from) {
            return Err(Refusal::Removed { node: header.from });
        }
        self.0.peers.admit::<RT>(header.from, &header.store).await?;
        if matches!(method, Method::Append | Method::Snapshot) {
            self.hear();
        }
        let to = header.from;
        self.0.floor.initialized().await;
        match method {
            Method::Hello => Err(Refusal::Malformed("hello".to_owned())),
            Method::Append => {
                let request: AppendEntriesRequest<TypeConfig<RT>> = message.body()?;
                self.admit_leader(core, &request.vote)?;
                self.0.floor.raise(request.leader_commit);
                self.encode(to, &Ok(core.append_entries(request).await.map_err(|e| raft(&e))?))
            }
            Method::Vote => {
                let request: VoteRequest<TypeConfig<RT>> = message.body()?;
                self.admit_candidate(core, &request)?;
                self.encode(to, &Ok(core.vote(request).await.map_err(|e| raft(&e))?))
            }
            Method::PreVote => {
                let request: VoteRequest<TypeConfig<RT>> = message.body()?;
                self.admit_candidate(core, &request)?;
                self.encode(to, &Ok(core.pre_vote(request).await.map_err(|e| raft(&e))?))
            }
            Method::TransferLeader => {
                let request: TransferLeaderRequest<TypeConfig<RT>> = message.body()?;
                let reply = core.handle_transfer_leader(request).await.map_err(|e| fatal(&e))?;
                self.encode(to, &Ok(reply))
            }
            Method::Snapshot => {
                let chunk: Chunk<(Vote, SnapshotMeta)> = message.body()?;
                self.admit_leader(core, &chunk.about.0)?;
                self.encode(to, &Ok(self.take_chunk(core, to, chunk, message.raw).await?))
            }
        }
    }

    /// Refuses a deposed leader that the core would accept because it has forgotten a later term.
    fn admit_leader(&self, core: &Core<RT>, vote: &Vote) -> Result<(), Refusal> {
        let term = vote.leader_id.term;
        if self.0.floor.admits_term(term) || core.metrics().borrow_watched().current_term > term {
            return Ok(());
        }
        Err(Refusal::NotReady("a later term has committed entries".to_owned()))
    }

    /// Rejects a candidate that lacks a committed entry. If the local log has that entry, the core
    /// rejects the candidate instead, with a more informative reply.
    fn admit_candidate(
        &self,
        core: &Core<RT>,
        request: &VoteRequest<TypeConfig<RT>>,
    ) -> Result<(), Refusal> {
        let floor = &self.0.floor;
        if floor.admits_candidate(request.last_log_id)
            || floor.admits_candidate(core.metrics().borrow_watched().local_committed)
        {
            return Ok(());
        }
        Err(Refusal::NotReady("the candidate lacks committed entries".to_owned()))
    }

    async fn take_chunk(
        &self,
        core: &Core<RT>,
        from: u64,
        chunk: Chunk<(Vote, SnapshotMeta)>,
        piece: &[u8],
    ) -> Result<SnapshotReply<RT>, Refusal> {
        if chunk.total > SNAPSHOT_BYTES_MAX {
            return Err(Refusal::Malformed("the snapshot exceeds its bound".to_owned()));
        }
        let (vote, meta) = chunk.about.clone();
        let data = {
            let mut incoming = self.0.incoming.lock().unwrap_or_else(PoisonError::into_inner);
            if chunk.offset == 0 {
                incoming.insert(from, Incoming { about: chunk.clone(), data: Vec::new() });
            }
            let Some(whole) = incoming.get_mut(&from).filter(|i| {
                i.about.about == chunk.about
                    && (i.about.total, i.about.crc) == (chunk.total, chunk.crc)
                    && i.data.len() as u64 == chunk.offset
            }) else {
                incoming.remove(&from);
                return Ok(ChunkReply::Continue(0));
            };
            whole.data.extend_from_slice(piece);
            let have = whole.data.len() as u64;
            if have < chunk.total && !piece.is_empty() {
                return Ok(ChunkReply::Continue(have));
            }
            incoming.remove(&from).map(|i| i.data).unwrap_or_default()
        };
        if data.len() as u64 != chunk.total || crc32c::crc32c(&data) != chunk.crc {
            return Err(Refusal::Malformed("the snapshot arrived damaged".to_owned()));
        }
        let snapshot = Snapshot { meta, snapshot: data };
        core.install_full_snapshot(vote, snapshot)
            .await
            .map(ChunkReply::Done)
            .map_err(|e| fatal(&e))
    }
}

fn raft<RT: AsyncRuntime>(e: &RaftError<TypeConfig<RT>>) -> Refusal {
    Refusal::NotReady(e.to_string())
}

fn fatal<RT: AsyncRuntime>(e: &Fatal<TypeConfig<RT>>) -> Refusal {
    Refusal::NotReady(e.to_string())
}

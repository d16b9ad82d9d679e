//! Server side of the Raft RPCs.
//!
//! Decides which peers are accepted and reassembles incoming snapshots. The service is created
//! before the Raft core runs, because controllers exchange hellos before they form a group.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    VoteRequest,
};
use openraft::{AsyncRuntime, Instant, Raft};
use quorate_domain::state::generation::Generation;
use quorate_domain::state::nodes::{Nodes, RaftMember};
use quorate_host::watch;
use quorate_types::lock::MutexExt;
use serde::Serialize;

use crate::addresses::AddressBook;
use crate::commit_floor::CommitFloor;
use crate::early_election;
use crate::health::leader_contact::SharedContact;
use crate::health::slow_disks::{AcknowledgedEntry, HUNG_SYNC, SLOW_SYNC};
use crate::storage::identity::PeerStores;
use crate::storage::log_store::LogStore;
use crate::storage::state_machine::{AppliedState, StateMachine};
use crate::transport::network::NodeIdentity;
use crate::transport::wire::{
    self, Announcement, ChunkReply, Hello, HelloReply, Message, Method, PeerRefusal,
    SNAPSHOT_BYTES_MAX, SnapshotChunk,
};
use crate::types::{Peer, Snapshot, SnapshotMeta, TypeConfig, Vote};

/// This crate's openraft node.
pub(crate) type RaftCore<RT> = Raft<TypeConfig<RT>, StateMachine>;
type Reply = Result<Vec<u8>, PeerRefusal>;
type SnapshotReply<RT> = ChunkReply<SnapshotResponse<TypeConfig<RT>>>;

/// Timeout for serving a peer's Raft RPC. The caller has timed out long before.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a disk probe that a peer requests; about the same as for a vote.
const DISK_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Minimum time that the core gets to answer a heartbeat during a slow sync.
const CORE_REPLY_WAIT: Duration = Duration::from_millis(10);

struct IncomingSnapshot {
    first_chunk: SnapshotChunk<(Vote, SnapshotMeta)>,
    data: Vec<u8>,
}

struct Inner<RT: AsyncRuntime> {
    identity: NodeIdentity,
    members_digest: u32,
    peers: Arc<PeerStores>,
    log: LogStore<RT>,
    floor: CommitFloor,
    addresses: AddressBook,
    core: OnceLock<RaftCore<RT>>,
    /// Receiver of the control plane state as applied on this node. Set once the Raft core runs.
    applied: OnceLock<watch::Receiver<Arc<AppliedState>>>,
    /// When the last message from a leader arrived.
    last_leader_contact: Mutex<Option<RT::Instant>>,
    /// Like `last_leader_contact`, but without messages from deposed leaders.
    contact: SharedContact<RT::Instant>,
    acknowledged: AcknowledgedEntry,
    /// Partially received snapshots, at most one per peer.
    incoming: Mutex<BTreeMap<u64, IncomingSnapshot>>,
}

/// Serves the RPCs of peers. Clones share one service.
pub struct RaftService<RT: AsyncRuntime>(Arc<Inner<RT>>);

impl<RT: AsyncRuntime> Clone for RaftService<RT> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<RT: AsyncRuntime> RaftService<RT> {
    pub(crate) fn new(
        identity: NodeIdentity,
        members_digest: u32,
        peers: Arc<PeerStores>,
        log: LogStore<RT>,
        floor: CommitFloor,
        addresses: AddressBook,
    ) -> Self {
        let (core, applied) = (OnceLock::new(), OnceLock::new());
        let (last_contact, incoming) = (Mutex::default(), Mutex::default());
        Self(Arc::new(Inner {
            identity,
            members_digest,
            peers,
            log,
            floor,
            addresses,
            core,
            applied,
            last_leader_contact: last_contact,
            contact: SharedContact::new(),
            acknowledged: AcknowledgedEntry::default(),
            incoming,
        }))
    }

    /// Returns the applied state, once the Raft core runs.
    pub fn applied(&self) -> Option<Arc<AppliedState>> {
        self.0.applied.get().map(|applied| applied.get())
    }

    /// Returns the generation of this controller's Raft group.
    pub fn generation(&self) -> Generation {
        self.0.identity.standing.own()
    }

    /// Returns the address to which an operator has moved a controller, even if the applied state
    /// does not show it yet.
    pub fn authorized_address(&self, id: u64) -> Option<String> {
        self.0.addresses.authorized(id)
    }

    /// Checks whether a message from a leader arrived within `time`.
    pub(crate) fn leader_contact_within(&self, time: Duration) -> bool {
        let last_contact = *self.0.last_leader_contact.lock_unpoisoned();
        last_contact.is_some_and(|at| RT::Instant::now().saturating_duration_since(at) <= time)
    }

    pub(crate) fn leader_contact(&self) -> SharedContact<RT::Instant> {
        self.0.contact.clone()
    }

    fn record_leader_contact(&self) {
        let now = RT::Instant::now();
        *self.0.last_leader_contact.lock_unpoisoned() = Some(now);
    }

    /// Checks whether the locally applied state shows `node` as removed.
    fn is_removed(&self, node: u64) -> bool {
        let applied = self.0.applied.get();
        applied.is_some_and(|applied| applied.get().state.nodes.is_fully_removed(node))
    }

    /// Returns the members and removed nodes in the locally applied state.
    fn nodes(&self) -> Nodes {
        self.0.applied.get().map(|applied| applied.get().state.nodes.clone()).unwrap_or_default()
    }

    /// Notes the address in a peer's hello. Returns the reason if it is refused.
    fn note_announcement(&self, message: &Message<'_>) -> Option<String> {
        let Announcement { address, consent, .. } = message.body().ok()?;
        let address = address?;
        let (node, store) = (message.header.from, &message.header.store);
        match self.0.peers.get(node).filter(|known| known != store) {
            Some(known) => {
                Some(PeerRefusal::OtherStore { node, known, got: store.clone() }.to_string())
            }
            None => self.0.addresses.claim(node, store, address, consent),
        }
    }

    /// Starts passing peers' Raft requests to the Raft core. Until then, only hello RPCs are
    /// served.
    pub(crate) fn serve_core(
        &self,
        core: RaftCore<RT>,
        applied: watch::Receiver<Arc<AppliedState>>,
    ) {
        // Set only once, at startup.
        let _ = self.0.applied.set(applied);
        let _ = self.0.core.set(core);
    }

    /// Handles one request. Always returns a message; a rejection is encoded in it.
    pub async fn handle(&self, method: Method, request: &[u8]) -> Vec<u8> {
        let (caller, reply) = match wire::decode(request) {
            Ok(message) => {
                let serving = RT::timeout(REQUEST_TIMEOUT, self.dispatch(method, &message));
                let reply = serving.await.unwrap_or_else(|_| {
                    Err(PeerRefusal::NotReady("the request timed out".to_owned()))
                });
                (message.header.from, reply)
            }
            Err(refusal) => (0, Err(refusal)),
        };
        reply.or_else(|refusal| self.encode::<()>(caller, &Err(refusal))).unwrap_or_default()
    }

    fn encode<B: Serialize>(&self, to: u64, body: &Result<B, PeerRefusal>) -> Reply {
        wire::encode(&self.0.identity.header(to), body, &[])
    }

    async fn answer_hello(&self, message: &Message<'_>) -> Reply {
        let (header, own) = (&message.header, &self.0.identity);
        let hello: Hello = message.body()?;
        let leader = self.0.contact.get().map(|contact| contact.vote.leader_id.voted_for);
        if hello.contact_round.is_some() && leader == Some(header.from) {
            own.contact_round.send_replace(hello.contact_round);
        }
        let writes = hello.asks_disk && self.0.log.probe_disk(DISK_PROBE_TIMEOUT).await;
        let nodes = self.nodes();
        let peer = |(id, n): (&u64, &RaftMember)| {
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
            gone: nodes.removed.keys().copied().filter(|id| nodes.is_fully_removed(*id)).collect(),
            version: quorate_types::version::get().to_owned(),
            level: own.level,
            zone: own.zone.clone(),
            contact_round: own.contact_round.get(),
            writes,
            address: Some(self.0.addresses.own_address()),
            accepted_address: self.0.addresses.accepted(header.from),
            address_refusal: self.note_announcement(message),
            moved: nodes.moved.clone(),
        };
        self.encode(header.from, &Ok(reply))
    }

    async fn dispatch(&self, method: Method, message: &Message<'_>) -> Reply {
        let header = &message.header;
        let own = &self.0.identity;
        if header.control_plane != own.control_plane {
            return Err(PeerRefusal::ControlPlane { theirs: own.control_plane.clone() });
        }
        if header.to != own.node_id {
            return Err(PeerRefusal::WrongNode { node: own.node_id });
        }
        // A hello may come from a node that has not joined a group. In any other request, no
        // generation means the first.
        if method != Method::Hello || header.generation != Generation::NONE {
            own.standing.check(header.generation.or_first())?;
        }
        if method == Method::Hello {
            return self.answer_hello(message).await;
        }
        let core = self.0.core.get().ok_or_else(|| {
            PeerRefusal::NotReady("it has not joined the Raft group yet".to_owned())
        })?;
        if self.is_removed(header.from) {
            return Err(PeerRefusal::Removed { node: header.from });
        }
        self.0.peers.admit::<RT>(header.from, &header.store).await?;
        if own.chain.conflicts_with(header.applied) {
            return Err(PeerRefusal::Forked);
        }
        own.syncs.note(header.from, header.sync_ms);
        if matches!(method, Method::Append | Method::Snapshot) {
            self.record_leader_contact();
        }
        let to = header.from;
        self.0.floor.initialized().await;
        match method {
            Method::Hello => Err(PeerRefusal::Malformed("hello".to_owned())),
            Method::Append => {
                let request: AppendEntriesRequest<TypeConfig<RT>> = message.body()?;
                self.admit_leader(core, &request.vote)?;
                self.0.floor.raise(request.leader_commit);
                self.0.contact.record(request.vote, RT::Instant::now());
                self.encode(to, &Ok(self.append(core, request).await?))
            }
            Method::Vote => {
                let request: VoteRequest<TypeConfig<RT>> = message.body()?;
                self.admit_candidate(core, &request)?;
                self.encode(
                    to,
                    &Ok(core.vote(request).await.map_err(|e| refusal_from_raft_error(&e))?),
                )
            }
            Method::PreVote => {
                let request: VoteRequest<TypeConfig<RT>> = message.body()?;
                self.admit_candidate(core, &request)?;
                let reply = if request.leadership_transfer {
                    early_election::answer_pre_vote(core, &self.0.contact, own.node_id, request)
                        .await
                } else {
                    core.pre_vote(request).await
                };
                self.encode(to, &Ok(reply.map_err(|e| refusal_from_raft_error(&e))?))
            }
            Method::TransferLeader => {
                let request: TransferLeaderRequest<TypeConfig<RT>> = message.body()?;
                let reply = core
                    .handle_transfer_leader(request)
                    .await
                    .map_err(|e| refusal_from_fatal(&e))?;
                self.encode(to, &Ok(reply))
            }
            Method::Snapshot => {
                let chunk: SnapshotChunk<(Vote, SnapshotMeta)> = message.body()?;
                self.admit_leader(core, &chunk.about.0)?;
                self.encode(to, &Ok(self.receive_chunk(core, to, chunk, message.raw).await?))
            }
        }
    }

    /// Passes an append to the core. The core answers even a heartbeat only once all entries are
    /// synced, which on a slow disk would delay every read barrier, and so every lease renewal.
    async fn append(
        &self,
        core: &RaftCore<RT>,
        request: AppendEntriesRequest<TypeConfig<RT>>,
    ) -> Result<AppendEntriesResponse<TypeConfig<RT>>, PeerRefusal> {
        let (leader, previous) = (request.vote, request.prev_log_id);
        let last = request.entries.last().map(|entry| entry.log_id);
        let syncing = self.0.log.monitor().append_in_flight_since();
        let syncing = syncing.map(|since| RT::Instant::now().saturating_duration_since(since));
        let mut pending = pin!(core.append_entries(request));
        let reply = match syncing.filter(|age| last.is_none() && *age < HUNG_SYNC) {
            None => pending.await,
            Some(age) => {
                let wait = SLOW_SYNC.saturating_sub(age).max(CORE_REPLY_WAIT);
                match RT::timeout(wait, &mut pending).await.ok() {
                    Some(reply) => reply,
                    None if self.0.acknowledged.covers(leader, previous, self.0.log.vote()) => {
                        return Ok(AppendEntriesResponse::Success);
                    }
                    None => pending.await,
                }
            }
        };
        if let Ok(AppendEntriesResponse::Success) = reply {
            self.0.acknowledged.record(leader, last.or(previous));
        }
        reply.map_err(|e| refusal_from_raft_error(&e))
    }

    /// Refuses a Raft leader if a later term is known to have committed entries. The Raft core
    /// would accept that deposed leader if its store was reverted and has forgotten the later term.
    fn admit_leader(&self, core: &RaftCore<RT>, vote: &Vote) -> Result<(), PeerRefusal> {
        let term = vote.leader_id.term;
        if self.0.floor.admits_term(term) || core.metrics().borrow_watched().current_term > term {
            return Ok(());
        }
        Err(PeerRefusal::NotReady("a later term has committed entries".to_owned()))
    }

    /// Rejects a candidate that lacks a committed entry. If the local log has that entry, the core
    /// rejects the candidate instead, with a more informative reply.
    fn admit_candidate(
        &self,
        core: &RaftCore<RT>,
        request: &VoteRequest<TypeConfig<RT>>,
    ) -> Result<(), PeerRefusal> {
        let floor = &self.0.floor;
        if floor.admits_candidate(request.last_log_id)
            || floor.admits_candidate(core.metrics().borrow_watched().local_committed)
        {
            return Ok(());
        }
        Err(PeerRefusal::NotReady("the candidate lacks committed entries".to_owned()))
    }

    async fn receive_chunk(
        &self,
        core: &RaftCore<RT>,
        from: u64,
        chunk: SnapshotChunk<(Vote, SnapshotMeta)>,
        bytes: &[u8],
    ) -> Result<SnapshotReply<RT>, PeerRefusal> {
        if chunk.total > SNAPSHOT_BYTES_MAX {
            return Err(PeerRefusal::Malformed("the snapshot exceeds the size limit".to_owned()));
        }
        let (vote, meta) = chunk.about.clone();
        let data = {
            let mut incoming = self.0.incoming.lock_unpoisoned();
            if chunk.offset == 0 {
                incoming.insert(
                    from,
                    IncomingSnapshot { first_chunk: chunk.clone(), data: Vec::new() },
                );
            }
            let Some(partial) = incoming.get_mut(&from).filter(|i| {
                i.first_chunk.about == chunk.about
                    && (i.first_chunk.total, i.first_chunk.crc) == (chunk.total, chunk.crc)
                    && i.data.len() as u64 == chunk.offset
            }) else {
                incoming.remove(&from);
                return Ok(ChunkReply::Continue(0));
            };
            partial.data.extend_from_slice(bytes);
            let received = partial.data.len() as u64;
            if received < chunk.total && !bytes.is_empty() {
                return Ok(ChunkReply::Continue(received));
            }
            incoming.remove(&from).map(|i| i.data).unwrap_or_default()
        };
        if data.len() as u64 != chunk.total || crc32c::crc32c(&data) != chunk.crc {
            return Err(PeerRefusal::Malformed("the received snapshot is corrupt".to_owned()));
        }
        let snapshot = Snapshot { meta, snapshot: data };
        core.install_full_snapshot(vote, snapshot)
            .await
            .map(ChunkReply::Done)
            .map_err(|e| refusal_from_fatal(&e))
    }
}

fn refusal_from_raft_error<RT: AsyncRuntime>(e: &RaftError<TypeConfig<RT>>) -> PeerRefusal {
    PeerRefusal::NotReady(e.to_string())
}

fn refusal_from_fatal<RT: AsyncRuntime>(e: &Fatal<TypeConfig<RT>>) -> PeerRefusal {
    PeerRefusal::NotReady(e.to_string())
}

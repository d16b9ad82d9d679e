//! Client side of the Raft RPCs.
//!
//! Converts openraft's requests into peer messages, and failures into openraft's errors. Every call
//! has a timeout. Connecting is left to the transport.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::Select2;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_host::watch;
use quorate_types::ZoneName;
use quorate_types::lock::MutexExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::addresses::AddressBook;
use crate::commit_floor::CommitFloor;
use crate::fork::DigestChain;
use crate::generation::GenerationTracker;
use crate::health::fitness;
use crate::health::slow_disks::{PreVoteGrants, SyncLatencies};
use crate::health::slow_peers::{Acknowledgements, Heartbeats};
use crate::storage::identity::PeerStores;
use crate::transport::wire::{
    self, CHUNK_BYTES, ChunkReply, Header, Method, PeerRefusal, SNAPSHOT_BYTES_MAX, SnapshotChunk,
    StoreId, Transport, TransportError,
};
use crate::types::{Peer, Snapshot, SnapshotMeta, TypeConfig, Vote};

/// This node's identity, sent with every message.
#[derive(Debug, Clone)]
pub struct NodeIdentity {
    /// Name of the control plane.
    pub control_plane: String,
    pub node_id: u64,
    pub store: StoreId,
    /// Tracks the control plane generation that this node belongs to.
    pub(crate) standing: GenerationTracker,
    /// Highest feature level that this node supports.
    pub level: FeatureLevel,
    pub zone: Option<ZoneName>,
    pub(crate) contact_round: watch::Sender<Option<u64>>,
    pub(crate) syncs: SyncLatencies,
    pub(crate) chain: DigestChain,
}

impl NodeIdentity {
    /// Returns the header for a message to node `to`.
    pub fn header(&self, to: u64) -> Header {
        let Self { control_plane, node_id, store, standing, .. } = self.clone();
        Header {
            control_plane,
            from: node_id,
            store,
            to,
            generation: standing.own(),
            sync_ms: self.syncs.report(),
            applied: self.chain.end(),
        }
    }
}

/// Failure of an RPC to a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerCallError {
    /// No reply arrived.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The peer rejected this node's request, or this node rejected the peer's reply.
    #[error(transparent)]
    Refused(#[from] PeerRefusal),
}

/// Sends RPCs to peers and verifies the identity in their replies.
pub struct PeerCaller<T> {
    transport: T,
    identity: NodeIdentity,
    peers: Arc<PeerStores>,
    pub(crate) addresses: AddressBook,
    /// Peers whose rejection was already logged, because it recurs with every heartbeat.
    warned: Mutex<BTreeSet<u64>>,
    fitness: fitness::SharedFitness,
    pub(crate) floor: CommitFloor,
    pub(crate) acknowledgements: Acknowledgements,
    pre_votes: PreVoteGrants,
}

impl<T: Transport> PeerCaller<T> {
    /// Creates the client for Raft RPCs to other controllers. `members` holds the configured peer
    /// addresses.
    pub fn new(
        transport: T,
        identity: NodeIdentity,
        peers: Arc<PeerStores>,
        members: BTreeMap<u64, Peer>,
    ) -> Self {
        Self {
            transport,
            addresses: AddressBook::new(identity.node_id, members),
            identity,
            peers,
            warned: Mutex::default(),
            fitness: fitness::SharedFitness::default(),
            floor: CommitFloor::default(),
            acknowledgements: Acknowledgements::default(),
            pre_votes: PreVoteGrants::default(),
        }
    }

    /// Returns the shared state of whether this node is able to be Raft leader. While it reports a
    /// lost quorum, nothing is sent that a follower could take for a heartbeat.
    pub(crate) fn fitness(&self) -> fitness::SharedFitness {
        self.fitness.clone()
    }

    pub(crate) fn chain(&self) -> DigestChain {
        self.identity.chain.clone()
    }

    pub(crate) fn contact_round(&self) -> &watch::Sender<Option<u64>> {
        &self.identity.contact_round
    }

    pub(crate) fn syncs(&self) -> &SyncLatencies {
        &self.identity.syncs
    }

    /// Sends a request to `target`. Returns the peer's store ID and the reply.
    pub async fn call<RT: AsyncRuntime, B: Serialize + Sync, R: DeserializeOwned>(
        &self,
        (target, peer): (u64, &Peer),
        method: Method,
        (body, raw): (&B, &[u8]),
        deadline: Duration,
    ) -> Result<(StoreId, R), PeerCallError> {
        let request = wire::encode(&self.identity.header(target), body, raw)?;
        // A second timeout, in case the transport does not honor its own.
        let call = self.transport.call(peer, method, request, deadline);
        let reply = RT::timeout(deadline, call).await.map_err(|_| TransportError::Timeout)??;
        let result = self.decode_reply::<RT, R>(target, method, &reply).await;
        if let Err(refusal) = &result {
            self.warn_once(target, refusal);
        } else if method != Method::Hello {
            self.warned.lock_unpoisoned().remove(&target);
        }
        Ok(result?)
    }

    /// Probes the port of `peer`.
    pub(crate) async fn probe_host<RT: AsyncRuntime>(
        &self,
        peer: &Peer,
        timeout: Duration,
    ) -> ProbeResult {
        // Name resolution may take as long again. A probe that hangs says nothing about the host.
        let probe = RT::timeout(3 * timeout, self.transport.probe_host(peer, timeout));
        probe.await.unwrap_or(ProbeResult::Accepted)
    }

    async fn decode_reply<RT: AsyncRuntime, R: DeserializeOwned>(
        &self,
        target: u64,
        method: Method,
        reply: &[u8],
    ) -> Result<(StoreId, R), PeerRefusal> {
        let message = wire::decode(reply)?;
        let Header { control_plane, from, store, generation, .. } = message.header.clone();
        if control_plane != self.identity.control_plane {
            return Err(PeerRefusal::ControlPlane { theirs: control_plane });
        }
        if from != target {
            return Err(PeerRefusal::WrongNode { node: from });
        }
        let undecided = method == Method::Hello && generation == Generation::NONE;
        let theirs = if undecided { generation } else { generation.or_first() };
        if let Err(refusal) = self.identity.standing.check(theirs)
            && !undecided
        {
            // Prefer the peer's rejection, which has more detail.
            message.body::<Result<R, PeerRefusal>>()??;
            return Err(refusal);
        }
        let body = message.body::<Result<R, PeerRefusal>>()??;
        if method != Method::Hello {
            // The peer's vote or acknowledgment is about to be counted.
            self.peers.admit::<RT>(from, &store).await?;
            if self.identity.chain.conflicts_with(message.header.applied) {
                return Err(PeerRefusal::Forked);
            }
        }
        self.identity.syncs.note(from, message.header.sync_ms);
        Ok((store, body))
    }

    fn warn_once(&self, target: u64, refusal: &PeerRefusal) {
        if matches!(refusal, PeerRefusal::NotReady(_)) {
            return;
        }
        if self.warned.lock_unpoisoned().insert(target) {
            tracing::warn!(peer = target, %refusal, "a peer controller and this one reject each other's Raft messages");
        }
    }
}

/// Creates per-peer clients for openraft.
pub struct NetworkFactory<T> {
    pub(crate) caller: Arc<PeerCaller<T>>,
    pub(crate) append_timeout: Duration,
}

type AppendReply<RT> = AppendEntriesResponse<TypeConfig<RT>>;

impl<RT: AsyncRuntime, T: Transport> RaftNetworkFactory<TypeConfig<RT>> for NetworkFactory<T> {
    type Network = PeerClient<T, AppendReply<RT>>;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Self::Network {
        let peer = node.clone();
        let (caller, append_timeout) = (self.caller.clone(), self.append_timeout);
        PeerClient { caller, target, peer, append_timeout, heartbeats: Heartbeats::default() }
    }
}

/// RPC client for one peer. `A` is the reply type of an append.
pub struct PeerClient<T, A> {
    caller: Arc<PeerCaller<T>>,
    target: u64,
    /// The peer's entry in the Raft membership. Use [`Self::current_peer`] to call it.
    peer: Peer,
    append_timeout: Duration,
    heartbeats: Heartbeats<A>,
}

impl<T: Transport, A> PeerClient<T, A> {
    /// Looks the address up for each call, because openraft keeps a client while its peer moves.
    fn current_peer(&self) -> Peer {
        self.caller.addresses.resolve(self.target, &self.peer)
    }

    fn check_not_quiet<RT: AsyncRuntime>(&self) -> Result<(), RPCError<TypeConfig<RT>>> {
        if self.caller.fitness.get().quorum_lost {
            let reason = "this Raft leader has suspended heartbeats so that another can be elected";
            return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
        }
        Ok(())
    }

    async fn call<RT: AsyncRuntime, B: Serialize + Sync, R: DeserializeOwned>(
        &self,
        method: Method,
        body: &B,
        option: &RPCOption,
        action: RPCTypes,
    ) -> Result<R, RPCError<TypeConfig<RT>>> {
        self.call_with_timeout(method, body, option.soft_ttl(), option, action).await
    }

    async fn call_with_timeout<RT: AsyncRuntime, B: Serialize + Sync, R: DeserializeOwned>(
        &self,
        method: Method,
        body: &B,
        deadline: Duration,
        option: &RPCOption,
        action: RPCTypes,
    ) -> Result<R, RPCError<TypeConfig<RT>>> {
        let peer = (self.target, &self.current_peer());
        let answer = self.caller.call::<RT, _, _>(peer, method, (body, &[]), deadline);
        answer.await.map(|(_, reply)| reply).map_err(|e| self.rpc_error(e, option, action))
    }

    /// Sends a Raft vote request to the peer. Waits for openraft's hard timeout, because the voter
    /// must persist its vote before replying.
    async fn request_vote<RT: AsyncRuntime>(
        &self,
        method: Method,
        rpc: &VoteRequest<TypeConfig<RT>>,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig<RT>>, RPCError<TypeConfig<RT>>> {
        self.caller.floor.initialized().await;
        if !self.caller.floor.admits_candidate(rpc.last_log_id) {
            let reason = "this controller lacks committed entries and cannot be elected";
            return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
        }
        self.call_with_timeout(method, rpc, option.hard_ttl(), option, RPCTypes::Vote).await
    }

    fn rpc_error<RT: AsyncRuntime>(
        &self,
        e: PeerCallError,
        option: &RPCOption,
        action: RPCTypes,
    ) -> RPCError<TypeConfig<RT>> {
        match e {
            PeerCallError::Transport(TransportError::Timeout) => RPCError::Timeout(Timeout {
                action,
                id: self.caller.identity.node_id,
                target: self.target,
                timeout: option.soft_ttl(),
            }),
            // `Unreachable` makes openraft back off before it retries.
            PeerCallError::Transport(e) => RPCError::Unreachable(Unreachable::new(&e)),
            PeerCallError::Refused(PeerRefusal::Malformed(m)) => {
                RPCError::Network(NetworkError::from_string(m))
            }
            PeerCallError::Refused(e) => RPCError::Unreachable(Unreachable::new(&e)),
        }
    }

    async fn send_snapshot<RT: AsyncRuntime>(
        &self,
        vote: Vote,
        snapshot: &Snapshot,
        option: &RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig<RT>>, RPCError<TypeConfig<RT>>> {
        let data = &snapshot.snapshot;
        let total = data.len() as u64;
        let fail = |m: &str| RPCError::Network(NetworkError::from_string(m));
        if total > SNAPSHOT_BYTES_MAX {
            return Err(fail("the snapshot exceeds the size limit"));
        }
        let mut chunk: SnapshotChunk<(Vote, SnapshotMeta)> = SnapshotChunk {
            about: (vote, snapshot.meta.clone()),
            total,
            crc: crc32c::crc32c(data),
            offset: 0,
        };
        // Allow for one restart of the transfer, in case the receiver has lost the earlier chunks.
        for _ in 0..2 * (data.len() / CHUNK_BYTES + 2) {
            let from = usize::try_from(chunk.offset).unwrap_or(usize::MAX).min(data.len());
            let bytes = &data[from..data.len().min(from + CHUNK_BYTES)];
            let peer = (self.target, &self.current_peer());
            let reply: ChunkReply<SnapshotResponse<TypeConfig<RT>>> = self
                .caller
                .call::<RT, _, _>(peer, Method::Snapshot, (&chunk, bytes), option.soft_ttl())
                .await
                .map_err(|e| self.rpc_error(e, option, RPCTypes::InstallSnapshot))?
                .1;
            match reply {
                ChunkReply::Continue(offset) => chunk.offset = offset,
                ChunkReply::Done(response) => return Ok(response),
            }
        }
        Err(fail("the peer did not accept the snapshot"))
    }
}

impl<RT: AsyncRuntime, T: Transport> RaftNetworkV2<TypeConfig<RT>>
    for PeerClient<T, AppendReply<RT>>
{
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig<RT>>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig<RT>>, RPCError<TypeConfig<RT>>> {
        self.check_not_quiet()?;
        let (subject, is_heartbeat) = ((rpc.vote, rpc.prev_log_id), rpc.entries.is_empty());
        let (caller, target, peer) = (self.caller.clone(), self.target, self.current_peer());
        let timeout =
            if without(Mutant::LateReplyDropped) { option.soft_ttl() } else { self.append_timeout };
        let timeout = if is_heartbeat { timeout } else { timeout + 2 * caller.syncs().of(target) };
        let request = async move {
            let (term, number) = (rpc.vote.leader_id.term, caller.acknowledgements.next_number());
            let to = (target, &peer);
            let reply =
                caller.call::<RT, _, AppendReply<RT>>(to, Method::Append, (&rpc, &[]), timeout);
            let (_, reply) = reply.await?;
            if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
                caller.acknowledgements.accept(target, term, number);
            }
            Ok::<_, PeerCallError>(reply)
        };
        let reply = if is_heartbeat {
            let exchange =
                self.heartbeats.exchange::<RT>(subject, Box::pin(request), option.soft_ttl());
            let (reply, substituted) = exchange.await;
            self.caller.acknowledgements.note_heartbeat(target, substituted);
            reply
        } else {
            request.await
        };
        reply.map_err(|e| self.rpc_error(e, &option, RPCTypes::AppendEntries))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig<RT>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<RT>>, RPCError<TypeConfig<RT>>> {
        self.request_vote(Method::Vote, &rpc, &option).await
    }

    /// Asks the peer whether it would grant a Raft vote. openraft's default implementation grants
    /// without contacting the peer, which would defeat Pre-Vote.
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig<RT>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<RT>>, RPCError<TypeConfig<RT>>> {
        if without(Mutant::PreVoteGranted) {
            return Ok(VoteResponse::new(rpc.vote, None, true));
        }
        let (syncs, timeout) = (self.caller.syncs(), option.hard_ttl());
        if syncs.is_election_pending(timeout) {
            let reason = "an election is waiting for a slow disk";
            return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
        }
        self.caller.pre_votes.ask(self.target);
        let reply = self.request_vote(Method::PreVote, &rpc, &option).await?;
        if !reply.vote_granted {
            return Ok(reply);
        }
        let supporters = self.caller.pre_votes.grant(self.target, rpc.vote);
        if reply.vote == rpc.vote || !syncs.is_slow_voter(self.target, timeout) {
            return Ok(reply);
        }
        if 2 * supporters <= self.caller.addresses.voter_count() {
            let reason = "the peer's disk is slow, and no majority has granted the Pre-Vote yet";
            return Err(RPCError::Unreachable(Unreachable::from_string(reason)));
        }
        // If this times out, a later Pre-Vote finds the vote written. It counts only when the
        // election requests it again, which also compares the logs again.
        self.request_vote(Method::Vote, &rpc, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig<RT>>, StreamingError<TypeConfig<RT>>> {
        self.check_not_quiet()?;
        let cancel = pin!(cancel);
        let sending = pin!(self.send_snapshot::<RT>(vote, &snapshot, &option));
        match RT::select2(cancel, sending).await {
            Select2::First(closed) => Err(StreamingError::Closed(closed)),
            Select2::Second(result) => Ok(result?),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig<RT>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig<RT>>, RPCError<TypeConfig<RT>>> {
        self.call::<RT, _, _>(Method::TransferLeader, &req, &option, RPCTypes::TransferLeader).await
    }
}

//! Wire format of the messages between controllers.
//!
//! A message has three parts: a header that identifies sender and recipient, a JSON body, and raw
//! bytes (a snapshot chunk). JSON tolerates unknown fields, which rolling upgrades need. The
//! transport treats messages as opaque.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_types::{ZoneName, hex};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::fork::AppliedDigest;
use crate::types::Peer;

/// Maximum size in bytes of a Raft request or reply between controllers.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Size of a snapshot chunk in bytes.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Maximum snapshot size in bytes. The first releases accept 256 MiB.
pub const SNAPSHOT_BYTES_MAX: u64 = 2 << 30;

/// The RPCs between controllers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// Exchanges node identities, including the Raft store ID that the peer remembers for the
    /// caller.
    Hello,
    /// Appends entries; also the heartbeat.
    Append,
    /// Requests a vote.
    Vote,
    /// Checks whether the peer would grant a vote.
    PreVote,
    /// Sends a snapshot chunk.
    Snapshot,
    /// Transfers the leadership to the peer.
    TransferLeader,
}

/// Sends a request to a peer and returns its reply. Implemented by gRPC and by the simulator's
/// network.
pub trait Transport: Send + Sync + 'static {
    /// Calls `target`, connecting if necessary. Times out after `deadline` and never blocks.
    fn call(
        &self,
        target: &Peer,
        method: Method,
        payload: Vec<u8>,
        deadline: Duration,
    ) -> impl Future<Output = Result<Vec<u8>, TransportError>> + Send;

    /// Opens a TCP connection to `target` and closes it. A transport that cannot probe reports
    /// `Accepted`, which leaves a dead leader to the election timeout.
    fn probe_host(
        &self,
        _target: &Peer,
        _deadline: Duration,
    ) -> impl Future<Output = ProbeResult> + Send {
        std::future::ready(ProbeResult::Accepted)
    }
}

/// Why no reply arrived. The peer may still have executed the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    #[error("timed out waiting for a reply")]
    Timeout,
    #[error("the peer is unreachable: {0}")]
    Unreachable(String),
    /// The peer, or a proxy in front of it, refused the call.
    #[error("the peer rejected the request: {0}")]
    Refused(String),
}

/// Identity of a Raft store: 32 random hexadecimal digits, generated at its creation. A node that
/// lost its disk returns with a different one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoreId(String);

impl StoreId {
    /// Creates a store ID from 16 random bytes, as hexadecimal digits.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(hex::encode(bytes))
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.get(..8).unwrap_or(&self.0))
    }
}

impl fmt::Debug for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "store {self}")
    }
}

/// Sender and recipient of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Name of the control plane.
    pub control_plane: String,
    /// Node ID of the sender.
    pub from: u64,
    /// Store ID of the sender.
    pub store: StoreId,
    /// Node ID of the intended recipient.
    pub to: u64,
    /// Generation of the sender's Raft group, which increases when the group is recovered from
    /// quorum loss.
    #[serde(default)]
    pub generation: Generation,
    /// The time that a sync of the sender's Raft store takes, in milliseconds, if it is slow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_ms: Option<u64>,
    /// Digest of the commands that the sender has applied, from feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<AppliedDigest>,
}

/// Why a peer rejected a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeerRefusal {
    #[error("the peer belongs to control plane {theirs:?}")]
    ControlPlane { theirs: String },
    /// The peer and the caller have different control plane generations: one of them belongs to a
    /// Raft group that a recovery has replaced.
    #[error(
        "the peer belongs to control plane generation {own}, but the request is from generation \
         {got}"
    )]
    Generation {
        /// The control plane generation of the peer that rejected the request.
        own: Generation,
        /// The control plane generation of the node that sent the request.
        got: Generation,
    },
    /// The request was addressed to another node.
    #[error("this address belongs to node {node}")]
    WrongNode {
        /// ID of the node that received the misaddressed request.
        node: u64,
    },
    /// The peer knows the caller's node ID under another store: the caller's disk was wiped or
    /// replaced.
    #[error("the peer knows node {node} with {known:?}, not with {got:?}")]
    OtherStore {
        /// Node ID of the caller whose Raft store has changed.
        node: u64,
        /// The Raft store ID that the peer remembers for the caller.
        known: StoreId,
        /// The Raft store ID that the caller sent.
        got: StoreId,
    },
    #[error("node {node} was removed from the control plane")]
    Removed { node: u64 },
    #[error(
        "the two controllers have applied different Raft logs, as happens after a revert to a \
         snapshot; replace the Raft store of the one that is not part of the majority (see \
         docs/reference/nodes.md)"
    )]
    Forked,
    /// The peer's Raft core is not running yet, or has terminated.
    #[error("the peer is not ready: {0}")]
    NotReady(String),
    #[error("malformed message: {0}")]
    Malformed(String),
}

/// The body of a hello request, with which controllers exchange identities and compare their
/// initial members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Digest of the initial members that the caller is configured with.
    pub members: u32,
    /// Whether the peer should probe its disk with a write and report the result.
    #[serde(default)]
    pub asks_disk: bool,
    /// The contact round that the caller announces as leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contact_round: Option<u64>,
}

impl Hello {
    pub fn new(members: u32) -> Self {
        Self { members, asks_disk: false, contact_round: None }
    }
}

/// The body of a hello request with which a controller announces its address. Versions that do not
/// follow moves read it as a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// See [`Hello::members`].
    pub(crate) members: u32,
    /// The address in the caller's configuration file; `None` in a plain hello.
    #[serde(default)]
    pub(crate) address: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) consent: Option<MoveConsent>,
}

/// A controller's evidence that an operator has authorized its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MoveConsent {
    /// The operator forced the move on the controller itself.
    Forced,
    /// The controller's applied state has the address, and its node history ends before this ID.
    Recorded { next_event: u64 },
}

/// The reply to a hello. Its header identifies the responding node and store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloReply {
    /// Whether the responder has Raft log entries from an elected leader, which shows that the Raft
    /// group exists. The initial membership entry, which every founding node writes for itself,
    /// does not count.
    pub established: bool,
    /// The store ID under which the responder knows the caller.
    pub known: Option<StoreId>,
    /// Control plane generation of the responder's Raft group.
    #[serde(default)]
    pub generation: Generation,
    /// Digest of the initial members that the responder is configured with.
    pub members: u32,
    /// Group members, including learners, in the responder's applied state.
    #[serde(default)]
    pub group: BTreeMap<u64, Peer>,
    /// Removed nodes in the responder's applied state.
    #[serde(default)]
    pub gone: BTreeSet<u64>,
    /// Program version of the responder.
    #[serde(default)]
    pub version: String,
    /// Highest feature level that the responder supports.
    #[serde(default)]
    pub level: FeatureLevel,
    /// Whether the responder's disk has just completed a write, if a probe was requested.
    #[serde(default)]
    pub writes: bool,
    /// The newest entry that the responder knows to be committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<crate::types::LogId>,
    /// The address in the responder's configuration file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The caller's new address, if the responder has verified it or found it recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_address: Option<String>,
    /// Why the responder refuses the address that the caller announces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_refusal: Option<String>,
    /// Addresses of the moved controllers in the responder's applied state.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<u64, String>,
    /// Zone of the responder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<ZoneName>,
    /// The last contact round that a leader has announced to the responder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contact_round: Option<u64>,
}

/// Header of a snapshot chunk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk<M> {
    /// The leader's vote and the snapshot metadata.
    pub about: M,
    /// Size of the whole snapshot in bytes.
    pub total: u64,
    /// CRC32C of the whole snapshot.
    pub crc: u32,
    /// Byte offset of this chunk.
    pub offset: u64,
}

/// The reply to a snapshot chunk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkReply<R> {
    /// The receiver asks for the next snapshot chunk, starting at this byte offset.
    Continue(u64),
    /// The snapshot was installed, or rejected because of a higher vote.
    Done(R),
}

/// A decoded message between controllers: header, JSON body and raw bytes.
pub struct Message<'a> {
    pub header: Header,
    body: &'a [u8],
    /// Raw bytes after the JSON body, such as a snapshot chunk.
    pub raw: &'a [u8],
}

impl Message<'_> {
    /// Deserializes the body.
    pub fn body<T: DeserializeOwned>(&self) -> Result<T, PeerRefusal> {
        serde_json::from_slice(self.body).map_err(|e| PeerRefusal::Malformed(e.to_string()))
    }
}

pub fn encode<T: Serialize>(header: &Header, body: &T, raw: &[u8]) -> Result<Vec<u8>, PeerRefusal> {
    let malformed = |e: &dyn fmt::Display| PeerRefusal::Malformed(e.to_string());
    let mut message = Vec::new();
    let header = serde_json::to_vec(header).map_err(|e| malformed(&e))?;
    let body = serde_json::to_vec(body).map_err(|e| malformed(&e))?;
    for part in [&header, &body] {
        let length = u32::try_from(part.len()).map_err(|e| malformed(&e))?;
        message.extend_from_slice(&length.to_le_bytes());
        message.extend_from_slice(part);
    }
    message.extend_from_slice(raw);
    Ok(message)
}

/// Splits a message into its parts and parses the header.
pub fn decode(message: &[u8]) -> Result<Message<'_>, PeerRefusal> {
    let short = || PeerRefusal::Malformed("it is truncated".to_owned());
    let (header, rest) = split_part(message).ok_or_else(short)?;
    let (body, raw) = split_part(rest).ok_or_else(short)?;
    let header =
        serde_json::from_slice(header).map_err(|e| PeerRefusal::Malformed(e.to_string()))?;
    Ok(Message { header, body, raw })
}

fn split_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_garbage_is_refused() {
        let header = Header {
            control_plane: "cp".to_owned(),
            from: 1,
            store: StoreId::from_bytes([7; 16]),
            to: 2,
            generation: Generation(3),
            sync_ms: Some(400),
            applied: None,
        };
        let hello = Hello { asks_disk: true, ..Hello::new(9) };
        let bytes = encode(&header, &hello, b"raw").unwrap();
        let message = decode(&bytes).unwrap();
        assert_eq!(message.header, header);
        assert_eq!(message.body::<Hello>().unwrap(), hello);
        assert_eq!(message.raw, b"raw");
        for length in 0..bytes.len() - 3 {
            assert!(decode(&bytes[..length]).is_err(), "{length}");
        }
        assert!(decode(&[0xff; 64]).is_err());
    }
}

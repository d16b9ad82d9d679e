//! The types that openraft is used with.
//!
//! Owns the type configuration, generic over the runtime, and the short names of the concrete
//! types that follow from it. May import the domain's command and reply.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use openraft::impls::{BoxedErrorSource, InlineBatch, ProgressResponder, leader_id_std};
use openraft::vote::RaftLeaderId;
use openraft::{AsyncRuntime, EntryPayload, OptionalSend, RaftTypeConfig};
use quorate_domain::access::{self, AccessCommand, Caller};
use quorate_domain::apply::Position;
use quorate_domain::level::{self, Raise};
use quorate_domain::nodes::{self, NodesCommand};
use quorate_domain::{Command, ControlState, Reply};
use quorate_types::{ClusterName, WallMillis};
use serde::{Deserialize, Serialize};

/// The Raft type configuration on runtime `RT`: the same for production and simulation.
pub struct TypeConfig<RT>(PhantomData<fn() -> RT>);

impl<RT> fmt::Debug for TypeConfig<RT> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TypeConfig")
    }
}
impl<RT> Clone for TypeConfig<RT> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<RT> Copy for TypeConfig<RT> {}
impl<RT> Default for TypeConfig<RT> {
    fn default() -> Self {
        Self(PhantomData)
    }
}
impl<RT> PartialEq for TypeConfig<RT> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<RT> Eq for TypeConfig<RT> {}
impl<RT> PartialOrd for TypeConfig<RT> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<RT> Ord for TypeConfig<RT> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl<RT: AsyncRuntime> RaftTypeConfig for TypeConfig<RT> {
    type D = Proposal;
    type R = Reply;
    type NodeId = u64;
    type Node = Peer;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Payload = EntryPayload<Proposal, u64, Peer>;
    type Entry = Entry;
    type AsyncRuntime = RT;
    type Responder<T>
        = ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// Who is or wants to be leader of a term. A term has at most one leader, so that the term alone
/// names a leadership: commands rely on it.
pub type LeaderId = leader_id_std::LeaderId<u64, u64>;
/// The leader of a term, once elected: the term.
pub type Leadership = <LeaderId as RaftLeaderId>::Committed;
/// A vote, given or held.
pub type Vote = openraft::Vote<LeaderId>;
/// The identity of a log entry.
pub type LogId = openraft::LogId<Leadership>;
/// A log entry.
pub type Entry = openraft::Entry<Leadership, EntryPayload<Proposal, u64, Peer>>;
/// A membership with the entry that set it.
pub type StoredMembership = openraft::StoredMembership<Leadership, u64, Peer>;
/// What a snapshot covers.
pub type SnapshotMeta = openraft::SnapshotMeta<Leadership, u64, Peer>;
/// A snapshot: the serialised state and what it covers.
pub type Snapshot = openraft::Snapshot<Leadership, u64, Peer, Vec<u8>>;

/// The log id of entry `index` of `term`.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: Leadership::new(term), index }
}

/// A controller as the others see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer {
    /// Name of the node, for people.
    pub name: String,
    /// Where it listens for its peers, `host:port`.
    pub address: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.address)
    }
}

/// A command on its way into the log. Written as the command itself, so that logs of before there
/// were commands about nodes are read as they are: no field of two is the same.
// Nearly all are commands to a cluster.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Proposal {
    /// To a cluster.
    Cluster(Command),
    /// About the nodes of the control plane.
    Nodes(NodesCommand),
    /// Raises the level of features. Versions from before there were levels never see one.
    Level(Raise),
    /// Who may do what. Only from level 1 on, and so is the next.
    Access(AccessCommand),
    /// What somebody asked for, with who it was.
    Asked(Asked),
}

/// What somebody asked for. No field of it is one of another command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Asked {
    /// Who.
    pub caller: Caller,
    /// What.
    pub asked: Box<Proposal>,
}

impl Proposal {
    /// Applies the command.
    pub fn apply(&self, state: &mut ControlState, position: Position) -> Reply {
        match self {
            Self::Cluster(command) => quorate_domain::apply(state, position, command),
            Self::Nodes(command) => nodes::apply(&mut state.nodes, command),
            Self::Level(command) => level::apply(&mut state.level, *command),
            Self::Access(command) => access::apply(&mut state.access, command),
            Self::Asked(Asked { caller, asked }) => {
                let events = asked.events(state);
                let reply = asked.apply(state, position);
                if let Some((at, cluster, what)) = asked.what() {
                    access::note(&mut state.access, at, caller, (cluster, what), &reply);
                }
                asked.sign(state, events, caller);
                reply
            }
        }
    }

    /// The number of the next event of the cluster that it is for.
    fn events(&self, state: &ControlState) -> Option<u64> {
        let Self::Cluster(command) = self else { return None };
        state.cluster(&command.cluster).map(|cluster| cluster.next_event)
    }

    /// Says of the events from this one on who asked for them.
    fn sign(&self, state: &mut ControlState, from: Option<u64>, caller: &Caller) {
        let (Self::Cluster(command), Some(from)) = (self, from) else { return };
        let Some(cluster) = state.clusters.get_mut(&command.cluster) else { return };
        for event in cluster.history.iter_mut().rev().take_while(|event| event.id >= from) {
            event.caller = Some(caller.clone());
        }
    }

    /// When it was proposed, for which cluster, and what it does. Nobody asks for a level.
    pub fn what(&self) -> Option<(WallMillis, Option<ClusterName>, String)> {
        match self {
            Self::Cluster(command) => {
                Some((command.at, Some(command.cluster.clone()), command.change.what()))
            }
            Self::Nodes(command) => Some((command.nodes_at, None, command.what())),
            Self::Access(command) => Some((command.access_at, None, command.access.what())),
            Self::Level(_) | Self::Asked(_) => None,
        }
    }
}

impl fmt::Display for Proposal {
    /// Says only that it is a command: openraft logs entries, and a command may be long.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("command")
    }
}

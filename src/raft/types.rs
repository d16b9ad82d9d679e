//! openraft's type configuration, generic over the runtime, with aliases for the resulting types
//! and the `Proposal` stored in the Raft log.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use openraft::impls::{BoxedErrorSource, InlineBatch, ProgressResponder, leader_id_std};
use openraft::vote::RaftLeaderId;
use openraft::{AsyncRuntime, EntryPayload, OptionalSend, RaftTypeConfig};
use quorate_domain::apply::RaftPosition;
use quorate_domain::state::access::{self, AccessCommand, Caller};
use quorate_domain::state::drain;
use quorate_domain::state::feature_level::{self, RaiseLevelCommand};
use quorate_domain::state::nodes::NodesCommand;
use quorate_domain::{Command, CommandReply, ControlState};
use quorate_types::{ClusterName, WallMillis};
use serde::{Deserialize, Serialize};

/// The Raft type configuration for runtime `RT`, shared by production and simulation.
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
    type R = CommandReply;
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

/// The leader or candidate of a term. A term has at most one leader, so the term alone identifies a
/// leadership. Commands rely on this.
pub type LeaderId = leader_id_std::LeaderId<u64, u64>;
/// The ID of an elected leader, which is just its term.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
pub type Vote = openraft::Vote<LeaderId>;
pub type LogId = openraft::LogId<CommittedLeaderId>;
pub type Entry = openraft::Entry<CommittedLeaderId, EntryPayload<Proposal, u64, Peer>>;
/// A membership and the ID of the entry that set it.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, u64, Peer>;
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, u64, Peer>;
/// A Raft snapshot: the serialized control plane state and its metadata.
pub type Snapshot = openraft::Snapshot<CommittedLeaderId, u64, Peer, Vec<u8>>;

/// Returns the log ID of entry `index` in `term`.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(term), index }
}

/// Name and address of a controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer {
    /// Human-readable node name.
    pub name: String,
    /// Address for peer connections, as `host:port`.
    pub address: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.address)
    }
}

/// A command for the Raft log. Serialized untagged, so that logs that predate node commands remain
/// readable. No two variants share a field name.
// Nearly all proposals are cluster commands.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Proposal {
    Cluster(Command),
    /// Changes the nodes of the control plane.
    Nodes(NodesCommand),
    /// Raises the feature level, which enables newer features after a rolling upgrade. Never sent
    /// to versions that predate feature levels.
    Level(RaiseLevelCommand),
    /// A command that changes API access control. Requires feature level 1 (the compatibility
    /// number for rolling upgrades).
    Access(AccessCommand),
    /// A command together with the API caller that requested it. Requires feature level 1 (the
    /// compatibility number for rolling upgrades).
    Asked(Asked),
}

/// A Raft command together with the API caller that requested it. It shares no field name with any
/// other command, because commands are serialized untagged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Asked {
    pub caller: Caller,
    /// The requested command.
    pub asked: Box<Proposal>,
}

impl Proposal {
    pub fn apply(&self, state: &mut ControlState, position: RaftPosition) -> CommandReply {
        match self {
            Self::Cluster(command) => quorate_domain::apply(state, position, command),
            Self::Nodes(command) => drain::apply(state, command),
            Self::Level(command) => feature_level::apply(&mut state.level, *command),
            Self::Access(command) => access::apply(&mut state.access, command),
            Self::Asked(Asked { caller, asked }) => {
                let first_event = asked.next_event_id(state);
                let reply = asked.apply(state, position);
                if let Some((at, cluster, description)) = asked.audit_entry() {
                    access::record_audit_entry(
                        &mut state.access,
                        at,
                        caller,
                        (cluster, description),
                        &reply,
                    );
                }
                asked.attribute_events(state, first_event, caller);
                reply
            }
        }
    }

    /// Returns the ID of the next event in the history of the cluster that this command changes.
    fn next_event_id(&self, state: &ControlState) -> Option<u64> {
        let Self::Cluster(command) = self else { return None };
        state.cluster(&command.cluster).map(|cluster| cluster.next_event)
    }

    /// Records `caller` as the originator of a cluster's history events from ID `from` onward.
    fn attribute_events(&self, state: &mut ControlState, from: Option<u64>, caller: &Caller) {
        let (Self::Cluster(command), Some(from)) = (self, from) else { return };
        let Some(cluster) = state.clusters.get_mut(&command.cluster) else { return };
        for event in cluster.history.iter_mut().rev().take_while(|event| event.id >= from) {
            event.caller = Some(caller.clone());
        }
    }

    /// Returns the time, cluster and description for the audit log. Returns `None` for a feature
    /// level change, which no caller requests.
    pub fn audit_entry(&self) -> Option<(WallMillis, Option<ClusterName>, String)> {
        match self {
            Self::Cluster(command) => Some((
                command.at,
                Some(command.cluster.clone()),
                command.change.audit_description(),
            )),
            Self::Nodes(command) => Some((command.nodes_at, None, command.audit_description())),
            Self::Access(command) => Some((command.access_at, None, command.access.describe())),
            Self::Level(_) | Self::Asked(_) => None,
        }
    }
}

impl fmt::Display for Proposal {
    /// Formats a proposal without its contents, because openraft logs entries and a command may be
    /// long.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("command")
    }
}

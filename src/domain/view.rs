//! What this node knows, as one value: one task writes it, and everybody reads it.
//!
//! Owns [`View`]. Whoever shows something is a function of it: the status of the API, health checks,
//! metrics, and the way to a primary. It is a copy, so that who reads it holds up nobody. Who may be
//! primary is not decided by it: only a read barrier proves a leadership, and only a lease permits
//! writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_types::{BootTime, ClusterName, Lsn, MemberName, NodeId, SystemId, WallMillis};
use serde::{Deserialize, Serialize};

use crate::ControlState;
use crate::access::Access;
use crate::archive::Archived;
use crate::catalogue::Catalogue;
use crate::generation::Generation;
use crate::level::Level;
use crate::nodes::Group;
use crate::observation::Observations;
use crate::own::Own;
use crate::plan::Finding;
use crate::state::ClusterState;

/// What this node knows at one moment.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// The moment, by this node's CLOCK_BOOTTIME: what is older than a reader bears is not to be used.
    pub now: BootTime,
    /// The same by the wall clock, for people.
    pub wall: WallMillis,
    /// Name of the control plane.
    pub control_plane: String,
    /// Name of this node.
    pub node: String,
    /// Its number in the Raft group; 0 without a controller.
    pub node_id: NodeId,
    /// Of which generation of the control plane its controller is; 0 while that takes no part.
    pub generation: u64,
    /// What is agreed on, as far as it is applied here. Without a controller it is what the node's
    /// agent was told: the clusters of its members.
    pub state: Arc<ControlState>,
    /// The log index of that.
    pub index: u64,
    /// Who leads the control plane.
    pub leadership: Leadership,
    /// The voters of the Raft group.
    pub controllers: Vec<Controller>,
    /// Its members without a vote.
    pub learners: Vec<Controller>,
    /// Its members that answer this node, itself included. Of the leader.
    pub reachable: BTreeSet<NodeId>,
    /// How long the last append to its own Raft log took until it was on disk.
    pub append_latency: Duration,
    /// How long its last proposal took until it was agreed on; zero before the first.
    pub commit_latency: Duration,
    /// The group as this node leads it; `None` where it does not.
    pub group: Option<Group>,
    /// What the leader has seen of each cluster. Empty on other nodes.
    pub clusters: Arc<BTreeMap<ClusterName, ClusterView>>,
    /// What the agent of this node knows, where it has one.
    pub agent: Option<AgentView>,
}

/// Who leads the control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// Whether it may act: it has committed an entry of its own term.
    pub established: bool,
    /// The leader, where one is known; perhaps this node.
    pub leader: Option<Controller>,
    /// The current Raft term.
    pub term: u64,
    /// Since when this node leads, or does not.
    pub since: BootTime,
}

/// A member of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Controller {
    /// Its number in the group.
    pub id: NodeId,
    /// Its node's name.
    pub name: String,
    /// `host:port` of its API.
    pub address: String,
    /// Whether it leads.
    pub is_leader: bool,
    /// How long ago it answered the leader; known on the leader.
    pub last_contact: Option<Duration>,
    /// How many log entries it lacks; known on the leader.
    pub lag_entries: Option<u64>,
    /// For how long it has answered without accepting the entries it lacks; known on the leader.
    pub stalled: Option<Duration>,
}

/// What the leader has seen of one cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// The newest reports of the members.
    pub observations: Observations,
    /// What the last pass of the planner found.
    pub findings: Vec<Finding>,
    /// Time since this leader acknowledged a renewal of the lease; `None` where it never did.
    pub lease_age: Option<Duration>,
    /// What PostgreSQL of the cluster knows of its settings, once a member has told it.
    pub catalogue: Option<Arc<Catalogue>>,
}

/// What the agent of this node knows.
#[derive(Debug, Clone)]
pub struct AgentView {
    /// What the leader told it last: also how far the other members are.
    pub told: Arc<Snapshot>,
    /// When that was; `None` before the first time.
    pub heard: Option<BootTime>,
    /// Whether a member of this node leads its cluster, or may be about to.
    pub leads: bool,
    /// Its members, as soon as their records were read.
    pub members: Arc<Vec<Own>>,
}

/// Agreed state with its index, as a leader tells it to an agent.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// Of which generation of the control plane it is.
    pub generation: Generation,
    /// The log index up to which it is applied; 0 where nothing is known.
    pub index: u64,
    /// The clusters that this node has members of, their histories left out.
    pub clusters: BTreeMap<ClusterName, Arc<ClusterState>>,
    /// Those asked for that were removed.
    pub removed: BTreeSet<ClusterName>,
    /// What the leader knew of the members of each.
    pub presence: BTreeMap<ClusterName, BTreeMap<MemberName, Presence>>,
    /// The features that all nodes know: nothing newer is told to a controller.
    pub level: Level,
    /// System identifiers of removed clusters that had the name of one asked for.
    pub former: BTreeMap<ClusterName, BTreeSet<SystemId>>,
    /// Who may do what.
    pub access: Arc<Access>,
}

/// The Raft leader's view of a member. It never makes a member count or lead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    /// How far it has replayed or flushed, as last reported.
    pub position: Option<Lsn>,
    /// How far a standby that streams has flushed, as last reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received: Option<Lsn>,
    /// Whether it has reported since the leader's election.
    pub heard: bool,
    /// For how long it has not, in milliseconds; since the election where it never did.
    pub silent_ms: u64,
    /// Libraries of `shared_preload_libraries` that its PostgreSQL runs with, as last reported.
    #[serde(default)]
    pub preloaded: Vec<String>,
    /// What it knows of the archive, as last reported.
    #[serde(default)]
    pub archived: Option<Archived>,
    /// Whether it could be the next primary, as last reported, and lets new sessions in.
    #[serde(default)]
    pub welcomes: bool,
    /// The highest position that it is known to have flushed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flushed: Option<crate::place::Reached>,
    /// Whether another server acknowledges WAL in its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub impersonated: bool,
}

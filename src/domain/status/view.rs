//! [`NodeView`]: a snapshot of this node's state, refreshed on changes and on demand.
//!
//! The API status, health checks, metrics and routing to the primary are all derived from it. It is
//! a copy, so readers hold no lock. It never decides which member may be primary: only a read
//! barrier proves leadership, and only a lease permits writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_types::{
    BootTime, ClusterName, Lsn, MemberName, NodeId, SystemId, WallMillis, ZoneName,
};
use serde::{Deserialize, Serialize};

use crate::ControlState;
use crate::plan::Finding;
use crate::protocol::machine::RefusedMachine;
use crate::spec::settings_catalog::SettingsCatalog;
use crate::state::ClusterState;
use crate::state::access::AccessState;
use crate::state::alarm::AlarmCode;
use crate::state::archive::ArchiveProgress;
use crate::state::feature_level::FeatureLevel;
use crate::state::generation::Generation;
use crate::state::nodes::RaftGroupView;
use crate::state::observation::{MemberCondition, MemberReport, Observations};
use crate::status::api_access::LocalAccess;
use crate::status::cluster_views::ClusterViews;
use crate::status::local_member::LocalMember;

/// Maximum number of clusters searched for a controller's zone. Every status request searches when
/// no zones are configured.
const ZONE_SEARCH_CLUSTERS_MAX: usize = 256;

/// A snapshot of this node's state.
#[derive(Debug, Clone, Default)]
pub struct NodeView {
    /// Time of the snapshot, by this node's `CLOCK_BOOTTIME`. Readers must reject a snapshot that
    /// is too old for their purpose.
    pub now: BootTime,
    /// Wall-clock time of the snapshot, for display.
    pub wall: WallMillis,
    /// Name of the control plane.
    pub control_plane: String,
    /// Name of this node.
    pub node: String,
    /// This node's Raft ID, or 0 if it runs no controller.
    pub node_id: NodeId,
    /// Generation of the Raft group that this node's controller is in (it increases with each
    /// recovery from a lost majority), or 0 while the controller is not participating.
    pub generation: u64,
    /// The replicated state as applied on this node. On a node without a controller, it holds only
    /// the clusters of the local members, as received by the agent.
    pub state: Arc<ControlState>,
    /// Raft log index of the replicated state in this snapshot.
    pub index: u64,
    pub leadership: RaftLeadership,
    /// The voters of the Raft group.
    pub controllers: Vec<ControllerInfo>,
    /// The non-voting members of the Raft group.
    pub learners: Vec<ControllerInfo>,
    /// The zones of the controllers, as far as this node has learned them.
    pub controller_zones: BTreeMap<NodeId, ZoneName>,
    /// Members of the Raft group that respond to this node, including itself. Set on the leader.
    pub reachable: BTreeSet<NodeId>,
    /// The machines that this node's controller refuses, such as copies of a node.
    pub refused_machines: Vec<RefusedMachine>,
    /// Sync latency of those in `reachable` whose Raft store is too slow for a normal election.
    pub slow_disks: BTreeMap<NodeId, Duration>,
    /// Duration of the last append to the local Raft log, including the flush to disk.
    pub append_latency: Duration,
    /// Time that this node's last proposal took to commit. Zero before the first proposal.
    pub commit_latency: Duration,
    /// State of the Raft group. `None` unless this node is the leader.
    pub group: Option<RaftGroupView>,
    /// The leader's observations of each cluster. Empty on other nodes.
    pub clusters: Arc<ClusterViews>,
    /// State of this node's agent, if it runs one.
    pub agent: Option<AgentView>,
    /// Use [`NodeView::is_api_closed`], which combines this with the replicated state.
    pub local_access: LocalAccess,
}

impl NodeView {
    /// Returns the zone that a controller reported, or else that of a member on its node.
    pub fn controller_zone(&self, controller: &ControllerInfo) -> Option<&ZoneName> {
        self.controller_zones.get(&controller.id).or_else(|| {
            self.state.clusters.values().take(ZONE_SEARCH_CLUSTERS_MAX).find_map(|cluster| {
                let mut zones = cluster.zones.iter();
                let node_of = |name: &MemberName| Some(cluster.members.get(name)?.node.as_str());
                zones
                    .find(|(name, _)| node_of(name) == Some(controller.name.as_str()))
                    .map(|(_, zone)| zone)
            })
        })
    }
}

/// Leadership of the control plane, as known to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftLeadership {
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// Whether the leader may act, because it has committed an entry of its own term.
    pub established: bool,
    /// The leader, if known. It may be this node.
    pub leader: Option<ControllerInfo>,
    /// The current Raft term.
    pub term: u64,
    /// Time when this node last gained or lost leadership.
    pub since: BootTime,
}

/// A member of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ControllerInfo {
    /// Raft node ID.
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// API address, as `host:port`.
    pub address: String,
    pub is_leader: bool,
    /// Time since the controller last responded to the leader. Set only on the leader.
    pub last_contact: Option<Duration>,
    /// Number of Raft log entries that the controller is behind. Set only on the leader.
    pub lag_entries: Option<u64>,
    /// Time for which the controller has responded without accepting its missing entries. Set only
    /// on the leader.
    pub stalled: Option<Duration>,
}

/// The leader's observations of one cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// The latest report of each member.
    pub observations: Observations,
    /// Reasons for acting or waiting that the Raft leader's planner gave in its last pass over the
    /// cluster.
    pub findings: Vec<Finding>,
    /// Time since this leader last acknowledged a lease renewal, or `None` if it never has.
    pub lease_age: Option<Duration>,
    /// Catalog of the cluster's PostgreSQL settings, once a member has reported it.
    pub catalog: Option<Arc<SettingsCatalog>>,
}

/// State of this node's agent.
#[derive(Debug, Clone)]
pub struct AgentView {
    /// The last state received from the leader, including the LSNs of the other members.
    pub snapshot: Arc<AgentSnapshot>,
    /// Time when the agent last received state from the leader, or `None` if it has received none
    /// yet.
    pub received_at: Option<BootTime>,
    /// Whether a local member is primary or may be about to become one.
    pub has_primary: bool,
    /// Status of the cluster members on this node, available once their state files have been read.
    pub members: Arc<Vec<LocalMember>>,
}

/// The replicated state and its Raft log index, as the leader sends it to an agent.
#[derive(Debug, Clone, Default)]
pub struct AgentSnapshot {
    /// Generation of the Raft group that the state comes from. It increases with each recovery from
    /// a lost majority.
    pub generation: Generation,
    /// Last applied Raft log index, or 0 if no state is known.
    pub index: u64,
    /// The clusters that have a member on this node, without their histories.
    pub clusters: BTreeMap<ClusterName, Arc<ClusterState>>,
    /// Clusters that the agent asked about but that have been removed.
    pub removed: BTreeSet<ClusterName>,
    /// The leader's view of each cluster's members.
    pub presence: BTreeMap<ClusterName, BTreeMap<MemberName, MemberPresence>>,
    /// Feature level that all nodes support. The agent uses no newer feature in its messages to a
    /// controller.
    pub level: FeatureLevel,
    /// PostgreSQL system identifiers of removed clusters that had the same name as a cluster that
    /// the agent asked about.
    pub former: BTreeMap<ClusterName, BTreeSet<SystemId>>,
    /// API access control settings.
    pub access: Arc<AccessState>,
}

/// The Raft leader's view of a member. It is never used to count a member in a quorum or to promote
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberPresence {
    /// Last reported replay or flush LSN.
    pub position: Option<Lsn>,
    /// Last reported flush LSN of a streaming standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received: Option<Lsn>,
    /// Whether the member has reported since the leader was elected.
    pub heard: bool,
    /// Milliseconds since the member's last report, or since the election if it has not reported.
    pub silent_ms: u64,
    /// The `shared_preload_libraries` of the running server, as last reported.
    #[serde(default)]
    pub preloaded: Vec<String>,
    /// Last reported WAL archive status.
    #[serde(default)]
    pub archived: Option<ArchiveProgress>,
    /// Whether the member, as last reported, could be the next primary and accepts new sessions.
    #[serde(default)]
    pub welcomes: bool,
    /// The highest LSN that the member is known to have flushed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flushed: Option<crate::member::data_identity::DurableLsn>,
    /// Whether another server acknowledges WAL under this member's name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub impersonated: bool,
    /// Whether the member's node is waiting to shut down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shutting_down: bool,
    /// Whether the member has done the restart that a running operation requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_restarted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejoin: Option<RejoinProgress>,
}

/// The progress of a member that does not stream yet, and will need the WAL that its slots retain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RejoinProgress {
    pub cloned_bytes: u64,
    pub replayed: Lsn,
    pub awaits_replay_delay: bool,
    /// Whether the member is being rewound, or replays WAL before it accepts connections. Neither has
    /// a measure of progress, but its agent detects a stall.
    pub is_recovering: bool,
}

impl RejoinProgress {
    pub fn from_report(report: &MemberReport) -> Option<Self> {
        let is_stuck = || report.alarms.iter().any(|alarm| alarm.code == AlarmCode::StartStuck);
        let mut progress =
            Self { awaits_replay_delay: report.awaits_replay_delay(), ..Self::default() };
        match &report.condition {
            MemberCondition::Cloning { done_bytes, .. } => progress.cloned_bytes = *done_bytes,
            MemberCondition::Standby(view) if view.streaming.is_none() => {
                progress.replayed = view.replay
            }
            MemberCondition::Rewinding => progress.is_recovering = true,
            MemberCondition::Starting if !is_stuck() => progress.is_recovering = true,
            _ => return None,
        }
        Some(progress)
    }
}

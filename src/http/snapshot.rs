//! The snapshot of the node's state that an HTTP request is served from, with derived member
//! status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::state::ClusterState;
use quorate_domain::state::backup::BackupCoverage;
use quorate_domain::state::observation::{MemberCondition, StandbyView};
use quorate_domain::status::local_member::LocalMember;
use quorate_types::{BootTime, ClusterName, Lsn, MemberName, SystemId, WallMillis};

/// After this long without a response from a controller, the HTTP endpoints stop reporting
/// information that only controllers have. A Raft election takes much less time.
const CONTROLLER_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// A member's state is shown as unknown once it has sent no status report to the Raft leader for
/// this long.
const MEMBER_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's state at the time of an HTTP request.
#[derive(Debug, Clone, Default)]
pub struct NodeSnapshot {
    /// Time of the request, by this node's `CLOCK_BOOTTIME`.
    pub now: BootTime,
    /// Time at which the node state in this snapshot was last refreshed.
    pub refreshed_at: BootTime,
    /// Wall-clock time of the request.
    pub wall: WallMillis,
    pub control_plane: String,
    pub node: String,
    /// Version of `hanode`.
    pub version: &'static str,
    /// The node's local members.
    pub members: Arc<Vec<LocalMember>>,
    /// Time of the agent's last response from a controller.
    pub last_contact: Option<BootTime>,
    /// The clusters that have a member on this node, as far as the node's agent has received their
    /// state from the control plane.
    pub clusters: BTreeMap<ClusterName, ClusterSnapshot>,
    /// The replicated state, if the node is a controller.
    pub control_state: Option<Arc<ControlState>>,
    /// Raft status, if the node's controller participates in the group.
    pub raft: Option<RaftSnapshot>,
    /// Status of each cluster. Set only on the Raft leader.
    pub leader_status: BTreeMap<ClusterName, LeaderClusterStatus>,
    /// Metrics reported by proxies, as (name, labels, value). Set only on the leader. Durations are
    /// in microseconds.
    pub proxy_metrics: Vec<(&'static str, Vec<String>, u64)>,
    /// Whether the control API requires a token.
    pub api_closed: bool,
    /// Whether `initial_access` closed the control API.
    pub closed_initially: bool,
}

/// A cluster that has a member on this node.
#[derive(Debug, Clone)]
pub struct ClusterSnapshot {
    /// The cluster's replicated state, without its history.
    pub state: Arc<ClusterState>,
    /// The status of each cluster member, as last known to the Raft leader.
    pub members: BTreeMap<MemberName, MemberSnapshot>,
}

/// The status of a cluster member, as last known to the Raft leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberSnapshot {
    /// Write LSN of a primary, or replay LSN of a streaming standby.
    pub lsn: Option<Lsn>,
    /// Flush LSN of a streaming standby.
    pub flush_lsn: Option<Lsn>,
    /// The most WAL that the member has ever been known to have.
    pub highest_flush: Option<DurableLsn>,
    /// Time since the member's last report, or `None` if it has never reported.
    pub report_age: Option<Duration>,
}

/// A controller's view of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftSnapshot {
    /// The current Raft term.
    pub term: u64,
    /// Index of the last applied Raft log entry.
    pub applied: u64,
    /// Whether this controller is the established Raft leader.
    pub is_leader: bool,
    /// Whether this controller knows of a Raft leader.
    pub has_leader: bool,
    /// Duration of the last append to the Raft log, including the flush to disk.
    pub append_latency: Duration,
    /// Time that the last proposal took to commit.
    pub commit_latency: Option<Duration>,
    /// The voting controllers, as the Raft leader sees them.
    pub voters: Vec<VoterSnapshot>,
}

/// A Raft voter, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VoterSnapshot {
    /// Node name.
    pub name: String,
    /// Whether this voting controller responds to the Raft leader.
    pub reachable: bool,
    /// Time since the voter last responded to the Raft leader.
    pub contact_age: Option<Duration>,
    /// Number of Raft log entries that the voter is behind.
    pub lag_entries: Option<u64>,
}

/// The parts of a PostgreSQL cluster's status that only the Raft leader knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderClusterStatus {
    /// Number of standbys streaming from the primary.
    pub streaming: usize,
    /// Time since the Raft leader last acknowledged a renewal of the primary's lease.
    pub lease_age: Option<Duration>,
    /// How long writes would pause if the primary's host were lost now.
    pub expected_failover: Option<Duration>,
    /// The range to which backups can restore the cluster, or `None` if it has no backups.
    pub backups: Option<BackupCoverage>,
}

/// A standby's role in synchronous replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncState {
    /// Commits do not wait for this standby.
    Async,
    /// A priority-based synchronous standby (`FIRST` in `synchronous_standby_names`).
    Priority,
    /// A quorum-based synchronous standby (`ANY` in `synchronous_standby_names`).
    Quorum,
}

impl MemberSnapshot {
    /// Checks whether the member has recently sent a status report to the Raft leader.
    pub(crate) fn is_reporting(&self) -> bool {
        self.report_age.is_some_and(|age| age < MEMBER_REPORT_TIMEOUT)
    }
}

impl ClusterSnapshot {
    /// Returns the member's role in synchronous replication.
    pub(crate) fn sync_state(&self, member: &MemberName) -> SyncState {
        match self.state.current_sync().filter(|sync| sync.members.contains(member)) {
            None => SyncState::Async,
            Some(sync) if sync.order.is_empty() => SyncState::Quorum,
            Some(_) => SyncState::Priority,
        }
    }

    /// Returns the primary's LSN, as last known to the leader.
    pub(crate) fn primary_lsn(&self) -> Option<Lsn> {
        self.reported_primary_lsn().filter(|lsn| *lsn != Lsn(0))
    }

    /// Zero means that the primary's status query fails.
    fn reported_primary_lsn(&self) -> Option<Lsn> {
        self.members.get(self.state.active_primary()?)?.lsn
    }

    /// Returns the newest known end of the WAL, also during a failover.
    fn wal_end(&self) -> Option<Lsn> {
        let flushed = self.members.values().filter_map(|member| member.highest_flush);
        self.primary_lsn().or_else(|| Some(flushed.max()?.lsn))
    }
}

impl NodeSnapshot {
    /// Returns the system identifier of a member's data, if an upgrade or its reversal has
    /// replaced that identifier.
    pub(crate) fn former_system_id(&self, local: &LocalMember) -> Option<SystemId> {
        local.report.former_system_id(&self.clusters.get(&local.cluster)?.state)
    }

    /// Checks whether this node is drained. A node without a controller learns it from its clusters.
    pub(crate) fn is_drained(&self) -> bool {
        let mut drained = self.clusters.values().flat_map(|cluster| &cluster.state.drained_nodes);
        drained.any(|node| node.as_str() == self.node)
            || self.control_state.as_ref().is_some_and(|state| state.is_node_drained(&self.node))
    }

    /// Looks up a local member.
    pub(crate) fn member(&self, cluster: &ClusterName, name: &MemberName) -> Option<&LocalMember> {
        self.members.iter().find(|m| m.cluster == *cluster && m.name == *name)
    }

    /// Checks whether a controller has responded to the agent recently.
    pub(crate) fn has_controller_contact(&self) -> bool {
        self.last_contact
            .is_some_and(|last_contact| self.now.since(last_contact) < CONTROLLER_CONTACT_TIMEOUT)
    }

    /// Returns a local member's role in synchronous replication, or `None` if it is not currently
    /// known.
    pub(crate) fn sync_state(&self, local: &LocalMember) -> Option<SyncState> {
        let cluster =
            self.clusters.get(&local.cluster).filter(|_| self.has_controller_contact())?;
        Some(cluster.sync_state(&local.name))
    }

    /// Checks whether the primary may be writing without the controllers telling this node.
    pub(crate) fn lacks_primary_lsn(&self, cluster: &ClusterName) -> bool {
        !self.has_controller_contact()
            || self.clusters.get(cluster).is_none_or(|c| c.reported_primary_lsn() == Some(Lsn(0)))
    }

    /// Returns a local standby's receive lag and replay lag in bytes, relative to the newest known
    /// LSN of the primary. Returns `None` if no such LSN is known.
    pub(crate) fn lag(&self, local: &LocalMember) -> Option<(u64, u64)> {
        if let Some(state) = crate::patroni::standby_cluster_replay(local) {
            return Some((state.lag_bytes, state.lag_bytes));
        }
        let cluster = self.clusters.get(&local.cluster);
        let MemberCondition::Standby(StandbyView { replay, flushed, primary_end, .. }) =
            &local.report.condition
        else {
            return None;
        };
        let epoch = cluster.map_or(0, |c| c.state.epoch.0);
        let own_end = primary_end.filter(|(of, _)| of.0 >= epoch).map(|(_, end)| end);
        let end = own_end.max(cluster.and_then(ClusterSnapshot::wal_end))?;
        Some((end.0.saturating_sub(flushed.0), end.0.saturating_sub(replay.0)))
    }
}

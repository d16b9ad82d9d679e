//! The snapshot of the node's state that an HTTP request is served from, with derived member
//! status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::backup::Coverage;
use quorate_domain::observation::{Condition, StandbyView};
use quorate_domain::own::Own;
use quorate_domain::state::ClusterState;
use quorate_types::{BootTime, ClusterName, Lsn, MemberName, WallMillis};

/// After this long without a response from a controller, information that only controllers have is
/// no longer reported. An election takes much less time.
const AWAY: Duration = Duration::from_secs(10);
/// A member that has not reported to the leader for this long has an unknown state.
const SILENT: Duration = Duration::from_secs(10);

/// The node's state at the time of an HTTP request.
#[derive(Debug, Clone, Default)]
pub struct Sight {
    /// Time of the request, by this node's `CLOCK_BOOTTIME`.
    pub now: BootTime,
    /// Time at which the data below was last refreshed.
    pub written: BootTime,
    /// Wall-clock time of the request.
    pub wall: WallMillis,
    pub control_plane: String,
    pub node: String,
    /// Version of `hanode`.
    pub version: &'static str,
    /// The node's local members.
    pub members: Arc<Vec<Own>>,
    /// Time of the agent's last response from a controller.
    pub heard: Option<BootTime>,
    /// The clusters of the local members, as far as the agent has received them.
    pub clusters: BTreeMap<ClusterName, Cluster>,
    /// The replicated state, if the node is a controller.
    pub agreed: Option<Arc<ControlState>>,
    /// Raft status, if the node's controller participates in the group.
    pub raft: Option<Raft>,
    /// Status of each cluster. Set only on the leader.
    pub led: BTreeMap<ClusterName, Led>,
    /// Metrics reported by proxies, as (name, labels, value). Set only on the leader. Durations are
    /// in microseconds.
    pub told: Vec<(&'static str, Vec<String>, u64)>,
    /// Whether the control API requires a token.
    pub closed: bool,
}

/// A cluster that has a member on this node.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// The cluster's replicated state, without its history.
    pub state: Arc<ClusterState>,
    /// The leader's last known status of each member.
    pub others: BTreeMap<MemberName, Other>,
}

/// The leader's last known status of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Other {
    /// Write LSN of a primary, or replay LSN of a streaming standby.
    pub position: Option<Lsn>,
    /// Flush LSN of a streaming standby.
    pub received: Option<Lsn>,
    /// Time since the member's last report, or `None` if it has never reported.
    pub silent: Option<Duration>,
}

/// A controller's view of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Raft {
    /// The current term.
    pub term: u64,
    /// Index of the last applied Raft log entry.
    pub applied: u64,
    /// Whether this controller is the established leader.
    pub leads: bool,
    /// Whether a leader is known.
    pub has_leader: bool,
    /// Duration of the last append to the Raft log, including the flush to disk.
    pub append: Duration,
    /// Time that the last proposal took to commit.
    pub commit: Option<Duration>,
    /// The voters, as the leader sees them.
    pub voters: Vec<Peer>,
}

/// A Raft voter, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// Node name.
    pub name: String,
    /// Whether the voter responds to the leader.
    pub answers: bool,
    /// Time since its last response.
    pub contact: Option<Duration>,
    /// Number of Raft log entries that the voter is behind.
    pub lag_entries: Option<u64>,
}

/// Cluster status that only the leader has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Led {
    /// Number of standbys streaming from the primary.
    pub streaming: usize,
    /// Time since the leader last acknowledged a lease renewal.
    pub lease_age: Option<Duration>,
    /// The restorable range, or `None` if the cluster has no backups.
    pub backups: Option<Coverage>,
}

/// A standby's role in synchronous replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirms {
    /// Commits do not wait for this standby.
    No,
    /// Priority-based: `FIRST W (N)`.
    ByPriority,
    /// Quorum-based: `ANY W (N)`.
    InQuorum,
}

impl Other {
    /// Checks whether the member has reported recently.
    pub(crate) fn reports(&self) -> bool {
        self.silent.is_some_and(|silent| silent < SILENT)
    }
}

impl Cluster {
    /// Returns the member's role in synchronous replication.
    pub(crate) fn confirms(&self, member: &MemberName) -> Confirms {
        match self.state.current_sync().filter(|sync| sync.members.contains(member)) {
            None => Confirms::No,
            Some(sync) if sync.order.is_empty() => Confirms::InQuorum,
            Some(_) => Confirms::ByPriority,
        }
    }

    /// Returns the primary's LSN, as last known to the leader.
    pub(crate) fn end(&self) -> Option<Lsn> {
        self.others.get(self.state.active_primary()?)?.position
    }
}

impl Sight {
    /// Looks up a local member.
    pub(crate) fn member(&self, cluster: &ClusterName, name: &MemberName) -> Option<&Own> {
        self.members.iter().find(|m| m.cluster == *cluster && m.name == *name)
    }

    /// Checks whether a controller has responded to the agent recently.
    pub(crate) fn hears(&self) -> bool {
        self.heard.is_some_and(|heard| self.now.since(heard) < AWAY)
    }

    /// Returns a local member's role in synchronous replication, or `None` if it is not currently
    /// known.
    pub(crate) fn confirms(&self, own: &Own) -> Option<Confirms> {
        let cluster = self.clusters.get(&own.cluster).filter(|_| self.hears())?;
        Some(cluster.confirms(&own.name))
    }

    /// Returns a local standby's receive lag and replay lag in bytes, relative to the newest known
    /// LSN of the primary. Returns `None` if no such LSN is known.
    pub(crate) fn lag(&self, own: &Own) -> Option<(u64, u64)> {
        if let Some(state) = crate::words::following(own) {
            return Some((state.lag_bytes, state.lag_bytes));
        }
        let cluster = self.clusters.get(&own.cluster);
        let Condition::Standby(StandbyView { replay, flushed, primary_end, .. }) =
            &own.report.condition
        else {
            return None;
        };
        let epoch = cluster.map_or(0, |c| c.state.epoch.0);
        let own_end = primary_end.filter(|(of, _)| of.0 >= epoch).map(|(_, end)| end);
        let end = own_end.max(cluster.and_then(Cluster::end))?;
        Some((end.0.saturating_sub(flushed.0), end.0.saturating_sub(replay.0)))
    }
}

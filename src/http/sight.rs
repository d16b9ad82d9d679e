//! What is known at the moment of a request, and what follows from it for one member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::backup::Coverage;
use quorate_domain::observation::{Condition, StandbyView};
use quorate_domain::own::Own;
use quorate_domain::state::ClusterState;
use quorate_types::{BootTime, ClusterName, Lsn, MemberName, WallMillis};

/// After so long without an answer of a controller nothing is said that only a controller knows. An
/// election is over much earlier.
const AWAY: Duration = Duration::from_secs(10);
/// A member that its leader has not heard of for so long is not known to run.
const SILENT: Duration = Duration::from_secs(10);

/// What a node knows.
#[derive(Debug, Clone, Default)]
pub struct Sight {
    /// The moment, by this node's CLOCK_BOOTTIME.
    pub now: BootTime,
    /// When what follows was written down.
    pub written: BootTime,
    /// The moment by the wall clock.
    pub wall: WallMillis,
    /// Name of the control plane.
    pub control_plane: String,
    /// Name of the node.
    pub node: String,
    /// Version of `hanode`.
    pub version: &'static str,
    /// The members of the node.
    pub members: Arc<Vec<Own>>,
    /// When a controller last told the node's agent anything.
    pub heard: Option<BootTime>,
    /// The clusters of these members, as far as they were told.
    pub clusters: BTreeMap<ClusterName, Cluster>,
    /// What the controllers agreed on, where the node is one.
    pub agreed: Option<Arc<ControlState>>,
    /// What its controller knows of the group, where it takes part.
    pub raft: Option<Raft>,
    /// What it sees of each cluster, where it leads.
    pub led: BTreeMap<ClusterName, Led>,
    /// What proxies tell of their clients, where the node leads: the metric, its labels, and the value.
    /// Durations are in microseconds.
    pub told: Vec<(&'static str, Vec<String>, u64)>,
    /// Whether the control API is closed to callers without a key.
    pub closed: bool,
}

/// A cluster that the node has a member of.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// What was agreed on, without its history.
    pub state: Arc<ClusterState>,
    /// What the leader knew of its members.
    pub others: BTreeMap<MemberName, Other>,
}

/// What the leader knew of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Other {
    /// How far a primary has written, or a standby that streams has replayed.
    pub position: Option<Lsn>,
    /// How far a standby that streams has flushed.
    pub received: Option<Lsn>,
    /// For how long it had not reported; `None` where it never did.
    pub silent: Option<Duration>,
}

/// What a controller knows of its group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Raft {
    /// The current term.
    pub term: u64,
    /// Index of the last entry that it has applied.
    pub applied: u64,
    /// Whether it leads, and may act.
    pub leads: bool,
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// How long the last append to its log took until it was on disk.
    pub append: Duration,
    /// How long its last proposal took until it was agreed on.
    pub commit: Option<Duration>,
    /// The voters, as the leader sees them.
    pub voters: Vec<Peer>,
}

/// A voter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// Its node.
    pub name: String,
    /// Whether it answers the leader.
    pub answers: bool,
    /// How long ago it last did.
    pub contact: Option<Duration>,
    /// How many entries it lacks.
    pub lag_entries: Option<u64>,
}

/// What the leader sees of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Led {
    /// How many standbys stream from the primary.
    pub streaming: usize,
    /// Time since it acknowledged a renewal of the lease.
    pub lease_age: Option<Duration>,
    /// What can be restored of it; `None` where there are no backups.
    pub backups: Option<Coverage>,
}

/// How commits wait for a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirms {
    /// They do not.
    No,
    /// It comes first, or second...: `FIRST W (N)`.
    ByPriority,
    /// As any other: `ANY W (N)`.
    InQuorum,
}

impl Other {
    /// Whether it was heard of lately.
    pub(crate) fn reports(&self) -> bool {
        self.silent.is_some_and(|silent| silent < SILENT)
    }
}

impl Cluster {
    /// How commits wait for this member.
    pub(crate) fn confirms(&self, member: &MemberName) -> Confirms {
        match self.state.current_sync().filter(|sync| sync.members.contains(member)) {
            None => Confirms::No,
            Some(sync) if sync.order.is_empty() => Confirms::InQuorum,
            Some(_) => Confirms::ByPriority,
        }
    }

    /// How far the primary has written, as the leader knew.
    pub(crate) fn end(&self) -> Option<Lsn> {
        self.others.get(self.state.active_primary()?)?.position
    }
}

impl Sight {
    /// The member of that name.
    pub(crate) fn member(&self, cluster: &ClusterName, name: &MemberName) -> Option<&Own> {
        self.members.iter().find(|m| m.cluster == *cluster && m.name == *name)
    }

    /// Whether a controller has answered the node's agent lately.
    pub(crate) fn hears(&self) -> bool {
        self.heard.is_some_and(|heard| self.now.since(heard) < AWAY)
    }

    /// How commits wait for a member of the node, while that is known.
    pub(crate) fn confirms(&self, own: &Own) -> Option<Confirms> {
        let cluster = self.clusters.get(&own.cluster).filter(|_| self.hears())?;
        Some(cluster.confirms(&own.name))
    }

    /// How far a standby of the node is behind the newest position of the primary that it has heard of, in
    /// what it has received, and in what it has replayed. `None` where no such position is known.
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

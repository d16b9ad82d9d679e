//! A standby cluster: members that replay the WAL of a cluster in another control plane.
//!
//! Their lag is measured against the backup repositories, so this module reads the backup process's
//! part of a report. It is for display and for routing reads; no leadership decision uses it.

use quorate_types::{Lsn, MemberName, Timeline};
use serde::{Deserialize, Serialize};

use crate::state::backup::BackupCoverage;
use crate::state::live_status::LiveStatus;
use crate::state::observation::{MemberReport, Observations};
use crate::state::{ClusterPhase, ClusterState};

/// Maximum age of the backup process's status. It reports every second, so an older one means that
/// it hangs or has exited.
pub(crate) const STALE_MS: u64 = 20_000;

/// The state of a member of a standby cluster whose PostgreSQL runs and answers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyClusterMember {
    /// The timeline that the standby cluster member follows.
    pub timeline: Option<Timeline>,
    /// End of the WAL that the standby cluster member has replayed.
    pub replayed: Lsn,
    /// Bytes of WAL that the standby cluster member knows of and has not replayed.
    pub lag_bytes: u64,
    /// Age of the last replayed commit, or 0 once it has replayed all available WAL.
    pub lag_ms: u64,
    /// Whether the standby cluster member streams WAL from the primary.
    pub streaming: bool,
    /// Whether clients can connect at the member's address, and its collations match the primary's.
    pub serves_reads: bool,
    /// The `pg_hba.conf` rules that the member applies to clients, reported for use by proxies.
    pub hba: Vec<String>,
}

impl StandbyClusterMember {
    /// Extracts a standby cluster member's replay state from its report, unless that state is
    /// stale. Its age is measured entirely by the member's own clock.
    pub fn from_report(report: &MemberReport) -> Option<&Self> {
        let coverage = report.backups.as_ref()?;
        let age_ms = report.about.wall.0.saturating_sub(coverage.looked.0);
        coverage.following.as_ref().filter(|_| age_ms < STALE_MS)
    }
}

impl ClusterState {
    /// Whether a running standby of this cluster would be replaying another's backup repositories.
    pub fn replays_repositories(&self) -> bool {
        self.phase == ClusterPhase::AwaitingMembers
            || self.followed_source().is_some_and(|source| source.config.uses_repository)
    }
}

/// Whether the cluster's members get their data from the backup repositories of another cluster.
pub fn is_standby_cluster(state: &ClusterState, observed: &Observations) -> bool {
    let mut backups = observed.members.values().filter_map(|o| o.report.backups.as_ref());
    state.replays_repositories()
        && (state.phase != ClusterPhase::AwaitingMembers || backups.any(|b| b.follows.is_some()))
}

/// A standby cluster, as the leader of its control plane sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyCluster<'a> {
    /// The control plane that runs the primary; empty between a demotion and the next promotion.
    pub source: String,
    /// The members of the standby cluster that are replaying WAL, with their replay state.
    pub following: Vec<(&'a MemberName, &'a StandbyClusterMember)>,
    /// Number of registered members.
    pub members: usize,
}

impl<'a> StandbyCluster<'a> {
    /// Builds the view of a standby cluster; `None` for any other cluster.
    pub fn from_status(status: &LiveStatus<'a>) -> Option<Self> {
        if !is_standby_cluster(status.state, status.observations) {
            return None;
        }
        let source = BackupCoverage::from_observations(status.observations)?.follows?;
        let state = |name: &'a MemberName| {
            Some((name, StandbyClusterMember::from_report(&status.fresh_report(name)?.report)?))
        };
        let following = status.state.members.keys().filter_map(state).collect();
        Some(Self { source, following, members: status.state.members.len() })
    }

    /// Returns the replay state of one member of the standby cluster, if it is replaying WAL.
    pub fn member(&self, name: &MemberName) -> Option<&'a StandbyClusterMember> {
        self.following.iter().find(|(member, _)| *member == name).map(|(_, state)| *state)
    }

    /// Summarizes the standby cluster's state in one clause, for display.
    pub fn summary(&self) -> String {
        let (following, members) = (self.following.len(), self.members);
        match self.source.as_str() {
            "" => format!(
                "standby cluster, waiting for a promotion; {following} of {members} members ready"
            ),
            source => {
                format!("standby cluster of {source}; {following} of {members} members replicating")
            }
        }
    }
}

//! The routing table, and pure functions that choose a server from it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_config::PrimaryReads;

use crate::settings::ClusterSettings;

/// Routing table for all clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routes {
    /// The clusters by name.
    pub clusters: BTreeMap<String, ClusterRoutes>,
}

/// Routing information for one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterRoutes {
    /// The cluster's latest epoch. 0 before the first primary is chosen.
    pub epoch: u64,
    /// Whether the lease of the cluster's latest primary is no longer renewed, so that sessions
    /// must leave that server.
    pub ended: bool,
    /// The cluster's latest primary, once it accepts writes.
    pub primary: Option<ServerEndpoint>,
    /// Whether the Raft leader's heartbeats have stopped, so that a failover may be missing here.
    pub is_stale: bool,
    /// Whether a switchover is about to happen.
    pub switchover_pending: bool,
    /// Whether the primary, on this proxy's node, has lost contact with its cluster and may have
    /// been replaced.
    pub primary_isolated: bool,
    /// Whether logical replication streams wait for the synchronous standbys.
    pub failover_slots: bool,
    /// The standbys that are replicating.
    pub standbys: Vec<StandbyRoute>,
    /// Addresses of the servers whose node is drained or shutting down, and of the one in
    /// `promotion`. They serve reads only if no other server can.
    pub departing: Vec<String>,
    /// The outgoing epoch and the target's address, during a switchover while a node is drained or
    /// shutting down. The promotion will terminate the target's sessions.
    pub promotion: Option<(u64, String)>,
    /// Names of the members in the proxy's own zone.
    pub same_zone: Vec<String>,
    /// One-sentence cluster status, reported to clients when there is no primary.
    pub summary: String,
    /// The cluster's rules for TCP connections, as lines of `pg_hba.conf` without secrets; `None`
    /// if unknown.
    pub hba: Option<Vec<String>>,
    /// PostgreSQL's system identifier, which a major version upgrade changes; empty if unknown.
    pub system_id: String,
    /// Set while an upgrade or its reversal pauses writes, and until a primary accepts them again:
    /// the time after which the upgrade is aborted.
    pub upgrade_pause: Option<Duration>,
    /// Set while a standby waits for its read sessions to leave during an upgrade: the epoch to
    /// report as drained once they have. Such a standby is not in `standbys`.
    pub reader_drain_epoch: Option<u64>,
    /// ID of the last upgrade operation, if it was reverted.
    pub reverted_upgrade: Option<u64>,
    /// The last epoch before the most recent in-place restore.
    pub restored_after: Option<u64>,
}

/// Name and address of a PostgreSQL server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerEndpoint {
    /// The member's name.
    pub name: String,
    /// `host:port`.
    pub address: String,
}

/// A standby that replicates from the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StandbyRoute {
    pub server: ServerEndpoint,
    /// Replay lag in bytes of WAL; `None` if unknown.
    pub lag_bytes: Option<u64>,
    /// Replay lag in milliseconds; `None` if unknown.
    pub lag_ms: Option<u64>,
    /// Whether the operator has excluded this standby from read load balancing.
    pub noloadbalance: bool,
}

impl ClusterRoutes {
    /// Checks whether the primary of `epoch` has lost its role, in which case sessions must leave
    /// it.
    pub(crate) fn has_epoch_ended(&self, epoch: u64) -> bool {
        self.epoch > epoch || (self.epoch == epoch && self.ended)
    }

    /// Returns the primary, unless its epoch has ended or it is isolated.
    pub(crate) fn live_primary(&self) -> Option<&ServerEndpoint> {
        self.primary.as_ref().filter(|_| !self.ended && !self.primary_isolated)
    }

    /// Returns the current epoch if the server at `address` is its primary.
    pub(crate) fn primary_epoch_at(&self, address: &str) -> Option<u64> {
        let is_primary = self.primary.as_ref().is_some_and(|primary| primary.address == address);
        (is_primary && !self.ended).then_some(self.epoch)
    }

    /// Returns all servers that clients can be routed to: the standbys, then the primary.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &ServerEndpoint> {
        self.standbys.iter().map(|standby| &standby.server).chain(&self.primary)
    }

    /// Checks whether the server at `address` is one of the standbys.
    pub(crate) fn has_standby(&self, address: &str) -> bool {
        self.standbys.iter().any(|standby| standby.server.address == address)
    }

    /// Explains why no server accepts writes.
    pub(crate) fn no_primary_reason(&self) -> String {
        match (self.epoch, self.summary.as_str()) {
            (0, "") => "the proxy has not reached the control plane yet".to_owned(),
            (epoch, "") => format!("timeline {epoch} has no primary that accepts writes yet"),
            (_, summary) => summary.to_owned(),
        }
    }

    /// Chooses the server for a read-only client: of the standbys within the lag limits, the one
    /// with the fewest sessions, in the proxy's zone if possible. `session_count` returns that
    /// number, and `tried` lists addresses that just failed.
    pub(crate) fn choose_read_server<'a>(
        &'a self,
        settings: &ClusterSettings,
        session_count: impl Fn(&str) -> usize,
        tried: &[String],
    ) -> Option<&'a ServerEndpoint> {
        let avoided = (!self.departing.is_empty()).then(|| [tried, &self.departing].concat());
        let staying =
            avoided.and_then(|avoided| self.best_read_server(settings, &session_count, &avoided));
        staying.or_else(|| self.best_read_server(settings, &session_count, tried))
    }

    fn best_read_server<'a>(
        &'a self,
        settings: &ClusterSettings,
        session_count: impl Fn(&str) -> usize,
        tried: &[String],
    ) -> Option<&'a ServerEndpoint> {
        let within = |lag: Option<u64>, max: Option<u64>| match max {
            Some(max) => lag.is_some_and(|lag| lag <= max),
            None => true,
        };
        let is_eligible = |s: &&StandbyRoute| {
            !s.noloadbalance
                && within(s.lag_bytes, settings.lag_bytes_max)
                && within(s.lag_ms, settings.lag_ms_max)
        };
        let standbys = self.standbys.iter().filter(is_eligible).map(|s| &s.server);
        let mut primary = self.primary.iter().filter(|_| !self.ended);
        let is_untried = |s: &&ServerEndpoint| !tried.contains(&s.address);
        let load =
            |s: &&ServerEndpoint| (!self.same_zone.contains(&s.name), session_count(&s.address));
        match settings.primary_reads {
            PrimaryReads::Always => standbys.chain(primary).filter(is_untried).min_by_key(load),
            PrimaryReads::Never => standbys.filter(is_untried).min_by_key(load),
            PrimaryReads::Fallback => {
                let best = standbys.filter(is_untried).min_by_key(load);
                best.or_else(|| primary.find(is_untried))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_config::{Consistency, Encryption};

    use super::*;

    fn server(name: &str) -> ServerEndpoint {
        ServerEndpoint { name: name.to_owned(), address: format!("{name}:5432") }
    }

    fn standby(name: &str, lag: u64) -> StandbyRoute {
        let (lag_bytes, lag_ms) = (Some(lag), Some(lag));
        StandbyRoute { server: server(name), lag_bytes, lag_ms, noloadbalance: false }
    }

    fn settings(primary_reads: PrimaryReads) -> ClusterSettings {
        ClusterSettings {
            name: "main".to_owned(),
            rw: None,
            ro: None,
            pool: None,
            auto: None,
            lag_bytes_max: Some(100),
            lag_ms_max: None,
            primary_reads,
            consistency: Consistency::Session,
            encryption: Encryption::Terminate,
            enforce_hba: true,
            resolve_commits: false,
            verifiers: None,
        }
    }

    fn cluster() -> ClusterRoutes {
        let standbys = vec![standby("b", 0), standby("c", 50), standby("d", 101)];
        ClusterRoutes { epoch: 2, primary: Some(server("a")), standbys, ..ClusterRoutes::default() }
    }

    fn chosen(
        cluster: &ClusterRoutes,
        settings: &ClusterSettings,
        busy: &str,
        tried: &str,
    ) -> String {
        let busy = |address: &str| busy.matches(&address[..1]).count();
        let tried: Vec<String> = tried.chars().map(|name| format!("{name}:5432")).collect();
        cluster
            .choose_read_server(settings, busy, &tried)
            .map(|s| s.name.clone())
            .unwrap_or_default()
    }

    #[test]
    fn reads_go_to_least_loaded_server() {
        let (cluster, fallback) = (cluster(), settings(PrimaryReads::Fallback));
        assert_eq!(chosen(&cluster, &fallback, "", ""), "b");
        assert_eq!(chosen(&cluster, &fallback, "b", ""), "c");
        assert_eq!(chosen(&cluster, &fallback, "bcc", ""), "b");
        // Lagging and unreachable standbys are skipped. The primary is the fallback.
        assert_eq!(chosen(&cluster, &fallback, "bbb", "c"), "b");
        assert_eq!(chosen(&cluster, &fallback, "", "bc"), "a");
        assert_eq!(chosen(&cluster, &fallback, "", "abc"), "");
        assert_eq!(chosen(&cluster, &settings(PrimaryReads::Never), "", "bc"), "");
        assert_eq!(chosen(&cluster, &settings(PrimaryReads::Always), "bc", ""), "a");
    }

    #[test]
    fn reads_prefer_the_proxys_zone_and_fall_back_to_others() {
        let in_zone = |names: &str| ClusterRoutes {
            same_zone: names.chars().map(String::from).collect(),
            ..cluster()
        };
        let fallback = settings(PrimaryReads::Fallback);
        assert_eq!(chosen(&in_zone("c"), &fallback, "ccc", ""), "c");
        assert_eq!(chosen(&in_zone("bc"), &fallback, "b", ""), "c");
        assert_eq!(chosen(&in_zone("c"), &fallback, "", "c"), "b", "c is down or behind");
        assert_eq!(chosen(&in_zone("d"), &fallback, "", ""), "b", "d exceeds the lag limit");
        assert_eq!(chosen(&in_zone("a"), &fallback, "", ""), "b", "the primary is the last resort");
        assert_eq!(chosen(&in_zone("a"), &settings(PrimaryReads::Always), "aaa", ""), "a");
    }

    #[test]
    fn lagging_or_excluded_standby_gets_no_reads() {
        let mut cluster = cluster();
        cluster.standbys[0].noloadbalance = true;
        cluster.standbys[1].lag_bytes = None;
        let fallback = settings(PrimaryReads::Fallback);
        assert_eq!(chosen(&cluster, &fallback, "", ""), "a");
        cluster.ended = true;
        assert_eq!(chosen(&cluster, &fallback, "", ""), "");
        let late = ClusterSettings { lag_bytes_max: None, lag_ms_max: Some(60), ..fallback };
        assert_eq!(chosen(&cluster, &late, "", ""), "c");
    }

    #[test]
    fn epoch_ends_when_closed_or_superseded() {
        let cluster = cluster();
        assert!(!cluster.has_epoch_ended(2) && cluster.has_epoch_ended(1));
        // The proxy has seen a newer epoch than these routes: a stale leader must not end it.
        assert!(!cluster.has_epoch_ended(3));
        assert!(ClusterRoutes { ended: true, ..cluster }.has_epoch_ended(2));
    }
}

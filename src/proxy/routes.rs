//! The routing table, and pure functions that choose a server from it.

use std::collections::BTreeMap;

use crate::settings::{ClusterSettings, PrimaryReads};

/// Routing table for all clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routes {
    /// The clusters by name.
    pub clusters: BTreeMap<String, Cluster>,
}

/// Routing information for one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The highest granted epoch; 0 before the first.
    pub epoch: u64,
    /// Whether that epoch has ended, so that its primary is no longer valid.
    pub ended: bool,
    /// The primary of that epoch, once it accepts writes.
    pub primary: Option<Server>,
    /// Whether a switchover is about to happen.
    pub handover: bool,
    /// Whether the primary, on this proxy's node, has lost contact with its cluster and may have been replaced.
    pub cut_off: bool,
    /// The standbys that are replicating.
    pub standbys: Vec<Standby>,
    /// One-sentence cluster status, reported to clients when there is no primary.
    pub summary: String,
    /// The cluster's rules for TCP connections, as lines of `pg_hba.conf` without secrets; `None` if unknown.
    pub hba: Option<Vec<String>>,
}

/// Name and address of a PostgreSQL server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Server {
    /// The member's name.
    pub name: String,
    /// `host:port`.
    pub address: String,
}

/// A standby that replicates from the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Standby {
    pub server: Server,
    /// Replay lag in bytes of WAL; `None` if unknown.
    pub lag_bytes: Option<u64>,
    /// Replay lag in milliseconds; `None` if unknown.
    pub lag_ms: Option<u64>,
    /// Whether the operator has excluded it from read load balancing.
    pub noloadbalance: bool,
}

impl Cluster {
    /// Checks whether `epoch` has ended, in which case sessions must leave its primary.
    pub(crate) fn is_over(&self, epoch: u64) -> bool {
        self.epoch > epoch || (self.epoch == epoch && self.ended)
    }

    /// Returns the current epoch if the server at `address` is its primary.
    pub(crate) fn led_at(&self, address: &str) -> Option<u64> {
        let leads = self.primary.as_ref().is_some_and(|primary| primary.address == address);
        (leads && !self.ended).then_some(self.epoch)
    }

    /// The standbys and the primary.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &Server> {
        self.standbys.iter().map(|standby| &standby.server).chain(&self.primary)
    }

    /// Explains why no server accepts writes.
    pub(crate) fn why_no_primary(&self) -> String {
        match (self.epoch, self.summary.as_str()) {
            (0, "") => "the control plane has not been heard of yet".to_owned(),
            (epoch, "") => format!("epoch {epoch} has no primary that takes writes yet"),
            (_, summary) => summary.to_owned(),
        }
    }

    /// Chooses the server for a read-only client: of the standbys within the lag limits, the one
    /// with the fewest sessions. `session_count` returns that number, and `tried` lists addresses
    /// that just failed.
    pub(crate) fn reader<'a>(
        &'a self,
        settings: &ClusterSettings,
        busy: impl Fn(&str) -> usize,
        tried: &[String],
    ) -> Option<&'a Server> {
        let within = |lag: Option<u64>, max: Option<u64>| match max {
            Some(max) => lag.is_some_and(|lag| lag <= max),
            None => true,
        };
        let recent = |s: &&Standby| {
            !s.noloadbalance
                && within(s.lag_bytes, settings.lag_bytes_max)
                && within(s.lag_ms, settings.lag_ms_max)
        };
        let standbys = self.standbys.iter().filter(recent).map(|s| &s.server);
        let mut primary = self.primary.iter().filter(|_| !self.ended);
        let fresh = |s: &&Server| !tried.contains(&s.address);
        let fewest = |s: &&Server| busy(&s.address);
        match settings.primary_reads {
            PrimaryReads::Always => standbys.chain(primary).filter(fresh).min_by_key(fewest),
            PrimaryReads::Never => standbys.filter(fresh).min_by_key(fewest),
            PrimaryReads::Fallback => {
                let best = standbys.filter(fresh).min_by_key(fewest);
                best.or_else(|| primary.find(fresh))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{Consistency, Encryption};

    fn server(name: &str) -> Server {
        Server { name: name.to_owned(), address: format!("{name}:5432") }
    }

    fn standby(name: &str, lag: u64) -> Standby {
        let (lag_bytes, lag_ms) = (Some(lag), Some(lag));
        Standby { server: server(name), lag_bytes, lag_ms, noloadbalance: false }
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
            verifiers: None,
        }
    }

    fn cluster() -> Cluster {
        let standbys = vec![standby("b", 0), standby("c", 50), standby("d", 101)];
        Cluster { epoch: 2, primary: Some(server("a")), standbys, ..Cluster::default() }
    }

    fn chosen(cluster: &Cluster, settings: &ClusterSettings, busy: &str, tried: &str) -> String {
        let busy = |address: &str| busy.matches(&address[..1]).count();
        let tried: Vec<String> = tried.chars().map(|name| format!("{name}:5432")).collect();
        cluster.reader(settings, busy, &tried).map(|s| s.name.clone()).unwrap_or_default()
    }

    #[test]
    fn reads_go_where_the_fewest_are() {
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
    fn a_standby_has_to_be_fit_for_reads() {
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
    fn an_epoch_is_over_once_it_is_closed_or_another_one_is_granted() {
        let cluster = cluster();
        assert!(!cluster.is_over(2) && cluster.is_over(1));
        // The proxy has seen a newer epoch than these routes: a stale leader must not end it.
        assert!(!cluster.is_over(3));
        assert!(Cluster { ended: true, ..cluster }.is_over(2));
    }
}

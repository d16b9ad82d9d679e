//! Learns from the node's daemon whether a primary on this node is cut off from its cluster and may
//! have been replaced, and flags such a primary in the routing table.
//!
//! The daemon reports over a Unix socket, one line per change. A report that the primary is still
//! connected expires at a deadline, so that a daemon that hangs or crashes cannot keep the proxy
//! serving from the old primary beside a new one.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::Routes;

/// Name of the Unix socket in `run_dir` on which the node's daemon tells the proxy whether a local
/// primary is cut off.
pub const SOCKET: &str = "proxy.sock";
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// How long after a primary's lease has expired the proxy forgets the node daemon's last report on
/// whether that primary is cut off. If the primary still runs by then, its daemon sends no reports,
/// for example because it is an older version.
const REPORT_GRACE: Duration = Duration::from_secs(2);

/// Whether another member may have replaced a primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrimaryContact {
    /// No other member can be promoted before this primary's lease expires, because the cluster
    /// does not use early failover.
    Exclusive,
    /// No other member has replaced the primary yet.
    Connected {
        /// Time after which another member may have replaced the primary, unless a new report
        /// follows.
        valid_for: Duration,
        /// Time until the primary's lease ends.
        lease_left: Duration,
    },
    /// The primary is cut off, so another member may have replaced it.
    CutOff,
}

/// One line in which the node's daemon tells the proxy whether a local primary may have been
/// replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsolationReport {
    pub cluster: String,
    /// The primary's epoch.
    pub epoch: u64,
    pub contact: PrimaryContact,
}

impl fmt::Display for IsolationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ", self.cluster, self.epoch)?;
        match self.contact {
            PrimaryContact::Exclusive => f.write_str("exclusive"),
            PrimaryContact::Connected { valid_for, lease_left } => {
                write!(f, "connected {} {}", valid_for.as_millis(), lease_left.as_millis())
            }
            PrimaryContact::CutOff => f.write_str("cut-off"),
        }
    }
}

impl IsolationReport {
    /// Parses one line of the daemon's reports on local primaries. Returns `None` if this version
    /// does not understand it.
    fn parse(line: &str) -> Option<Self> {
        let millis = |text: &str| text.parse().ok().map(Duration::from_millis);
        let words: Vec<&str> = line.split(' ').collect();
        let contact = match words.get(2..)? {
            ["exclusive", ..] => PrimaryContact::Exclusive,
            ["connected", valid_for, lease_left, ..] => PrimaryContact::Connected {
                valid_for: millis(valid_for)?,
                lease_left: millis(lease_left)?,
            },
            ["cut-off", ..] => PrimaryContact::CutOff,
            _ => return None,
        };
        Some(Self { cluster: words[0].to_owned(), epoch: words[1].parse().ok()?, contact })
    }
}

/// The period during which the proxy treats one primary, identified by its epoch, as cut off from
/// its cluster and possibly replaced.
#[derive(Debug)]
struct CutOffPeriod {
    epoch: u64,
    from: Instant,
    until: Option<Instant>,
}

/// The periods during which primaries count as cut off and possibly replaced, by cluster name.
#[derive(Debug, Default)]
struct CutOffPeriods(BTreeMap<String, CutOffPeriod>);

impl CutOffPeriods {
    fn record(
        &mut self,
        IsolationReport { cluster, epoch, contact }: IsolationReport,
        now: Instant,
    ) {
        let (from, until) = match contact {
            PrimaryContact::Exclusive => {
                self.0.remove(&cluster);
                return;
            }
            PrimaryContact::Connected { valid_for, lease_left } => {
                (now + valid_for, Some(now + lease_left + REPORT_GRACE))
            }
            PrimaryContact::CutOff => (now, None),
        };
        self.0.insert(cluster, CutOffPeriod { epoch, from, until });
    }

    /// Returns `routes` with `primary_isolated` set for each primary that is cut off from its
    /// cluster at `now`.
    fn apply(&mut self, mut routes: Arc<Routes>, now: Instant) -> Arc<Routes> {
        self.0.retain(|name, period| {
            let is_replaced = routes.clusters.get(name).is_some_and(|c| c.epoch > period.epoch);
            !is_replaced && period.until.is_none_or(|until| now < until)
        });
        for (name, period) in self.0.iter().filter(|(_, period)| period.from <= now) {
            let applies = |c: &crate::ClusterRoutes| c.epoch == period.epoch && !c.ended;
            if routes.clusters.get(name).is_some_and(applies)
                && let Some(cluster) = Arc::make_mut(&mut routes).clusters.get_mut(name)
            {
                cluster.primary_isolated = true;
            }
        }
        routes
    }

    fn next_change(&self, now: Instant) -> Option<Instant> {
        let times = self.0.values().flat_map(|period| [Some(period.from), period.until]);
        times.flatten().filter(|time| *time > now).min()
    }
}

/// Returns a copy of the `routes` channel that flags local primaries that are cut off from their
/// cluster. `run_dir` is `None` on a host without a node daemon, where nothing is flagged.
pub(super) fn mark_cut_off(
    mut routes: watch::Receiver<Arc<Routes>>,
    run_dir: Option<&Path>,
) -> watch::Receiver<Arc<Routes>> {
    let Some(run_dir) = run_dir else { return routes };
    let (sender, mut reports) = mpsc::channel(64);
    tokio::spawn(receive_reports(run_dir.join(SOCKET), sender));
    let (marked, result) = watch::channel(routes.borrow_and_update().clone());
    tokio::spawn(async move {
        let mut periods = CutOffPeriods::default();
        loop {
            let (now, latest) = (Instant::now(), routes.borrow_and_update().clone());
            let latest = periods.apply(latest, now);
            marked.send_if_modified(|current| {
                !Arc::ptr_eq(&std::mem::replace(current, latest), current)
            });
            let next = periods.next_change(now);
            tokio::select! {
                biased;
                Some(report) = reports.recv() => periods.record(report, Instant::now()),
                changed = routes.changed() => if changed.is_err() { return },
                () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
            }
        }
    });
    result
}

async fn receive_reports(socket: PathBuf, reports: mpsc::Sender<IsolationReport>) {
    while !reports.is_closed() {
        if let Ok(stream) = quorate_host::fs::connect_stream(&socket) {
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if let Some(report) = IsolationReport::parse(&line) {
                    let _ = reports.send(report).await;
                }
            }
        }
        sleep(RECONNECT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterRoutes;

    const SECOND: Duration = Duration::from_secs(1);

    fn is_cut_off(periods: &mut CutOffPeriods, epoch: u64, now: Instant) -> bool {
        let clusters =
            [("main".to_owned(), ClusterRoutes { epoch, ..ClusterRoutes::default() })].into();
        periods.apply(Arc::new(Routes { clusters }), now).clusters["main"].primary_isolated
    }

    fn record(periods: &mut CutOffPeriods, contact: PrimaryContact, now: Instant) {
        let line = IsolationReport { cluster: "main".to_owned(), epoch: 3, contact }.to_string();
        periods.record(IsolationReport::parse(&line).unwrap(), now);
    }

    #[test]
    fn a_daemon_that_stops_reporting_makes_the_primary_count_as_cut_off() {
        let (mut periods, start) = (CutOffPeriods::default(), Instant::now());
        let connected = PrimaryContact::Connected { valid_for: 2 * SECOND, lease_left: 3 * SECOND };
        record(&mut periods, connected, start);
        assert_eq!(periods.next_change(start), Some(start + 2 * SECOND));
        let states = [1, 2, 4, 5].map(|s| is_cut_off(&mut periods, 3, start + s * SECOND));
        assert_eq!(states, [false, true, true, false]);
    }

    #[test]
    fn a_primary_stays_cut_off_until_another_report_or_epoch() {
        let (mut periods, start) = (CutOffPeriods::default(), Instant::now());
        record(&mut periods, PrimaryContact::CutOff, start);
        assert!(is_cut_off(&mut periods, 3, start + 1000 * SECOND));
        record(&mut periods, PrimaryContact::Exclusive, start);
        assert!(!is_cut_off(&mut periods, 3, start));
        record(&mut periods, PrimaryContact::CutOff, start);
        assert!(!is_cut_off(&mut periods, 4, start));
        for unknown in ["", "main", "main x cut-off", "main 3 later", "main 3 connected 1"] {
            assert_eq!(IsolationReport::parse(unknown), None, "{unknown}");
        }
    }
}

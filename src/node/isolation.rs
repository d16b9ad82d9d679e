//! Detects that a primary on this node is cut off from the network, and reports it to the node's
//! proxies, health checks and agent.
//!
//! With early failover, another member can be promoted before this primary's lease has expired. The
//! primary notices the partition at about the same time as the other members: its lease renewal is
//! overdue, and too few synchronous standbys are reachable. Nothing here affects leases or who may
//! be primary.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use quorate_agent::AgentSnapshot;
use quorate_agent_rpc::pacing::Pacing;
use quorate_config::{Config, Role};
use quorate_domain::protocol::candidate::allows_early_failover;
use quorate_domain::protocol::lease::{HolderLease, LeaseTiming};
use quorate_domain::protocol::primary_probe::PROBE_TIMEOUT;
use quorate_domain::state::observation::MemberCondition;
use quorate_domain::status::local_member::LocalMember;
use quorate_host::clock::{boot_now, next_tick};
use quorate_host::fs;
use quorate_host::runtime::{BootRuntime, Runtime as _};
use quorate_proxy::daemon::isolation::{IsolationReport, PrimaryContact, SOCKET};
use quorate_types::{BootTime, ClusterName, Epoch};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::view::AgentAccessors;

/// A primary's lease renewal is overdue this long after it was to be sent. It is also the delay
/// before a standby is probed a second time, in case a packet is lost.
const RENEWAL_GRACE: Duration = Duration::from_millis(25);
/// Interval between checks for network isolation while a primary's lease renewal is overdue or it
/// has no lease yet.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a newly started daemon checks for network isolation at [`POLL_INTERVAL`]. The daemon
/// may inherit a running primary from its predecessor, and cannot detect a partition before it has
/// reached the standbys once.
const STARTUP_PERIOD: Duration = Duration::from_secs(5);
/// Longest interval between checks of whether a local primary is cut off from the network.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between TCP probes of a streaming standby whose node has never answered a probe.
const BASELINE_INTERVAL: Duration = Duration::from_secs(10);

/// Whether each primary on this node is cut off from the network.
pub(super) type Primaries = BTreeMap<ClusterName, (Epoch, IsolationStatus)>;

/// Whether a primary is cut off from the network: [`PrimaryContact`], with absolute times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IsolationStatus {
    Exclusive,
    Connected { valid_until: BootTime, lease_end: BootTime },
    CutOff,
}

/// The agent's view of a local primary that holds a lease, as input for detecting that it is
/// cut off from the network.
#[derive(Debug, Clone)]
struct LeasedPrimary {
    cluster: ClusterName,
    lease: HolderLease,
    timing: LeaseTiming,
    /// The longest time for which the leader holds a renewal to batch it with others.
    batch_delay: Duration,
    /// Whether early failover may promote another member before this primary's lease expires.
    is_replaceable: bool,
    /// Number of standbys that must acknowledge a commit.
    write_quorum: usize,
    standbys: Vec<SyncStandby>,
}

/// A synchronous standby.
#[derive(Debug, Clone)]
struct SyncStandby {
    /// Address of the daemon on the standby's node.
    address: Option<String>,
    /// Whether the standby is streaming from the primary. `None` while the primary's PostgreSQL
    /// does not respond.
    is_streaming: Option<bool>,
}

impl LeasedPrimary {
    fn from_member(local: &LocalMember, snapshot: &AgentSnapshot, pacing: Pacing) -> Option<Self> {
        let (lease, state) = (local.lease?, snapshot.clusters.get(&local.cluster)?);
        let (MemberCondition::Primary(view), Some(sync)) =
            (&local.report.condition, state.current_sync())
        else {
            return None;
        };
        let standby = |name| SyncStandby {
            address: state.members.get(name).and_then(|member| member.agent_address.clone()),
            is_streaming: local
                .responsive
                .then(|| view.standbys.get(name).is_some_and(|s| s.streaming)),
        };
        Some(Self {
            cluster: local.cluster.clone(),
            lease,
            timing: state.spec.timing,
            batch_delay: pacing.batch_delay(state.spec.timing.renew_interval()),
            // Under failsafe a member of every read quorum has promised to take no part in a
            // failover until the lease ends.
            is_replaceable: allows_early_failover(state) && sync.w > 0 && !view.failsafe,
            write_quorum: sync.w as usize,
            standbys: sync.members.iter().map(standby).collect(),
        })
    }

    fn after_renewal(&self, time: Duration) -> BootTime {
        self.lease.sent(&self.timing).plus(time)
    }

    fn overdue_at(&self) -> BootTime {
        self.after_renewal(self.timing.renew_interval() + self.batch_delay + RENEWAL_GRACE)
    }
}

/// Tracks which synchronous standbys one primary can reach, to detect that the primary is cut off.
#[derive(Debug, Default)]
struct IsolationMonitor {
    /// The primary's lease at the time of the last standby probes. Their results, `unreachable` and
    /// `is_cut_off`, apply to this lease.
    lease: Option<HolderLease>,
    unreachable: BTreeSet<String>,
    is_cut_off: bool,
    /// Standby addresses that have answered a TCP probe at least once. A port that never has may be
    /// behind a firewall.
    ever_reached: BTreeSet<String>,
    next_baseline: BootTime,
}

impl IsolationMonitor {
    fn status(&mut self, primary: &LeasedPrimary, now: BootTime) -> IsolationStatus {
        // Only a longer lease proves that the epoch is still open: reachable standbys may follow
        // another primary.
        if self.lease.replace(primary.lease) != Some(primary.lease) {
            (self.unreachable, self.is_cut_off) = (BTreeSet::new(), false);
        }
        if !primary.is_replaceable {
            return IsolationStatus::Exclusive;
        }
        let timing = &primary.timing;
        let suspected_at = primary.after_renewal(timing.suspect_timeout());
        let is_lost = |standby: &&SyncStandby| {
            let has_stopped = standby.is_streaming == Some(false);
            let is_unreachable = standby.address.as_ref().is_some_and(|address| {
                self.unreachable.contains(address)
                    && (has_stopped || self.ever_reached.contains(address))
            });
            // From `suspect` on, the leader also seals standbys that still reach the primary.
            is_unreachable || (has_stopped && now >= suspected_at)
        };
        let following = primary.standbys.len() - primary.standbys.iter().filter(is_lost).count();
        self.is_cut_off |= following < primary.write_quorum
            && now >= primary.after_renewal(timing.overdue_timeout());
        if self.is_cut_off {
            return IsolationStatus::CutOff;
        }
        let valid_until = suspected_at.max(now.plus(timing.overdue_timeout()));
        IsolationStatus::Connected { valid_until, lease_end: primary.lease.kill_at }
    }

    /// Returns the standby addresses to probe for reachability now. A healthy primary probes each
    /// standby once.
    fn targets(&mut self, primary: &LeasedPrimary, now: BootTime) -> Vec<String> {
        if !primary.is_replaceable || self.is_cut_off {
            return Vec::new();
        }
        let is_overdue = now >= primary.overdue_at();
        let is_due = |standby: &SyncStandby, address: &String| {
            let is_new = standby.is_streaming == Some(true) && !self.ever_reached.contains(address);
            is_overdue || (is_new && now >= self.next_baseline)
        };
        let due = |standby: &SyncStandby| standby.address.clone().filter(|a| is_due(standby, a));
        primary.standbys.iter().filter_map(due).collect()
    }

    fn record(&mut self, address: String, is_reachable: bool, now: BootTime) {
        if is_reachable {
            self.unreachable.remove(&address);
            if self.ever_reached.insert(address.clone()) {
                info!(%address, "monitoring the connection to a standby's node");
            }
        } else {
            self.unreachable.insert(address);
            self.next_baseline = now.plus(BASELINE_INTERVAL);
        }
    }
}

/// Checks whether the host's kernel responds. A refused connection counts, because the standby's
/// daemon may be restarting.
async fn is_reachable(address: &str) -> bool {
    let probe = |delay| {
        Box::pin(async move {
            BootRuntime::sleep(delay).await;
            match quorate_net::probe_tcp(address, PROBE_TIMEOUT).await.map_err(|error| error.kind())
            {
                Err(ErrorKind::TimedOut | ErrorKind::NetworkDown) => Err(()),
                _ => Ok(()),
            }
        })
    };
    select_ok([probe(Duration::ZERO), probe(RENEWAL_GRACE)]).await.is_ok()
}

/// Starts monitoring whether local primaries are cut off from the network, and reports the result
/// to the node's proxy if it has one.
pub(super) fn start(config: &Config, agent: Option<AgentAccessors>) -> watch::Receiver<Primaries> {
    let (sender, primaries) = watch::channel(Primaries::new());
    if let Some(agent) = agent {
        tokio::spawn(monitor(agent, sender));
    }
    if config.has_role(Role::Proxy) {
        tokio::spawn(serve(config.node.run_dir.join(SOCKET), primaries.clone()));
    }
    primaries
}

async fn monitor(mut agent: AgentAccessors, published: watch::Sender<Primaries>) {
    let mut monitors: BTreeMap<ClusterName, IsolationMonitor> = BTreeMap::new();
    let mut has_probed = false;
    let started = boot_now();
    loop {
        let (members, snapshot, now) = ((agent.local_members)(), agent.snapshot.get(), boot_now());
        let pacing = (agent.pacing)();
        let primaries: Vec<_> = members
            .iter()
            .filter_map(|m| LeasedPrimary::from_member(m, &snapshot, pacing))
            .collect();
        let (mut statuses, mut probes) = (Primaries::new(), Vec::new());
        let awaits_lease = primaries.is_empty() && (agent.has_primary)();
        let is_starting = now.since(started) < STARTUP_PERIOD;
        let idle = next_tick(now, IDLE_INTERVAL).since(now);
        let mut pause = if awaits_lease || is_starting { POLL_INTERVAL } else { idle };
        for primary in &primaries {
            let monitor = monitors.entry(primary.cluster.clone()).or_default();
            let mut status = monitor.status(primary, now);
            // The proxy holds its clients until the primary is writable again.
            let lease = (status == IsolationStatus::CutOff).then_some(primary.lease);
            if (agent.set_cut_off)(&primary.cluster, lease) {
                status = IsolationStatus::CutOff;
                pause = pause.min(POLL_INTERVAL);
            }
            statuses.insert(primary.cluster.clone(), (primary.lease.epoch, status));
            let targets = monitor.targets(primary, now).into_iter();
            probes.extend(targets.map(|address| (&primary.cluster, address)));
            if primary.is_replaceable {
                let until_overdue = primary.overdue_at().since(now);
                pause =
                    pause.min(if until_overdue.is_zero() { POLL_INTERVAL } else { until_overdue });
                if now >= primary.after_renewal(primary.timing.overdue_timeout()) {
                    (agent.observe)(&primary.cluster);
                }
            }
        }
        publish(&published, statuses);
        // Evaluate probe results immediately, and sleep only after that.
        if std::mem::take(&mut has_probed) || probes.is_empty() {
            // A timely renewal cancels the timer, which spares an idle node that wake-up.
            let _ = BootRuntime::timeout(pause, agent.renewals.changed_or_pending()).await;
            continue;
        }
        let results = join_all(probes.iter().map(|(_, address)| is_reachable(address))).await;
        for ((cluster, address), is_reachable) in probes.into_iter().zip(results) {
            monitors.entry(cluster.clone()).or_default().record(address, is_reachable, now);
        }
        has_probed = true;
    }
}

fn publish(published: &watch::Sender<Primaries>, statuses: Primaries) {
    published.send_if_modified(|current| {
        for (cluster, (epoch, status)) in &statuses {
            let was_cut_off = current.get(cluster) == Some(&(*epoch, IsolationStatus::CutOff));
            match (was_cut_off, *status == IsolationStatus::CutOff) {
                (false, true) => warn!(
                    %cluster, %epoch,
                    "the primary is cut off from its controllers and standbys; the proxy holds its clients"
                ),
                (true, false) => info!(%cluster, %epoch, "the primary is no longer cut off"),
                _ => {}
            }
        }
        std::mem::replace(current, statuses) != *current
    });
}

/// Serves the isolation status of local primaries on a Unix socket to the node's proxies: the
/// current one, and earlier ones that still have clients.
async fn serve(socket: PathBuf, primaries: watch::Receiver<Primaries>) {
    let _ = fs::nonblocking::remove_file(&socket).await;
    let listener = match UnixListener::bind(&socket) {
        Ok(listener) => listener,
        Err(error) => {
            let socket = socket.display();
            return warn!(%socket, %error, "could not listen on the socket; the proxy will not be told when its primary is \
                 cut off");
        }
    };
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(report(stream, primaries.clone()))),
            Err(_) => BootRuntime::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn report(mut proxy: UnixStream, mut primaries: watch::Receiver<Primaries>) {
    loop {
        let now = boot_now();
        let line = |(cluster, (epoch, status)): (&ClusterName, &(Epoch, IsolationStatus))| {
            let contact = match *status {
                IsolationStatus::Exclusive => PrimaryContact::Exclusive,
                IsolationStatus::Connected { valid_until, lease_end } => {
                    PrimaryContact::Connected {
                        valid_for: valid_until.since(now),
                        lease_left: lease_end.since(now),
                    }
                }
                IsolationStatus::CutOff => PrimaryContact::CutOff,
            };
            format!(
                "{}\n",
                IsolationReport { cluster: cluster.to_string(), epoch: epoch.0, contact }
            )
        };
        let lines: String = primaries.borrow_and_update().iter().map(line).collect();
        if proxy.write_all(lines.as_bytes()).await.is_err() {
            return;
        }
        tokio::select! {
            changed = primaries.changed() => if changed.is_err() { return },
            // A proxy sends nothing, so it has closed the connection.
            _ = tokio::io::AsyncReadExt::read_u8(&mut proxy) => return,
        }
    }
}

/// Hides the leases of primaries that are cut off from the network, so that they already fail the
/// HTTP health checks for a primary, as they will once their lease has expired.
pub(super) fn hide_leases(members: &mut Arc<Vec<LocalMember>>, primaries: &Primaries) {
    for (cluster, _) in
        primaries.iter().filter(|(_, (_, status))| *status == IsolationStatus::CutOff)
    {
        let members = Arc::make_mut(members).iter_mut();
        members.filter(|local| local.cluster == *cluster).for_each(|local| local.lease = None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> BootTime {
        BootTime::from_nanos(0).plus(Duration::from_millis(10_000 + ms))
    }

    /// Builds a test primary whose last acknowledged lease renewal was sent at `sent`, with the
    /// standbys `b` and `c`.
    fn primary(sent: u64, is_streaming: Option<bool>) -> LeasedPrimary {
        let timing = LeaseTiming::default();
        let standby = |name: &str| SyncStandby { address: Some(name.to_owned()), is_streaming };
        LeasedPrimary {
            cluster: "main".parse().unwrap(),
            lease: HolderLease::from_renewal(Epoch(1), at(sent), &timing),
            timing,
            batch_delay: Duration::ZERO,
            is_replaceable: true,
            write_quorum: 1,
            standbys: vec![standby("b"), standby("c")],
        }
    }

    /// Simulates the isolation monitor's probes of the standbys, and returns whether the primary
    /// then counts as cut off.
    fn check(
        monitor: &mut IsolationMonitor,
        primary: &LeasedPrimary,
        ms: u64,
        reachable: &str,
    ) -> bool {
        monitor.status(primary, at(ms));
        for address in monitor.targets(primary, at(ms)) {
            let is_reachable = reachable.contains(&address);
            monitor.record(address, is_reachable, at(ms));
        }
        monitor.status(primary, at(ms)) == IsolationStatus::CutOff
    }

    #[test]
    fn a_primary_is_cut_off_without_renewals_and_without_a_quorum_of_standbys() {
        let (mut monitor, streaming) = (IsolationMonitor::default(), primary(0, Some(true)));
        assert!(!check(&mut monitor, &streaming, 10, "bc"));
        assert!(monitor.targets(&streaming, at(500)).is_empty());
        assert!(!check(&mut monitor, &streaming, 700, ""));
        assert!(!check(&mut IsolationMonitor::default(), &streaming, 2600, "b"));
        assert!(check(&mut monitor, &streaming, 750, ""));
        // The standbys may follow another primary by now.
        assert!(check(&mut monitor, &streaming, 1000, "bc"));
        assert!(!check(&mut monitor, &primary(1100, Some(true)), 1110, ""));
    }

    #[test]
    fn a_port_that_never_answered_counts_only_if_its_standby_does_not_stream() {
        assert!(!check(&mut IsolationMonitor::default(), &primary(0, Some(true)), 2600, ""));
        assert!(check(&mut IsolationMonitor::default(), &primary(0, Some(false)), 800, ""));
    }

    #[test]
    fn reachable_standbys_that_stop_streaming_count_once_the_primary_is_suspected() {
        let (mut monitor, sealed) = (IsolationMonitor::default(), primary(0, Some(false)));
        assert!(!check(&mut monitor, &sealed, 2100, "bc"));
        assert!(!check(&mut monitor, &primary(0, None), 2200, "bc"));
        assert!(check(&mut monitor, &sealed, 2200, "bc"));
        let exclusive = LeasedPrimary { is_replaceable: false, ..sealed };
        assert!(!check(&mut IsolationMonitor::default(), &exclusive, 2600, ""));
    }
}

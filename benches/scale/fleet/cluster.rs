//! A simulated cluster: its members, the replication between them, and what happened to it.

use quorate_agent_rpc::wire::Renewal;
use quorate_domain::ClusterState;
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::state::observation::MemberReport;
use quorate_host::clock::boot_now;
use quorate_types::{BootTime, Epoch};

use super::layout::ZONES;
use super::member::{PeerView, SimulatedMember};
use crate::messages::Census;

/// Epoch of a cluster's first primary. The one before it belongs to initdb.
const FIRST_PRIMARY_EPOCH: u64 = 2;

/// The last time at which the cluster completed each step of a failover.
#[derive(Default)]
pub struct StepTimes {
    pub closed: BootTime,
    pub writable: BootTime,
    pub routed: BootTime,
}

/// A member's replication connections, as its peers see them.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Replication {
    serves: Option<Epoch>,
    follows: Option<Epoch>,
}

pub struct SimulatedCluster {
    pub members: [SimulatedMember; ZONES],
    pub times: StepTimes,
    /// Number of clusters in the control plane.
    clusters: u32,
    /// Unchanged by a power-off until the peers detect it, because a dead host closes no connection.
    replication: [Replication; ZONES],
    /// The last epoch whose primary's host the standbys found down.
    gone: Option<Epoch>,
    is_report_due: [bool; ZONES],
    /// The epoch and the primary that each proxy knows.
    routes: Vec<Option<(Epoch, String)>>,
    /// Highest epochs that were granted and closed.
    granted: u64,
    closed: u64,
    expired: u64,
    deposed: u64,
    failsafe: u64,
}

impl SimulatedCluster {
    pub fn new(n: usize, clusters: u32, proxies: usize) -> Self {
        Self {
            members: std::array::from_fn(|m| SimulatedMember::new(n, m)),
            times: StepTimes::default(),
            replication: Default::default(),
            clusters,
            gone: None,
            is_report_due: [true; ZONES],
            routes: vec![None; proxies],
            granted: 0,
            closed: 0,
            expired: 0,
            deposed: 0,
            failsafe: 0,
        }
    }

    /// Returns the member that accepts writes.
    pub fn primary(&self) -> Option<usize> {
        let is_open = |epoch: Epoch| epoch.0 > self.closed;
        self.members.iter().position(|member| member.writable_epoch().is_some_and(is_open))
    }

    /// Applies the committed state that the node of member `m` has received.
    pub fn apply_state(&mut self, m: usize, state: &ClusterState) {
        self.granted = self.granted.max(state.epoch.0);
        // The next grant may arrive together with the closing of the previous epoch.
        let closed = state.epoch.0.saturating_sub(u64::from(state.open_tenure().is_some()));
        if closed > self.closed {
            (self.closed, self.times.closed) = (closed, boot_now());
        }
        let member = &mut self.members[m];
        let (had_lease, was_writable) = (member.lease().is_some(), member.writable_epoch());
        member.apply_state(state);
        self.deposed += u64::from(had_lease && member.lease().is_none());
        if member.writable_epoch() > was_writable {
            self.times.writable = boot_now();
        }
        self.publish(m);
    }

    /// Applies the answer to a renewal for `epoch` that member `m` sent at `sent`.
    pub fn apply_renewal(&mut self, m: usize, epoch: Epoch, renewal: &Renewal, sent: BootTime) {
        let now = boot_now();
        self.advance_lease(m, now);
        let member = &mut self.members[m];
        if !member.holds(epoch) {
            return;
        }
        let had_lease = member.lease().is_some();
        match renewal {
            Renewal::Acknowledged if now.since(sent) >= LeaseTiming::default().write_window() => {
                return;
            }
            Renewal::Acknowledged => member.extend_lease(sent),
            Renewal::Refused { .. } => {
                member.stop();
                self.deposed += u64::from(had_lease);
            }
        }
        if member.leave_failsafe(self.clusters, now)
            || !had_lease
            || *renewal != Renewal::Acknowledged
        {
            self.publish(m);
        }
    }

    /// Runs the failsafe rounds of member `m` that were due by `now`, and stops it if its lease has
    /// expired. Real agents have their own CPUs, so the rounds count as on time even if this process
    /// is late.
    pub fn advance_lease(&mut self, m: usize, now: BootTime) {
        while let Some(due) = self.members[m].next_failsafe_round().filter(|due| *due <= now)
            && self.members[m].gets_promises(&self.members)
        {
            self.failsafe += u64::from(!self.members[m].is_in_failsafe());
            self.is_report_due[m] |= self.members[m].run_failsafe_round(self.clusters, due);
        }
        if self.members[m].lease().is_some_and(|lease| now >= lease.stop_at) {
            self.members[m].stop();
            self.expired += 1;
            self.publish(m);
        }
    }

    pub fn power_off(&mut self, m: usize) {
        self.members[m].power_off();
        self.is_report_due[m] = true;
    }

    /// Lets the peers notice that member `m` is powered off.
    pub fn detect_power_off(&mut self, m: usize) {
        self.gone = self.gone.max(self.replication[m].serves);
        self.publish(m);
    }

    /// Marks the report of member `m` as due, and those of the peers that see its change.
    fn publish(&mut self, m: usize) {
        let member = &self.members[m];
        let serves = member.lease().map(|lease| lease.epoch);
        let replication = Replication { serves, follows: member.followed_epoch() };
        if std::mem::replace(&mut self.replication[m], replication) != replication {
            self.is_report_due = [true; ZONES];
        }
        self.is_report_due[m] = true;
    }

    pub fn is_report_due(&self, m: usize) -> bool {
        self.is_report_due[m] && self.members[m].is_listed()
    }

    /// Returns the report of member `m` if its status may have changed since the last one.
    pub fn take_report(&mut self, m: usize, run: u64) -> Option<MemberReport> {
        let is_due = self.members[m].is_listed() && std::mem::take(&mut self.is_report_due[m]);
        is_due.then(|| self.report(m, run))
    }

    pub fn report(&mut self, m: usize, run: u64) -> MemberReport {
        let Replication { serves, follows } = self.replication[m];
        let peers = self.members.iter().zip(&self.replication);
        let standbys = peers.filter(|(_, peer)| serves.is_some() && peer.follows == serves);
        let is_primary_gone = follows.is_some() && follows == self.gone;
        let view = PeerView {
            standbys: standbys.map(|(peer, _)| peer.name.clone()).collect(),
            streams: is_primary_gone || self.replication.iter().any(|peer| peer.serves == follows),
            is_primary_gone,
        };
        self.members[m].report(run, view)
    }

    /// Records the primary to which one of the cluster's proxies routes clients.
    pub fn set_route(&mut self, proxy: usize, primary: Option<(Epoch, String)>) {
        if primary.is_some() && primary != self.routes[proxy] {
            self.times.routed = boot_now();
        }
        self.routes[proxy] = primary;
    }

    /// Adds this cluster to the census of a run that began at `started`.
    pub fn count_in(&self, census: &mut Census, started: BootTime) {
        let primary = self.primary().map(|m| &self.members[m]);
        let epoch = primary.and_then(SimulatedMember::writable_epoch);
        let is_current = |route: &Option<(Epoch, String)>| {
            route.as_ref().map(|(epoch, name)| (*epoch, name.as_str()))
                == epoch.zip(primary.map(|primary| primary.name.as_str()))
        };
        let is_routed = primary.is_some() && self.routes.iter().all(is_current);
        let standbys = self.members.iter().filter(|member| member.followed_epoch() == epoch);
        let is_at_rest = is_routed
            && standbys.count() == ZONES - 1
            && primary.is_some_and(SimulatedMember::has_all_synchronous);
        census.registered += usize::from(self.members.iter().all(SimulatedMember::is_listed));
        census.bootstrapped += usize::from(self.granted >= FIRST_PRIMARY_EPOCH);
        census.writable += usize::from(primary.is_some());
        census.routed += usize::from(is_routed);
        census.at_rest += usize::from(is_at_rest);
        if !is_at_rest && (census.straggler.is_none() || primary.is_none()) {
            census.straggler = Some(self.members[0].cluster.to_string());
        }
        census.writable_s = census.writable_s.max(self.times.writable.since(started).as_secs_f64());
        census.routed_s = census.routed_s.max(self.times.routed.since(started).as_secs_f64());
        census.failovers += self.granted.saturating_sub(FIRST_PRIMARY_EPOCH);
        census.expired += self.expired;
        census.deposed += self.deposed;
        census.failsafe += self.failsafe;
    }
}

//! The failover manager of a simulated source, such as Patroni.
//!
//! It sees all machines, so it never has two primaries and never loses a commit. Every violation is
//! therefore the fault of the cutover. It knows nothing of the cluster's control plane.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_domain::state::source::source_name;
use quorate_types::SystemId;
use quorate_types::lock::MutexExt;
use quorate_world::exec::{self, Nanos};
use quorate_world::pg::wal::RecordKind;
use quorate_world::pg::{DataDir, Settings, ShutdownMode, SimStatus, Upstream};
use quorate_world::schedule::{NodeIndex, Topology, TriggerEvent};

use super::SimMachines;
use super::machine::Machine;
use super::source_access::newest_written;

const TICK_INTERVAL: Duration = Duration::from_millis(40);
/// Time after which a standby that is not on its primary's timeline is re-cloned.
const RECLONE_DELAY: Nanos = 3_000_000_000;
/// Time for which a failover waits for a standby with all commits, in ticks.
const FAILOVER_TICKS: usize = 25;

#[derive(Default)]
struct ManagerState {
    /// The primary, or the server that streams from the cluster.
    leader: NodeIndex,
    /// Whether the source is a standby of the cluster.
    is_demoted: bool,
    /// Whether the leader is kept down for a restart or failover.
    is_stopping: bool,
    is_promoting: bool,
    /// The member that was last seen to accept writes.
    member: NodeIndex,
    off_timeline_since: BTreeMap<NodeIndex, Nanos>,
}

/// The source's manager. Clones share state.
#[derive(Clone)]
pub struct SourceManager {
    servers: Vec<NodeIndex>,
    machines: SimMachines,
    state: Arc<Mutex<ManagerState>>,
}

fn address(node: NodeIndex) -> String {
    format!("{}:5432", Topology::node_name(node))
}

impl SourceManager {
    pub const SYSTEM_ID: SystemId = SystemId(50);

    /// Returns `None` if the topology has no source.
    pub fn new(topology: &Topology, machines: &SimMachines) -> Option<Self> {
        let state = ManagerState { leader: *topology.source.first()?, ..ManagerState::default() };
        let (servers, machines) = (topology.source.clone(), machines.clone());
        Some(Self { servers, machines, state: Arc::new(Mutex::new(state)) })
    }

    fn state(&self) -> MutexGuard<'_, ManagerState> {
        self.state.lock_unpoisoned()
    }

    fn machine(&self, node: NodeIndex) -> &Machine {
        &self.machines.machines[&node]
    }

    fn status(&self, node: NodeIndex) -> Option<SimStatus> {
        self.machine(node).peek_status().filter(|_| self.machine(node).is_awake())
    }

    pub fn addresses(&self) -> Vec<String> {
        self.servers.iter().copied().map(address).collect()
    }

    pub fn primary(&self) -> Option<SimStatus> {
        self.status(self.state().leader).filter(|status| !status.in_recovery)
    }

    /// Returns the status of all servers, if all of them run as standbys and will stay so.
    pub fn standbys(&self) -> Option<Vec<SimStatus>> {
        let state = self.state();
        (state.is_demoted && !state.is_promoting).then_some(())?;
        self.servers.iter().map(|node| self.status(*node).filter(|s| s.in_recovery)).collect()
    }

    pub fn is_demoted(&self) -> bool {
        self.state().is_demoted
    }

    /// Returns before the primary has stopped.
    pub fn demote(&self) {
        self.state().is_demoted = true;
    }

    /// Returns before the leader is promoted.
    pub fn promote(&self) {
        self.state().is_demoted = false;
    }

    /// Creates the data, and keeps every server in its role.
    pub async fn run(self) {
        let dir = DataDir::initdb(Self::SYSTEM_ID);
        self.machine(self.servers[0]).with(|inner, _| inner.host.server.set_dir(Some(dir)));
        loop {
            for node in self.servers.iter().filter(|node| self.machine(**node).is_awake()) {
                self.reconcile(&mut self.state(), *node);
            }
            exec::sleep(TICK_INTERVAL).await;
        }
    }

    fn reconcile(&self, state: &mut ManagerState, node: NodeIndex) {
        let (machine, is_leader) = (self.machine(node), node == state.leader);
        if is_leader && state.is_stopping {
            return;
        }
        let writers =
            self.machines.writers().into_iter().filter(|(n, _)| !self.servers.contains(n));
        state.member =
            writers.max_by_key(|(_, timeline)| *timeline).map_or(state.member, |(n, _)| n);
        let upstream =
            if is_leader { state.is_demoted.then_some(state.member) } else { Some(state.leader) };
        if let Some(upstream) = upstream {
            self.reclone_if_needed(state, node, upstream);
        }
        let slot = is_leader.then(|| source_name().slot_name());
        let primary =
            upstream.map(|to| Upstream { address: address(to), name: "external".to_owned(), slot });
        let settings = Settings { primary, ..Settings::default() };
        let in_recovery = machine.peek_status().map(|status| status.in_recovery);
        state.is_promoting &= !is_leader || in_recovery == Some(true);
        match (in_recovery, upstream) {
            (None, _) if !machine.is_running() => machine.start_unguarded(settings),
            (Some(false), Some(_)) => machine.stop_unguarded(ShutdownMode::Fast),
            (Some(true), Some(_)) => machine.with(|inner, now| {
                let server = &mut inner.host.server;
                if server.dir().is_some_and(|dir| dir.conf != settings) {
                    server.write_conf(settings);
                    server.reload(now);
                }
            }),
            (Some(true), None) if !state.is_promoting => {
                state.is_promoting =
                    machine.with(|inner, now| inner.host.server.promote(now, None).is_ok());
            }
            _ => {}
        }
    }

    /// Replaces the data of a standby that has none, or that has diverged. The copy takes no time.
    fn reclone_if_needed(&self, state: &mut ManagerState, node: NodeIndex, upstream: NodeIndex) {
        let (machine, from) = (self.machine(node), self.machine(upstream));
        let own = machine.peek_status().map(|status| status.timeline);
        let ahead = self.status(upstream).filter(|s| !s.read_only && own < Some(s.timeline));
        let Some(SimStatus { timeline, .. }) = ahead else {
            state.off_timeline_since.remove(&node);
            return;
        };
        let since = *state.off_timeline_since.entry(node).or_insert(exec::now());
        if machine.lock().host.server.dir().is_some() && exec::now() < since + RECLONE_DELAY {
            return;
        }
        let copy = from.with(|inner, now| {
            let server = &mut inner.host.server;
            let histories = server.dir()?.histories.clone();
            let backup = server.begin_backup().ok().filter(|backup| backup.timeline == timeline)?;
            Some(DataDir { histories, ..server.end_backup(now, &backup).ok()? })
        });
        if copy.is_some() {
            state.off_timeline_since.remove(&node);
            machine.trace(|| format!("the source's manager clones m{upstream}"));
            machine.with(|inner, _| {
                inner.host.server.kill_all();
                inner.host.server.set_dir(copy);
            });
        }
    }

    /// Stops the primary. It starts again, unless the source `fails_over` to a standby that has all
    /// commits. A standby that `lags` misses the shutdown, so members can be ahead of it.
    pub async fn stop_primary(&self, mode: ShutdownMode, fails_over: bool, lags: bool) {
        if self.primary().is_none() || std::mem::replace(&mut self.state().is_stopping, true) {
            return;
        }
        let old = self.state().leader;
        let standby = self.servers.iter().copied().find(|node| *node != old && fails_over);
        if let Some(standby) = standby.filter(|_| lags) {
            self.machine(standby).with(|inner, _| inner.host.server.kill_all());
        }
        self.machine(old).stop_unguarded(mode);
        while self.machine(old).is_running() {
            exec::sleep(TICK_INTERVAL).await;
        }
        self.machine(old).step(TriggerEvent::SourceStopped, "the source's primary is down");
        for standby in standby.into_iter().cycle().take(FAILOVER_TICKS) {
            if !self.is_demoted() && self.has_all_commits(standby, old) {
                self.state().leader = standby;
                break;
            }
            exec::sleep(TICK_INTERVAL).await;
        }
        self.state().is_stopping = false;
    }

    fn has_all_commits(&self, standby: NodeIndex, primary: NodeIndex) -> bool {
        let Some(status) = self.status(standby) else { return false };
        let inner = self.machine(primary).lock();
        let dir = inner.host.server.dir().filter(|dir| newest_written(dir) == status.timeline);
        dir.and_then(|dir| dir.wal.on_timeline(status.timeline)).is_some_and(|wal| {
            !wal.ending_after(status.replay)
                .iter()
                .any(|r| matches!(r.kind, RecordKind::Commit { .. }))
        })
    }
}

impl Machine {
    /// Checks that the machine has power and is not suspended.
    fn is_awake(&self) -> bool {
        exec::is_running(self.lock().scope)
    }

    fn start_unguarded(&self, settings: Settings) {
        self.with(|inner, now| {
            let Some(dir) = inner.host.server.dir_mut() else { return };
            dir.standby_signal |= settings.primary.is_some();
            dir.conf = settings;
            // A failed start is repeated at the next tick.
            _ = inner.host.server.start(now, (exec::now() / 1000) as i64);
        });
    }

    fn stop_unguarded(&self, mode: ShutdownMode) {
        self.step(TriggerEvent::SourceStopping, "stopping the source's primary");
        self.with(|inner, now| inner.host.server.stop(now, mode));
    }
}

//! Machine faults: the combined effect of all active faults on each node.
//!
//! Faults that affect the guard, PostgreSQL or its disk are forwarded to the simulated databases.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_world::exec::{self, ScopeId};
use quorate_world::schedule::{self, FaultKind, ProcessSelector, WipeScope};

use crate::node::SimNode;

/// Slowest possible clock rate offset, in parts per million. Models a frozen machine.
const FROZEN_PPM: i64 = -999_999;

struct ActiveFault {
    node: schedule::NodeIndex,
    kind: FaultKind,
    /// The daemon process that this fault paused.
    paused: Option<ScopeId>,
}

/// Combined effect of the active faults on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NodeCondition {
    off: bool,
    torn: bool,
    daemon_held: bool,
    suspended: bool,
    ppm: i64,
    slow_ms: u64,
    stuck: bool,
    failing: bool,
    lying: bool,
}

/// All active machine faults.
pub struct MachineFaults {
    nodes: Vec<SimNode>,
    /// Rate of each node's clock without faults.
    rates: Vec<i64>,
    active: BTreeMap<usize, ActiveFault>,
    /// The condition last applied to each node.
    condition: Vec<NodeCondition>,
}

impl MachineFaults {
    /// Creates the fault-free state for these nodes and clock rates.
    pub fn new(nodes: Vec<SimNode>, rates: Vec<i64>) -> Self {
        let healthy = |ppm: &i64| NodeCondition {
            off: false,
            torn: false,
            daemon_held: false,
            suspended: false,
            ppm: *ppm,
            slow_ms: 0,
            stuck: false,
            failing: false,
            lying: false,
        };
        let conditions = rates.iter().map(healthy).collect();
        Self { nodes, rates, active: BTreeMap::new(), condition: conditions }
    }

    /// Starts the fault with this plan index.
    pub fn begin(&mut self, index: usize, at: schedule::NodeIndex, kind: &FaultKind) {
        let Some(node) = self.nodes.get(at).cloned() else { return };
        match kind {
            FaultKind::WallStep { by_ms, .. } => {
                return exec::step_wall(node.location().machine, *by_ms);
            }
            FaultKind::BootJump { by_ms, .. } => {
                return exec::jump_boot(node.location().machine, Duration::from_millis(*by_ms));
            }
            FaultKind::SnapshotStore { .. } => return node.disk().snapshot(),
            FaultKind::CrashDaemon { .. } => node.kill_daemon(),
            _ => {}
        }
        let stops = matches!(
            kind,
            FaultKind::Pause { processes: ProcessSelector::Daemon | ProcessSelector::All, .. }
        );
        let paused = node.daemon().filter(|_| stops);
        paused.into_iter().for_each(exec::pause);
        if kind.lasts() {
            self.active.insert(index, ActiveFault { node: at, kind: kind.clone(), paused });
            self.recompute(at);
        }
        node.databases().begin_fault(node.location(), index, kind);
        // Wipe only after the power is off. A running machine would write to the disk again.
        if let FaultKind::WipeDisk { what: WipeScope::Raft | WipeScope::Machine, .. } = kind {
            node.disk().wipe();
        }
        if let FaultKind::RevertStore { .. } = kind {
            node.disk().revert();
        }
    }

    /// Ends the fault with this plan index, if it is active.
    pub fn end(&mut self, index: usize) {
        let Some(ended) = self.active.remove(&index) else { return };
        let still_paused = |scope: &ScopeId| self.active.values().any(|a| a.paused == Some(*scope));
        ended.paused.into_iter().filter(|scope| !still_paused(scope)).for_each(exec::resume);
        if let Some(node) = self.nodes.get(ended.node) {
            node.databases().end_fault(node.location(), index);
        }
        self.recompute(ended.node);
    }

    /// Computes a node's condition from the active faults.
    fn condition(&self, at: schedule::NodeIndex) -> NodeCondition {
        let mut condition = NodeCondition {
            off: false,
            torn: false,
            daemon_held: false,
            suspended: false,
            ppm: self.rates.get(at).copied().unwrap_or_default(),
            slow_ms: 0,
            stuck: false,
            failing: false,
            lying: false,
        };
        let mut frozen = false;
        for active in self.active.values().filter(|a| a.node == at) {
            match &active.kind {
                FaultKind::CrashMachine { torn, .. } => {
                    condition.off = true;
                    condition.torn |= torn;
                }
                FaultKind::WipeDisk { .. } | FaultKind::RevertStore { .. } => condition.off = true,
                FaultKind::DamageWal { .. } | FaultKind::Revert { .. } => condition.off = true,
                FaultKind::CrashDaemon { .. } => condition.daemon_held = true,
                FaultKind::Suspend { .. } => condition.suspended = true,
                FaultKind::Freeze { .. } => frozen = true,
                FaultKind::ClockRate { ppm, .. } => condition.ppm = *ppm,
                FaultKind::SlowDisk { disk, sync_ms, .. } if disk.affects_raft() => {
                    condition.slow_ms = condition.slow_ms.max(*sync_ms);
                }
                FaultKind::StuckDisk { disk, .. } => condition.stuck |= disk.affects_raft(),
                FaultKind::FailingDisk { disk, .. } | FaultKind::FullDisk { disk, .. } => {
                    condition.failing |= disk.affects_raft();
                }
                FaultKind::LyingDisk { disk, .. } => condition.lying |= disk.affects_raft(),
                _ => {}
            }
        }
        if frozen {
            (condition.suspended, condition.ppm) = (true, FROZEN_PPM);
        }
        condition
    }

    fn recompute(&mut self, at: schedule::NodeIndex) {
        let after = self.condition(at);
        let (Some(node), Some(condition)) = (self.nodes.get(at), self.condition.get_mut(at)) else {
            return;
        };
        let before = std::mem::replace(condition, after);
        let machine = node.location().machine;
        if before.ppm != after.ppm {
            exec::set_rate(machine, after.ppm);
        }
        if before.suspended != after.suspended {
            exec::suspend(machine, after.suspended);
        }
        if before.daemon_held != after.daemon_held {
            node.hold(after.daemon_held);
        }
        let disk = node.disk();
        disk.set_sync_delay(Duration::from_millis(after.slow_ms));
        disk.set_failing(after.failing);
        disk.set_fake_sync(after.lying);
        disk.set_stuck(after.stuck);
        if after.off && !before.off {
            node.power_off(after.torn);
        }
        if before.off && !after.off {
            node.power_on();
        }
    }
}

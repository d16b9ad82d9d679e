//! The faults that a plan can contain, as data. The simulator implements them.

use serde::{Deserialize, Serialize};

use super::fault_target::{DiskSelector, Links, NodeSelector, ProcessSelector, WipeScope};
use super::operation::{Trigger, TriggerEvent};

/// A kind of fault with its parameters. Lasting faults end after the fault's `for_ms`, and at the
/// latest at the plan's horizon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum FaultKind {
    /// Messages are lost. Lasting.
    Loss {
        links: Links,
        /// Lost messages per thousand.
        permille: u32,
    },
    /// Messages are delayed. Lasting.
    Delay {
        links: Links,
        /// Minimum added delay.
        add_ms: u64,
        /// Maximum random delay on top of that.
        jitter_ms: u64,
    },
    /// Messages of unary calls arrive twice, as from a client that retries. Lasting.
    Duplicate {
        links: Links,
        /// Duplicated messages per thousand.
        permille: u32,
    },
    /// Messages of unary calls are reordered. Lasting.
    Reorder {
        links: Links,
        /// Messages held back, per thousand.
        permille: u32,
        /// Maximum time that a message is held back.
        by_ms: u64,
    },
    /// No messages arrive. Lasting.
    Cut {
        /// The affected links, in one direction only.
        links: Links,
    },
    /// Messages of more than `mtu` bytes are lost. Lasting.
    DropLargePackets { links: Links, mtu: usize },
    /// A node is partitioned from all other nodes. Lasting.
    Isolate {
        node: NodeSelector,
        /// Whether clients are cut off from it, too.
        clients: bool,
    },
    /// A network partition into two sides. Nodes on neither side reach both, and so form a bridge.
    /// Lasting.
    Split { left: Vec<NodeSelector>, right: Vec<NodeSelector> },
    /// Each node reaches only its two neighbors in topology order. Lasting.
    Ring,
    /// All nodes in the zone of a node are lost at once. Lasting.
    LoseZone {
        node: NodeSelector,
        /// Whether they lose power. Otherwise they are cut off from the other zones, but not from
        /// each other or from clients.
        power: bool,
    },
    /// Clients cannot reach a node. Lasting.
    CutClients { node: NodeSelector },
    /// Other callers send reports, polls and registrations to the Raft leader. Lasting.
    Overload {
        /// Their rate, in percent of the calls that the leader can serve.
        percent: u64,
    },

    /// `hanode` is killed, and restarted when the fault ends.
    CrashDaemon { node: NodeSelector },
    /// The machine loses power, and with it part of its unsynced data. It restarts when the fault
    /// ends.
    CrashMachine {
        node: NodeSelector,
        /// Whether the last write in progress is torn.
        torn: bool,
    },
    /// The postmaster is killed. Its backends keep serving their sessions.
    KillPostmaster {
        node: NodeSelector,
        /// Maximum time that the orphaned backends survive, unless they are killed.
        orphans_ms: u64,
    },
    /// A backend crashes. PostgreSQL exits and does not restart automatically.
    CrashBackend { node: NodeSelector },
    /// The guard is killed, and with it all of PostgreSQL.
    KillGuard { node: NodeSelector },
    /// PostgreSQL is shut down cleanly outside Quorate.
    StopByHand { node: NodeSelector },
    /// The postmaster hangs until it is killed, even beyond the horizon.
    HangPostmaster { node: NodeSelector },
    /// Processes are stopped, as by SIGSTOP. Lasting.
    Pause { node: NodeSelector, processes: ProcessSelector },
    /// The machine is suspended: all processes stop while `CLOCK_BOOTTIME` keeps running. Timers
    /// that became due fire on resume. Lasting.
    Suspend { node: NodeSelector },

    /// A machine's clock runs at a different rate. Lasting.
    ClockRate {
        node: NodeSelector,
        /// Drift in parts per million: fast if positive, slow if negative.
        ppm: i64,
    },
    /// The wall clock steps. `CLOCK_BOOTTIME` does not.
    WallStep { node: NodeSelector, by_ms: i64 },
    /// `CLOCK_BOOTTIME` jumps ahead while processes run. This never happens on a working machine.
    BootJump { node: NodeSelector, by_ms: u64 },
    /// The machine freezes together with all its clocks, like a virtual machine whose hypervisor
    /// hides a pause. Violates the clock error bound. Lasting.
    Freeze { node: NodeSelector },

    /// Syncs are slow. Lasting.
    SlowDisk {
        node: NodeSelector,
        disk: DiskSelector,
        /// Duration of each sync.
        sync_ms: u64,
    },
    /// Writes and syncs hang. Lasting.
    StuckDisk { node: NodeSelector, disk: DiskSelector },
    /// Writes and syncs fail. Lasting.
    FailingDisk { node: NodeSelector, disk: DiskSelector },
    /// The disk is out of space. Lasting.
    FullDisk { node: NodeSelector, disk: DiskSelector },
    /// Syncs return immediately, and data "synced" in the meantime is lost if the machine crashes.
    /// Lasting.
    LyingDisk { node: NodeSelector, disk: DiskSelector },
    /// A disk's contents are erased. The machine is off until the fault ends.
    WipeDisk { node: NodeSelector, what: WipeScope },

    /// A WAL record that recovery needs fails its checksum. The machine is off until the fault
    /// ends.
    DamageWal {
        node: NodeSelector,
        /// Maximum distance from the end of WAL, in records.
        records: u32,
    },
    /// Takes a snapshot of a member's data directory and record.
    Snapshot { node: NodeSelector },
    /// Reverts a member to its last snapshot, if it has one. The machine is off until the fault
    /// ends.
    Revert { node: NodeSelector },
    /// Takes a snapshot of a controller's Raft store.
    SnapshotStore { node: NodeSelector },
    /// Reverts a Raft store to its last snapshot, if it has one. The machine is off until the fault
    /// ends.
    RevertStore { node: NodeSelector },
    /// A clone takes a member's slot whenever it is free, and acknowledges WAL in the member's
    /// name. Lasting, at most until the member has its slot back.
    CloneStandby {
        /// The primary that it connects to.
        node: NodeSelector,
        /// The member that was cloned.
        of: NodeSelector,
    },

    /// Walsenders hang: they do not reload their configuration, exit or send anything. Lasting.
    StuckWalsender {
        /// The node that runs the walsenders.
        node: NodeSelector,
        /// The standby whose walsender hangs; all standbys if omitted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<NodeSelector>,
    },
    /// A running walsender cannot read the configuration files, and keeps its settings. Lasting.
    FailingReload {
        /// The node that runs the walsender.
        node: NodeSelector,
        /// Its standby.
        to: NodeSelector,
    },
    /// PostgreSQL's settings cannot be changed, as with unwritable configuration files or a changed
    /// password. The server keeps running, and standbys can still connect and disconnect. Lasting.
    FailingSettings { node: NodeSelector },
    /// Every promotion on the node fails, as with a required hook that declines.
    FailingPromotion {
        node: NodeSelector,
        /// Whether the fault outlasts the horizon, so that the cluster must recover with another
        /// primary.
        #[serde(default)]
        permanent: bool,
    },
    /// Converting catalogs and linking files fail on the node, as with broken binaries of the new
    /// version. Lasting.
    FailingUpgrade { node: NodeSelector },
    /// A standby's replay is paused. Lasting.
    StuckReplay { node: NodeSelector },
    /// A standby's replay rate is limited. Lasting.
    SlowReplay { node: NodeSelector, kib_per_s: u64 },
    /// A query on a standby keeps the table locked. Lasting, unless it is canceled.
    LongQuery { node: NodeSelector },
    /// A primary locks the table exclusively, which conflicts with long queries on its standbys.
    LockTable { node: NodeSelector },
    /// A transaction on a primary keeps a catalog locked, which blocks all logins on its standbys.
    /// Lasting. If the primary is lost first, the lock outlasts the fault.
    LockCatalog { node: NodeSelector },
    /// A primary writes this much WAL at once.
    BulkLoad { node: NodeSelector, mib: u64 },
}

impl FaultKind {
    /// Returns the name used in the text of a plan.
    pub fn name(&self) -> String {
        match serde_json::to_value(self) {
            Ok(serde_json::Value::String(name)) => name,
            Ok(serde_json::Value::Object(map)) => map.keys().next().cloned().unwrap_or_default(),
            _ => String::new(),
        }
    }

    /// Checks whether the fault lasts until it is ended. The others are instantaneous.
    pub fn lasts(&self) -> bool {
        !matches!(
            self,
            FaultKind::KillPostmaster { .. }
                | FaultKind::CrashBackend { .. }
                | FaultKind::KillGuard { .. }
                | FaultKind::StopByHand { .. }
                | FaultKind::HangPostmaster { .. }
                | FaultKind::FailingPromotion { permanent: true, .. }
                | FaultKind::Snapshot { .. }
                | FaultKind::SnapshotStore { .. }
                | FaultKind::LockTable { .. }
                | FaultKind::BulkLoad { .. }
                | FaultKind::WallStep { .. }
                | FaultKind::BootJump { .. }
        )
    }
}

/// A fault with its timing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// Start in milliseconds of true time since the start of the run; with `on`, the time from
    /// which it waits for the trigger. A fault never starts at or after the horizon.
    pub at_ms: u64,
    /// Event that triggers the fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<Trigger>,
    /// Duration. The default and the maximum is until the horizon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    pub what: FaultKind,
}

impl Fault {
    /// Creates a fault that starts at `at_ms`.
    pub fn at(at_ms: u64, what: FaultKind) -> Self {
        Self { at_ms, on: None, for_ms: None, what }
    }

    /// Sets the duration.
    pub fn lasting(mut self, for_ms: u64) -> Self {
        self.for_ms = Some(for_ms);
        self
    }

    /// Makes the fault start `after_ms` after the next `event`.
    pub fn on(mut self, event: TriggerEvent, after_ms: u64) -> Self {
        self.on = Some(Trigger { event, after_ms });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::fault_target::NodeSelector;

    #[test]
    fn kind_names_match_plan_text() {
        assert_eq!(FaultKind::Ring.name(), "ring");
        assert_eq!(
            FaultKind::CrashMachine { node: NodeSelector::Holder, torn: true }.name(),
            "crash_machine"
        );
    }
}

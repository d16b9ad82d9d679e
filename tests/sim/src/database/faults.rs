//! Injects faults into a machine's guard, PostgreSQL and disk.
//!
//! Faults overlap in any order, so the machine's state is always recomputed from all active faults.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, MemberName};
use quorate_world::pg::{
    DataDir, DiskFaults, DurationRange, ShutdownMode, SimStatus, StoppedProcesses,
};
use quorate_world::schedule::{FaultKind, NodeSelector, ProcessSelector, Topology, WipeScope};

use super::files::MemberFiles;
use super::machine::{Machine, MachineState};
use super::settings::member_for_standby_name;

const BULK_RECORD_BYTES: u64 = 32 << 10;

/// Active faults, by their index in the schedule.
#[derive(Debug, Default)]
pub(super) struct ActiveFaults {
    kinds: BTreeMap<usize, FaultKind>,
    /// Processes that faults have stopped.
    stopped: StoppedProcesses,
    guard_stopped: bool,
    /// Whether the postmaster hangs until it is killed.
    hung: bool,
    replay_held: bool,
    /// Whether promotions fail until the end of the run.
    never_promotes: bool,
    /// Time at which the machine was suspended.
    suspended: Option<BootTime>,
    /// The last snapshot of the data directory and the record.
    snapshot: Option<(DataDir, MemberFiles)>,
}

/// Returns the disk behavior that the active faults cause.
fn disk(kinds: &BTreeMap<usize, FaultKind>) -> DiskFaults {
    let mut effect = DiskFaults::default();
    for kind in kinds.values() {
        match kind {
            FaultKind::SlowDisk { disk, sync_ms, .. } if disk.affects_data() => {
                effect.extra_flush_time =
                    effect.extra_flush_time.max(Duration::from_millis(*sync_ms));
            }
            FaultKind::StuckDisk { disk, .. } => effect.hung |= disk.affects_data(),
            FaultKind::FailingDisk { disk, .. } => effect.fails |= disk.affects_data(),
            FaultKind::FullDisk { disk, .. } => effect.full |= disk.affects_data(),
            FaultKind::LyingDisk { disk, .. } => effect.fake_sync |= disk.affects_data(),
            _ => {}
        }
    }
    effect
}

/// Returns the PostgreSQL processes that the active faults stop, and whether they stop the guard.
fn stopped(kinds: &BTreeMap<usize, FaultKind>) -> (StoppedProcesses, bool) {
    let (mut effect, mut guard) = (StoppedProcesses::default(), false);
    for kind in kinds.values() {
        let FaultKind::Pause { processes, .. } = kind else { continue };
        match processes {
            ProcessSelector::Daemon => {}
            ProcessSelector::Guard => guard = true,
            ProcessSelector::Postmaster => effect.postmaster = true,
            ProcessSelector::Postgres => effect.all = true,
            ProcessSelector::All => (effect.all, guard) = (true, true),
        }
    }
    (effect, guard)
}

impl ActiveFaults {
    /// Checks whether the fault with this index is still active.
    pub(super) fn is_active(&self, number: usize) -> bool {
        self.kinds.contains_key(&number)
    }

    /// Called when no process of the tree is left.
    pub(super) fn tree_ended(&mut self) {
        self.hung = false;
    }
}

impl Machine {
    /// Starts a fault on this machine.
    pub(super) fn begin_fault(&self, number: usize, kind: &FaultKind) {
        self.with(|inner, now| {
            let server = &mut inner.host.server;
            let is_writable = server.status().is_ok_and(|s| !s.in_recovery && !s.read_only);
            match kind {
                FaultKind::KillPostmaster { orphans_ms, .. } => {
                    server.env_mut().latencies.orphan = DurationRange::millis(0, *orphans_ms);
                    server.kill_postmaster(now);
                }
                FaultKind::LongQuery { .. } => server.set_long_query(now, true),
                FaultKind::LockTable { .. } if is_writable => server.lock_table(now),
                FaultKind::LockCatalog { .. } if is_writable => server.set_catalog_lock(now, true),
                FaultKind::BulkLoad { mib, .. } if is_writable => {
                    for _ in 0..(mib << 20) / BULK_RECORD_BYTES {
                        server.write_bulk_record(now, BULK_RECORD_BYTES);
                    }
                }
                FaultKind::CrashBackend { .. } => server.crash_backend(now),
                FaultKind::KillGuard { .. } => inner.host.kill_guard(),
                FaultKind::StopByHand { .. } => server.stop(now, ShutdownMode::Fast),
                FaultKind::HangPostmaster { .. } => inner.faults.hung = server.run().is_some(),
                FaultKind::StuckWalsender { to, .. } => {
                    let member = target_member(*to);
                    let is_target =
                        |name: &str| member.is_none() || member == member_for_standby_name(name);
                    server.set_senders_stuck(now, true, is_target);
                }
                FaultKind::FailingReload { to, .. } => {
                    let member = target_member(Some(*to));
                    let is_target = |name: &str| member == member_for_standby_name(name);
                    server.set_reloads_failing(now, true, is_target);
                }
                FaultKind::FailingPromotion { permanent: true, .. } => {
                    inner.faults.never_promotes = true
                }
                FaultKind::WipeDisk { what, .. } => wipe(inner, *what),
                FaultKind::DamageWal { records, .. } => {
                    if let Some(dir) = server.dir_mut() {
                        // The server would not start with damage before these LSNs.
                        let needed = dir.control.checkpoint.max(dir.control.min_recovery);
                        dir.wal.damage(needed, *records as usize);
                    }
                }
                FaultKind::Snapshot { .. } => {
                    inner.faults.snapshot =
                        server.dir().map(|dir| (dir.clone(), inner.files.clone()));
                }
                FaultKind::Revert { .. } => revert(inner),
                _ => {}
            }
            if kind.lasts() {
                inner.faults.kinds.insert(number, kind.clone());
            }
        });
        if let FaultKind::CloneStandby { of, .. } = kind
            && let Some(member) = target_member(Some(*of))
        {
            self.start_clone(number, member);
        }
        self.apply_active_faults();
    }

    /// Ends an ongoing fault.
    pub(super) fn end_fault(&self, number: usize) {
        self.with(|inner, now| {
            let ended = inner.faults.kinds.remove(&number);
            if let Some(FaultKind::LongQuery { .. }) = ended {
                inner.host.server.set_long_query(now, false);
            }
            if let Some(FaultKind::LockCatalog { .. }) = ended {
                inner.host.server.set_catalog_lock(now, false);
            }
            if let Some(FaultKind::FailingReload { to, .. }) = ended {
                let member = target_member(Some(to));
                let is_target = |name: &str| member == member_for_standby_name(name);
                inner.host.server.set_reloads_failing(now, false, is_target);
            }
            if let Some(FaultKind::StuckWalsender { to, .. }) = ended {
                let member = target_member(to);
                let is_target =
                    |name: &str| member.is_none() || member == member_for_standby_name(name);
                inner.host.server.set_senders_stuck(now, false, is_target);
            }
        });
        self.apply_active_faults();
    }

    fn apply_active_faults(&self) {
        self.with(|inner, now| {
            let kinds = &inner.faults.kinds;
            let disk = disk(kinds);
            let (mut stopped, guard) = stopped(kinds);
            stopped.postmaster |= inner.faults.hung;
            let held = kinds.values().any(|k| matches!(k, FaultKind::StuckReplay { .. }));
            let server = &mut inner.host.server;
            let rates = kinds.values().filter_map(|kind| match kind {
                FaultKind::SlowReplay { kib_per_s, .. } => Some(kib_per_s << 10),
                _ => None,
            });
            server.env_mut().replay_bytes_per_s = rates.min();
            if server.env().disk != disk {
                server.set_disk(now, disk);
            }
            // Processes that started after the pause are not stopped.
            if inner.faults.stopped != stopped {
                inner.faults.stopped = stopped;
                server.set_stopped(now, stopped);
            }
            if inner.faults.replay_held != held {
                inner.faults.replay_held = held;
                server.pause_replay(now, held);
            }
            if inner.faults.guard_stopped != guard {
                inner.faults.guard_stopped = guard;
                inner.host.set_guard_responsive(!guard);
            }
            let suspended = kinds.values().any(|k| matches!(k, FaultKind::Suspend { .. }));
            match (suspended, inner.faults.suspended) {
                (true, None) => inner.faults.suspended = Some(now),
                (false, Some(since)) => {
                    inner.faults.suspended = None;
                    inner.host.resume(now.since(since));
                }
                _ => {}
            }
        });
    }

    /// Checks whether a fault makes promotions fail.
    pub(super) fn fails_promotion(&self) -> bool {
        let fails = |kind: &FaultKind| matches!(kind, FaultKind::FailingPromotion { .. });
        let inner = self.lock();
        inner.faults.never_promotes || inner.faults.kinds.values().any(fails)
    }

    /// Checks whether a fault makes the steps of an upgrade fail.
    pub(super) fn fails_upgrade(&self) -> bool {
        let fails = |kind: &FaultKind| matches!(kind, FaultKind::FailingUpgrade { .. });
        self.lock().faults.kinds.values().any(fails)
    }

    /// Checks whether a fault prevents changes to PostgreSQL's settings.
    pub(super) fn fails_settings_change(&self) -> bool {
        let fails = |kind: &FaultKind| matches!(kind, FaultKind::FailingSettings { .. });
        self.lock().faults.kinds.values().any(fails)
    }

    /// Returns PostgreSQL's status for an outside observer, or `None` if it accepts no statements.
    pub fn peek_status(&self) -> Option<SimStatus> {
        self.lock().host.server.status().ok()
    }
}

/// Returns the member whose connections a fault targets, or `None` for all members.
fn target_member(target: Option<NodeSelector>) -> Option<MemberName> {
    match target {
        Some(NodeSelector::Node(node)) => Some(Topology::member_name(node)),
        _ => None,
    }
}

/// Replaces the disk with an empty one, while the machine is off.
fn wipe(inner: &mut MachineState, what: WipeScope) {
    if what == WipeScope::Raft {
        return;
    }
    inner.host.server.set_dir(None);
    if what != WipeScope::Data {
        inner.files.wipe();
    }
}

/// Restores the last snapshot, while the machine is off.
fn revert(inner: &mut MachineState) {
    let Some((mut dir, mut files)) = inner.faults.snapshot.clone() else { return };
    dir.slots.values_mut().for_each(|slot| slot.active_pid = None);
    files.crash();
    inner.host.server.set_dir(Some(dir));
    inner.files = files;
}

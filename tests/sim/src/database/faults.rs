//! Injects faults into a machine's guard, PostgreSQL and disk.
//!
//! Faults overlap in any order, so the machine's state is always recomputed from all active faults.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, MemberName};
use quorate_world::pg::{DataDir, Disk, Mode, Span, Status, Stopped};
use quorate_world::schedule::{Kind, Processes, Topology, Who, Wipe};

use super::files::Files;
use super::machine::{Inner, Machine};
use super::settings::member_of;

/// Active faults, by their index in the schedule.
#[derive(Debug, Default)]
pub(super) struct Active {
    kinds: BTreeMap<usize, Kind>,
    /// Processes that faults have stopped.
    stopped: Stopped,
    guard_stopped: bool,
    /// Whether the postmaster hangs until it is killed.
    hung: bool,
    replay_held: bool,
    /// Whether promotions fail until the end of the run.
    never_promotes: bool,
    /// Time at which the machine was suspended.
    suspended: Option<BootTime>,
    /// The last snapshot of the data directory and the record.
    snapshot: Option<(DataDir, Files)>,
}

/// Returns the disk behavior that the active faults cause.
fn disk(kinds: &BTreeMap<usize, Kind>) -> Disk {
    let mut made = Disk::default();
    for kind in kinds.values() {
        match kind {
            Kind::SlowDisk { disk, sync_ms, .. } if disk.data() => {
                made.slower = made.slower.max(Duration::from_millis(*sync_ms));
            }
            Kind::StuckDisk { disk, .. } => made.hung |= disk.data(),
            Kind::FailingDisk { disk, .. } => made.fails |= disk.data(),
            Kind::FullDisk { disk, .. } => made.full |= disk.data(),
            Kind::LyingDisk { disk, .. } => made.lies |= disk.data(),
            _ => {}
        }
    }
    made
}

/// Returns the PostgreSQL processes that the active faults stop, and whether they stop the guard.
fn stopped(kinds: &BTreeMap<usize, Kind>) -> (Stopped, bool) {
    let (mut made, mut guard) = (Stopped::default(), false);
    for kind in kinds.values() {
        let Kind::Pause { processes, .. } = kind else { continue };
        match processes {
            Processes::Daemon => {}
            Processes::Guard => guard = true,
            Processes::Postmaster => made.postmaster = true,
            Processes::Postgres => made.all = true,
            Processes::All => (made.all, guard) = (true, true),
        }
    }
    (made, guard)
}

impl Active {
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
    pub(super) fn begin_fault(&self, number: usize, kind: &Kind) {
        self.with(|inner, now| {
            let server = &mut inner.host.server;
            match kind {
                Kind::KillPostmaster { orphans_ms, .. } => {
                    server.env_mut().pace.orphan = Span::millis(0, *orphans_ms);
                    server.kill_postmaster(now);
                }
                Kind::CrashBackend { .. } => server.crash_backend(now),
                Kind::KillGuard { .. } => inner.host.kill_guard(),
                Kind::StopByHand { .. } => server.stop(now, Mode::Fast),
                Kind::HangPostmaster { .. } => inner.active.hung = server.run().is_some(),
                Kind::StuckWalsender { to, .. } => {
                    let member = member_meant(*to);
                    let meant = |name: &str| member.is_none() || member == member_of(name);
                    server.stick_senders(now, true, meant);
                }
                Kind::FailingPromotion { permanent: true, .. } => {
                    inner.active.never_promotes = true
                }
                Kind::WipeDisk { what, .. } => wipe(inner, *what),
                Kind::DamageWal { records, .. } => {
                    if let Some(dir) = server.dir_mut() {
                        // The server would not start with damage before these LSNs.
                        let needed = dir.control.checkpoint.max(dir.control.min_recovery);
                        dir.wal.damage(needed, *records as usize);
                    }
                }
                Kind::Snapshot { .. } => {
                    inner.active.snapshot =
                        server.dir().map(|dir| (dir.clone(), inner.files.clone()));
                }
                Kind::Revert { .. } => revert(inner),
                _ => {}
            }
            if kind.lasts() {
                inner.active.kinds.insert(number, kind.clone());
            }
        });
        if let Kind::CloneStandby { of, .. } = kind
            && let Some(member) = member_meant(Some(*of))
        {
            self.start_clone(number, member);
        }
        self.work_out();
    }

    /// Ends an ongoing fault.
    pub(super) fn end_fault(&self, number: usize) {
        self.with(|inner, now| {
            let over = inner.active.kinds.remove(&number);
            if let Some(Kind::StuckWalsender { to, .. }) = over {
                let member = member_meant(to);
                let meant = |name: &str| member.is_none() || member == member_of(name);
                inner.host.server.stick_senders(now, false, meant);
            }
        });
        self.work_out();
    }

    fn work_out(&self) {
        self.with(|inner, now| {
            let kinds = &inner.active.kinds;
            let disk = disk(kinds);
            let (mut stopped, guard) = stopped(kinds);
            stopped.postmaster |= inner.active.hung;
            let held = kinds.values().any(|k| matches!(k, Kind::StuckReplay { .. }));
            let server = &mut inner.host.server;
            if server.env().disk != disk {
                server.set_disk(now, disk);
            }
            // Processes that started after the pause are not stopped.
            if inner.active.stopped != stopped {
                inner.active.stopped = stopped;
                server.set_stopped(now, stopped);
            }
            if inner.active.replay_held != held {
                inner.active.replay_held = held;
                server.pause_replay(now, held);
            }
            if inner.active.guard_stopped != guard {
                inner.active.guard_stopped = guard;
                inner.host.set_guard_answers(!guard);
            }
            let suspended = kinds.values().any(|k| matches!(k, Kind::Suspend { .. }));
            match (suspended, inner.active.suspended) {
                (true, None) => inner.active.suspended = Some(now),
                (false, Some(since)) => {
                    inner.active.suspended = None;
                    inner.host.woke(now.since(since));
                }
                _ => {}
            }
        });
    }

    /// Checks whether a fault makes promotions fail.
    pub(super) fn fails_promotion(&self) -> bool {
        let fails = |kind: &Kind| matches!(kind, Kind::FailingPromotion { .. });
        let inner = self.lock();
        inner.active.never_promotes || inner.active.kinds.values().any(fails)
    }

    /// Checks whether a fault prevents changes to PostgreSQL's settings.
    pub(super) fn keeps_settings(&self) -> bool {
        let keeps = |kind: &Kind| matches!(kind, Kind::FailingSettings { .. });
        self.lock().active.kinds.values().any(keeps)
    }

    /// Returns PostgreSQL's status for an outside observer, or `None` if it accepts no statements.
    pub fn look(&self) -> Option<Status> {
        self.lock().host.server.status().ok()
    }
}

/// Returns the member whose connections a fault targets, or `None` for all members.
fn member_meant(who: Option<Who>) -> Option<MemberName> {
    match who {
        Some(Who::Node(node)) => Some(Topology::member_name(node)),
        _ => None,
    }
}

/// Replaces the disk with an empty one, while the machine is off.
fn wipe(inner: &mut Inner, what: Wipe) {
    if what == Wipe::Raft {
        return;
    }
    inner.host.server.set_dir(None);
    if what != Wipe::Data {
        inner.files.wipe();
    }
}

/// Restores the last snapshot, while the machine is off.
fn revert(inner: &mut Inner) {
    let Some((mut dir, mut files)) = inner.active.snapshot.clone() else { return };
    dir.slots.values_mut().for_each(|slot| slot.active = None);
    files.crash();
    inner.host.server.set_dir(Some(dir));
    inner.files = files;
}

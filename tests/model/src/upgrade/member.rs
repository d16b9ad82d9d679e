//! A member of the upgrade model: its directories, and the steps of its agent.

use quorate_domain::ClusterState;
use quorate_domain::member::desired::{DesiredState, desired};
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::member::reconcile::{LocalState, ProcessState};
use quorate_domain::member::restore::{RestoreTask, restore_task};
use quorate_domain::member::upgrade::{
    DataSwap, OldData, SwapDirection, UpgradeTask, is_exact, upgrade_task,
};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::observation::{DataDirState, SealedState};
use quorate_domain::state::upgrade::{
    MemberStep, Package, Readiness, StopCheckpoint, UpgradeProgress,
};
use quorate_types::{Epoch, GuardId, Lsn, SystemId};

use super::leader::{cluster_name, first_lineage};
use super::{
    Bounds, CHECKPOINT, COMMIT_END, NEW, OLD, RESTORED_END, Violation, WAL_END, name, package,
};

/// WAL that each epoch writes before the next one starts, in bytes.
const EPOCH_BYTES: u64 = 50;

#[derive(Debug, Clone, PartialEq)]
pub struct Directory {
    pub system_id: SystemId,
    pub lineage: Lineage,
    /// End of the WAL.
    lsn: Lsn,
    /// Whether it has the last commit that the old primary acknowledged.
    has_commit: bool,
    /// Whether its relation files do not match its catalogs and its WAL.
    is_corrupt: bool,
    /// Whether PostgreSQL was shut down cleanly.
    is_clean: bool,
}

impl Directory {
    fn wal_epoch(&self) -> Epoch {
        self.lineage.last().map_or(Epoch(0), |last| last.epoch)
    }

    fn stop_checkpoint(&self) -> Option<StopCheckpoint> {
        let lsn = if self.lsn == WAL_END { CHECKPOINT.lsn } else { Lsn(100) };
        let (system_id, epoch) = (self.system_id, self.wal_epoch());
        self.is_clean.then_some(StopCheckpoint { system_id, epoch, lsn })
    }

    fn is_exact_old_data(&self) -> bool {
        (self.system_id, self.wal_epoch(), self.lsn) == (OLD, CHECKPOINT.epoch, WAL_END)
            && !self.is_corrupt
    }
}

/// The newest evidence of each kind that a member has ever reported. The leader may use it at any
/// later time.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Reports {
    /// The seal, and whether the sealed data had the last acknowledged commit.
    pub sealed: Option<(SealedState, bool)>,
    /// The seal of restored data, which counts in no quorum.
    pub restored: Option<SealedState>,
    pub converted: Option<Package>,
    pub ready: Option<Readiness>,
    pub old_data: Option<OldData>,
    /// The member's timeline history after its last promotion.
    pub promoted: Option<Lineage>,
    pub ended: Epoch,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Member {
    index: usize,
    can_clone: bool,
    record: MemberRecord,
    pub process: ProcessState,
    progress: Option<UpgradeProgress>,
    pub data: Option<Directory>,
    staged: Option<Directory>,
    old: Option<Directory>,
    /// The data that a restore has set aside.
    displaced: Option<Directory>,
    pub reports: Reports,
}

pub fn guard(index: usize) -> GuardId {
    GuardId::from_bytes([index as u8 + 1; 16])
}

impl Member {
    /// Creates a member as it is when the primary has stopped: the standbys still run.
    pub fn new(index: usize, bounds: &Bounds) -> Self {
        let (lsn, epoch) = (bounds.wal_ends[index], CHECKPOINT.epoch);
        let mut record = MemberRecord::new(cluster_name(), name(index));
        (record.system_id, record.promised) = (Some(OLD), epoch);
        let mut process = ProcessState::Following { epoch, address: String::new() };
        if index == 0 {
            record.hold(epoch);
            (record.ended, process) = (epoch, ProcessState::Down);
        }
        let data = Directory {
            system_id: OLD,
            lineage: first_lineage(),
            lsn,
            has_commit: lsn >= COMMIT_END,
            is_corrupt: false,
            is_clean: index == 0,
        };
        Self {
            index,
            can_clone: bounds.clones[index],
            record,
            process,
            progress: None,
            data: Some(data),
            staged: None,
            old: None,
            displaced: None,
            reports: Reports::default(),
        }
    }

    /// Checks whether the member could start the new version without another member.
    pub fn has_new_data(&self) -> bool {
        self.data
            .iter()
            .chain(&self.staged)
            .chain(&self.displaced)
            .any(|dir| dir.system_id == NEW && !dir.is_corrupt)
    }

    /// Checks whether the member has the old primary's exact data.
    pub fn has_old_data(&self) -> bool {
        self.data.iter().chain(&self.old).any(Directory::is_exact_old_data)
    }

    /// Loses the processes and the agent's memory. The record and the directories are durable.
    pub fn crash(&mut self) {
        (self.process, self.progress) = (ProcessState::Down, None);
        self.record.ended = self.record.ended.max(self.record.held);
        self.reports.ended = self.record.ended;
    }

    /// Performs the agent's next step under `state`, and returns its name.
    pub fn step(&mut self, state: &ClusterState) -> Result<&'static str, Violation> {
        let member = name(self.index);
        let desired = desired(state, &member);
        let data = match &self.data {
            Some(dir) => DataDirState::Present { system_id: dir.system_id },
            None => DataDirState::Empty,
        };
        let process = self.process.clone();
        let local = LocalState { process, ..LocalState::new(self.record.clone(), data) };
        let step = match upgrade_task(state, &member, &desired, &local, self.progress.as_ref()) {
            Some(task) => self.perform(task),
            None => {
                self.restore(state, &desired).unwrap_or_else(|| self.reconcile(state, &desired))
            }
        };
        let held = self.reports.old_data.filter(|old| old.held_for.is_some());
        self.reports.old_data = held.or(self.record.old_data).or(self.reports.old_data);
        let is_running = self.process != ProcessState::Down;
        match &self.data {
            Some(dir) if dir.is_corrupt && is_running => Err("corrupt data never runs"),
            _ => Ok(step),
        }
    }

    fn perform(&mut self, task: UpgradeTask) -> &'static str {
        if let UpgradeTask::Seal { promise } = task {
            return self.seal(promise);
        }
        if task == UpgradeTask::ForgetOldData {
            self.forget_readiness();
            (self.record.old_data, self.old) = (None, None);
            return "forgets its old data";
        }
        self.stop();
        match task {
            UpgradeTask::Convert { operation, .. } => {
                let is_clean = self.data.as_ref().is_some_and(|dir| dir.is_clean);
                let converted = is_clean.then(package);
                self.reports.converted = converted.clone().or(self.reports.converted.take());
                self.report(operation, converted.map(MemberStep::Converted));
                "converts"
            }
            UpgradeTask::Link { operation, package, keep_back, .. } => {
                let ready = self.link(operation, &package, keep_back);
                self.reports.ready = ready.clone().or(self.reports.ready.take());
                self.report(operation, ready.map(MemberStep::Ready));
                "links"
            }
            UpgradeTask::Hold { old, package } => {
                if is_exact(self.data.as_ref().and_then(Directory::stop_checkpoint), &package) {
                    self.record.old_data = Some(old);
                }
                "holds its old data"
            }
            UpgradeTask::Swap(swap) => self.swap(swap),
            UpgradeTask::Discard => {
                self.record.discard_former_data();
                "discards its data"
            }
            _ => "stays stopped",
        }
    }

    fn restore(&mut self, state: &ClusterState, desired: &DesiredState) -> Option<&'static str> {
        let task = restore_task(state, &name(self.index), desired, &self.record);
        match task.filter(|_| !matches!(self.process, ProcessState::Primary { .. }))? {
            RestoreTask::Inspect { .. } => None,
            RestoreTask::Install { operation } => {
                self.stop();
                self.record.displace(operation);
                self.displaced = self.data.replace(Directory {
                    system_id: OLD,
                    lineage: first_lineage(),
                    lsn: RESTORED_END,
                    has_commit: false,
                    is_corrupt: false,
                    is_clean: true,
                });
                self.record.record_restored(&DataDirState::Present { system_id: OLD });
                Some("installs the restored data")
            }
            RestoreTask::Keep { epoch } => {
                self.stop();
                self.record.keep_restored(epoch);
                self.displaced = None;
                Some("keeps the restored data")
            }
            RestoreTask::RollBack { .. } => {
                self.stop();
                self.data = self.displaced.take();
                self.record.undo_restore(true);
                Some("puts its own data back")
            }
        }
    }

    fn report(&mut self, operation: u64, step: Option<MemberStep>) {
        let step = step.unwrap_or(MemberStep::Failed { why: String::new() });
        self.progress = Some(UpgradeProgress { operation, step });
    }

    fn forget_readiness(&mut self) {
        self.progress.take_if(|progress| matches!(progress.step, MemberStep::Ready(_)));
    }

    fn stop(&mut self) {
        let was_running = self.process != ProcessState::Down;
        self.data.iter_mut().for_each(|dir| dir.is_clean |= was_running);
        self.process = ProcessState::Down;
    }

    fn link(&mut self, operation: u64, package: &Package, keep_back: bool) -> Option<Readiness> {
        let old = self.data.as_ref()?;
        let checkpoint = old.stop_checkpoint().filter(|found| is_exact(Some(*found), package))?;
        if keep_back {
            self.record.old_data = Some(OldData::new(operation, false));
        } else {
            self.staged = Some(Directory {
                system_id: package.system_id,
                lineage: first_lineage().with(package.epoch(), package.start),
                lsn: Lsn(package.start.0 + EPOCH_BYTES),
                has_commit: old.has_commit,
                is_corrupt: !old.is_exact_old_data(),
                is_clean: true,
            });
        }
        let (member, digest) = (name(self.index), package.digest.clone());
        Some(Readiness { member, checkpoint, digest, shares_files: !keep_back && !self.can_clone })
    }

    /// Performs one half of the exchange, so that a crash or a newer state can come in between.
    fn swap(&mut self, swap: DataSwap) -> &'static str {
        let is_forward = swap.direction != SwapDirection::Back;
        let incoming = if is_forward { &mut self.staged } else { &mut self.old };
        if self.data.is_none() {
            self.data = incoming.take();
        } else if incoming.is_some() {
            self.record.swap = Some(swap);
            self.old = if is_forward { self.data.take() } else { self.old.take() };
            self.data = None;
            return "moves its data aside";
        }
        match self.data.as_ref().is_some_and(|dir| dir.system_id == swap.system_id) {
            true => self.record.finish_swap(swap),
            false => (self.record.swap, self.record.old_data) = (None, None),
        }
        self.progress = None;
        "completes the swap"
    }

    /// Follows production's `reconcile`, with a promotion, a rewind and a clone as single steps.
    fn reconcile(&mut self, state: &ClusterState, desired: &DesiredState) -> &'static str {
        let is_intact = self.record.data == DataMark::Intact;
        let own = self.data.as_ref().map(|dir| dir.system_id);
        if own.is_some_and(|id| Some(id) != state.system_id && !state.is_former_system(id)) {
            return "has foreign data";
        }
        match (desired, self.process.clone()) {
            (DesiredState::Primary(duty), ProcessState::Primary { epoch, .. })
                if duty.epoch == epoch && duty.handover.is_none() =>
            {
                "is primary"
            }
            (_, ProcessState::Primary { epoch, .. }) => {
                self.stop();
                (self.record.ended, self.reports.ended) = (epoch, epoch);
                "ends its epoch"
            }
            (DesiredState::Primary(duty), ProcessState::Sealed { .. })
                if self.record.may_hold(duty.epoch)
                    || (duty.waived && self.record.may_hold_by_override(duty.epoch)) =>
            {
                self.promote(duty.epoch)
            }
            (DesiredState::Primary(duty), _) => {
                (self.record.ended, self.reports.ended) = (duty.epoch, duty.epoch);
                "disowns its epoch"
            }
            (DesiredState::Sealed { promise }, _) if is_intact || self.record.offered => {
                self.seal(*promise)
            }
            (DesiredState::Follow(duty), _) => {
                let Some(system_id) = state.system_id else { return "waits" };
                if is_intact && own != Some(system_id) {
                    return "cannot stream";
                }
                self.start();
                self.write(duty.lineage.clone());
                if let Some(dir) = &mut self.data {
                    (dir.system_id, dir.has_commit) = (system_id, true);
                    dir.is_corrupt &= is_intact;
                }
                self.record.mark_intact(&DataDirState::Present { system_id });
                (self.record.promised, self.record.held) = (duty.epoch, Epoch(0));
                self.process =
                    ProcessState::Following { epoch: duty.epoch, address: String::new() };
                "follows"
            }
            _ => "waits",
        }
    }

    fn start(&mut self) {
        self.forget_readiness();
        self.data.iter_mut().for_each(|dir| dir.is_clean = false);
    }

    fn seal(&mut self, promise: Epoch) -> &'static str {
        self.start();
        let Some(dir) = &self.data else { return "has no data" };
        self.record.promised = self.record.promised.max(promise);
        let sealed = SealedState {
            member: name(self.index),
            guard: guard(self.index),
            promised: self.record.promised,
            wal_epoch: dir.wal_epoch(),
            lsn: dir.lsn,
            held: self.record.held,
            lineage: dir.lineage.clone(),
            no_room: false,
            replaying: false,
            system_id: Some(dir.system_id),
        };
        match self.record.displaced {
            Some(_) => self.reports.restored = Some(sealed.clone()),
            None => self.reports.sealed = Some((sealed.clone(), dir.has_commit)),
        }
        self.process = ProcessState::Sealed { promise, position: Some(sealed) };
        "seals"
    }

    fn promote(&mut self, epoch: Epoch) -> &'static str {
        let Some(dir) = &self.data else { return "has no data" };
        let lineage = dir.lineage.with(epoch, dir.lsn);
        self.record.accept(epoch);
        self.displaced = None;
        self.write(lineage.clone());
        self.reports.promoted = Some(lineage);
        self.process =
            ProcessState::Primary { epoch, promoted: true, confirmed: None, writes_open: true };
        "is promoted"
    }

    /// Writes the WAL of the last epoch of `lineage`, which also changes hard-linked files.
    fn write(&mut self, lineage: Lineage) {
        let start = lineage.last().map_or(0, |last| last.start.0);
        if let Some(dir) = &mut self.data {
            (dir.lsn, dir.lineage) = (Lsn(start + EPOCH_BYTES), lineage);
        }
        for other in self.old.iter_mut().chain(&mut self.staged) {
            other.is_corrupt |= !self.can_clone;
        }
    }
}

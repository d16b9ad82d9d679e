//! Simulated files next to a data directory: the member record, the run state and set-aside data
//! directories.
//!
//! The module models which of them survive a crash. The record is replaced atomically and synced. A
//! record that is written but not synced lasts until the machine loses power.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_agent::driver::{Error, RunState};
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::mutant::{Mutant, without};
use quorate_types::disk_space::SetAsideDir;
use quorate_types::{Epoch, GuardId};
use quorate_world::exec;

use super::machine::Machine;
use super::upgrade::UpgradeFiles;
use crate::Rt;
use crate::raft::AsyncRuntime as _;

/// Time after which the kernel writes back unsynced data: at most `dirty_expire_centisecs`.
const WRITE_BACK_DELAY: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Default)]
pub(super) struct MemberFiles {
    record: Option<MemberRecord>,
    /// Version of the record that survives a machine crash.
    synced: Option<MemberRecord>,
    run: Option<RunState>,
    /// The newest epoch whose primary was followed with this data directory.
    pub followed: Epoch,
    /// Operation that started to modify the data directory and did not finish.
    pub incomplete: Option<String>,
    /// Whether a process tree ever ran here, as recorded by the guard.
    pub ran: bool,
    /// Set-aside data directories, oldest first.
    pub aside: Vec<SetAsideDir>,
    /// Files of major version upgrades, by operation ID.
    pub upgrades: BTreeMap<u64, UpgradeFiles>,
}

impl MemberFiles {
    /// Returns the record as a process would read it.
    pub fn record(&self) -> Option<&MemberRecord> {
        self.record.as_ref()
    }

    /// Returns the saved run state of this guard, if any.
    pub fn run(&self, guard: &GuardId) -> Option<RunState> {
        self.run.clone().filter(|run| run.guard == *guard)
    }

    /// Simulates a power loss. Markers of unfinished changes survive, since they are synced before
    /// the change starts.
    pub fn crash(&mut self) {
        self.record.clone_from(&self.synced);
        self.run = None;
    }

    /// Simulates a new, empty disk.
    pub fn wipe(&mut self) {
        *self = Self::default();
    }
}

/// Orders writes of the record. A write continues after its caller abandons it, and must not land
/// after a later one.
#[derive(Debug, Default)]
pub(super) struct WriteOrder {
    newest: AtomicU64,
}

impl Machine {
    /// Checks whether the member has a data directory that counts in quorums.
    pub fn has_intact_data(&self) -> bool {
        let inner = self.lock();
        inner.host.server.dir().is_some()
            && inner.files.record().is_some_and(|record| record.data == DataMark::Intact)
    }

    /// Checks whether the member's record lists an epoch that it held as primary.
    pub fn was_primary(&self) -> bool {
        self.lock().files.record().is_some_and(|record| !record.led.is_empty())
    }

    /// Checks whether the member's record lists `epoch` as one that it held as primary.
    pub fn was_primary_in(&self, epoch: Epoch) -> bool {
        self.lock().files.record().is_some_and(|record| record.led.contains(&epoch))
    }

    /// Checks whether the member's data is intact, and is that of the primary of `epoch` or has WAL
    /// of a later epoch.
    pub fn covers_epoch(&self, epoch: Epoch) -> bool {
        if !self.has_intact_data() {
            return false;
        }
        let inner = self.lock();
        let newest = inner.host.server.dir().and_then(|dir| dir.wal.timelines().last());
        newest.is_some_and(|(timeline, _)| timeline.epoch() > epoch)
            || inner.files.record().is_some_and(|record| record.held >= epoch)
    }

    /// Writes the record, and returns once it is on disk.
    pub(super) async fn write_record(
        &self,
        write_order: &Arc<WriteOrder>,
        record: &MemberRecord,
    ) -> Result<(), Error> {
        let number = write_order.newest.fetch_add(1, Ordering::SeqCst) + 1;
        let (machine, write_order, record) = (self.clone(), write_order.clone(), record.clone());
        let write = Rt::spawn(async move {
            machine.write_disk(true).await?;
            if write_order.newest.load(Ordering::SeqCst) != number {
                return Err(Error::NotReady("a later write has overtaken this".to_owned()));
            }
            // After the rename, readers see the new record. It is durable only once the directory
            // is synced.
            machine.lock().files.record = Some(record.clone());
            if without(Mutant::RecordNotSynced) {
                machine.write_back(record);
                return Ok(());
            }
            machine.write_disk(true).await?;
            let mut inner = machine.lock();
            if !inner.host.server.env().disk.fake_sync
                && inner.files.record.as_ref() == Some(&record)
            {
                inner.files.synced = Some(record);
            }
            Ok(())
        });
        write.await.map_err(|_| Error::Host("a file operation was not finished".to_owned()))?
    }

    /// Simulates the kernel's eventual write-back of an unsynced record.
    fn write_back(&self, record: MemberRecord) {
        let machine = self.clone();
        let scope = self.lock().scope;
        drop(exec::spawn_on(scope, async move {
            Rt::sleep(WRITE_BACK_DELAY).await;
            let mut inner = machine.lock();
            if inner.files.record.as_ref() == Some(&record) {
                inner.files.synced = Some(record);
            }
        }));
    }

    /// Writes the run state, without syncing it.
    pub(super) async fn write_run(&self, run: &RunState) -> Result<(), Error> {
        self.write_disk(false).await?;
        self.lock().files.run = Some(run.clone());
        Ok(())
    }
}

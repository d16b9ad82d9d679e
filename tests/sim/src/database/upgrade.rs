//! Major version upgrades on the simulated disk: the package, the staged and the old data
//! directory, and their exchange.
//!
//! Every step takes time, and can fail or be interrupted. The model refuses nothing that a file
//! system would allow, so only the agent keeps mismatched data from running.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_agent::driver::{CheckScope, Error, MajorUpgrade};
use quorate_domain::member::upgrade::{DataSwap, RetainedFiles, SwapDirection};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::{
    ConversionPlan, MemberCheck, Package, StopCheckpoint, UpgradeOptions,
};
use quorate_types::{Epoch, GuardId, SystemId};
use quorate_world::exec;
use quorate_world::pg::DataDir;
use quorate_world::pg::upgrade::ConvertedCatalogs;
use quorate_world::pg::wal::WalRecord;
use quorate_world::schedule::TriggerEvent;

use super::machine::{Machine, MachineState};
use super::remote::Remote;
use super::{Result, SimDatabase};

// Ranges of the duration of each step, in microseconds.
const CHECK_US: (u64, u64) = (50_000, 1_000_000);
const CONVERT_US: (u64, u64) = (300_000, 2_500_000);
const UNPACK_US: (u64, u64) = (10_000, 200_000);
const LINK_US: (u64, u64) = (20_000, 400_000);
const RENAME_US: (u64, u64) = (1_000, 30_000);

const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
const PACKAGE_BYTES: u64 = 3 << 20;

/// A member's files of one upgrade operation. All of them are synced.
#[derive(Debug, Clone, Default)]
pub(super) struct UpgradeFiles {
    package: Option<ConvertedCatalogs>,
    /// The new data directory, until it is put in place.
    staged: Option<SideDirectory>,
    /// The old data directory, once it is moved aside.
    old: Option<SideDirectory>,
}

/// A data directory beside the one in place.
#[derive(Debug, Clone)]
struct SideDirectory {
    dir: DataDir,
    /// If the two share files through hard links: the last WAL record of the other directory when
    /// they were linked. Any later record has changed the files of both.
    linked_at: Option<WalRecord>,
}

impl SideDirectory {
    /// Applies the effect of the writes to `other`, which is being moved out of place.
    fn absorb_writes(&mut self, other: &DataDir) {
        if self.linked_at.is_some_and(|record| Some(record) != other.last_record()) {
            self.dir.mismatch = Some("its files were changed through hard links".to_owned());
        }
    }
}

fn describe(catalogs: &ConvertedCatalogs) -> Package {
    let system_id = catalogs.system_id();
    Package {
        checkpoint: catalogs.checkpoint,
        system_id,
        start: catalogs.start,
        digest: format!("{:064x}", system_id.0),
        bytes: PACKAGE_BYTES,
    }
}

fn failed<T>(reason: &str) -> Result<T> {
    Err(Error::Failed(reason.to_owned()))
}

impl MachineState {
    fn upgrade_files(&mut self, operation: u64) -> &mut UpgradeFiles {
        self.files.upgrades.entry(operation).or_default()
    }

    /// Returns the directory that `swap` puts in place.
    fn incoming(&mut self, swap: DataSwap) -> &mut Option<SideDirectory> {
        let files = self.upgrade_files(swap.operation);
        match swap.direction {
            SwapDirection::Forward { .. } => &mut files.staged,
            SwapDirection::Back => &mut files.old,
        }
    }

    fn move_data_aside(&mut self, swap: DataSwap) {
        (self.files.incomplete, self.files.followed) = (None, Epoch(0));
        let Some(dir) = self.host.server.set_dir(None) else { return };
        let Some(incoming) = self.incoming(swap) else { return };
        incoming.absorb_writes(&dir);
        let linked_at = incoming.linked_at.and(incoming.dir.last_record());
        if swap.direction != SwapDirection::Back {
            self.upgrade_files(swap.operation).old = Some(SideDirectory { dir, linked_at });
        }
    }
}

impl Machine {
    /// Returns the system identifier of the data directory, for an outside observer.
    pub fn system_id(&self) -> Option<SystemId> {
        self.lock().host.server.dir().map(|dir| dir.control.system_id)
    }

    /// Returns the system identifier of the data on which `guard` started PostgreSQL.
    pub fn system_id_under(&self, guard: &GuardId) -> Option<SystemId> {
        self.lock().started_on.iter().find(|(id, _)| id == guard).map(|(_, system_id)| *system_id)
    }

    pub(super) fn stored_package(&self, operation: u64) -> Option<ConvertedCatalogs> {
        self.lock().files.upgrades.get(&operation)?.package.clone()
    }

    /// Spends the time of a step that creates files, and syncs them.
    async fn create_upgrade_files(&self, duration_us: (u64, u64)) -> Result<()> {
        self.lag(duration_us).await;
        self.write_disk(true).await?;
        if self.lock().host.server.env().disk.full {
            return Err(Error::Host("No space left on device".to_owned()));
        }
        if self.fails_upgrade() { failed("the new binaries do not work") } else { Ok(()) }
    }

    /// Waits until a rename can be made durable.
    async fn await_rename(&self) -> Result<()> {
        self.lag(RENAME_US).await;
        self.write_disk(true).await
    }
}

impl MajorUpgrade for SimDatabase {
    async fn check_upgrade(
        &self,
        scope: CheckScope,
        _spec: &ClusterSpec,
        _primary: Option<&str>,
        _options: &UpgradeOptions,
    ) -> Result<MemberCheck> {
        self.machine.create_upgrade_files(CHECK_US).await?;
        let can_clone = self.machine.lock().can_clone_files;
        Ok(MemberCheck {
            version: format!("{}.0", scope.to),
            can_clone,
            pause_ms: scope.rehearses.then_some(CONVERT_US.1 / 1000),
            package_bytes: scope.rehearses.then_some(PACKAGE_BYTES),
            ..MemberCheck::default()
        })
    }

    async fn convert_catalogs(
        &self,
        operation: u64,
        to: u32,
        _accept_slot_loss: bool,
        _spec: &ClusterSpec,
        _options: &UpgradeOptions,
        _plan: &ConversionPlan,
    ) -> Result<Package> {
        self.ensure_not_running()?;
        if let Some(catalogs) = self.machine.stored_package(operation) {
            return Ok(describe(&catalogs));
        }
        self.machine.step(TriggerEvent::Converting, format!("converting the catalogs to {to}"));
        self.machine.create_upgrade_files(CONVERT_US).await?;
        let system_id = SystemId(exec::with_rng(self.machine.id(), |rng| rng.draw()));
        let mut inner = self.machine.lock();
        let converted =
            inner.host.server.dir().and_then(|d| ConvertedCatalogs::new(d, system_id, to));
        let Some(catalogs) = converted else {
            return failed("PostgreSQL was not shut down cleanly as a primary");
        };
        let package = describe(&catalogs);
        inner.upgrade_files(operation).package = Some(catalogs);
        Ok(package)
    }

    async fn fetch_package(
        &self,
        operation: u64,
        _to: u32,
        package: &Package,
        sources: &[String],
    ) -> Result<()> {
        let is_wanted = |catalogs: &ConvertedCatalogs| describe(catalogs) == *package;
        let mut found = self.machine.stored_package(operation).filter(is_wanted);
        for source in sources {
            if found.is_none() {
                let remote = Remote::new(&self.machine, source);
                found = remote.package(operation, FETCH_TIMEOUT).await.ok().filter(is_wanted);
            }
        }
        let Some(catalogs) = found else { return failed("no reachable member has the package") };
        self.machine.create_upgrade_files(UNPACK_US).await?;
        self.machine.lock().upgrade_files(operation).package = Some(catalogs);
        Ok(())
    }

    async fn stop_checkpoint(&self) -> Result<Option<StopCheckpoint>> {
        self.ensure_not_running()?;
        self.machine.lag((1_000, 8_000)).await;
        Ok(self.machine.lock().host.server.dir().and_then(DataDir::stop_checkpoint))
    }

    async fn link_data(&self, operation: u64, _to: u32, _package: &Package) -> Result<bool> {
        self.ensure_not_running()?;
        self.machine.lock().upgrade_files(operation).staged = None;
        self.machine.create_upgrade_files(LINK_US).await?;
        let catalogs = self.machine.stored_package(operation);
        let mut inner = self.machine.lock();
        let (Some(catalogs), Some(old)) = (catalogs, inner.host.server.dir()) else {
            return failed("the package or the data directory is missing");
        };
        let shares_files = !inner.can_clone_files;
        let linked_at = old.last_record().filter(|_| shares_files);
        let staged = SideDirectory { dir: catalogs.link(old), linked_at };
        inner.upgrade_files(operation).staged = Some(staged);
        drop(inner);
        let how = if shares_files { "linked" } else { "cloned" };
        self.machine.step(TriggerEvent::Linked, format!("{how} its data files"));
        Ok(shares_files)
    }

    async fn swap_data(&self, swap: DataSwap) -> Result<bool> {
        self.ensure_not_running()?;
        let machine = &self.machine;
        if machine.system_id() == Some(swap.system_id) {
            return Ok(true);
        }
        if machine.lock().incoming(swap).is_none() {
            return Ok(false);
        }
        machine.step(TriggerEvent::Swapping, format!("swapping: {:?}", swap.direction));
        if swap.direction == (SwapDirection::Forward { shares_files: true }) {
            machine.await_rename().await?;
            machine.lock().files.incomplete = Some("pg_control is renamed".to_owned());
        }
        machine.await_rename().await?;
        machine.with(|inner, _| inner.move_data_aside(swap));
        machine.await_rename().await?;
        let is_swapped = machine.with(|inner, _| {
            let dir = inner.incoming(swap).take().map(|incoming| incoming.dir);
            inner.host.server.set_dir(dir);
            inner.host.server.dir().is_some()
        });
        machine.await_rename().await?;
        Ok(is_swapped)
    }

    async fn finalize_upgrade(
        &self,
        _skipped_extensions: &BTreeSet<String>,
    ) -> Result<Vec<String>> {
        self.machine.lag(CHECK_US).await;
        self.machine.status().await.map(|_| Vec::new())
    }

    async fn remove_upgrade_files(&self, retained: &RetainedFiles) -> Result<()> {
        // Draws no random number, so that plans without upgrades keep their course.
        self.machine.lock().files.upgrades.retain(|operation, files| {
            if *operation >= retained.unknown_from || retained.all.contains(operation) {
                return true;
            }
            (files.staged, files.old) = (None, None);
            retained.package == Some(*operation)
        });
        Ok(())
    }
}

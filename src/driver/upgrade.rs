//! Major version upgrades of a member's data. See [`quorate_domain::state::upgrade`].

pub(crate) mod check;
mod checkpoints;
mod convert;
mod data_dirs;
mod finalize;
mod losses;
mod scratch;
mod slots;
mod stale_indexes;
mod transfer;

use std::collections::BTreeSet;

use quorate_agent::driver::{CheckScope, Error, MajorUpgrade};
use quorate_domain::member::upgrade::{DataSwap, RetainedFiles};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::{
    ConversionPlan, MemberCheck, Package, PrimaryContents, StopCheckpoint, UpgradeOptions,
};
use quorate_domain::status::upgrade_losses::UpgradeLosses;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::tools::controldata::{self, ControlData};
use quorate_postgres::upgrade::convert::ConversionOptions;
use quorate_postgres::upgrade::paths::UpgradePaths;
use quorate_types::SystemId;

use crate::error::{self, Result, failed};
use crate::{PgDatabase, blocking};
pub(crate) use data_dirs::UpgradeState;
pub(crate) use slots::UpgradeSlotState;
pub use transfer::PackageRequest;

impl PgDatabase {
    /// Finds the binaries of a major version on this host. Unlike the member's own binaries, they
    /// never switch to the version of a data directory.
    pub async fn binaries_for(&self, major: u32) -> Result<Binaries> {
        self.binaries.for_major(major, &self.user).await.map_err(|e| Error::Host(e.to_string()))
    }

    pub fn upgrade_paths(&self, operation: u64) -> UpgradePaths {
        UpgradePaths::new(&self.settings.layout, operation)
    }

    /// See [`MajorUpgrade::stop_checkpoint`].
    pub(crate) async fn stop_checkpoint(&self) -> Result<Option<StopCheckpoint>> {
        Ok(self.stopped_control_data().await?.stop_checkpoint())
    }

    /// Reads `pg_control`. Fails unless the server is stopped.
    async fn stopped_control_data(&self) -> Result<ControlData> {
        self.ensure_stopped()?;
        let control = controldata::read(&self.binaries, &self.user, &self.settings.layout.pgdata);
        control.await.map_err(error::control)
    }
}

// Each method delegates to an inherent method in the submodule for its topic.
impl MajorUpgrade for PgDatabase {
    async fn check_upgrade(
        &self,
        scope: CheckScope,
        spec: &ClusterSpec,
        primary: Option<&str>,
        options: &UpgradeOptions,
    ) -> Result<MemberCheck> {
        Box::pin(self.check_upgrade(scope, spec, primary, options)).await
    }

    async fn recheck_losses(&self, scope: CheckScope) -> Result<UpgradeLosses> {
        Box::pin(self.recheck_losses(scope)).await
    }

    async fn convert_catalogs(
        &self,
        operation: u64,
        to: u32,
        accept_slot_loss: bool,
        spec: &ClusterSpec,
        options: &UpgradeOptions,
        plan: &ConversionPlan,
    ) -> Result<Package> {
        let conversion = ConversionOptions { upgrade: options.clone(), plan: plan.clone() };
        let work =
            Box::pin(self.convert_catalogs(operation, to, accept_slot_loss, spec, conversion));
        self.convert_within_space(operation, spec, work).await
    }

    async fn flush_before_link(&self) {
        Box::pin(self.flush_before_link()).await;
    }

    async fn fetch_package(
        &self,
        operation: u64,
        to: u32,
        package: &Package,
        sources: &[String],
    ) -> Result<()> {
        Box::pin(self.fetch_package(operation, to, package, sources)).await
    }

    async fn link_data(&self, operation: u64, to: u32, package: &Package) -> Result<bool> {
        Box::pin(self.link_data(operation, to, package)).await
    }

    async fn swap_data(&self, swap: DataSwap) -> Result<bool> {
        Box::pin(self.swap_data(swap)).await
    }

    async fn restore_upgraded_slots(&self, operation: u64) -> Result<()> {
        Box::pin(self.restore_upgraded_slots(operation)).await
    }

    async fn primary_contents(&self) -> Result<PrimaryContents> {
        Box::pin(self.primary_contents()).await
    }

    async fn finalize_upgrade(&self, skipped_extensions: &BTreeSet<String>) -> Result<Vec<String>> {
        Box::pin(self.finalize_upgrade(skipped_extensions)).await
    }

    async fn remove_upgrade_files(&self, retained: &RetainedFiles) -> Result<()> {
        self.remove_upgrade_files(retained).await
    }

    async fn stored_system_id(&self) -> Result<Option<SystemId>> {
        let pgdata = self.settings.layout.pgdata.clone();
        blocking(move || controldata::stored_system_id(&pgdata)).await?.map_err(error::file)
    }

    async fn has_old_data(&self, operation: u64, system_id: SystemId) -> Result<bool> {
        let layout = self.settings.layout.clone();
        let find =
            move || quorate_postgres::upgrade::swap::has_old_data(&layout, operation, system_id);
        blocking(find).await?.map_err(|e| quorate_agent::driver::Error::Host(e.to_string()))
    }

    async fn stop_checkpoint(&self) -> Result<Option<StopCheckpoint>> {
        self.stop_checkpoint().await
    }
}

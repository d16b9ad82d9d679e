//! Builds, installs and removes the data directories of an upgrade.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_agent::driver::{CheckScope, Error};
use quorate_domain::member::data_identity::{DataAbsence, classify_absence};
use quorate_domain::member::upgrade::{DataSwap, RetainedFiles, SwapDirection, is_exact};
use quorate_domain::state::upgrade::Package;
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::stale_subscriptions;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata;
use quorate_postgres::upgrade::link::LinkMode;
use quorate_postgres::upgrade::{cleanup, paths, stage, swap};
use quorate_types::lock::MutexExt;
use tracing::info;

use super::check::Schema;
use super::transfer::PackageClient;
use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Time for which the old data waits for its WAL to be archived before that is reported.
const OLD_WAL_TIMEOUT: Duration = Duration::from_secs(120);
const OLD_WAL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The driver's state for upgrades.
#[derive(Default)]
pub(crate) struct UpgradeState {
    pub(super) package_client: Option<PackageClient>,
    /// Held by the thread that changes an upgrade's directories, which outlives a canceled caller.
    changing: Arc<Mutex<()>>,
    /// The scope of the last check, and the primary's schema at its start.
    pub(super) checked_schema: Mutex<Option<(CheckScope, Schema)>>,
}

impl PgDatabase {
    async fn change_upgrade_dirs<T: Send + 'static, E: ToString>(
        &self,
        work: impl FnOnce(&Layout, &OsUser) -> std::result::Result<T, E> + Send + 'static,
    ) -> Result<T> {
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let changing = self.upgrade_state.changing.clone();
        blocking(move || {
            let _changing = changing.lock_unpoisoned();
            work(&layout, &user).map_err(|e| Error::Host(e.to_string()))
        })
        .await?
    }

    /// See [`quorate_agent::driver::MajorUpgrade::fetch_package`].
    pub(crate) async fn fetch_package(
        &self,
        operation: u64,
        to: u32,
        package: &Package,
        sources: &[String],
    ) -> Result<()> {
        // Data that cannot be started must not count toward the commit.
        self.binaries_for(to).await?;
        self.download_package(operation, package, sources).await?;
        let (package, at) = (package.clone(), BootClock.wall());
        let started = Instant::now();
        self.change_upgrade_dirs(move |layout, user| {
            stage::unpack(layout, operation, &package, at, user)
        })
        .await?;
        info!(
            operation,
            elapsed_ms = started.elapsed().as_millis(),
            "unpacked the upgrade package"
        );
        Ok(())
    }

    /// See [`quorate_agent::driver::MajorUpgrade::link_data`].
    pub(crate) async fn link_data(
        &self,
        operation: u64,
        to: u32,
        package: &Package,
    ) -> Result<bool> {
        let control = self.stopped_control_data().await?;
        if !is_exact(control.stop_checkpoint(), package) {
            return Err(Error::Failed(format!(
                "the data directory is not stopped at the old primary's checkpoint {}",
                package.checkpoint.lsn
            )));
        }
        // Under the package's control file, every linked page would be invalid.
        if control.checksum_version == 0 && self.package_has_checksums(operation, to).await? {
            return Err(Error::Failed(
                "the primary has data checksums, and this member does not; re-clone it with \
                 `hactl reinit`"
                    .to_owned(),
            ));
        }
        let package = package.clone();
        let linked = self.change_upgrade_dirs(move |layout, user| {
            stage::link(layout, operation, &package, user)
        });
        Ok(linked.await? == LinkMode::HardLink)
    }

    async fn package_has_checksums(&self, operation: u64, to: u32) -> Result<bool> {
        let paths = self.upgrade_paths(operation);
        let staged = paths.staged_dir();
        let is_staged = blocking(move || files::exists(&staged)).await?.map_err(error::file)?;
        let dir = if is_staged { paths.staged_dir() } else { paths.unpacked_dir() };
        let binaries = self.binaries_for(to).await?;
        let control = controldata::read(&binaries, &self.user, &dir).await;
        Ok(control.map_err(error::control)?.checksum_version != 0)
    }

    /// See [`quorate_agent::driver::MajorUpgrade::swap_data`].
    pub(crate) async fn swap_data(&self, swap: DataSwap) -> Result<bool> {
        self.ensure_stopped()?;
        self.rewind_task.finished().await?;
        self.resolve_data_dir().await?;
        let DataSwap { operation, system_id, direction, .. } = swap;
        // The exchange completes even if the caller is canceled.
        let (change_guard, at) = (self.rewind_task.begin(), BootClock.wall());
        let exchange = move |layout: &Layout, user: &OsUser| {
            let _change_guard = change_guard;
            match direction {
                SwapDirection::Forward { shares_files } => {
                    swap::forward(layout, operation, system_id, shares_files)
                }
                SwapDirection::Back => {
                    let is_swapped = swap::back(layout, operation, system_id, at, user)?;
                    if is_swapped {
                        stale_subscriptions::mark(&layout.pgdata, user)?;
                    }
                    Ok(is_swapped)
                }
            }
        };
        if !self.change_upgrade_dirs(exchange).await? {
            self.check_data_volume().await?;
            return Ok(false);
        }
        self.reset_data_cache();
        self.binaries.match_data_version(&self.settings.layout.pgdata, &self.user).await;
        Ok(true)
    }

    /// Fails if the data directory's file system may be unmounted, so that a missing directory
    /// proves nothing.
    async fn check_data_volume(&self) -> Result<()> {
        let (volume, has_data) = self.data_location().await?;
        let record = self.load_record().await?;
        if has_data || record.is_none_or(|r| classify_absence(&r, &volume) == DataAbsence::Gone) {
            return Ok(());
        }
        Err(Error::Host(format!(
            "data directory {} is missing or empty; check that its file system is mounted, or \
             remove {} and restart hanode if the data is permanently lost",
            self.settings.layout.pgdata.display(),
            self.settings.record_file().display()
        )))
    }

    /// See [`quorate_agent::driver::MajorUpgrade::remove_upgrade_files`].
    pub(crate) async fn remove_upgrade_files(&self, retained: &RetainedFiles) -> Result<()> {
        let started = Instant::now();
        loop {
            let unarchived = self.unarchived_old_wal(retained).await?;
            let mut retained = retained.clone();
            retained.all.extend(unarchived.keys());
            self.change_upgrade_dirs(move |layout, user| {
                cleanup::remove_files(layout, &retained, user)
            })
            .await?;
            match unarchived.into_values().next() {
                None => return Ok(()),
                Some(why) if started.elapsed() > OLD_WAL_TIMEOUT => return Err(Error::Failed(why)),
                Some(_) => tokio::time::sleep(OLD_WAL_POLL_INTERVAL).await,
            }
        }
    }

    /// Checks, for a data directory that is missing or unusable, whether an upgrade has data beside
    /// it. Fails during an interrupted exchange, in which the member's data is not lost.
    pub(crate) async fn has_upgrade_data(&self) -> Result<bool> {
        let layout = self.settings.layout.clone();
        let found = blocking(move || {
            let dirs = paths::list_data_dirs(&layout)?;
            let disabled = layout.pgdata.join(controldata::DISABLED_CONTROL_FILE);
            Ok::<_, files::Error>(!dirs.is_empty() || files::exists(&disabled)?)
        });
        let found = found.await?.map_err(error::file)?;
        if found && self.load_record().await?.is_some_and(|record| record.swap.is_some()) {
            return Err(Error::Host(format!(
                "the exchange of data directory {} for a major version upgrade is not complete",
                self.settings.layout.pgdata.display()
            )));
        }
        Ok(found)
    }
}

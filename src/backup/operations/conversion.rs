//! Restores a time between a major version upgrade and the first base backup after it.
//!
//! A restored server is a standby like any other. Once it has replayed the old version's last
//! checkpoint, it links its files under the upgrade's package as the members did, and can then
//! replay the WAL of the new version.

use std::path::Path;

use quorate_domain::member::upgrade::RetainedFiles;
use quorate_domain::state::upgrade::StopCheckpoint;
use quorate_postgres::config::conf::MANAGED_FILE;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata;
use quorate_postgres::upgrade::link::LinkMode;
use quorate_postgres::upgrade::paths::{self, UpgradePaths};
use quorate_postgres::upgrade::{cleanup, package as package_file, stage, swap};
use quorate_types::{SystemId, Timeline};
use tokio::task::spawn_blocking;

use super::error::{Error, failed};
use super::restore::{
    RestoreDestination, RestoreEndState, RestoreOptions, RestoreSelection, restore_and_replay,
};
use super::{BackupContext, ProgressReporter};
use crate::base::BackupSummary;
use crate::repositories::OpenRepository;
use crate::restore::{Catalog, RecoveryTarget};
use crate::upgrade::{UpgradeRecord, package};
use crate::wal::now;

/// A way to the data at the start of an upgraded cluster's WAL.
pub struct Conversion {
    pub upgrade: UpgradeRecord,
    /// The backup and WAL that reach the old version's last checkpoint.
    old: Box<RestoreSelection>,
}

impl Conversion {
    /// Checks whether the repositories have the package, and all that it needs of the old version.
    /// If so, extends the recovery window of `catalog` back to the upgrade.
    pub async fn find(
        context: &BackupContext,
        repository: &OpenRepository,
        catalog: &mut Catalog,
    ) -> Result<Option<Self>, Error> {
        let (chain, system) =
            (context.upgrades(repository).await?, repository.repositories.system());
        let (Some(upgrade), Ok(system)) = (chain.origin(system), system.parse()) else {
            return Ok(None);
        };
        if !package::is_stored(&repository.repositories, upgrade).await.map_err(failed)? {
            return Ok(None);
        }
        let old = repository.for_system(&upgrade.old_system);
        let old_catalog = old.catalog(Some(upgrade.timeline)).await.map_err(failed)?;
        let plan = old_catalog.plan(&RecoveryTarget::Lsn(upgrade.checkpoint), None).ok();
        let Some(plan) = plan.filter(|plan| plan.wal_range.to > upgrade.checkpoint) else {
            return Ok(None);
        };
        let timeline = Timeline(upgrade.timeline.0 + 1);
        catalog.add_conversion(BackupSummary {
            system: SystemId(system),
            version: upgrade.to * 10_000,
            timeline,
            start: upgrade.start,
            stop_timeline: timeline,
            stop: upgrade.start,
            ended: upgrade.at,
            ..plan.backup.clone()
        });
        let old = Box::new(RestoreSelection { plan, catalog: old_catalog, conversion: None });
        Ok(Some(Self { upgrade: upgrade.clone(), old }))
    }

    /// Restores the old version up to the upgrade, and converts it.
    pub(super) async fn restore(
        &self,
        options: &RestoreOptions,
        context: &BackupContext,
        repository: &OpenRepository,
        to: &RestoreDestination,
        reporter: &impl ProgressReporter,
    ) -> Result<(), Error> {
        let (upgrade, user) = (&self.upgrade, &to.user);
        context.note(&format!(
            "the target is before the first base backup after the {upgrade}: restoring the old \
             version and converting it"
        ))?;
        let old_options = RestoreOptions {
            target: RecoveryTarget::Lsn(upgrade.checkpoint),
            inclusive: true,
            timeline: Some(upgrade.timeline),
            backup: Some(self.old.plan.backup.id.clone()),
            tablespaces: options.tablespaces.clone(),
            bin_dir: options.bin_dir.clone(),
            settings: options.settings.clone(),
        };
        let old_to = RestoreDestination {
            end_state: RestoreEndState::Member,
            replaces: upgrade.new_system.parse().ok().map(SystemId),
            ..to.clone()
        };
        let old = repository.for_system(&upgrade.old_system);
        Box::pin(restore_and_replay(&old_options, context, &old, &self.old, &old_to, reporter))
            .await?;

        let binaries = Binaries::find(to.bin_dir.as_deref(), Some(upgrade.from), user).await;
        let control = controldata::read(&binaries.map_err(failed)?, user, &to.data).await;
        let stopped_at = control.map_err(failed)?.stop_checkpoint();
        convert(repository, upgrade, upgrade.operation, &to.data, stopped_at, user).await
    }
}

/// Links stopped data of the old version under the upgrade's package, which is in `repository`.
/// `operation` names the temporary files.
pub(crate) async fn convert(
    repository: &OpenRepository,
    upgrade: &UpgradeRecord,
    operation: u64,
    data: &Path,
    stopped_at: Option<StopCheckpoint>,
    user: &OsUser,
) -> Result<(), Error> {
    let layout = layout_of(data)?;
    let leftovers = (layout.clone(), user.clone());
    blocking(move || remove_upgrade_files(&leftovers.0, operation, &leftovers.1)).await?;
    let file = UpgradePaths::new(&layout, operation).package_file();
    package::download(repository, upgrade, &file, user).await.map_err(failed)?;
    let user = user.clone();
    blocking(move || {
        let (_, package) = package_file::describe(&file).map_err(failed)?;
        if stopped_at != Some(package.checkpoint) {
            return Err(failed(format!(
                "the restored data did not stop at the upgrade's checkpoint {}",
                package.checkpoint.lsn
            )));
        }
        // Members write this file before each start. Here it has the backup's settings.
        let managed = layout.pgdata.join(MANAGED_FILE);
        let settings = files::read_if_exists(&managed);
        let settings = settings.map_err(failed)?.unwrap_or_default();
        stage::unpack(&layout, operation, &package, now(), &user).map_err(failed)?;
        let mode = stage::link(&layout, operation, &package, &user).map_err(failed)?;
        swap::forward(&layout, operation, package.system_id, mode == LinkMode::HardLink)
            .map_err(failed)?;
        let write = || files::write_atomic(&managed, &settings, 0o600, &user);
        files::as_user(&user, &managed, write).map_err(failed)?;
        remove_upgrade_files(&layout, operation, &user)
    })
    .await
}

/// Cleans up after an interrupted [`convert`]. If the exchange of the directories had begun, it is
/// completed.
pub(crate) async fn clean_up(data: &Path, operation: u64, user: &OsUser) -> Result<(), Error> {
    let (layout, user) = (layout_of(data)?, user.clone());
    blocking(move || {
        if !paths::list_operations(&layout).map_err(failed)?.contains(&operation) {
            return Ok(());
        }
        let staged = UpgradePaths::new(&layout, operation).staged_dir();
        if !files::exists(&layout.pgdata.join("global/pg_control")).map_err(failed)?
            && let Some(system) = controldata::stored_system_id(&staged).map_err(failed)?
        {
            swap::forward(&layout, operation, system, true).map_err(failed)?;
        }
        remove_upgrade_files(&layout, operation, &user)
    })
    .await
}

fn layout_of(data: &Path) -> Result<Layout, Error> {
    Layout::for_data_dir(data).map_err(failed)
}

fn remove_upgrade_files(layout: &Layout, operation: u64, user: &OsUser) -> Result<(), Error> {
    let retained = RetainedFiles { unknown_from: operation + 1, ..RetainedFiles::default() };
    cleanup::remove_files(layout, &retained, user).map_err(failed)
}

async fn blocking(work: impl FnOnce() -> Result<(), Error> + Send + 'static) -> Result<(), Error> {
    spawn_blocking(work).await.map_err(failed)?
}

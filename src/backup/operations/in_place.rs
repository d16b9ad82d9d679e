//! Prepares the data for point-in-time recovery (PITR) of a whole cluster.
//!
//! The restored data is prepared next to the data of a member of this node while the cluster keeps
//! running. The restore can be aborted at any time until the operation that puts the data in place
//! starts: see `domain::restore`.

use futures_util::future::select_all;
use quorate_config::MemberConfig;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::disk::space;
use quorate_pb::v1;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::scratch_space::ScratchSpace;
use quorate_postgres::tools::controldata;

use super::error::{Error, Refusal, failed};
use super::restore::{
    RestoreDestination, RestoreEndState, RestoreOptions, RestoreSelection, restore_and_replay,
};
use super::source::system_at_target;
use super::{BackupContext, ProgressReporter};
use crate::repositories::OpenRepository;
use crate::restore::tablespaces;
use crate::upgrade::UpgradeRecord;

/// Assumed restore throughput, for estimating the duration.
const ESTIMATED_BYTES_PER_SECOND: u64 = 100 << 20;

/// An in-place restore that has passed its local checks and has changed nothing yet.
pub struct InPlaceRestore<'a> {
    context: &'a BackupContext,
    options: &'a RestoreOptions,
    member: &'a MemberConfig,
    user: OsUser,
    layout: Layout,
    repository: OpenRepository,
    selection: RestoreSelection,
    reverts: Option<UpgradeRecord>,
}

impl<'a> InPlaceRestore<'a> {
    /// Chooses the base backup for an in-place restore and checks the disk space. `status` is the
    /// cluster's status. The system identifier `system` selects one of its major versions.
    pub async fn prepare(
        context: &'a BackupContext,
        options: &'a RestoreOptions,
        member: &'a MemberConfig,
        status: &v1::Cluster,
        system: Option<&str>,
    ) -> Result<Self, Error> {
        let cluster = member.cluster.to_string();
        if status.upgrade.as_ref().is_some_and(|last| last.kept_back == member.name.as_str()) {
            return Err(Refusal::KeptBack { member: member.name.to_string() }.into());
        }
        let user = OsUser::resolve(member.run_as.as_deref()).map_err(failed)?;
        let (system, repository) = open_source(context, options, &cluster, status, system).await?;
        let reverts = reverted_upgrade(status, &system)?;
        if let Some(upgrade) = &reverts {
            // The agent does not use --bin-dir.
            let binaries = Binaries::find(member.bin_dir.as_deref(), Some(upgrade.from), &user);
            binaries.await.map_err(failed)?;
        }
        let selection =
            RestoreSelection::resolve(options, context, (&cluster, &system), &repository).await?;
        let layout = member_layout(member)?;
        check_disk_space(&layout, selection.plan.backup.data_bytes)?;
        Ok(Self { context, options, member, user, layout, repository, selection, reverts })
    }

    /// Returns the major version upgrade that this restore reverts.
    pub fn reverts(&self) -> Option<&UpgradeRecord> {
        self.reverts.as_ref()
    }

    pub fn selection(&self) -> &RestoreSelection {
        &self.selection
    }

    /// Estimates how long [`Self::stage`] takes, in milliseconds.
    pub fn estimated_ms(&self) -> u64 {
        let plan = &self.selection.plan;
        let wal_bytes = plan.wal_range.to.0.saturating_sub(plan.backup.start.0);
        let bytes = plan.backup.data_bytes.saturating_add(wal_bytes);
        bytes.saturating_mul(1000) / ESTIMATED_BYTES_PER_SECOND
    }

    /// Restores the backup next to the member's data directory, and marks the result complete. The
    /// control plane's restore operation then puts it in place.
    pub async fn stage(self, reporter: &impl ProgressReporter) -> Result<(), Error> {
        let Self { context, options, member, user, layout, repository, selection, .. } = self;
        let with_backup = match &selection.conversion {
            Some(conversion) => repository.repositories.for_system(&conversion.upgrade.old_system),
            None => repository.repositories.clone(),
        };
        let backup_tablespaces =
            tablespaces(&with_backup, &repository.cipher, &selection.plan.backup.id)
                .await
                .map_err(failed)?;
        let external_dirs = layout
            .allocate_restore_dirs(&backup_tablespaces, BootClock.wall(), &user)
            .map_err(failed)?;
        files::ensure_dir(&layout.restored_dir(), 0o700, &user).map_err(failed)?;
        // An earlier attempt may have restored the other major version.
        let data = layout.restored_dir();
        let replaces = controldata::stored_system_id(&data);
        let destination = RestoreDestination {
            data,
            external_dirs,
            user,
            bin_dir: options.bin_dir.clone().or_else(|| member.bin_dir.clone()),
            end_state: RestoreEndState::Member,
            replaces: replaces.map_err(failed)?,
            settings: options.settings.clone(),
        };
        // The member keeps running on the same disks.
        let external = &destination.external_dirs;
        let dirs = external.tablespaces.values().chain(&external.wal).chain([&destination.data]);
        let spaces: Vec<_> = dirs.map(ScratchSpace::urgent).collect();
        let exhausted = select_all(spaces.iter().map(|space| Box::pin(space.exhausted())));
        let restoring =
            restore_and_replay(options, context, &repository, &selection, &destination, reporter);
        tokio::select! {
            restored = Box::pin(restoring) => drop(restored?),
            (error, ..) = exhausted => {
                let removed = layout.remove_data(&destination.data, &destination.user);
                removed.or_else(|error| context.note(&format!("warning: {error}")))?;
                return Err(failed(error));
            }
        }
        layout.mark_restore_complete(&destination.user).map_err(failed)?;
        Ok(())
    }
}

/// Opens the backups that contain the target, and returns their system identifier.
async fn open_source(
    context: &BackupContext,
    options: &RestoreOptions,
    cluster: &str,
    status: &v1::Cluster,
    system: Option<&str>,
) -> Result<(String, OpenRepository), Error> {
    // A new version that has never started has no backups that would lead to the old one.
    let later = status.upgrade.as_ref().filter(|last| {
        !last.reverted && options.target.millis().is_some_and(|at| at.0 < last.committed_unix_ms)
    });
    let first = system.unwrap_or(later.map_or(&status.system_id, |last| &last.old_system_id));
    let (_, first) = context.select_cluster(Some(cluster), Some(first)).await?;
    let repository = context.open(cluster, &first).await?;
    if system.is_some() {
        return Ok((first, repository));
    }
    let chain = context.upgrades(&repository).await?;
    let system = system_at_target(&repository, &chain, options).await?;
    let repository = repository.for_system(&system);
    Ok((system, repository))
}

/// Returns the upgrade that restoring data of `system` reverts. The control plane accepts only the
/// cluster's system identifier and the one before its last upgrade.
fn reverted_upgrade(status: &v1::Cluster, system: &str) -> Result<Option<UpgradeRecord>, Refusal> {
    let why = match status.upgrade.as_ref().filter(|last| last.old_system_id == system) {
        _ if system == status.system_id => return Ok(None),
        Some(last) if last.restore_can_revert => return Ok(Some(last.into())),
        Some(_) => {
            "it is from before an upgrade, and a node runs an older version of hanode".to_owned()
        }
        None => format!(
            "system identifier {system} is neither the cluster's nor the one before its last upgrade"
        ),
    };
    Err(Refusal::InPlaceAcrossUpgrade { why })
}

/// Returns the member's directory layout, as its agent resolves it.
fn member_layout(member: &MemberConfig) -> Result<Layout, Error> {
    let layout = Layout::for_data_dir(&member.data_dir);
    layout.and_then(|layout| layout.for_existing_data()?.for_new_data()).map_err(failed)
}

/// Refuses the restore if the data would not fit. The check is skipped if an earlier attempt left
/// files, which are reused.
fn check_disk_space(layout: &Layout, needed: u64) -> Result<(), Error> {
    let dir = layout.restored_dir();
    let Some(parent) = dir.parent().filter(|_| !dir.exists()) else { return Ok(()) };
    let space = space(parent)?;
    let (free, needed) = (space.free_bytes, needed + space.critical_bytes());
    if free >= needed {
        return Ok(());
    }
    Err(Error::InsufficientSpace { needed, free, dir: parent.to_owned() })
}

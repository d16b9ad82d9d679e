//! Prepares the data for point-in-time recovery (PITR) of a whole cluster.
//!
//! The restored data is prepared next to the data of a member of this node while the cluster keeps
//! running. The restore can be aborted at any time until the operation that puts the data in place
//! starts: see `domain::restore`.

use quorate_config::MemberConfig;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::disk::space;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::files;
use quorate_postgres::process::binaries::{Binaries, data_major_version};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata;

use super::error::{Error, Refusal, failed};
use super::restore::{
    RestoreDestination, RestoreEndState, RestoreOptions, RestoreSelection, restore_and_replay,
};
use super::source::system_at_target;
use super::{BackupContext, ProgressReporter};
use crate::repositories::OpenRepository;
use crate::restore::tablespaces;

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
}

impl<'a> InPlaceRestore<'a> {
    /// Chooses the base backup for an in-place restore and checks the disk space. If the member has
    /// no data, the system identifier `system` selects among clusters of the same name.
    pub async fn prepare(
        context: &'a BackupContext,
        options: &'a RestoreOptions,
        member: &'a MemberConfig,
        system: Option<&str>,
    ) -> Result<Self, Error> {
        let cluster = member.cluster.to_string();
        let user = OsUser::resolve(member.run_as.as_deref()).map_err(failed)?;
        let own_system = system_identifier(member, &user).await;
        let (_, system) =
            context.select_cluster(Some(&cluster), own_system.as_deref().or(system)).await?;
        let repository = context.open(&cluster, &system).await?;
        let chain = context.upgrades(&repository).await?;
        // The control plane replaces data only with data of the cluster's system identifier.
        let needed = system_at_target(&repository, &chain, options).await?;
        if let Some(why) = chain.why_former(&needed).or_else(|| chain.why_former(&system)) {
            return Err(Refusal::InPlaceAcrossUpgrade { why }.into());
        }
        let selection =
            RestoreSelection::resolve(options, context, (&cluster, &system), &repository).await?;
        if let Some(conversion) = &selection.conversion {
            let why = format!(
                "the target is before the first base backup after the {}",
                conversion.upgrade
            );
            return Err(Refusal::InPlaceAcrossUpgrade { why }.into());
        }
        let layout = member_layout(member)?;
        check_disk_space(&layout, selection.plan.backup.data_bytes)?;
        Ok(Self { context, options, member, user, layout, repository, selection })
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
        let Self { context, options, member, user, layout, repository, selection } = self;
        let backup_tablespaces =
            tablespaces(&repository.repositories, &repository.cipher, &selection.plan.backup.id)
                .await
                .map_err(failed)?;
        let external_dirs = layout
            .allocate_restore_dirs(&backup_tablespaces, BootClock.wall(), &user)
            .map_err(failed)?;
        files::ensure_dir(&layout.restored_dir(), 0o700, &user).map_err(failed)?;
        let destination = RestoreDestination {
            data: layout.restored_dir(),
            external_dirs,
            user,
            bin_dir: options.bin_dir.clone().or_else(|| member.bin_dir.clone()),
            end_state: RestoreEndState::Member,
            replaces: None,
            settings: options.settings.clone(),
        };
        restore_and_replay(options, context, &repository, &selection, &destination, reporter)
            .await?;
        layout.mark_restore_complete(&destination.user).map_err(failed)?;
        Ok(())
    }
}

/// Returns the system identifier of the member's data, if it has any.
async fn system_identifier(member: &MemberConfig, user: &OsUser) -> Option<String> {
    let major = data_major_version(&member.data_dir);
    let binaries = Binaries::find(member.bin_dir.as_deref(), major, user).await.ok()?;
    let control = controldata::read(&binaries, user, &member.data_dir).await.ok()?;
    Some(control.system_id.to_string())
}

/// Returns the member's directory layout, as its agent resolves it.
fn member_layout(member: &MemberConfig) -> Result<Layout, Error> {
    // The other directories are not used here.
    let other = || member.socket_dir.clone();
    let layout = Layout::new(member.data_dir.clone(), other(), other(), other());
    let layout = layout.and_then(|l| l.resolve_symlink()?.for_existing_data()?.for_new_data());
    layout.map_err(failed)
}

/// Refuses the restore if the data would not fit. The check is skipped if an earlier attempt left
/// files, which are reused.
fn check_disk_space(layout: &Layout, needed: u64) -> Result<(), Error> {
    let dir = layout.restored_dir();
    let Some(parent) = dir.parent().filter(|_| !dir.exists()) else { return Ok(()) };
    let free = space(parent)?.free_bytes;
    if free >= needed {
        return Ok(());
    }
    Err(Error::InsufficientSpace { needed, free, dir: parent.to_owned() })
}

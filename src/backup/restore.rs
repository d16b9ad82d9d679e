//! Restores a base backup into a data directory.
//!
//! Restores are incremental: if the directory holds old data, only the blocks that differ are
//! fetched. The directory has no control file until everything in it is synced, so PostgreSQL
//! cannot start from a partial restore.

mod backup_selection;
mod catalog;
pub(crate) mod fetch;
mod member;
mod ranges;
mod recovery;
mod target_dir;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_postgres::config::local_files;
use quorate_postgres::data_dir::layout;
use quorate_postgres::process::os_user::OsUser;

pub use self::backup_selection::{
    BackupChoice, RecoveryWindow, SelectionError, recovery_windows, select_backup,
    select_backup_in_ranges,
};
pub(crate) use self::catalog::KnownDamage;
pub use self::catalog::{
    Catalog, RangeEnd, RestorableRange, RestorePlan, TimelineInfo, UnreachableTarget,
};
pub use self::member::restore_member;
pub use self::recovery::{RecoverySettings, RecoveryTarget, TargetAction, WallMicros};
pub use self::target_dir::{is_unfinished, server_in};
use crate::base::manifest::{BackupSummary, Manifest};
use crate::base::throttle::Progress;
use crate::{Cipher, Repositories};

/// A failed restore.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Repository(#[from] crate::Error),
    #[error("backup {0} does not exist")]
    UnknownBackup(String),
    /// The target directory is unsuitable for this backup.
    #[error("cannot restore to {}: {reason}", path.display())]
    InvalidTarget { path: PathBuf, reason: String },
    /// A file cannot be written or read.
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: io::Error },
    #[error(transparent)]
    Layout(#[from] layout::Error),
    /// The restore was canceled.
    #[error("the restore was canceled")]
    Canceled,
}

impl Error {
    /// Returns a function for [`Result::map_err`] that adds this path to an I/O error.
    fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |reason| Self::File { path, reason }
    }
}

/// The backup to restore, its destination, and the restore's options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreJob {
    /// The data directory. It must be missing, empty, or hold old data of the same cluster. No
    /// server may run there.
    pub data: PathBuf,
    /// Name of the base backup to restore.
    pub backup: String,
    /// A system identifier other than the backup's whose data may be overwritten, after an upgrade.
    pub replaces: Option<quorate_types::SystemId>,
    /// New locations of tablespaces, by OID. The default is the original location.
    pub tablespaces: BTreeMap<u32, PathBuf>,
    /// Parent directory for the tablespaces that have no explicit new location. Each gets a
    /// subdirectory named after its OID.
    pub tablespaces_below: Option<PathBuf>,
    /// The WAL directory, if it is outside the data directory.
    pub wal: Option<PathBuf>,
    /// Other data directories, which must not be touched. Those of running servers need not be
    /// listed.
    pub other_data_dirs: Vec<PathBuf>,
    /// UID and GID of the files, if not those of this process.
    pub owner: Option<(u32, u32)>,
    /// The user whose file permissions the restore uses, if not those of this process. Then a link
    /// that this user plants cannot redirect the restore, and the files belong to the user. If
    /// `owner` is set too, the top directories are created for it first.
    pub user: Option<OsUser>,
    /// A directory of `user` with saved [`local_files`], which replace those of the backup.
    pub local_files: Option<PathBuf>,
    /// The recovery settings. Without them the caller must configure recovery before PostgreSQL
    /// starts.
    pub recovery: Option<RecoverySettings>,
    /// Number of threads that fetch and write the restored files. Each takes 20 MB of memory.
    pub threads: usize,
    /// Maximum number of bytes processed per second. If it is set, the restore also yields the disk
    /// to other processes.
    pub bytes_per_second: Option<u64>,
}

/// Returns the original locations of a backup's tablespaces, by OID.
///
/// # Errors
/// There is no such backup, or the repositories do not respond.
pub async fn tablespaces(
    repositories: &Repositories,
    cipher: &Cipher,
    backup: &str,
) -> Result<BTreeMap<u32, PathBuf>, Error> {
    let manifest = Manifest::read(repositories, cipher, backup).await?;
    let manifest = manifest.ok_or_else(|| Error::UnknownBackup(backup.to_owned()))?;
    let locations = manifest.list.tablespaces.iter();
    Ok(locations.map(|(number, location)| (*number, location.path().to_owned())).collect())
}

/// Restores a backup. Calling it again resumes an interrupted restore.
///
/// # Errors
/// If the target directory was rejected, nothing has changed. Otherwise no server can start there
/// until a restore completes.
pub async fn restore(
    job: &RestoreJob,
    repositories: &Repositories,
    cipher: &Cipher,
    progress: &Arc<Progress>,
) -> Result<BackupSummary, Error> {
    let manifest = Manifest::read(repositories, cipher, &job.backup).await?;
    let manifest = Arc::new(manifest.ok_or_else(|| Error::UnknownBackup(job.backup.clone()))?);
    manifest.require_shared_packs(repositories).await?;
    progress.total.store(manifest.summary.data_bytes, Ordering::Relaxed);
    let (task_manifest, task_job, task_progress) =
        (Arc::clone(&manifest), job.clone(), Arc::clone(progress));
    let begin = move || {
        if task_job.user.is_some() && task_job.owner.is_some() {
            target_dir::create_top_directories(&task_job, &task_manifest)?;
        }
        run_as_user(task_job.user.as_ref(), &task_job.data, || {
            target_dir::prepare(&task_job, &task_manifest, &task_progress)
        })
    };
    let target_dir = tokio::task::spawn_blocking(begin);
    let target_dir = Arc::new(target_dir.await.map_err(|_| Error::Canceled)??);
    writer::write_files(job, &target_dir, &manifest, repositories, cipher, progress).await?;
    let (task_manifest, task_job, task_progress) =
        (Arc::clone(&manifest), job.clone(), Arc::clone(progress));
    let end = move || {
        let (user, data) = (task_job.user.as_ref(), &task_job.data);
        if let Some(user) = user {
            if let Some(saved) = &task_job.local_files {
                local_files::restore(saved, data, true, user).map_err(layout::Error::from)?;
            }
            local_files::restrict_keys(data, user).map_err(layout::Error::from)?;
        }
        run_as_user(user, data, || {
            target_dir::finalize(&task_job, &task_manifest, &target_dir, &task_progress)
        })
    };
    tokio::task::spawn_blocking(end).await.map_err(|_| Error::Canceled)??;
    let summary = manifest.summary.clone();
    // The file list of a large cluster would otherwise stay resident during the WAL replay.
    drop(manifest);
    crate::trim_memory();
    Ok(summary)
}

/// Runs `work` on the directory `data` with the file permissions of `user`, if one is given.
fn run_as_user<T: Send>(
    user: Option<&OsUser>,
    data: &Path,
    work: impl FnOnce() -> Result<T, Error> + Send,
) -> Result<T, Error> {
    match user {
        Some(user) => user.run_as(work).map_err(Error::at(data))?,
        None => work(),
    }
}

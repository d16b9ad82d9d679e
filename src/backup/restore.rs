//! Restores a base backup into a data directory.
//!
//! Restores are incremental: if the directory holds old data, only the blocks that differ are
//! fetched. The directory has no control file until everything in it is synced, so PostgreSQL
//! cannot start from a partial restore.

mod choice;
pub(crate) mod fetch;
mod fill;
mod place;
mod recovery;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_postgres::os_user::OsUser;

pub use self::choice::{Choice, Refusal, Window, choose, find, windows};
pub use self::place::{is_unfinished, running, server_in};
pub use self::recovery::{Recovery, Target, Then, WallMicros};
use crate::base::manifest::{Manifest, Summary};
use crate::base::pace::Progress;
use crate::{Seal, Sites};

/// A failed restore.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Site(#[from] crate::Error),
    #[error("there is no backup {0}")]
    Absent(String),
    /// The target directory is unsuitable for this backup.
    #[error("{} cannot be restored to: {why}", path.display())]
    Place { path: PathBuf, why: String },
    /// A file cannot be written or read.
    #[error("{}: {why}", path.display())]
    File { path: PathBuf, why: io::Error },
    /// The restore was canceled.
    #[error("the restore was given up")]
    Stopped,
}

impl Error {
    /// Returns a function for [`Result::map_err`] that adds this path to an I/O error.
    fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |why| Self::File { path, why }
    }
}

/// The backup to restore, its destination, and the restore's options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Job {
    /// The data directory. It must be missing, empty, or hold old data of the same cluster. No
    /// server may run there.
    pub data: PathBuf,
    /// The name of the backup.
    pub backup: String,
    /// New locations of tablespaces, by OID. The default is the original location.
    pub tablespaces: BTreeMap<u32, PathBuf>,
    /// Parent directory for all other tablespaces. Each gets a subdirectory named after its OID.
    pub tablespaces_below: Option<PathBuf>,
    /// The WAL directory, if it is outside the data directory.
    pub wal: Option<PathBuf>,
    /// Other data directories, which must not be touched. Those of running servers need not be
    /// listed.
    pub others: Vec<PathBuf>,
    /// UID and GID of the files, if not those of this process.
    pub owner: Option<(u32, u32)>,
    /// The user whose file permissions the restore uses, if not those of this process. Then a link
    /// that this user plants cannot redirect the restore, and the files belong to the user. If
    /// `owner` is set too, the top directories are created for it first.
    pub user: Option<OsUser>,
    /// The recovery settings. Without them the caller must configure recovery before PostgreSQL
    /// starts.
    pub recovery: Option<Recovery>,
    /// Number of threads that fetch and write. Each takes 20 MB of memory.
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
    sites: &Sites,
    seal: &Seal,
    backup: &str,
) -> Result<BTreeMap<u32, PathBuf>, Error> {
    let manifest = Manifest::read(sites, seal, backup).await?;
    let manifest = manifest.ok_or_else(|| Error::Absent(backup.to_owned()))?;
    let were = manifest.list.tablespaces.iter();
    Ok(were.map(|(number, was)| (*number, was.path().to_owned())).collect())
}

/// Restores a backup. Calling it again resumes an interrupted restore.
///
/// # Errors
/// If the target directory was rejected, nothing has changed. Otherwise no server can start there
/// until a restore completes.
pub async fn restore(
    job: &Job,
    sites: &Sites,
    seal: &Seal,
    progress: &Arc<Progress>,
) -> Result<Summary, Error> {
    let manifest = Manifest::read(sites, seal, &job.backup).await?;
    let manifest = Arc::new(manifest.ok_or_else(|| Error::Absent(job.backup.clone()))?);
    progress.total.store(manifest.summary.data_bytes, Ordering::Relaxed);
    let (whole, order, steps) = (Arc::clone(&manifest), job.clone(), Arc::clone(progress));
    let begin = move || {
        if order.user.is_some() && order.owner.is_some() {
            place::provide(&order, &whole)?;
        }
        acting(order.user.as_ref(), &order.data, || place::begin(&order, &whole, &steps))
    };
    let place = tokio::task::spawn_blocking(begin);
    let place = Arc::new(place.await.map_err(|_| Error::Stopped)??);
    fill::fill(job, &place, &manifest, sites, seal, progress).await?;
    let (whole, order, steps) = (Arc::clone(&manifest), job.clone(), Arc::clone(progress));
    let end = move || place::end(&order, &whole, &place, &steps);
    let (user, data) = (job.user.clone(), job.data.clone());
    let end = tokio::task::spawn_blocking(move || acting(user.as_ref(), &data, end));
    end.await.map_err(|_| Error::Stopped)??;
    let summary = manifest.summary.clone();
    // The file list of a large cluster would otherwise stay resident during the WAL replay.
    drop(manifest);
    crate::return_memory();
    Ok(summary)
}

/// Runs `work` on the directory `data` with the file permissions of `user`, if one is given.
fn acting<T: Send>(
    user: Option<&OsUser>,
    data: &Path,
    work: impl FnOnce() -> Result<T, Error> + Send,
) -> Result<T, Error> {
    match user {
        Some(user) => user.act(work).map_err(Error::at(data))?,
        None => work(),
    }
}

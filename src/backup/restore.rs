//! The way back: a backup becomes a data directory again.
//!
//! What is there already stays: of old data only blocks that differ are fetched. A directory in which a restore has begun
//! has no control file until everything in it is synced, so no PostgreSQL starts in it.
//!
//! ```text
//!   place     what a restore may write to, and what it makes of it
//!   fill      threads that write what is not there
//!   fetch     the frames that they need, by few requests
//!   recovery  how far PostgreSQL is to replay the log then
//!   choice    which backup serves, and what can be reached
//! ```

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

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Something with the sites.
    #[error(transparent)]
    Site(#[from] crate::Error),
    /// There is no such backup.
    #[error("there is no backup {0}")]
    Absent(String),
    /// The place is not one for this backup.
    #[error("{} cannot be restored to: {why}", path.display())]
    Place {
        /// Where.
        path: PathBuf,
        /// Why not.
        why: String,
    },
    /// A file cannot be written or read.
    #[error("{}: {why}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// The system's answer.
        why: io::Error,
    },
    /// Nobody waits for it any more.
    #[error("the restore was given up")]
    Stopped,
}

impl Error {
    /// Of this path, for [`Result::map_err`].
    fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |why| Self::File { path, why }
    }
}

/// What is to be restored, and where to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Job {
    /// The data directory: nothing yet, an empty directory, or old data of the same cluster. No server may run there.
    pub data: PathBuf,
    /// The name of the backup.
    pub backup: String,
    /// Where tablespaces go, by their numbers, if not to where they were.
    pub tablespaces: BTreeMap<u32, PathBuf>,
    /// Where all others go: each into a directory of its own there, with its number as the name.
    pub tablespaces_below: Option<PathBuf>,
    /// Where the log goes, if not into the data directory.
    pub wal: Option<PathBuf>,
    /// Data directories of others, of which nothing may be touched. Those of running servers need not be named.
    pub others: Vec<PathBuf>,
    /// User and group of the files, by their numbers, if not those of this process.
    pub owner: Option<(u32, u32)>,
    /// Whose rights to files it has, if not those of this process: then nothing that this user plants on the way, such as
    /// a link, leads it anywhere else, and the files are the user's. With `owner` as well, the top directories are made for it first.
    pub user: Option<OsUser>,
    /// How far to replay the log. Without it the caller says so before PostgreSQL starts.
    pub recovery: Option<Recovery>,
    /// How many threads fetch and write. Each takes 20 MB of memory.
    pub threads: usize,
    /// Bytes that are looked at in a second, at most, when others do not want the disk. Without it nobody is spared.
    pub bytes_per_second: Option<u64>,
}

/// Where the tablespaces of a backup were, by their numbers.
///
/// # Errors
/// There is no such backup, or the sites do not answer.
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

/// Restores a backup. What was interrupted goes on when it is called again.
///
/// # Errors
/// Where the place was refused nothing has changed. Else no server starts there until a restore has ended.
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

/// Does some of the work at `data` with the rights that it is to have.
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

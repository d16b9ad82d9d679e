//! Completes an interrupted clone from a running server.
//!
//! The result is a new base backup that starts at the source's latest checkpoint. Every block is
//! read on the source after that checkpoint, and is sent only if its hash differs from the local
//! block's. So it does not matter where the local files came from, or what has happened since.
//!
//! Like `pg_rewind`, this needs no backup mode, which the rewind user may not start: with
//! `full_page_writes`, the WAL repairs every page that changes meanwhile, and the minimum recovery
//! point in `pg_control` marks the end. A single connection shows that the source did not restart.

mod blocks;
mod control;
mod source;
mod tree;
mod wal;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_types::{Lsn, Timeline};
use tokio::sync::{oneshot, watch};

use self::source::Source;
use self::wal::WalStream;
use super::basebackup::{CopyJob, CopyProgress};
use crate::data_dir::partial_copy::{PartialCopy, StagingLock};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, OsUser};
use crate::process::watchdog::{ProgressSign, Watchdog};
use crate::sql::connection;
use crate::sql::remote::RemoteServer;

/// Why a clone could not be resumed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Sql(#[from] connection::Error),
    #[error(transparent)]
    Run(#[from] os_user::Error),
    #[error(transparent)]
    File(#[from] files::Error),
    #[error("checksum verification failed in file \"{file}\" of the source, block {block}")]
    Checksum { file: String, block: u64 },
    /// The source changed in a way that only invalidates this attempt.
    #[error("{0}")]
    Interrupted(&'static str),
    #[error("a database was created, altered or dropped meanwhile")]
    DatabaseChanged,
    #[error("{0}")]
    Unsupported(&'static str),
}

impl Error {
    /// Whether another attempt can use the files. Otherwise the clone starts over.
    pub(super) fn is_transient(&self) -> bool {
        /// SQLSTATE classes: connection, authorization, rollback, resources, object state, operator.
        const TRANSIENT: [&str; 6] = ["08", "28", "40", "53", "55", "57"];
        match self {
            Self::Sql(connection::Error::Server { code, .. }) => {
                TRANSIENT.iter().any(|class| code.starts_with(class))
            }
            Self::Run(os_user::Error::Spawn { .. }) | Self::File(_) | Self::Unsupported(_) => false,
            Self::Sql(_)
            | Self::Run(_)
            | Self::Checksum { .. }
            | Self::Interrupted(_)
            | Self::DatabaseChanged => true,
        }
    }
}

/// One attempt to complete the clone in `dir`.
pub(super) struct Resume {
    pub(super) binaries: Binaries,
    pub(super) user: OsUser,
    pub(super) dir: PathBuf,
    pub(super) job: CopyJob,
    pub(super) partial: PartialCopy,
    pub(super) remote: RemoteServer,
}

impl Resume {
    /// Returns the start LSN, the timeline and the end LSN of the completed clone. The work has its
    /// own thread, so that hashing and a slow disk do not delay the caller's other tasks.
    pub(super) async fn run(
        self,
        lock: Arc<StagingLock>,
        mut on_progress: impl FnMut(CopyProgress),
    ) -> Result<(Lsn, Timeline, Lsn), Error> {
        const PROGRESS_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);
        let (progress, mut reported) = watch::channel(CopyProgress::default());
        let (mut done, mut result) = oneshot::channel();
        // The WAL stream stays active while a disk of the copy hangs, so it cannot time the clone.
        let watchdog = Watchdog::new(self.job.timeout, Some(ProgressSign::Output));
        tokio::task::spawn_blocking(move || {
            let _lock = lock;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let Ok(runtime) = runtime else { return };
            runtime.block_on(async {
                tokio::select! {
                    () = done.closed() => {}
                    copied = self.copy(&progress) => drop(done.send(copied)),
                }
            });
        });
        let report = async {
            loop {
                let result = tokio::time::timeout(PROGRESS_INTERVAL, &mut result).await;
                if reported.has_changed().unwrap_or(true) {
                    let now = *reported.borrow_and_update();
                    on_progress(now);
                    watchdog.record_output();
                }
                if let Ok(result) = result {
                    return result.unwrap_or(Err(Error::Interrupted("the copy thread exited")));
                }
            }
        };
        tokio::select! {
            biased;
            result = report => result,
            () = watchdog.expired() => Err(Error::Interrupted("the copy has stopped making progress")),
        }
    }

    async fn copy(
        &self,
        progress: &watch::Sender<CopyProgress>,
    ) -> Result<(Lsn, Timeline, Lsn), Error> {
        let source = Source::connect(&self.remote).await?;
        self.prepare_links()?;
        let wal = WalStream::prepare(self, &source.start).await?;
        let files = async {
            let tree = source.list().await?;
            self.match_tree(&tree).await?;
            self.copy_files(&source, &tree, progress).await?;
            source.check_databases().await?;
            Ok((tree, self.write_control(&source).await?))
        };
        let (tree, end) = wal.receive_during(files).await?;
        wal.finish(end).await?;
        self.sync_tree(&tree).await?;
        Ok((source.start.redo, source.start.timeline, end))
    }

    /// Runs a file operation on a path below the clone, as PostgreSQL's OS user.
    fn with_path<T>(
        &self,
        name: impl AsRef<Path>,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<T, Error> {
        let path = self.dir.join(name);
        let done = self.user.with_file_rights(|| work(&path)).flatten();
        Ok(done.map_err(|error| files::Error::new("write", &path, error))?)
    }
}

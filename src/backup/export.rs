//! Exports that PostgreSQL can restore without Quorate: a base backup as a tar file, and WAL as
//! plain segment files.

mod archive;
mod files;
mod wal;

use std::io;

use quorate_types::{Lsn, Timeline};

pub use self::archive::archive;
pub use self::files::segment_bytes;
pub use self::wal::{ExportRange, WalExport};
pub use crate::wal::drops::DropStart;

/// The reason why an export is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A repository failed, or an object is damaged in all of them.
    #[error(transparent)]
    Repository(#[from] crate::Error),
    #[error("backup {0:?} does not exist. Hint: run `hactl backup list`")]
    UnknownBackup(String),
    #[error(
        "the repositories do not have all WAL from {from} to {to} on timeline {timeline} \
         (available: {available})"
    )]
    MissingWal {
        /// The first LSN of the requested WAL export.
        from: Lsn,
        /// The last LSN of the requested WAL export, or "the end".
        to: String,
        timeline: Timeline,
        /// The WAL ranges that the repositories have, as text for the error message.
        available: String,
    },
    /// The backup's configuration files cannot be converted for a standalone server.
    #[error(transparent)]
    Configuration(#[from] quorate_postgres::data_dir::standalone::Error),
    #[error("could not write the export: {0}")]
    Output(#[source] io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        // Repository errors pass through `Read` on their way to the tar writer.
        error.downcast::<crate::Error>().map_or_else(Self::Output, Self::Repository)
    }
}

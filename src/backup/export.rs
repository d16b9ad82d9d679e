//! Exports in formats that PostgreSQL restores without Quorate.
//!
//! ```text
//!   archive  a base backup as a tar file, with the WAL that makes it consistent
//!   files    the contents of a backup's files, in order
//!   wal      a range of WAL as plain segment files
//! ```

mod archive;
mod files;
mod wal;

use std::io;

use quorate_types::{Lsn, Timeline};

pub use self::archive::archive;
pub use self::files::segment_bytes;
pub use self::wal::{Wal, WalRange};

/// Why an export is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A repository failed, or an object is damaged in all of them.
    #[error(transparent)]
    Repository(#[from] crate::Error),
    /// The name is wrong.
    #[error("there is no backup {0:?}: `hactl backup list` shows their names")]
    Unknown(String),
    /// The range is not covered.
    #[error(
        "the repositories do not have all WAL from {from} to {to} on timeline {timeline}; they have {available}"
    )]
    MissingWal {
        /// The first position that was asked for.
        from: Lsn,
        /// The last one, or "the end".
        to: String,
        /// The timeline.
        timeline: Timeline,
        /// The ranges that exist.
        available: String,
    },
    /// The backup's configuration files cannot be converted.
    #[error(transparent)]
    Configuration(#[from] quorate_postgres::standalone::Error),
    /// The destination failed.
    #[error("cannot write the export: {0}")]
    Output(#[source] io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        // Repository errors pass through `Read` on their way to the tar writer.
        error.downcast::<crate::Error>().map_or_else(Self::Output, Self::Repository)
    }
}

//! Reads blocks of relation files into the kernel's page cache.
//!
//! Unlike `pg_prewarm`, this needs no extension, and takes no lock that could hold up replay.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use quorate_host::fs::OpenOptions;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::process::os_user::OsUser;
use crate::upgrade::relation_file::FORKS;

const DEFAULT_TABLESPACE: u32 = 1663;
const GLOBAL_TABLESPACE: u32 = 1664;
/// Number of blocks that are requested at a time. The WAL syncs of a synchronous standby may queue
/// behind them.
const BLOCKS_IN_FLIGHT: usize = 32;

/// The properties of a PostgreSQL build that determine where a block is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageFormat {
    pub major: u32,
    pub catalog_version: u32,
    pub block_bytes: u16,
}

/// Some blocks of one file. It comes from another node, so it has only numbers and no path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileBlocks {
    pub tablespace: u32,
    pub database: u32,
    pub file_node: u32,
    pub fork: u8,
    pub segment: u32,
    /// Block numbers within the segment, in ascending order.
    pub blocks: Vec<u32>,
}

impl FileBlocks {
    /// Returns the path within the data directory (PostgreSQL manual, "Database File Layout").
    fn path(&self, format: StorageFormat) -> Option<PathBuf> {
        let Self { tablespace, database, file_node, segment, .. } = self;
        let StorageFormat { major, catalog_version, .. } = format;
        let dir = match *tablespace {
            GLOBAL_TABLESPACE => "global".to_owned(),
            DEFAULT_TABLESPACE => format!("base/{database}"),
            _ => format!("pg_tblspc/{tablespace}/PG_{major}_{catalog_version}/{database}"),
        };
        let fork = FORKS.get(usize::from(self.fork))?;
        let segment = if *segment == 0 { String::new() } else { format!(".{segment}") };
        Some(format!("{dir}/{file_node}{fork}{segment}").into())
    }

    /// Returns once the blocks are cached. Missing files and blocks are skipped: the relation may
    /// be unlogged, dropped, or not replayed yet.
    pub fn load(
        &self,
        pgdata: &Path,
        format: StorageFormat,
        user: &OsUser,
    ) -> Result<(), files::Error> {
        let Some(path) = self.path(format).map(|path| pgdata.join(path)) else { return Ok(()) };
        let read = user.with_file_rights(|| read_blocks(&path, &self.blocks, format.block_bytes));
        match read.and_then(|read| read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            read => read.map_err(|error| files::Error::new("read", &path, error)),
        }
    }
}

fn read_blocks(path: &Path, blocks: &[u32], block_bytes: u16) -> io::Result<()> {
    // The flag keeps a FIFO from blocking the call.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    // Read-ahead would spend the time on cold blocks.
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM)?;
    let mut buffer = vec![0; BLOCKS_IN_FLIGHT * usize::from(block_bytes)];
    for batch in blocks.chunks(BLOCKS_IN_FLIGHT) {
        let ranges = || {
            batch.chunk_by(|a, b| a.checked_add(1) == Some(*b)).map(|run| {
                (u64::from(run[0]) * u64::from(block_bytes), run.len() * usize::from(block_bytes))
            })
        };
        // The advice starts all reads at once, but does not wait for them and may be ignored.
        for (offset, bytes) in ranges() {
            let advice = PosixFadviseAdvice::POSIX_FADV_WILLNEED;
            posix_fadvise(&file, offset as libc::off_t, bytes as libc::off_t, advice)?;
        }
        for (offset, bytes) in ranges() {
            if file.read_at(&mut buffer[..bytes], offset)? == 0 {
                return Ok(());
            }
        }
    }
    Ok(())
}

//! Detects files that were replaced on disk under a running server.
//!
//! Linux marks a mapped file whose name was unlinked with "(deleted)" in `/proc/PID/maps`. A new
//! backend inherits the postmaster's mappings and may read its own, whichever user and PID
//! namespace we have. The WAL receiver's library is loaded on demand and is not among them, so it
//! is compared by its metadata.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use quorate_host::fs;

use crate::sql::connection::Error;
use crate::sql::session::SqlSession;

/// The library that every new WAL receiver loads.
pub const WAL_RECEIVER_LIBRARY: &str = "libpqwalreceiver.so";

const LOADED_BINARIES_SQL: &str = "\
SELECT split_part(current_setting('server_version'), ' ', 1) AS version,
 (SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR') AS libdir,
 encode(pg_read_binary_file('/proc/self/maps', 0, 1048576, true), 'escape') AS maps";

/// The binaries that a running server uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedBinaries {
    /// Server version, such as "15.8".
    pub version: String,
    /// The directory that `$libdir` stands for.
    pub libdir: PathBuf,
    /// The executable and libraries that were replaced or removed on disk after they were loaded.
    pub unlinked: BTreeSet<PathBuf>,
}

/// Queries the server for the binaries that it has loaded.
pub async fn loaded_binaries(session: &mut SqlSession) -> Result<LoadedBinaries, Error> {
    let row = session.row(LOADED_BINARIES_SQL).await?;
    Ok(LoadedBinaries {
        version: row.text("version")?.to_owned(),
        libdir: row.parse("libdir")?,
        unlinked: unlinked_code(row.optional("maps")?.unwrap_or_default()),
    })
}

/// Loads the WAL receiver's library into this session, as a new WAL receiver would.
pub async fn load_wal_receiver(session: &mut SqlSession) -> Result<(), Error> {
    session.query("LOAD 'libpqwalreceiver'").await.map(drop)
}

/// Whether `path` is the server's executable.
pub fn is_server_executable(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name == "postgres")
}

fn unlinked_code(maps: &str) -> BTreeSet<PathBuf> {
    let unlinked = |line: &str| {
        let line = line.strip_suffix(" (deleted)")?;
        let executable = line.split_whitespace().nth(1)?.contains('x');
        let path = Path::new(line.get(line.find('/')?..)?);
        let name = path.file_name()?.to_str()?;
        // Shared memory and JIT-compiled code are unlinked from the start.
        let installed =
            is_server_executable(path) || (name.contains(".so") && !name.starts_with("memfd:"));
        (executable && installed).then(|| path.to_owned())
    };
    maps.lines().filter_map(unlinked).collect()
}

/// Identifies the content of a file without reading it. The inode and the change time are left out:
/// they change with `chmod`, a new hard link, or a copy-up on overlayfs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileFingerprint {
    bytes: u64,
    modified: SystemTime,
}

impl FileFingerprint {
    /// Reads the metadata of `path`, following links. `None` if the file does not exist.
    pub fn for_path(path: &Path) -> std::io::Result<Option<Self>> {
        match fs::metadata(path) {
            Ok(found) => Ok(Some(Self { bytes: found.len(), modified: found.modified()? })),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unlinked_programs_and_libraries_count() {
        let maps = "\
55d0-55e0 r-xp 000d 08:01 11     /opt/my pg/bin/postgres (deleted)
7f00-7f10 rw-s 0000 00:01 12     /dev/zero (deleted)
7f10-7f20 rw-s 0000 00:01 13     /SYSV0052e2c1 (deleted)
7f20-7f30 r-xp 0000 00:01 14     /memfd:jit.so (deleted)
7f30-7f40 r--p 0000 08:01 15     /usr/lib/locale/locale-archive (deleted)
7f40-7f50 r-xp 0000 08:01 16     /usr/lib/libssl.so.3 (deleted)
7f50-7f60 r-xp 0000 08:01 17     /usr/lib/libc.so.6
7f60-7f70 r-xp 0000 00:00 0      [vdso]";
        let expected = ["/opt/my pg/bin/postgres", "/usr/lib/libssl.so.3"].map(PathBuf::from);
        assert_eq!(unlinked_code(maps), BTreeSet::from(expected));
    }
}

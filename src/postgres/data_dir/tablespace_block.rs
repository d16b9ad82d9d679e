//! Keeps a standby from replaying `CREATE TABLESPACE` into the files of another server on its host.
//!
//! All servers with one system identifier use the same file names in a tablespace. PostgreSQL writes
//! there only through a link in `pg_tblspc`, so without write permission on that directory it exits
//! first. Unlike a mount, that covers locations that do not exist yet, and needs no restart to undo.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use quorate_host::fs::{self, Permissions};

use super::external_dirs::{find_all, version_dir};
use super::tablespace_users::file_id;
use crate::process::binaries::Binaries;
use crate::process::proc_stats::running_data_dirs;
use crate::tools::controldata::stored_system_id;

pub const LINKS_DIR: &str = "pg_tblspc";

/// Returns the other data directories with the system identifier of `pgdata`, among those of running
/// servers and those `known` from earlier calls.
pub fn find_neighbors(pgdata: &Path, known: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let (own_id, own_system) = (file_id(pgdata).ok(), stored_system_id(pgdata).ok());
    let is_neighbor = |dir: &PathBuf| match stored_system_id(dir).ok().zip(own_system) {
        Some((system, own_system)) => system == own_system,
        // A new server that we cannot read belongs to another user, and cannot share a tablespace.
        None => known.contains(dir),
    };
    let mut all = &running_data_dirs() | known;
    all.retain(|dir| file_id(dir).ok() != own_id && is_neighbor(dir));
    all
}

/// Fails for the versions that delete the files in a location before they create the link.
pub fn check_version(binaries: &Binaries) -> io::Result<()> {
    let version = binaries.version().full;
    if !["13.0", "13.1", "13.2", "13.3", "13.4"].contains(&version.as_str()) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "PostgreSQL {version} could empty a tablespace that another server uses: install a later \
         minor version, or use another host"
    )))
}

/// Blocks or permits new tablespaces. Call it as PostgreSQL's OS user.
pub fn set_blocked(pgdata: &Path, is_blocked: bool) -> io::Result<()> {
    let dir = pgdata.join(LINKS_DIR);
    let mode = fs::metadata(&dir)?.mode() & 0o7777;
    let wanted = if is_blocked { mode & !libc::S_IWUSR } else { mode | libc::S_IWUSR };
    if wanted == mode { Ok(()) } else { fs::set_permissions(dir, Permissions::from_mode(wanted)) }
}

/// Returns the OIDs of links that lead to no files. A blocked server cannot remove the link of a
/// dropped tablespace.
pub fn dangling_links(pgdata: &Path) -> Vec<u32> {
    let Some(version) = version_dir(pgdata) else { return Vec::new() };
    let all = find_all(pgdata).unwrap_or_default().into_iter();
    let dangling = all.filter(|one| matches!(fs::exists(one.dir.join(&version)), Ok(false)));
    dangling.filter_map(|one| one.tablespace).collect()
}

//! Carries a member's own files over to its new data directory: configuration, certificates,
//! server logs, and anything else that is not database content.

use std::ffi::OsString;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use quorate_host::fs::{self, symlink};

use super::link::LinkMode;
use super::skeleton::copy::list_names;
use super::{data_entries, sync};
use crate::config::conf;
use crate::files::{self, Error};
use crate::process::os_user::OsUser;

/// Prefixes of the entries that describe the old server or its version. Quorate writes its managed
/// settings again before each start.
const OBSOLETE_PREFIXES: [&str; 17] = [
    "autoprewarm.blocks",
    "backup_label",
    "backup_manifest",
    "current_logfiles",
    "lost+found",
    "pg_wal.",
    "postmaster.",
    "promote",
    "recovery.signal",
    "standby.signal",
    "tablespace_map",
    conf::MANAGED_FILE,
    conf::FLOOR_FILE,
    conf::REPLICATION_FILE,
    "quorate.check",
    "quorate.reserve",
    "quorate.restored",
];
/// Files above this size, such as server logs, are linked, because reads are paused meanwhile.
const COPY_BYTES_MAX: u64 = 1 << 20;

/// Durably replaces the configuration files in the data directory `new` with the member's own
/// files from `old`.
pub fn copy(old: &Path, new: &Path, mode: LinkMode, user: &OsUser) -> Result<(), Error> {
    let is_data = |name: &OsString| name.to_str().is_some_and(data_entries::contains);
    let is_obsolete = |name: &OsString| {
        OBSOLETE_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix))
    };
    files::as_user(user, old, || {
        let mut own = list_names(old)?;
        own.retain(|name| !is_data(name) && !is_obsolete(name));
        for name in list_names(new)?.iter().filter(|name| !is_data(name)) {
            let path = new.join(name);
            let removed = match stat(&path)?.is_dir() {
                true if own.contains(name) => fs::remove_dir_all(&path),
                // A directory that only the new version has.
                true => Ok(()),
                false => fs::remove_file(&path),
            };
            removed.map_err(|e| Error::new("remove", &path, e))?;
        }
        let mut written = vec![new.to_owned()];
        for name in own {
            copy_tree(&old.join(&name), &new.join(&name), mode, &mut written)?;
        }
        sync::sync_all(&written)
    })
}

fn copy_tree(
    from: &Path,
    to: &Path,
    mode: LinkMode,
    written: &mut Vec<PathBuf>,
) -> Result<(), Error> {
    let (meta, failed) = (stat(from)?, |e| Error::new("copy", from, e));
    if meta.is_symlink() {
        return symlink(fs::read_link(from).map_err(failed)?, to).map_err(failed);
    } else if meta.is_dir() {
        fs::create_dir(to).map_err(failed)?;
        for name in list_names(from)? {
            copy_tree(&from.join(&name), &to.join(&name), mode, written)?;
        }
        fs::set_permissions(to, meta.permissions()).map_err(failed)?;
    } else if !meta.is_file() {
        return Ok(());
    } else if meta.len() <= COPY_BYTES_MAX || mode.link(from, to).is_err() {
        // Only its owner may link a file. A failed clone leaves an empty file, never a hard link.
        fs::copy(from, to).map_err(failed)?;
        // PostgreSQL accepts group access to a private key only if root owns it.
        if stat(to)?.uid() != meta.uid() {
            fs::set_permissions(to, fs::Permissions::from_mode(meta.mode() & 0o700))
                .map_err(failed)?;
        }
    }
    written.push(to.to_owned());
    Ok(())
}

fn stat(path: &Path) -> Result<fs::Metadata, Error> {
    fs::symlink_metadata(path).map_err(|e| Error::new("stat", path, e))
}

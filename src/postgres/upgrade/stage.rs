//! Builds a member's new data directory beside its old one, which stays unchanged.
//!
//! The directory is renamed after each step, so its name shows how complete it is. Like a clone, it
//! gets WAL and tablespace directories of its own, on the same disks. It must not share a
//! tablespace directory with the old data: `pg_rewind` copies everything in that directory, and
//! would overwrite the old version's files and, through hard links, the new version's.

use std::os::unix::fs::MetadataExt;

use quorate_domain::state::upgrade::Package;
use quorate_host::fs;
use quorate_types::WallMillis;

use super::link::{self, Error, LinkMode};
use super::paths::UpgradePaths;
use super::{member_files, package};
use crate::data_dir::external_dirs;
use crate::data_dir::layout::Layout;
use crate::data_dir::restore_swap::ExternalDirs;
use crate::files;
use crate::process::os_user::OsUser;
use crate::tools::controldata::stored_system_id;

/// Verifies the stored package and unpacks it, unless that is done. PostgreSQL may be running.
pub fn unpack(
    layout: &Layout,
    operation: u64,
    package: &Package,
    at: WallMillis,
    user: &OsUser,
) -> Result<(), Error> {
    let paths = UpgradePaths::new(layout, operation);
    package::verify(&paths.package_file(), package)?;
    if let Some(obstacle) = link::link_obstacles(layout, user)?.into_iter().next() {
        return Err(Error::Obstacle(obstacle));
    }
    // A removed cluster may have used this operation ID. Its files would block the exchange.
    let is_own = stored_system_id(&layout.pgdata)? == Some(package.checkpoint.system_id);
    if is_own {
        layout.remove_data(&paths.old_dir(), user)?;
    }
    for dir in [paths.staged_dir(), paths.unpacked_dir()] {
        if stored_system_id(&dir)? == Some(package.system_id) {
            return Ok(());
        }
        layout.remove_data(&dir, user)?;
    }
    let (pgdata, into) = (&layout.pgdata, paths.unpacking_dir());
    layout.remove_data(&into, user)?;
    // The operator may have granted group access.
    let mode = fs::metadata(pgdata).map_err(|e| files::Error::new("stat", pgdata, e))?.mode();
    files::ensure_dir(&into, 0o700 | (mode & 0o050), user)?;
    let mut external = ExternalDirs::default();
    let mut unpack = || {
        for old in external_dirs::find_all(pgdata)? {
            let dir = external_dirs::create_substitute(&old.dir, at, user)?;
            match old.tablespace {
                Some(oid) => _ = external.tablespaces.insert(oid, dir),
                None => external.wal = Some(dir),
            }
        }
        package::unpack(&paths.package_file(), &into, &external, user)
    };
    if let Err(error) = unpack() {
        // A full disk is the likeliest cause. Any leftovers are removed with the operation's files.
        _ = layout.remove_data(&into, user);
        let created = external.tablespaces.values().chain(&external.wal);
        created.for_each(|dir| external_dirs::remove_if_unused(dir, user));
        return Err(error.into());
    }
    Ok(files::rename(&into, &paths.unpacked_dir())?)
}

/// Completes the unpacked directory with the member's files, and makes it
/// [`UpgradePaths::staged_dir`]. The caller must have verified that the data directory is stopped
/// at the package's checkpoint.
pub fn link(
    layout: &Layout,
    operation: u64,
    package: &Package,
    user: &OsUser,
) -> Result<LinkMode, Error> {
    let paths = UpgradePaths::new(layout, operation);
    let (old, new) = (&layout.pgdata, paths.unpacked_dir());
    if files::exists(&paths.staged_dir())? {
        // The old data may have been started since, which replaces some of its files.
        files::rename(&paths.staged_dir(), &new)?;
    }
    let manifest = package::read_manifest(&paths.package_file())?;
    let fits = manifest.system_id == package.system_id && manifest.checkpoint == package.checkpoint;
    if !fits || stored_system_id(&new)? != Some(package.system_id) {
        return Err(Error::NotUnpacked { path: new });
    }
    let mode = LinkMode::between(old, &new)?;
    link::link_files(old, &new, &manifest, mode, user)?;
    member_files::copy(old, &new, mode, user)?;
    files::rename(&new, &paths.staged_dir())?;
    Ok(mode)
}

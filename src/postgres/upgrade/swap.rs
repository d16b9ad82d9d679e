//! Exchanges a stopped data directory with the new data of an upgrade, or with the old data.
//!
//! Each step is one durable rename. The next step follows from the system identifiers in the
//! directories, so calling a function again resumes it after a crash.

use std::io;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_types::{SystemId, WallMillis};

use super::paths::UpgradePaths;
use crate::config::local_files;
use crate::data_dir::layout::{self, Layout};
use crate::data_dir::{external_dirs, slot_image};
use crate::files;
use crate::process::os_user::OsUser;
use crate::tools::controldata::{CONTROL_FILE, DISABLED_CONTROL_FILE, stored_system_id};

/// Reason under which the new data of a reverted upgrade is set aside.
pub const REVERTED: &str = "reverted_upgrade";

/// Errors from exchanging the data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Layout(#[from] layout::Error),
    #[error(
        "directory {} of {} is missing; mount its file system, or remove {} to have this member \
         re-cloned", dir.display(), data.display(), data.display()
    )]
    ExternalDirMissing { data: PathBuf, dir: PathBuf },
}

/// Replaces the data directory with the staged one, which has `system_id`, and keeps it as
/// [`UpgradePaths::old_dir`]. If the two share files, the old data is first made unstartable.
/// Returns `false`, with the old data in place, if there is no such new data.
pub fn forward(
    layout: &Layout,
    operation: u64,
    system_id: SystemId,
    shares_files: bool,
) -> Result<bool, Error> {
    let paths = UpgradePaths::new(layout, operation);
    let (pgdata, staged, old) = (&layout.pgdata, paths.staged_dir(), paths.old_dir());
    if stored_system_id(pgdata)? == Some(system_id) {
        // The process may have exited between the last rename and its sync.
        files::sync_parent(pgdata)?;
        return Ok(true);
    }
    if stored_system_id(&staged)? != Some(system_id) {
        // New data is started only after a complete exchange, so the old data is still intact.
        if files::exists(&old)? && remove_if_empty(pgdata)? {
            files::rename(&old, pgdata)?;
        }
        enable(pgdata)?;
        return Ok(false);
    }
    check_external_dirs(&staged)?;
    if !remove_if_empty(pgdata)? {
        if shares_files {
            disable(pgdata)?;
        }
        files::rename(pgdata, &old)?;
    }
    files::rename(&staged, pgdata)?;
    Ok(true)
}

/// Puts the old data, which has `system_id`, back in place without its logical slots, and sets the
/// new data aside. If the two share files, the caller must know that the new data was never written
/// to. Returns `false` if there is no such old data.
pub fn back(
    layout: &Layout,
    operation: u64,
    system_id: SystemId,
    at: WallMillis,
    user: &OsUser,
) -> Result<bool, Error> {
    let paths = UpgradePaths::new(layout, operation);
    let (pgdata, old) = (&layout.pgdata, paths.old_dir());
    if stored_system_id(pgdata)? != Some(system_id) {
        if stored_system_id(&old)? != Some(system_id) {
            return Ok(false);
        }
        check_external_dirs(&old)?;
        if !remove_if_empty(pgdata)? {
            // Certificates may have been renewed since the upgrade.
            local_files::copy_between(pgdata, &old, false, user)?;
            if files::exists(&old.join(DISABLED_CONTROL_FILE))? {
                // Set-aside data is offered to the operator, and starting this would corrupt the
                // old data.
                disable(pgdata)?;
                layout.remove_data(&paths.discarded_dir(), user)?;
                files::rename(pgdata, &paths.discarded_dir())?;
            } else {
                layout.set_aside(at, REVERTED)?;
            }
        }
        // These belong to an interrupted rewind of the new data.
        layout.clear_incomplete()?;
        local_files::remove_saved(layout)?;
        files::rename(&old, pgdata)?;
    }
    files::sync_parent(pgdata)?;
    // A consumer would resume at an LSN of the discarded WAL, and skip all changes before it.
    for (name, image) in slot_image::read_logical_slots(pgdata)? {
        if image.is_some() {
            slot_image::remove_slot(pgdata, user, &name)?;
        }
    }
    enable(pgdata)?;
    Ok(true)
}

/// Checks that [`back`] would find the old data, with its WAL and tablespace directories.
pub fn has_old_data(layout: &Layout, operation: u64, system_id: SystemId) -> Result<bool, Error> {
    for data in [layout.pgdata.clone(), UpgradePaths::new(layout, operation).old_dir()] {
        if stored_system_id(&data)? == Some(system_id) {
            check_external_dirs(&data)?;
            let has_content =
                |dir: &Path| fs::read_dir(dir).is_ok_and(|mut all| all.next().is_some());
            return Ok(external_dirs::find_all(&data)?.iter().all(|part| has_content(&part.dir)));
        }
    }
    Ok(false)
}

/// Keeps PostgreSQL from starting on a data directory.
fn disable(data: &Path) -> Result<(), files::Error> {
    rename_control_file(data, CONTROL_FILE, DISABLED_CONTROL_FILE)
}

fn enable(data: &Path) -> Result<(), files::Error> {
    match files::exists(&data.join(CONTROL_FILE))? {
        true => files::sync_dir(&data.join("global")),
        false => rename_control_file(data, DISABLED_CONTROL_FILE, CONTROL_FILE),
    }
}

fn rename_control_file(data: &Path, from: &str, to: &str) -> Result<(), files::Error> {
    let (from, to) = (data.join(from), data.join(to));
    match (files::exists(&from)?, files::exists(&to)?) {
        (true, _) => files::rename(&from, &to),
        (false, true) => files::sync_parent(&to),
        (false, false) => Ok(()),
    }
}

/// Removes an empty directory, which a package or a service may have created at boot. Returns
/// whether the path is free.
fn remove_if_empty(dir: &Path) -> Result<bool, files::Error> {
    match fs::remove_dir(dir) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOTEMPTY | libc::EEXIST)) => Ok(false),
        Err(e) => Err(files::Error::new("remove", dir, e)),
    }
}

fn check_external_dirs(data: &Path) -> Result<(), Error> {
    for external in external_dirs::find_all(data)? {
        if !files::exists(&external.dir)? {
            return Err(Error::ExternalDirMissing { data: data.to_owned(), dir: external.dir });
        }
    }
    Ok(())
}

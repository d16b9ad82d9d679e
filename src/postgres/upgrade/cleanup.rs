//! Deletes the files of upgrades that are aborted, finished or reverted.

use quorate_domain::member::upgrade::RetainedFiles;

use super::package;
use super::paths::{self, UpgradePaths};
use crate::data_dir::external_dirs::remove_any;
use crate::data_dir::layout::{Error, Layout};
use crate::files;
use crate::process::os_user::OsUser;

/// Deletes all upgrade files beside the data directory that are not retained, with their WAL and
/// tablespace directories. Without such files, it only lists one directory.
pub fn remove_files(layout: &Layout, retained: &RetainedFiles, user: &OsUser) -> Result<(), Error> {
    for operation in paths::list_operations(layout)? {
        let paths = UpgradePaths::new(layout, operation);
        // The conversion of a committed upgrade is complete.
        if retained.package == Some(operation) {
            remove_any(&paths.work_dir())?;
        }
        if operation >= retained.unknown_from || retained.all.contains(&operation) {
            continue;
        }
        let discarded = paths.discarded_dir();
        layout.remove_data(&discarded, user)?;
        // Rename first, so that a partly deleted directory is never taken for a complete one.
        for dir in paths.data_dirs() {
            if files::exists(&dir)? {
                files::rename(&dir, &discarded)?;
                layout.remove_data(&discarded, user)?;
            }
        }
        remove_any(&paths.work_dir())?;
        remove_any(&package::partial_path(&paths.package_file()))?;
        if retained.package != Some(operation) {
            remove_any(&paths.package_file())?;
        }
    }
    Ok(())
}

//! Swaps a data directory with data that was restored next to it.
//!
//! The swap is reversible, and can be completed or undone after a crash in the middle.
//! `<pgdata>.restored` is valid only once it has its marker file. The replaced data is set aside
//! under a name that includes the operation ID.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use quorate_host::fs;
use quorate_types::WallMillis;

use crate::config::local_files;
use crate::data_dir::external_dirs::{self, ExternalDir};
use crate::data_dir::layout::{Error, Layout};
use crate::files;
use crate::process::binaries::data_major_version;
use crate::process::os_user::OsUser;

/// Name of the file that marks restored data as complete. Once that data has replaced the data
/// directory, the file contains the ID of the restore operation.
const MARKER_FILE: &str = "quorate.restored";

/// The external WAL and tablespace directories for restored data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExternalDirs {
    /// WAL directory, if it is external.
    pub wal: Option<PathBuf>,
    /// Tablespace directories, by OID.
    pub tablespaces: BTreeMap<u32, PathBuf>,
}

/// Returns the reason, `before_restore_<operation>`, that goes into the new name of a data
/// directory when a restore replaces it.
fn aside_reason(operation: u64) -> String {
    format!("before_restore_{operation}")
}

impl Layout {
    /// Returns the directory into which data is restored.
    pub fn restored_dir(&self) -> PathBuf {
        self.sibling(".restored")
    }

    /// Allocates WAL and tablespace directories outside the data directory for restored data.
    /// Reuses those of an earlier attempt, or creates new ones on the disks that the old data uses.
    /// `theirs` are the backup's tablespaces.
    pub fn allocate_restore_dirs(
        &self,
        theirs: &BTreeMap<u32, PathBuf>,
        at: WallMillis,
        user: &OsUser,
    ) -> Result<ExternalDirs, Error> {
        let mut earlier = external_dirs::find_all(&self.restored_dir())?;
        // The restore gives these directories to the user, who may have made the links.
        earlier.retain(|external| files::check_writable(&external.dir, user).is_ok());
        let old = self
            .latest_data_dir()?
            .map(|old| external_dirs::find_all(&old))
            .transpose()?
            .unwrap_or_default();
        let find_dir = |all: &[ExternalDir], tablespace| {
            all.iter().find(|o| o.tablespace == tablespace).map(|o| o.dir.clone())
        };
        let provide = |tablespace: Option<u32>, theirs: Option<&PathBuf>| {
            let own = find_dir(&old, tablespace);
            match (find_dir(&earlier, tablespace), own.as_ref().or(theirs)) {
                (Some(earlier), _) => Ok(Some(earlier)),
                (None, Some(dir)) if tablespace.is_some() => {
                    self.allocate_tablespace(dir, own.is_some(), at, user).map(Some)
                }
                (None, Some(dir)) => {
                    external_dirs::allocate(dir, own.is_some(), at, user).map(Some)
                }
                (None, None) => Ok(None),
            }
        };
        let mut dirs = ExternalDirs { wal: provide(None, None)?, ..ExternalDirs::default() };
        for (oid, dir) in theirs {
            dirs.tablespaces.extend(provide(Some(*oid), Some(dir))?.map(|dir| (*oid, dir)));
        }
        Ok(dirs)
    }

    /// Durably marks the restored data as complete and ready to start.
    pub fn mark_restore_complete(&self, user: &OsUser) -> Result<(), Error> {
        Ok(files::write_atomic(&self.restored_dir().join(MARKER_FILE), b"", 0o600, user)?)
    }

    /// Checks whether a completed restore is waiting next to the data directory, in
    /// `<pgdata>.restored`.
    pub fn has_restored(&self) -> Result<bool, Error> {
        let dir = self.restored_dir();
        // A restarted restore removes `pg_control` first.
        Ok(files::exists(&dir.join(MARKER_FILE))? && files::exists(&dir.join("global/pg_control"))?)
    }

    /// Checks whether the data directory holds the data restored by this operation.
    fn is_restored_for(&self, operation: u64) -> Result<bool, Error> {
        let marker = files::read_if_exists(&self.pgdata.join(MARKER_FILE))?;
        Ok(marker.is_some_and(|marker| marker == operation.to_string().as_bytes()))
    }

    /// Makes the restored data the data directory, and keeps the old one under another name. The
    /// caller must have verified that the server is stopped. Calling it again resumes an
    /// interrupted swap. Returns whether restored data exists.
    pub fn install_restored(
        &self,
        operation: u64,
        at: WallMillis,
        user: &OsUser,
    ) -> Result<bool, Error> {
        if !self.has_restored()? {
            return self.is_restored_for(operation);
        }
        let new = self.restored_dir();
        files::write_atomic(&new.join(MARKER_FILE), operation.to_string().as_bytes(), 0o600, user)?;
        // An older major version does not start with the parameters of a newer one.
        let own_major = self.latest_data_dir()?.and_then(|own| data_major_version(&own));
        let with_settings = own_major <= data_major_version(&new);
        local_files::copy_into_new(self, &new, with_settings, user)?;
        self.set_aside(at, &aside_reason(operation))?;
        files::rename(&new, &self.pgdata)?;
        // Any earlier incomplete data directory has now been set aside.
        self.clear_incomplete()?;
        local_files::remove_saved(self)?;
        Ok(true)
    }

    /// Undoes the restore `operation`: puts the previous data directory back, and keeps the
    /// restored one under another name. Calling it again resumes an interrupted swap. Returns
    /// whether the old data is in place.
    pub fn undo_restore(&self, operation: u64, at: WallMillis) -> Result<bool, Error> {
        let reason = aside_reason(operation);
        let old_data = self.list_aside_names()?.into_iter().find(|aside| aside.reason == reason);
        let Some(old_data) = old_data else {
            // The old data was never moved, is already back, or was removed.
            return Ok(!self.is_restored_for(operation)?);
        };
        self.set_aside(at, "restored")?;
        // An empty directory is not set aside, but is in the way.
        match fs::remove_dir(&self.pgdata) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(files::Error::new("remove", &self.pgdata, e).into());
            }
            _ => {}
        }
        files::rename(&old_data.path, &self.pgdata)?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn interrupted_swap_can_be_finished_or_undone() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let layout = Layout::new(path("data"), path("run"), path("run"), path("log")).unwrap();
        let user = OsUser::current().unwrap();
        let put = |dir: &PathBuf, text: &str| {
            fs::create_dir_all(dir.join("global")).unwrap();
            fs::write(dir.join("global/pg_control"), text).unwrap();
            fs::write(dir.join("PG_VERSION"), "15\n").unwrap();
        };
        let content = || fs::read_to_string(layout.pgdata.join("global/pg_control")).unwrap();
        put(&layout.pgdata, "own");
        put(&layout.restored_dir(), "restored");
        let install = || layout.install_restored(7, WallMillis(0), &user).unwrap();
        let undo = || layout.undo_restore(7, WallMillis(1000)).unwrap();
        assert!(
            !layout.has_restored().unwrap() && !install(),
            "an incomplete restore is not installed"
        );
        assert!(undo() && content() == "own", "the directories were not swapped");

        layout.mark_restore_complete(&user).unwrap();
        assert!(layout.has_restored().unwrap());
        // Power fails between the two renames.
        layout.set_aside(WallMillis(0), &aside_reason(7)).unwrap();
        assert!(undo() && content() == "own" && layout.has_restored().unwrap());
        assert!(install() && content() == "restored" && !layout.has_restored().unwrap());
        assert!(install() && content() == "restored", "repeating the step changes nothing");
        assert!(
            !layout.install_restored(8, WallMillis(0), &user).unwrap(),
            "data restored for another operation is not installed"
        );

        assert!(undo() && content() == "own");
        assert!(undo() && content() == "own", "repeating the step changes nothing");
        let aside = layout.list_aside_names().unwrap();
        assert_eq!(aside.iter().map(|a| a.reason.as_str()).collect::<Vec<_>>(), ["restored"]);

        // The set-aside data has been removed.
        fs::rename(&aside[0].path, layout.restored_dir()).unwrap();
        assert!(install());
        fs::remove_dir_all(&layout.list_aside_names().unwrap()[0].path).unwrap();
        assert!(!undo() && content() == "restored");
    }
}

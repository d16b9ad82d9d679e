//! Swaps a data directory with data that was restored next to it.
//!
//! The swap is reversible, and can be completed or undone after a crash in the middle.
//! `<pgdata>.restored` is valid only once it has its marker file. The replaced data is set aside
//! under a name that includes the operation ID.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use quorate_types::WallMillis;

use crate::layout::{Error, Layout};
use crate::os_user::OsUser;
use crate::outlying::{self, Outlying};
use crate::{files, own_files};

/// Marker file of a complete restore. Once the data is installed, it contains the operation ID.
const MARK: &str = "quorate.restored";

/// The external WAL and tablespace directories for restored data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Elsewhere {
    /// WAL directory, if it is external.
    pub wal: Option<PathBuf>,
    /// Tablespace directories, by OID.
    pub tablespaces: BTreeMap<u32, PathBuf>,
}

/// Returns the reason recorded when the old data is set aside.
fn reason(operation: u64) -> String {
    format!("before_restore_{operation}")
}

impl Layout {
    /// Returns the directory into which data is restored.
    pub fn restored_dir(&self) -> PathBuf {
        self.beside(".restored")
    }

    /// Allocates external directories for the restored data. Reuses those of an earlier attempt, or
    /// creates new ones on the disks that the old data uses. `theirs` are the backup's tablespaces.
    pub fn provide_for_restored(
        &self,
        theirs: &BTreeMap<u32, PathBuf>,
        at: WallMillis,
        user: &OsUser,
    ) -> Result<Elsewhere, Error> {
        let begun = outlying::of(&self.restored_dir())?;
        let old = self.last_data()?.map(|old| outlying::of(&old)).transpose()?.unwrap_or_default();
        let of = |all: &[Outlying], tablespace| {
            all.iter().find(|o| o.tablespace == tablespace).map(|o| o.dir.clone())
        };
        let provide = |tablespace, theirs: Option<&PathBuf>| {
            let own = of(&old, tablespace);
            match (of(&begun, tablespace), own.as_ref().or(theirs)) {
                (Some(begun), _) => Ok(Some(begun)),
                (None, Some(dir)) => outlying::provide(dir, own.is_some(), at, user).map(Some),
                (None, None) => Ok(None),
            }
        };
        let mut elsewhere = Elsewhere { wal: provide(None, None)?, ..Elsewhere::default() };
        for (oid, dir) in theirs {
            elsewhere.tablespaces.extend(provide(Some(*oid), Some(dir))?.map(|dir| (*oid, dir)));
        }
        Ok(elsewhere)
    }

    /// Durably marks the restored data as complete and ready to start.
    pub fn finish_restored(&self, user: &OsUser) -> Result<(), Error> {
        Ok(files::write_atomic(&self.restored_dir().join(MARK), b"", 0o600, user)?)
    }

    /// Checks whether complete restored data exists.
    pub fn has_restored(&self) -> Result<bool, Error> {
        let dir = self.restored_dir();
        // A restarted restore removes `pg_control` first.
        Ok(files::exists(&dir.join(MARK))? && files::exists(&dir.join("global/pg_control"))?)
    }

    /// Checks whether the data directory holds the data restored by this operation.
    fn is_restored_for(&self, operation: u64) -> Result<bool, Error> {
        let mark = files::read_if_exists(&self.pgdata.join(MARK))?;
        Ok(mark.is_some_and(|mark| mark == operation.to_string().as_bytes()))
    }

    /// Installs the restored data and sets the old data aside. The server must be proven stopped.
    /// Calling it again resumes an interrupted swap. Returns whether restored data exists.
    pub fn place_restored(
        &self,
        operation: u64,
        at: WallMillis,
        user: &OsUser,
    ) -> Result<bool, Error> {
        if !self.has_restored()? {
            return self.is_restored_for(operation);
        }
        let new = self.restored_dir();
        files::write_atomic(&new.join(MARK), operation.to_string().as_bytes(), 0o600, user)?;
        own_files::bring(self, &new, true, user)?;
        self.keep_aside(at, &reason(operation))?;
        files::rename(&new, &self.pgdata)?;
        // Any earlier incomplete data directory has now been set aside.
        self.clear_incomplete()?;
        own_files::forget(self)?;
        Ok(true)
    }

    /// Reinstates the data from before this operation and sets the restored data aside. Calling it
    /// again resumes an interrupted swap. Returns whether the old data is in place.
    pub fn take_back(&self, operation: u64, at: WallMillis) -> Result<bool, Error> {
        let reason = reason(operation);
        let kept = self.list_aside_names()?.into_iter().find(|aside| aside.reason == reason);
        let Some(kept) = kept else {
            // The old data was never moved, is already back, or was removed.
            return Ok(!self.is_restored_for(operation)?);
        };
        self.keep_aside(at, "restored")?;
        // An empty directory is not set aside, but is in the way.
        match std::fs::remove_dir(&self.pgdata) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(files::Error::new("remove", &self.pgdata, e).into());
            }
            _ => {}
        }
        files::rename(&kept.path, &self.pgdata)?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_exchange_is_finished_or_undone_wherever_it_ended() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let layout = Layout::new(path("data"), path("run"), path("run"), path("log")).unwrap();
        let user = OsUser::current().unwrap();
        let put = |dir: &PathBuf, text: &str| {
            fs::create_dir_all(dir.join("global")).unwrap();
            fs::write(dir.join("global/pg_control"), text).unwrap();
            fs::write(dir.join("PG_VERSION"), "15\n").unwrap();
        };
        let is = || fs::read_to_string(layout.pgdata.join("global/pg_control")).unwrap();
        put(&layout.pgdata, "own");
        put(&layout.restored_dir(), "restored");
        let place = || layout.place_restored(7, WallMillis(0), &user).unwrap();
        let back = || layout.take_back(7, WallMillis(1000)).unwrap();
        assert!(!layout.has_restored().unwrap() && !place(), "it is not whole yet");
        assert!(back() && is() == "own", "nothing was exchanged");

        layout.finish_restored(&user).unwrap();
        assert!(layout.has_restored().unwrap());
        // Power fails between the two renames.
        layout.keep_aside(WallMillis(0), &reason(7)).unwrap();
        assert!(back() && is() == "own" && layout.has_restored().unwrap());
        assert!(place() && is() == "restored" && !layout.has_restored().unwrap());
        assert!(place() && is() == "restored", "it was done");
        assert!(!layout.place_restored(8, WallMillis(0), &user).unwrap(), "for another operation");

        assert!(back() && is() == "own");
        assert!(back() && is() == "own", "it was done");
        let aside = layout.list_aside_names().unwrap();
        assert_eq!(aside.iter().map(|a| a.reason.as_str()).collect::<Vec<_>>(), ["restored"]);

        // The set-aside data has been removed.
        fs::rename(&aside[0].path, layout.restored_dir()).unwrap();
        assert!(place());
        fs::remove_dir_all(&layout.list_aside_names().unwrap()[0].path).unwrap();
        assert!(!back() && is() == "restored");
    }
}

//! Creates and cleans up the WAL and tablespace directories, outside the data directory, that a
//! clone of another member writes to.
//!
//! A discarded clone must leave nothing there, because leftovers would waste disk space and block
//! the next clone. A list of these directories, stored next to the data directory, makes cleanup
//! possible even after a process or host crash.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use quorate_types::WallMillis;
use tracing::warn;

use crate::data_dir::external_dirs::{
    allocate, find_all, is_wal_entry, list, remove_any, remove_if_unused,
};
use crate::data_dir::layout::Layout;
use crate::files::{self, Error};
use crate::process::os_user::OsUser;

/// Guards the external WAL and tablespace directories that a clone of a data directory writes to.
/// Unless the clone has started, dropping the guard releases them.
#[derive(Debug)]
pub struct CopyDirsGuard {
    member: Layout,
    user: OsUser,
    /// WAL directory, if it is outside the data directory.
    pub wal: Option<PathBuf>,
    /// Tablespace mapping: pairs of source directory and local directory.
    pub tablespaces: Vec<(PathBuf, PathBuf)>,
}

impl CopyDirsGuard {
    /// Creates a clone's external WAL and tablespace directories on the same disks as those of the
    /// data directory `old`, and a WAL directory to replace `wal`. A tablespace that `old` lacks
    /// gets the same path as on the source.
    pub fn new(
        member: &Layout,
        old: Option<&Path>,
        wal: Option<&Path>,
        source_tablespaces: &BTreeMap<u32, PathBuf>,
        at: WallMillis,
        user: &OsUser,
    ) -> Result<Self, Error> {
        let own = old.map(find_all).transpose()?.unwrap_or_default();
        let mut guard =
            Self { member: member.clone(), user: user.clone(), wal: None, tablespaces: Vec::new() };
        if let Some(wal) = wal {
            guard.wal = Some(allocate(wal, true, at, user)?);
        }
        for (oid, dir) in source_tablespaces {
            let existing = own.iter().find(|o| o.tablespace == Some(*oid));
            let location = existing.map_or(dir, |o| &o.dir);
            let ours = member.allocate_tablespace(location, existing.is_some(), at, user)?;
            guard.tablespaces.push((dir.clone(), ours));
        }
        Ok(guard)
    }

    fn take_dirs(&mut self) -> Vec<PathBuf> {
        let spaces = self.tablespaces.drain(..).map(|(_, ours)| ours);
        spaces.chain(self.wal.take()).collect()
    }

    /// Disarms the cleanup guard: the external WAL and tablespace directories now belong to a
    /// clone, which records them.
    pub fn finish(mut self) {
        drop(self.take_dirs());
    }
}

/// Maintains the on-disk list of the external WAL and tablespace directories that an unfinished
/// clone writes to. The clone gets its symlinks to them only at the end.
impl Layout {
    fn copy_dirs_file(&self) -> PathBuf {
        self.sibling(".made")
    }

    /// Durably records the external WAL and tablespace directories before a clone starts, so that
    /// they can be cleaned up after a crash.
    pub(crate) fn record_copy_dirs(&self, dirs: &[&Path], user: &OsUser) -> Result<(), Error> {
        if dirs.is_empty() {
            return self.forget_copy_dirs();
        }
        let text = dirs.iter().map(|dir| dir.as_os_str().as_bytes()).collect::<Vec<_>>().join(&0);
        files::write_atomic(&self.copy_dirs_file(), &text, 0o600, user)
    }

    /// Removes the on-disk list of a clone's external directories, once the new data directory has
    /// its symlinks to them.
    pub(crate) fn forget_copy_dirs(&self) -> Result<(), Error> {
        files::remove_if_exists(&self.copy_dirs_file()).map(drop)
    }

    /// Removes an interrupted clone's leftovers from the WAL and tablespace directories recorded
    /// for it. Skips the directories in `shared`, which other data directories use.
    pub(crate) fn clear_copy_dirs(
        &self,
        shared: &BTreeSet<PathBuf>,
        user: &OsUser,
    ) -> Result<(), Error> {
        for dir in self.copy_dirs()?.into_iter().filter(|dir| !shared.contains(dir)) {
            // The disk may be unmounted, or the directory removed.
            if !files::exists(&dir)? {
                continue;
            }
            // Unrelated files may have been added since.
            let entries = files::as_user(user, &dir, || list(&dir))?;
            let named = |matches: fn(&OsStr) -> bool| -> Vec<_> {
                entries
                    .iter()
                    .filter(|path| path.file_name().is_some_and(matches))
                    .cloned()
                    .collect()
            };
            let mut own = named(is_wal_entry);
            let version_dirs = named(|name| name.as_bytes().starts_with(b"PG_"));
            let is_unused = self.release_tablespace(&dir, &version_dirs, &self.new_dir(), user);
            // A clone writes only one, so any of several may belong to another server.
            if version_dirs.len() > 1 {
                warn!(?version_dirs, "kept the tablespace of a discarded clone beside another one");
            } else if is_unused {
                own.extend(version_dirs);
            }
            files::as_user(user, &dir, || own.iter().try_for_each(|path| remove_any(path)))?;
            remove_if_unused(&dir, user);
        }
        self.forget_copy_dirs()
    }

    pub(super) fn copy_dirs(&self) -> Result<Vec<PathBuf>, Error> {
        let text = files::read_if_exists(&self.copy_dirs_file())?;
        let dirs = text.iter().flat_map(|text| text.split(|b| *b == 0));
        Ok(dirs.map(|dir| PathBuf::from(OsStr::from_bytes(dir))).collect())
    }
}

impl Drop for CopyDirsGuard {
    fn drop(&mut self) {
        for dir in self.take_dirs() {
            self.member.release_tablespace(&dir, &[], &self.member.new_dir(), &self.user);
            remove_if_unused(&dir, &self.user);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_host::fs;

    use super::*;

    #[test]
    fn another_version_in_the_location_of_a_clone_is_kept() {
        let (root, user) = (tempfile::tempdir().unwrap(), OsUser::current().unwrap());
        let layout = Layout::for_data_dir(&root.path().join("data")).unwrap();
        let space = root.path().join("space");
        layout.record_copy_dirs(&[&space], &user).unwrap();
        for name in ["PG_15_202209061", "PG_17_202406281"] {
            fs::create_dir_all(space.join(name)).unwrap();
        }
        layout.clear_copy_dirs(&BTreeSet::new(), &user).unwrap();
        assert!(space.join("PG_17_202406281").exists());
    }

    #[test]
    fn interrupted_copy_leftovers_are_removed() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let user = OsUser::current().unwrap();
        let at = |name: &str| root.join(name);
        let layout = Layout::new(at("data"), at("run"), at("run"), at("log")).unwrap();
        let (wal, space, live) = (at("wal"), at("space"), at("live"));
        // One directory created by the operator, and one in use by the existing data.
        fs::create_dir(&space).unwrap();
        fs::create_dir_all(live.join("PG_15_202209061")).unwrap();
        fs::create_dir_all(layout.pgdata.join("pg_tblspc")).unwrap();
        std::os::unix::fs::symlink(&live, layout.pgdata.join("pg_tblspc/16400")).unwrap();

        // Power fails while `pg_basebackup` is writing, before the symlinks exist.
        let source_tablespaces = BTreeMap::from([(16_401, space.clone())]);
        let guard = CopyDirsGuard::new(
            &layout,
            None,
            Some(&wal),
            &source_tablespaces,
            WallMillis(0),
            &user,
        )
        .unwrap();
        let new = layout.make_new_dir(&user).unwrap();
        layout.record_copy_dirs(&[&wal, &space, &live], &user).unwrap();
        fs::create_dir_all(space.join("PG_15_202209061/5")).unwrap();
        fs::write(wal.join("000000010000000000000001"), "x").unwrap();
        fs::write(space.join("notes.txt"), "not ours").unwrap();
        std::mem::forget(guard);

        layout.remove_new_dir(&user).unwrap();
        assert!(!new.exists() && !layout.copy_dirs_file().exists());
        assert!(live.join("PG_15_202209061").exists(), "a tablespace directory in use is kept");
        assert!(!space.join("PG_15_202209061").exists() && space.join("notes.txt").exists());
        fs::remove_file(space.join("notes.txt")).unwrap();
        let again = CopyDirsGuard::new(
            &layout,
            None,
            Some(&wal),
            &source_tablespaces,
            WallMillis(0),
            &user,
        )
        .unwrap();
        assert_eq!(again.tablespaces, [(space.clone(), space)]);
        assert_eq!(again.wal, Some(wal));
    }
}

//! Creates and cleans up the external WAL and tablespace directories that a copy writes to.
//!
//! An unfinished copy must leave nothing there, because leftovers would waste disk space and block
//! the next copy. A record next to the data directory makes cleanup possible even after a process
//! or host crash.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_types::WallMillis;

use crate::files::{self, Error};
use crate::layout::Layout;
use crate::os_user::OsUser;
use crate::outlying::{cleared, is_of_wal, of, provide, remove_any, take_back};

/// Maximum number of attempts to clear a failed copy's directories, and the delay before each
/// attempt.
const CLEARINGS: u32 = 20;
const CLEARING_PAUSE: Duration = Duration::from_millis(50);

/// Guards the external directories of a copy. Unless the copy is finished, dropping the guard
/// removes their contents.
#[derive(Debug)]
pub struct Made {
    user: OsUser,
    /// WAL directory, if it is outside the data directory.
    pub wal: Option<PathBuf>,
    /// Tablespace mapping: pairs of source directory and local directory.
    pub tablespaces: Vec<(PathBuf, PathBuf)>,
}

impl Made {
    /// Creates the directories on the same disks as those of the data directory `old`, and a WAL
    /// directory to replace `wal`. A tablespace that `old` lacks gets the same path as on the
    /// source.
    pub fn new(
        old: Option<&Path>,
        wal: Option<&Path>,
        theirs: &BTreeMap<u32, PathBuf>,
        at: WallMillis,
        user: &OsUser,
    ) -> Result<Self, Error> {
        let own = old.map(of).transpose()?.unwrap_or_default();
        let mut made = Self { user: user.clone(), wal: None, tablespaces: Vec::new() };
        if let Some(wal) = wal {
            made.wal = Some(provide(wal, true, at, user)?);
        }
        for (oid, dir) in theirs {
            let known = own.iter().find(|o| o.tablespace == Some(*oid));
            let ours = provide(known.map_or(dir, |o| &o.dir), known.is_some(), at, user)?;
            made.tablespaces.push((dir.clone(), ours));
        }
        Ok(made)
    }

    fn dirs(&mut self) -> Vec<PathBuf> {
        let spaces = self.tablespaces.drain(..).map(|(_, ours)| ours);
        spaces.chain(self.wal.take()).collect()
    }

    /// Disarms the guard: the directories now belong to a finished copy.
    pub fn finish(mut self) {
        drop(self.dirs());
    }

    /// Releases the directories before anything was written to them.
    pub fn take_back(mut self) {
        for dir in self.dirs() {
            take_back(&dir, &self.user);
        }
    }
}

/// The record of the directories that an unfinished copy writes to. The copy gets its symlinks to
/// them only at the end.
impl Layout {
    fn made(&self) -> PathBuf {
        self.beside(".made")
    }

    /// Durably records the directories before the copy starts.
    pub(super) fn remember_made(&self, dirs: &[&Path], user: &OsUser) -> Result<(), Error> {
        if dirs.is_empty() {
            return self.forget_made();
        }
        let text = dirs.iter().map(|dir| dir.as_os_str().as_bytes()).collect::<Vec<_>>().join(&0);
        files::write_atomic(&self.made(), &text, 0o600, user)
    }

    /// Removes the record once the copy has its symlinks.
    pub(super) fn forget_made(&self) -> Result<(), Error> {
        files::remove_if_exists(&self.made()).map(drop)
    }

    /// Removes an interrupted copy's leftovers from the recorded directories, except those in
    /// `shared`.
    pub(super) fn clear_made(
        &self,
        shared: &BTreeSet<PathBuf>,
        user: &OsUser,
    ) -> Result<(), Error> {
        let Some(text) = files::read_if_exists(&self.made())? else { return Ok(()) };
        let dirs = text.split(|b| *b == 0).map(|dir| PathBuf::from(OsStr::from_bytes(dir)));
        for dir in dirs.filter(|dir| !shared.contains(dir)) {
            // The disk may be unmounted, or the directory removed.
            if files::exists(&dir)? {
                // Unrelated files may have been added since.
                clear(&dir, is_of_copy, user)?;
                take_back(&dir, user);
            }
        }
        self.forget_made()
    }
}

fn is_of_copy(name: &OsStr) -> bool {
    is_of_wal(name) || name.as_bytes().starts_with(b"PG_")
}

impl Drop for Made {
    fn drop(&mut self) {
        let (dirs, user) = (self.dirs(), self.user.clone());
        if dirs.is_empty() {
            return;
        }
        cleared().extend(dirs.iter().cloned());
        // The writing process was just killed and may take a moment to exit.
        std::thread::spawn(move || {
            for _ in 0..CLEARINGS {
                std::thread::sleep(CLEARING_PAUSE);
                if dirs.iter().filter(|dir| clear(dir, |_| true, &user).is_err()).count() == 0 {
                    break;
                }
            }
            dirs.iter().for_each(|dir| take_back(dir, &user));
            cleared().retain(|dir| !dirs.contains(dir));
        });
    }
}

/// Removes the entries of `dir` whose names match the predicate.
fn clear(dir: &Path, of: impl Fn(&OsStr) -> bool + Sync, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, dir, || {
        let entries = fs::read_dir(dir).map_err(|e| Error::new("list", dir, e))?;
        let wanted = entries.flatten().filter(|entry| of(&entry.file_name()));
        wanted.map(|entry| entry.path()).try_for_each(|path| remove_any(&path))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_copy_that_was_cut_off_has_left_is_removed() {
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
        let theirs = BTreeMap::from([(16_401, space.clone())]);
        let made = Made::new(None, Some(&wal), &theirs, WallMillis(0), &user).unwrap();
        let new = layout.make_new_dir(&user).unwrap();
        layout.remember_made(&[&wal, &space, &live], &user).unwrap();
        fs::create_dir_all(space.join("PG_15_202209061/5")).unwrap();
        fs::write(wal.join("000000010000000000000001"), "x").unwrap();
        fs::write(space.join("notes.txt"), "not ours").unwrap();
        std::mem::forget(made);

        layout.remove_new_dir(&user).unwrap();
        assert!(!new.exists() && !layout.made().exists());
        assert!(live.join("PG_15_202209061").exists(), "it is in use");
        assert!(!space.join("PG_15_202209061").exists() && space.join("notes.txt").exists());
        fs::remove_file(space.join("notes.txt")).unwrap();
        let again = Made::new(None, Some(&wal), &theirs, WallMillis(0), &user).unwrap();
        assert_eq!(again.tablespaces, [(space.clone(), space)]);
        assert_eq!(again.wal, Some(wal));
    }
}

//! Retention of replaced data directories (`hactl aside`).
//!
//! Nothing is destroyed silently. A replaced data directory is renamed to `<pgdata>.aside-<UTC
//! time>-<reason>`, and is removed only under the limits given to [`Layout::prune_aside`]. Its
//! external WAL and tablespace directories are kept, counted and removed with it; see
//! [`super::external_dirs`].

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_domain::member::commits::LOST_COMMITS;
use quorate_host::fs;
use quorate_types::{WallMillis, calendar};

use crate::data_dir::layout::{Error, Layout};
use crate::data_dir::{external_dirs, tablespace_block};
use crate::files;
use crate::process::os_user::OsUser;

/// Reason recorded for WAL that was set aside because the operator's archive rejected it.
pub const REFUSED_BY_ARCHIVE: &str = "refused_by_archive";

/// A data directory, or a directory of WAL, that was set aside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetAsideDir {
    pub path: PathBuf,
    /// Time at which the directory was set aside, such as `20260131T235959Z`. Sorts
    /// chronologically.
    pub timestamp: String,
    /// Reason why the directory was set aside, such as `diverged`.
    pub reason: String,
    /// Size of the set-aside directory in bytes, including its external WAL and tablespace
    /// directories.
    pub bytes: u64,
}

impl Layout {
    /// Sets the data directory aside and returns its new path. Returns `None` if it is missing or
    /// empty: an empty directory, made by a package or an operator, is neither worth keeping nor in
    /// the way. `reason` is reduced to letters, digits and `_`.
    pub fn set_aside(&self, at: WallMillis, reason: &str) -> Result<Option<PathBuf>, Error> {
        let leftovers = self.old_data_in_mount()?;
        if !leftovers.is_empty() {
            let to = self.aside_path(at, reason)?;
            fs::create_dir(&to).map_err(|e| files::Error::new("create", &to, e))?;
            if let Some(mount) = &self.mount {
                copy_owner_and_mode(mount, &to)?;
            }
            for path in leftovers {
                files::rename(&path, &to.join(path.file_name().unwrap_or_default()))?;
            }
            return Ok(Some(to));
        }
        let has_content = match fs::read_dir(&self.pgdata) {
            Ok(mut entries) => entries.next().is_some(),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => files::exists(&self.pgdata)?,
            Err(_) => true,
        };
        if !has_content {
            return Ok(None);
        }
        let to = self.aside_path(at, reason)?;
        files::rename(&self.pgdata, &to)?;
        Ok(Some(to))
    }

    /// Returns an unused path, `<pgdata>.aside-<UTC time>-<reason>`, under which a replaced
    /// directory can be kept.
    pub fn aside_path(&self, at: WallMillis, reason: &str) -> Result<PathBuf, Error> {
        let mut reason: String =
            reason.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
        reason.truncate(40);
        for seconds in 0.. {
            let stamp = utc_timestamp(WallMillis(at.0.saturating_add(seconds * 1000)));
            let to = self.sibling(&format!(".aside-{stamp}-{reason}"));
            if !files::exists(&to)? {
                return Ok(to);
            }
        }
        Err(Error::Path { path: self.pgdata.clone() })
    }

    /// Replaces the data directory with the finished new one. Returns the path to which the old one
    /// was set aside.
    pub fn install_new(&self, at: WallMillis, reason: &str) -> Result<Option<PathBuf>, Error> {
        let old = self.set_aside(at, reason)?;
        files::rename(&self.new_dir(), &self.pgdata)?;
        Ok(old)
    }

    /// Lists the set-aside directories with their sizes, oldest first.
    pub fn list_aside(&self) -> Result<Vec<SetAsideDir>, Error> {
        let mut all = self.list_aside_names()?;
        for i in 0..all.len() {
            let shared = self.used_by_others(&all, &all[i].path).unwrap_or_default();
            // If the entry is a symlink, measure its target.
            let real = fs::canonicalize(&all[i].path).unwrap_or(all[i].path.clone());
            all[i].bytes =
                external_dirs::tree_bytes(&real) + external_dirs::external_bytes(&real, &shared);
        }
        Ok(all)
    }

    /// Lists the old data directories that were kept when the data was replaced, without measuring
    /// them: every size is 0.
    pub fn list_aside_names(&self) -> Result<Vec<SetAsideDir>, Error> {
        let mut found = Vec::new();
        // Entries from before the data moved into a subdirectory are next to the mount point.
        for dir in std::iter::once(&self.pgdata).chain(&self.mount) {
            list_aside_siblings(dir, &mut found)?;
        }
        found.sort_by(|a, b| (&a.timestamp, &a.path).cmp(&(&b.timestamp, &b.path)));
        Ok(found)
    }

    /// Frees disk space by removing set-aside (replaced) data directories, oldest first, until
    /// `enough` returns true. Spares the newest `count_max - 1`, which retention would keep even
    /// after one more is added. Returns the removed paths.
    pub fn free_aside_space(
        &self,
        count_max: usize,
        user: &OsUser,
        enough: impl Fn() -> bool,
    ) -> Result<Vec<PathBuf>, Error> {
        let mut all = self.list_aside_names()?;
        all.retain(|aside| !needs_manual_removal(aside));
        let retained = count_max.max(1) - 1;
        let mut removed = Vec::new();
        for aside in all.iter().take(all.len().saturating_sub(retained)) {
            if enough() {
                break;
            }
            self.remove_data(&aside.path, user)?;
            removed.push(aside.path.clone());
        }
        Ok(removed)
    }

    /// Removes set-aside directories, oldest first, until at most `count_max` remain and they total
    /// at most `bytes_max`. Never removes the newest. Returns the removed entries.
    pub fn prune_aside(
        &self,
        count_max: usize,
        bytes_max: u64,
        user: &OsUser,
    ) -> Result<Vec<SetAsideDir>, Error> {
        let mut all = self.list_aside()?;
        all.retain(|aside| !needs_manual_removal(aside));
        let mut bytes: u64 = all.iter().map(|a| a.bytes).sum();
        let mut count = all.len();
        let mut removed = Vec::new();
        for aside in all {
            if count <= 1 || (count <= count_max && bytes <= bytes_max) {
                break;
            }
            self.remove_data(&aside.path, user)?;
            count -= 1;
            bytes -= aside.bytes.min(bytes);
            removed.push(aside);
        }
        Ok(removed)
    }

    /// Removes an unused data directory together with its external directories. Symlinks are
    /// followed only to find those.
    pub fn remove_data(&self, path: &Path, user: &OsUser) -> Result<(), Error> {
        if !files::exists(path)? {
            return Ok(());
        }
        let shared = self.used_by_others(&self.list_aside_names()?, path)?;
        // An interrupted replay may have left the links read-only.
        _ = user.with_file_rights(|| tablespace_block::set_blocked(path, false));
        external_dirs::remove(self, path, &shared, user)?;
        Ok(external_dirs::remove_any(path)?)
    }

    /// Returns the external WAL and tablespace directories that the current, the set-aside
    /// (replaced), the staged and an upgrade's data directories use, ignoring `except`.
    /// Fails if a data directory is unreadable, because it could use any external directory.
    pub(crate) fn used_by_others(
        &self,
        aside: &[SetAsideDir],
        except: &Path,
    ) -> Result<BTreeSet<PathBuf>, Error> {
        let of_upgrades = crate::upgrade::paths::list_data_dirs(self)?;
        let staged = [self.new_dir(), self.restored_dir()];
        let aside = aside
            .iter()
            .map(|a| &a.path)
            .chain(&of_upgrades)
            .chain(&staged)
            .chain(&self.mount)
            .map(PathBuf::as_path);
        let others =
            std::iter::once(self.pgdata.as_path()).chain(aside).filter(|path| *path != except);
        let mut used = BTreeSet::new();
        if except != self.new_dir() {
            used.extend(self.copy_dirs()?);
        }
        for path in others {
            used.extend(external_dirs::find_all(path)?.into_iter().map(|o| o.dir));
        }
        Ok(used)
    }
}

/// Checks whether a set-aside (replaced) directory is exempt from automatic removal, so that only
/// the operator may remove it. That applies to commits that a failover lost, to WAL that the archive
/// rejected, which must be compared with the archived files, and to symlinks that older versions set
/// aside, whose targets may be in use again.
fn needs_manual_removal(aside: &SetAsideDir) -> bool {
    let link = || fs::symlink_metadata(&aside.path).is_ok_and(|meta| meta.is_symlink());
    [LOST_COMMITS, REFUSED_BY_ARCHIVE].contains(&aside.reason.as_str()) || link()
}

fn list_aside_siblings(pgdata: &Path, found: &mut Vec<SetAsideDir>) -> Result<(), Error> {
    let (Some(parent), Some(name)) = (pgdata.parent(), pgdata.file_name()) else { return Ok(()) };
    let prefix = format!("{}.aside-", name.to_string_lossy());
    let entries = match fs::read_dir(parent) {
        Ok(entries) => entries,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(files::Error::new("list", parent, e).into()),
    };
    for entry in entries {
        let entry = entry.map_err(|e| files::Error::new("list", parent, e))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some((stamp, reason)) =
            name.strip_prefix(&prefix).and_then(|rest| rest.split_once('-'))
        else {
            continue;
        };
        if stamp.len() == 16 && stamp.ends_with('Z') {
            found.push(SetAsideDir {
                bytes: 0,
                path: entry.path(),
                timestamp: stamp.to_owned(),
                reason: reason.to_owned(),
            });
        }
    }
    Ok(())
}

/// Copies the owner and mode of `from` to `to`.
fn copy_owner_and_mode(from: &Path, to: &Path) -> Result<(), Error> {
    use std::os::unix::fs::MetadataExt;
    let meta = fs::metadata(from).map_err(|e| files::Error::new("stat", from, e))?;
    let result = fs::set_dir_access(to, meta.mode() & 0o7777, Some((meta.uid(), meta.gid())));
    Ok(result.map_err(|e| files::Error::new("change the owner of", to, e))?)
}

impl SetAsideDir {
    /// Returns when the directory was set aside, in Unix milliseconds, or 0 if its timestamp is
    /// invalid.
    pub fn at_unix_ms(&self) -> u64 {
        let number = |range: std::ops::Range<usize>| -> Option<u64> {
            self.timestamp.get(range)?.parse().ok()
        };
        let millis = || {
            let (year, month, day) = (number(0..4)?, number(4..6)?, number(6..8)?);
            let (hour, minute, second) = (number(9..11)?, number(11..13)?, number(13..15)?);
            if year < 1970 || !(1..=12).contains(&month) || day == 0 {
                return None;
            }
            let date = [year, month, day].map(|n| i64::try_from(n).unwrap_or_default());
            let days = calendar::days_since_1970(date[0], date[1], date[2]);
            let days = u64::try_from(days).ok()?;
            Some((((days * 24 + hour) * 60 + minute) * 60 + second) * 1000)
        };
        millis().unwrap_or(0)
    }
}

/// Formats wall-clock time as `YYYYMMDDTHHMMSSZ` (proleptic Gregorian calendar, UTC).
pub fn utc_timestamp(at: WallMillis) -> String {
    let seconds = at.0 / 1000;
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    let (year, month, day) = calendar::date(days);
    let (hour, minute, second) = (rest / 3600, rest / 60 % 60, rest % 60);
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user() -> OsUser {
        OsUser::current().unwrap()
    }

    fn layout(root: &Path) -> Layout {
        Layout::new(root.join("data"), root.join("run"), root.join("run"), root.join("log"))
            .unwrap()
    }

    #[test]
    fn timestamps_round_trip() {
        for (millis, text) in [
            (0, "19700101T000000Z"),
            (951_782_400_000, "20000229T000000Z"),
            (1_709_251_199_999, "20240229T235959Z"),
            (1_798_761_600_000, "20270101T000000Z"),
        ] {
            assert_eq!(utc_timestamp(WallMillis(millis)), text);
            let (path, reason) = (PathBuf::new(), String::new());
            let aside = SetAsideDir { path, timestamp: text.to_owned(), reason, bytes: 0 };
            assert_eq!(aside.at_unix_ms(), millis / 1000 * 1000);
        }
    }

    #[test]
    fn the_newest_set_aside_directory_is_kept() {
        let root = tempfile::tempdir().unwrap();
        let layout = layout(root.path());
        for n in 0..4_u64 {
            std::fs::create_dir(&layout.pgdata).unwrap();
            std::fs::write(layout.pgdata.join("x"), vec![1; 10_000]).unwrap();
            // Two calls within the same second still get different names.
            let kept = layout.set_aside(WallMillis(n / 2 * 1000), "di verged/").unwrap();
            assert!(kept.unwrap().to_str().unwrap().ends_with("Z-di_verged_"));
        }
        assert_eq!(layout.set_aside(WallMillis(0), "x").unwrap(), None);
        let all = layout.list_aside().unwrap();
        assert_eq!(all.len(), 4);
        assert_eq!(layout.prune_aside(3, u64::MAX, &user()).unwrap(), all[..1]);
        assert_eq!(layout.prune_aside(0, 0, &user()).unwrap(), all[1..3]);
        assert_eq!(layout.list_aside().unwrap(), all[3..]);
    }

    #[test]
    fn freeing_space_respects_retention_count() {
        let root = tempfile::tempdir().unwrap();
        let layout = layout(root.path());
        for n in 0..4_u64 {
            std::fs::create_dir(&layout.pgdata).unwrap();
            std::fs::write(layout.pgdata.join("x"), "x").unwrap();
            layout.set_aside(WallMillis(n * 1000), "x").unwrap();
        }
        assert_eq!(layout.free_aside_space(2, &user(), || true).unwrap(), Vec::<PathBuf>::new());
        assert_eq!(layout.free_aside_space(9, &user(), || false).unwrap(), Vec::<PathBuf>::new());
        assert_eq!(layout.free_aside_space(3, &user(), || false).unwrap().len(), 2);
        assert_eq!(layout.free_aside_space(3, &user(), || false).unwrap().len(), 0);
        assert_eq!(layout.free_aside_space(0, &user(), || false).unwrap().len(), 2);
        assert_eq!(layout.list_aside().unwrap(), Vec::new());
    }

    #[test]
    fn data_in_a_mount_point_is_replaced_by_a_directory_in_it() {
        let root = tempfile::tempdir().unwrap();
        let mut layout = layout(root.path());
        let mount = root.path().join("disk");
        (layout.pgdata, layout.mount) = (mount.join("pgdata"), Some(mount.clone()));
        for dir in ["global", "lost+found", "pgdata.new"] {
            std::fs::create_dir_all(mount.join(dir)).unwrap();
        }
        std::fs::write(mount.join("PG_VERSION"), "15").unwrap();
        std::fs::write(mount.join("pgdata.new/new"), "").unwrap();
        let old = layout.install_new(WallMillis(0), "x").unwrap().unwrap();
        assert!(old.join("PG_VERSION").exists() && old.join("global").exists());
        assert!(layout.pgdata.join("new").exists() && mount.join("lost+found").exists());
        assert!(!mount.join("PG_VERSION").exists() && !mount.join("global").exists());
        assert_eq!(layout.list_aside().unwrap()[0].path, old);
        assert_eq!(layout.set_aside(WallMillis(0), "x").unwrap().unwrap().parent(), Some(&*mount));
    }

    #[test]
    fn symlink_target_is_never_pruned() {
        let root = tempfile::tempdir().unwrap();
        let layout = layout(root.path());
        let (disk, link) = (root.path().join("disk"), layout.sibling(".aside-20200101T000000Z-x"));
        std::fs::create_dir(&disk).unwrap();
        // Another server, currently stopped, now uses the target.
        std::fs::write(disk.join("PG_VERSION"), vec![1; 10_000]).unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        for n in 0..2 {
            std::fs::create_dir(&layout.pgdata).unwrap();
            std::fs::write(layout.pgdata.join("x"), "x").unwrap();
            layout.set_aside(WallMillis(n * 1000 + 1_800_000_000_000), "x").unwrap();
        }
        let all = layout.list_aside().unwrap();
        assert!(all[0].path == link && all[0].bytes >= 10_000, "{all:?}");
        assert_eq!(layout.free_aside_space(2, &user(), || false).unwrap(), [all[1].path.clone()]);
        assert!(layout.prune_aside(1, 1, &user()).unwrap().is_empty());
        assert!(link.exists() && disk.join("PG_VERSION").exists());
    }

    #[test]
    fn unreadable_data_dir_blocks_removal_of_shared_dirs() {
        let root = tempfile::tempdir().unwrap();
        let layout = layout(root.path());
        let (wal, old) = (root.path().join("wal"), layout.sibling(".aside-20200101T000000Z-x"));
        for dir in [&wal, &old, &layout.pgdata] {
            std::fs::create_dir(dir).unwrap();
        }
        let segment = wal.join("000000010000000000000001");
        std::fs::write(&segment, "").unwrap();
        std::os::unix::fs::symlink(&wal, old.join("pg_wal")).unwrap();
        // The data directory may share that WAL through a symlink that cannot be resolved now.
        std::os::unix::fs::symlink("pg_wal", layout.pgdata.join("pg_wal")).unwrap();
        assert!(layout.free_aside_space(1, &user(), || false).is_err());
        assert!(segment.exists() && old.exists());
    }

    #[test]
    fn new_data_directory_replaces_the_old_one() {
        let root = tempfile::tempdir().unwrap();
        let layout = layout(root.path());
        std::fs::create_dir(layout.new_dir()).unwrap();
        std::fs::write(layout.new_dir().join("1"), "").unwrap();
        assert_eq!(layout.install_new(WallMillis(0), "x").unwrap(), None);
        std::fs::create_dir(layout.new_dir()).unwrap();
        let old = layout.install_new(WallMillis(0), "x").unwrap().unwrap();
        assert!(old.join("1").exists() && !layout.pgdata.join("1").exists());
    }
}

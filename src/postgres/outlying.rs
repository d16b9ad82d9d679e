//! A data directory's external directories: `pg_wal` and tablespaces behind symlinks.
//!
//! A copy keeps them on the same disks. Each data directory, including one that is set aside, has
//! its own external directories, which are counted and removed with it.
//!
//! A copy never replaces or renames an existing directory. It gets a new sibling,
//! `<directory>.quorate-<UTC time>`, or a subdirectory if a sibling would be on another file
//! system. Once the original directory is empty, the next copy uses it again. The PostgreSQL OS
//! user controls the symlinks in a data directory, so their targets are changed only as that user.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use quorate_types::WallMillis;

use crate::aside::utc_stamp;
use crate::files::{self, Error};
use crate::os_user::OsUser;
use crate::volume;

/// Marks the directories that we create: the prefix of a subdirectory's name, or part of a
/// sibling's suffix.
const MARK: &str = "quorate-";
/// Length of a timestamp such as `20260131T235959Z`.
const STAMP: usize = 16;
/// Offset of the catalog version in `pg_control`, after the system identifier and the control file
/// version.
const CATALOG_OFFSET: u64 = 12;

/// An external WAL or tablespace directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outlying {
    /// Tablespace OID; `None` for `pg_wal`.
    pub tablespace: Option<u32>,
    /// Target of the symlink.
    pub dir: PathBuf,
}

/// Lists the external directories of a data directory, including the targets of dangling symlinks.
pub fn of(pgdata: &Path) -> Result<Vec<Outlying>, Error> {
    let mut found = Vec::new();
    let wal = pgdata.join("pg_wal");
    if is_link(&wal)? {
        found.push(Outlying { tablespace: None, dir: volume::follow(&wal)? });
    }
    let spaces = pgdata.join("pg_tblspc");
    let entries = match fs::read_dir(&spaces) {
        Ok(entries) => entries,
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
            return Ok(found);
        }
        Err(e) => return Err(Error::new("list", &spaces, e)),
    };
    for entry in entries {
        let path = entry.map_err(|e| Error::new("list", &spaces, e))?.path();
        let oid = path.file_name().and_then(|name| name.to_str()?.parse().ok());
        if let Some(oid) = oid
            && is_link(&path)?
        {
            found.push(Outlying { tablespace: Some(oid), dir: volume::follow(&path)? });
        }
    }
    found.sort_by_key(|o| o.tablespace);
    Ok(found)
}

fn is_link(path: &Path) -> Result<bool, Error> {
    match fs::symlink_metadata(path) {
        Ok(meta) => Ok(meta.is_symlink()),
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => Ok(false),
        Err(e) => Err(Error::new("look at", path, e)),
    }
}

/// Returns the directory that `dir` substitutes for if we created it, and otherwise `dir` itself.
fn origin(dir: &Path) -> PathBuf {
    let stamped = |rest: &str| rest.len() == STAMP && rest.ends_with('Z');
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    if name.strip_prefix(MARK).is_some_and(stamped) {
        return files::parent(dir).to_owned();
    }
    match name.rsplit_once(&format!(".{MARK}")) {
        Some((name, stamp)) if stamped(stamp) => dir.with_file_name(name),
        _ => dir.to_owned(),
    }
}

/// Directories that are being cleared. Anything written to them now would also be removed.
static CLEARED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

pub(super) fn cleared() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    CLEARED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Checks whether `dir` is missing or empty, and is not being cleared.
fn is_free(dir: &Path) -> Result<bool, Error> {
    if cleared().contains(dir) {
        return Ok(false);
    }
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(Error::new("list", dir, e)),
    }
}

/// Returns an empty directory to use instead of `dir`, whose contents are left alone. That is `dir`
/// itself if it is free. A subdirectory is used only if the contents are our `own` or belong to no
/// server, because rewinding another member on this host would remove anything below its
/// tablespace.
///
/// # Errors
/// The PostgreSQL OS user cannot create the directory, or a symlink is dangling. The error names
/// the directory.
pub fn provide(dir: &Path, own: bool, at: WallMillis, user: &OsUser) -> Result<PathBuf, Error> {
    let origin = origin(dir);
    if let Some((link, _)) = volume::dangling(&origin) {
        return Err(Error::new("follow", &link, io::ErrorKind::NotFound.into()));
    }
    let mounted = volume::is_mount_point(&origin)?;
    files::as_user(user, &origin, || {
        if is_free(&origin)? {
            make(&origin)?;
            return Ok(origin.clone());
        }
        for seconds in 0.. {
            let stamp = utc_stamp(WallMillis(at.0.saturating_add(seconds * 1000)));
            let mut beside = origin.as_os_str().to_owned();
            beside.push(format!(".{MARK}{stamp}"));
            let (beside, below) = (PathBuf::from(beside), origin.join(format!("{MARK}{stamp}")));
            if files::exists(&beside)? || files::exists(&below)? {
                continue;
            }
            // A sibling of a mount point is on another file system.
            if !mounted {
                match make(&beside) {
                    Ok(()) => return Ok(beside),
                    Err(e) if !own => return Err(e),
                    Err(_) => {}
                }
            } else if !own && is_tablespace(&origin)? {
                return Err(Error::new("use", &origin, io::ErrorKind::AlreadyExists.into()));
            }
            make(&below)?;
            return Ok(below);
        }
        Err(Error::new("create", &origin, io::ErrorKind::AlreadyExists.into()))
    })
}

/// Checks whether any server has a tablespace in `dir`.
fn is_tablespace(dir: &Path) -> Result<bool, Error> {
    let entries = fs::read_dir(dir).map_err(|e| Error::new("list", dir, e))?;
    let mut names = entries.flatten().map(|entry| entry.file_name());
    Ok(names.any(|name| name.to_string_lossy().starts_with("PG_")))
}

fn make(dir: &Path) -> Result<(), Error> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|e| Error::new("create", dir, e))?;
    files::sync_parent(dir)
}

/// Removes a directory that [`provide`] created, if it is empty.
pub fn take_back(dir: &Path, user: &OsUser) {
    // Never remove a preexisting or non-empty directory.
    if origin(dir) != dir {
        let _ = files::as_user(user, dir, || {
            fs::remove_dir(dir).map_err(|e| Error::new("remove", dir, e))
        });
    }
}

/// Lists the entries of an external directory that belong to `pgdata`. Other servers may have their
/// own entries there.
fn contents(pgdata: &Path, outlying: &Outlying) -> Result<Vec<PathBuf>, Error> {
    if outlying.tablespace.is_some() {
        // If the version directory is unknown, no entry is known to belong to `pgdata`.
        return Ok(version_dir(pgdata).map(|own| outlying.dir.join(own)).into_iter().collect());
    }
    let mut paths = match list(&outlying.dir) {
        Err(e) if e.source.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed?,
    };
    paths.retain(|path| path.file_name().is_some_and(is_of_wal));
    Ok(paths)
}

/// Checks whether PostgreSQL creates an entry with this name in `pg_wal`. Other entries belong to
/// other users of the disk, such as an archive or another server's WAL.
pub(super) fn is_of_wal(name: &OsStr) -> bool {
    const NAMES: [&str; 4] = ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"];
    let Some((stem, ending)) = parts(name) else { return false };
    is_segment(name)
        || (ending.is_empty() && NAMES.contains(&stem))
        || stem == "xlogtemp"
        || (is_hex(stem, 8) && ending == "history")
}

/// Checks whether this is the name of a WAL segment, a partial segment or a backup history file.
/// These cannot be recreated.
pub fn is_segment(name: &OsStr) -> bool {
    let fits =
        |ending: &str| ending.is_empty() || ending == "partial" || ending.ends_with("backup");
    parts(name).is_some_and(|(stem, ending)| is_hex(stem, 24) && fits(ending))
}

/// Splits a name at its first dot.
fn parts(name: &OsStr) -> Option<(&str, &str)> {
    let name = name.to_str()?;
    // The suffix of our temporary files.
    let name = name.strip_suffix(".quorate-tmp").unwrap_or(name);
    Some(name.split_once('.').unwrap_or((name, "")))
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Returns the name of this data directory's version-specific subdirectory in each tablespace, such
/// as `PG_15_202209061`.
fn version_dir(pgdata: &Path) -> Option<String> {
    let major = fs::read_to_string(pgdata.join("PG_VERSION")).ok()?;
    let mut catalog = [0; 4];
    let control = fs::File::open(pgdata.join("global/pg_control")).ok()?;
    control.read_exact_at(&mut catalog, CATALOG_OFFSET).ok()?;
    Some(format!("PG_{}_{}", major.trim(), u32::from_ne_bytes(catalog)))
}

/// Returns the size in bytes of the external directories of `pgdata`, except those in `shared`.
/// Unreadable entries count as zero, since the result is used only for limits.
pub fn bytes(pgdata: &Path, shared: &BTreeSet<PathBuf>) -> u64 {
    let own = of(pgdata).unwrap_or_default().into_iter().filter(|o| !shared.contains(&o.dir));
    own.flat_map(|o| contents(pgdata, &o).unwrap_or_default()).map(|path| tree_bytes(&path)).sum()
}

/// Returns the size in bytes of the WAL in `dir`, ignoring unrelated files.
pub fn wal_bytes(dir: &Path) -> u64 {
    let wal = Outlying { tablespace: None, dir: dir.to_owned() };
    contents(dir, &wal).unwrap_or_default().iter().map(|path| tree_bytes(path)).sum()
}

/// Returns the disk usage below `path` in bytes, without following symlinks.
pub fn tree_bytes(path: &Path) -> u64 {
    let mut total = 0;
    let mut todo = vec![path.to_owned()];
    while let Some(next) = todo.pop() {
        let Ok(meta) = fs::symlink_metadata(&next) else { continue };
        total += meta.blocks() * 512;
        if meta.is_dir() {
            let entries = fs::read_dir(&next).into_iter().flatten();
            todo.extend(entries.filter_map(|e| Some(e.ok()?.path())));
        }
    }
    total
}

/// Removes the external files of `pgdata`, except in the directories in `shared`.
pub fn remove(pgdata: &Path, shared: &BTreeSet<PathBuf>, user: &OsUser) -> Result<(), Error> {
    for outlying in of(pgdata)? {
        if shared.contains(&outlying.dir) {
            continue;
        }
        files::as_user(user, &outlying.dir, || {
            for path in contents(pgdata, &outlying)? {
                remove_any(&path)?;
            }
            Ok::<_, Error>(())
        })?;
        // Directories that the operator created remain, empty.
        take_back(&outlying.dir, user);
    }
    Ok(())
}

/// Removes a file or a directory tree if it exists, without following symlinks.
pub fn remove_any(path: &Path) -> Result<(), Error> {
    let removed = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(e) => Err(e),
    };
    match removed {
        Ok(()) => files::sync_parent(path),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(Error::new("remove", path, e)),
    }
}

/// Moves a stopped server's WAL: from its external directory into the data directory if `to` is
/// `None`, or otherwise to the empty directory `to`. `pg_wal` is complete at all times.
pub fn move_wal(pgdata: &Path, to: Option<&Path>, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, pgdata, || {
        let (place, twin) = (pgdata.join("pg_wal"), pgdata.join("pg_wal.quorate-tmp"));
        remove_any(&twin)?;
        let from = volume::follow(&place)?;
        // Inside the data directory, all of `pg_wal` belongs to this server.
        let outside = from != place;
        let wal = Outlying { tablespace: None, dir: from.clone() };
        let all = if outside { contents(pgdata, &wal)? } else { list(&from)? };
        let copied = match to {
            Some(to) => copy_all(&all, to, user).and_then(|()| {
                let linked = std::os::unix::fs::symlink(to, &twin);
                linked.map_err(|e| Error::new("create", &twin, e))
            }),
            None => make(&twin).and_then(|()| copy_all(&all, &twin, user)),
        };
        if let Err(e) = copied {
            // The partial copy wastes disk space.
            let _ = remove_any(&twin);
            return Err(e);
        }
        let flags = nix::fcntl::RenameFlags::RENAME_EXCHANGE;
        let here = nix::fcntl::AT_FDCWD;
        nix::fcntl::renameat2(here, &twin, here, &place, flags)
            .map_err(|e| Error::new("replace", &place, e.into()))?;
        files::sync_dir(pgdata)?;
        // Remove the old symlink or directory, and the WAL that the symlink pointed to.
        remove_any(&twin)?;
        if outside {
            all.iter().try_for_each(|path| remove_any(path))?;
        }
        Ok(())
    })
}

/// Durably copies regular files and directory trees.
fn copy_all(paths: &[PathBuf], to: &Path, user: &OsUser) -> Result<(), Error> {
    for path in paths {
        let target = to.join(path.file_name().unwrap_or_default());
        let kind = fs::symlink_metadata(path).map_err(|e| Error::new("look at", path, e))?;
        if kind.is_file() {
            files::copy_file(path, &target, user)?;
        } else if kind.is_dir() {
            make(&target)?;
            copy_all(&list(path)?, &target, user)?;
        }
    }
    files::sync_dir(to)
}

fn list(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let paths = fs::read_dir(dir).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    paths.map_err(|e| Error::new("list", dir, e))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const AT: WallMillis = WallMillis(0);
    const SEGMENT: &str = "000000010000000000000001";

    /// Creates a data directory with an external `pg_wal` and one tablespace.
    fn scene(root: &Path, name: &str, wal: &Path, space: &Path) -> PathBuf {
        let pgdata = root.join(name);
        for dir in ["global", "pg_tblspc"] {
            fs::create_dir_all(pgdata.join(dir)).unwrap();
        }
        fs::write(pgdata.join("PG_VERSION"), "15\n").unwrap();
        let mut control = vec![0; 12];
        control.extend(202_209_061_u32.to_ne_bytes());
        fs::write(pgdata.join("global/pg_control"), control).unwrap();
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        fs::write(wal.join(SEGMENT), name).unwrap();
        fs::create_dir_all(space.join("PG_15_202209061/5")).unwrap();
        symlink(wal, pgdata.join("pg_wal")).unwrap();
        symlink(space, pgdata.join("pg_tblspc/16400")).unwrap();
        pgdata
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name());
        let mut names: Vec<_> = entries.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn each_data_directory_has_its_own() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let user = OsUser::current().unwrap();
        let (wal, space) = (root.join("disk/wal"), root.join("disk/space"));
        let old = scene(&root, "old", &wal, &space);
        let found = of(&old).unwrap();
        assert_eq!(found.iter().map(|o| &o.dir).collect::<Vec<_>>(), [&wal, &space]);

        // The new directory is a sibling on the same disk.
        let (new_wal, new_space) =
            (provide(&wal, true, AT, &user).unwrap(), provide(&space, true, AT, &user).unwrap());
        assert_eq!(new_wal, root.join("disk/wal.quorate-19700101T000000Z"));
        let new = scene(&root, "new", &new_wal, &new_space);
        let shared: BTreeSet<_> = of(&new).unwrap().into_iter().map(|o| o.dir).collect();
        // Another version's directory and our subdirectory do not belong to this data directory.
        fs::create_dir(space.join("PG_17_202406281")).unwrap();
        fs::create_dir(wal.join("quorate-19700101T000000Z")).unwrap();
        assert!(bytes(&old, &shared) > 0);
        remove(&old, &shared, &user).unwrap();
        assert_eq!(names(&space), ["PG_17_202406281"]);
        assert_eq!(names(&wal), ["quorate-19700101T000000Z"]);
        assert_eq!((bytes(&new, &shared), names(&new_wal).len()), (0, 2), "it is shared");
        fs::remove_dir(wal.join("quorate-19700101T000000Z")).unwrap();
        assert_eq!(
            provide(&new_wal, true, AT, &user).unwrap(),
            wal,
            "the first place is free again"
        );
        remove(&new, &BTreeSet::new(), &user).unwrap();
        assert!(!new_wal.exists() && wal.exists());
        symlink("nowhere", root.join("link")).unwrap();
        assert!(provide(&root.join("link"), true, AT, &user).is_err());
    }

    #[test]
    fn what_others_have_beside_the_wal_stays() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let user = OsUser::current().unwrap();
        let wal = root.join("wal");
        let pgdata = scene(&root, "data", &wal, &root.join("space"));
        for dir in ["archive", "second/archive_status", "lost+found"] {
            fs::create_dir_all(wal.join(dir)).unwrap();
            fs::write(wal.join(dir).join(SEGMENT), "theirs").unwrap();
        }
        fs::write(wal.join("notes.txt"), "theirs").unwrap();
        let theirs = ["archive", "lost+found", "notes.txt", "second"];
        let parts = ["00000002.history", "000000010000000000000002.partial", "xlogtemp.77"];
        for part in parts.into_iter().chain(["000000010000000000000002.00000028.backup"]) {
            fs::write(wal.join(part), "ours").unwrap();
        }
        let (own, all) = (wal_bytes(&wal), tree_bytes(&wal));
        assert!(own > 0 && own < all);

        move_wal(&pgdata, None, &user).unwrap();
        assert_eq!(names(&wal), theirs);
        assert_eq!(names(&pgdata.join("pg_wal")).len(), 6);
        let again = root.join("again");
        fs::create_dir(&again).unwrap();
        move_wal(&pgdata, Some(&again), &user).unwrap();
        fs::create_dir(again.join("archive")).unwrap();
        remove(&pgdata, &BTreeSet::new(), &user).unwrap();
        assert_eq!(
            (names(&wal).as_slice(), names(&again)),
            (&theirs.map(str::to_owned)[..], vec!["archive".to_owned()])
        );
    }

    #[test]
    fn wal_is_moved_home_and_out_again() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let user = OsUser::current().unwrap();
        let wal = root.join("wal");
        let pgdata = scene(&root, "data", &wal, &root.join("space"));
        let home = pgdata.join("pg_wal");
        move_wal(&pgdata, None, &user).unwrap();
        assert!(!is_link(&home).unwrap() && names(&wal).is_empty());
        assert_eq!(names(&home), [SEGMENT, "archive_status"]);
        move_wal(&pgdata, Some(&wal), &user).unwrap();
        assert_eq!(fs::read_link(&home).unwrap(), wal);
        assert_eq!(names(&wal), [SEGMENT, "archive_status"]);
        assert!(!pgdata.join("pg_wal.quorate-tmp").exists());
    }
}

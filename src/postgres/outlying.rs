//! What belongs to a data directory and lies elsewhere: `pg_wal` and tablespaces behind links.
//!
//! Owns that a copy leaves them on the disks where they are, that each data directory has directories
//! of its own there, also one that is kept aside, and that they are counted and removed with it.
//!
//! A copy never takes the place of what is there, and nothing is renamed: it gets a new directory
//! beside the old one, `<directory>.quorate-<UTC time>`, or, where that would be another file system,
//! below it. Once the old one is empty the next copy is made there again. Links in a data directory
//! are PostgreSQL's user's: whatever they lead to is changed with the rights of that user.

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

/// How the names of our directories begin, or go on after that of the directory which they replace.
const MARK: &str = "quorate-";
/// Bytes of a stamp such as `20260131T235959Z`.
const STAMP: usize = 16;
/// Offset of the catalog version in `pg_control`: behind the system identifier and the version of the
/// file itself.
const CATALOG_OFFSET: u64 = 12;

/// One directory that lies elsewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outlying {
    /// The oid of the tablespace; `None` for `pg_wal`.
    pub tablespace: Option<u32>,
    /// The directory that the link leads to.
    pub dir: PathBuf,
}

/// What of the data directory lies elsewhere. Links that lead nowhere are in it.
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

/// The directory in whose stead `dir` was made, if we made it.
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

/// Directories whose content is being removed: what came into them now would go, too.
static CLEARED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

pub(super) fn cleared() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    CLEARED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether nothing is at `dir`, or nothing in it.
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

/// Makes an empty directory in the stead of `dir`, which keeps what it has: `dir` itself where that is
/// free. Below it only where its content is `own`, or nobody's: a rewind of another member of this
/// machine would remove what is below its tablespace.
///
/// # Errors
/// PostgreSQL's user may not make one, or a link leads nowhere. The error names the directory.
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
            // What is beside a mount point is another file system.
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

/// Whether some server has a tablespace in `dir`.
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

/// Takes back what [`provide`] has made and nobody has used.
pub fn take_back(dir: &Path, user: &OsUser) {
    // Not one that was there before, and never one that holds something.
    if origin(dir) != dir {
        let _ = files::as_user(user, dir, || {
            fs::remove_dir(dir).map_err(|e| Error::new("remove", dir, e))
        });
    }
}

/// What in `outlying` belongs to `pgdata`: others may have directories of their own there.
fn contents(pgdata: &Path, outlying: &Outlying) -> Result<Vec<PathBuf>, Error> {
    if outlying.tablespace.is_some() {
        // Where that is not known, none of what is there is known to be its own.
        return Ok(version_dir(pgdata).map(|own| outlying.dir.join(own)).into_iter().collect());
    }
    let mut paths = match list(&outlying.dir) {
        Err(e) if e.source.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed?,
    };
    paths.retain(|path| path.file_name().is_some_and(is_of_wal));
    Ok(paths)
}

/// Whether PostgreSQL makes something with this name in `pg_wal`. What else is there is somebody's who
/// has the same disk: an archive, the WAL of another server.
pub(super) fn is_of_wal(name: &OsStr) -> bool {
    const NAMES: [&str; 4] = ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"];
    let Some((stem, ending)) = parts(name) else { return false };
    is_segment(name)
        || (ending.is_empty() && NAMES.contains(&stem))
        || stem == "xlogtemp"
        || (is_hex(stem, 8) && ending == "history")
}

/// Whether it is the name of a segment of WAL, or of what says something of one: nobody makes these
/// anew.
pub fn is_segment(name: &OsStr) -> bool {
    let fits =
        |ending: &str| ending.is_empty() || ending == "partial" || ending.ends_with("backup");
    parts(name).is_some_and(|(stem, ending)| is_hex(stem, 24) && fits(ending))
}

/// The name up to its first dot, and what comes after it.
fn parts(name: &OsStr) -> Option<(&str, &str)> {
    let name = name.to_str()?;
    // We write a file under this name first.
    let name = name.strip_suffix(".quorate-tmp").unwrap_or(name);
    Some(name.split_once('.').unwrap_or((name, "")))
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The directory in each tablespace that is of this data directory's version, such as
/// `PG_15_202209061`.
fn version_dir(pgdata: &Path) -> Option<String> {
    let major = fs::read_to_string(pgdata.join("PG_VERSION")).ok()?;
    let mut catalog = [0; 4];
    let control = fs::File::open(pgdata.join("global/pg_control")).ok()?;
    control.read_exact_at(&mut catalog, CATALOG_OFFSET).ok()?;
    Some(format!("PG_{}_{}", major.trim(), u32::from_ne_bytes(catalog)))
}

/// Bytes that `pgdata` has elsewhere, without what is in the directories `shared` with others. What
/// cannot be read counts as nothing: it is for bounds only.
pub fn bytes(pgdata: &Path, shared: &BTreeSet<PathBuf>) -> u64 {
    let own = of(pgdata).unwrap_or_default().into_iter().filter(|o| !shared.contains(&o.dir));
    own.flat_map(|o| contents(pgdata, &o).unwrap_or_default()).map(|path| tree_bytes(&path)).sum()
}

/// Bytes of WAL in `dir`, which others may use as well.
pub fn wal_bytes(dir: &Path) -> u64 {
    let wal = Outlying { tablespace: None, dir: dir.to_owned() };
    contents(dir, &wal).unwrap_or_default().iter().map(|path| tree_bytes(path)).sum()
}

/// Bytes used below `path`, links not followed.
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

/// Removes what `pgdata` has elsewhere, but nothing in the directories `shared` with others.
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
        // The operator's own stay, empty.
        take_back(&outlying.dir, user);
    }
    Ok(())
}

/// Removes a file, or a directory with its content, if it is there. Links are not followed.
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

/// Moves the WAL of a stopped server: from behind its link into the data directory, where `to` is
/// `None`, or from there to the empty directory `to`. At every moment `pg_wal` is whole.
pub fn move_wal(pgdata: &Path, to: Option<&Path>, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, pgdata, || {
        let (place, twin) = (pgdata.join("pg_wal"), pgdata.join("pg_wal.quorate-tmp"));
        remove_any(&twin)?;
        let from = volume::follow(&place)?;
        // Within the data directory all is its own.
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
            // It holds room that others need.
            let _ = remove_any(&twin);
            return Err(e);
        }
        let flags = nix::fcntl::RenameFlags::RENAME_EXCHANGE;
        let here = nix::fcntl::AT_FDCWD;
        nix::fcntl::renameat2(here, &twin, here, &place, flags)
            .map_err(|e| Error::new("replace", &place, e.into()))?;
        files::sync_dir(pgdata)?;
        // What was there before: the link or the directory, and what the link led to.
        remove_any(&twin)?;
        if outside {
            all.iter().try_for_each(|path| remove_any(path))?;
        }
        Ok(())
    })
}

/// Copies regular files, and directories with theirs, durably.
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

    /// A data directory whose `pg_wal` and one tablespace lie elsewhere.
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

        // The new one is beside it, on the same disk.
        let (new_wal, new_space) =
            (provide(&wal, true, AT, &user).unwrap(), provide(&space, true, AT, &user).unwrap());
        assert_eq!(new_wal, root.join("disk/wal.quorate-19700101T000000Z"));
        let new = scene(&root, "new", &new_wal, &new_space);
        let shared: BTreeSet<_> = of(&new).unwrap().into_iter().map(|o| o.dir).collect();
        // Another version's, and what we make below it, are not this data directory's.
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

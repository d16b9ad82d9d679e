//! A data directory's external directories: `pg_wal` and tablespaces behind symlinks.
//!
//! A re-clone keeps them on the same disks. Each data directory, including a replaced one that is
//! kept (set aside), has its own external directories, which count toward its size and are removed
//! with it.
//!
//! A re-clone never replaces or renames an existing external directory. It writes to a new sibling,
//! `<directory>.quorate-<UTC time>`, or to a subdirectory if a sibling would be on another file
//! system. Once the original directory is empty, the next re-clone uses it again. The PostgreSQL OS
//! user controls the symlinks in a data directory, so their targets are changed only as that user.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_types::WallMillis;

use crate::data_dir::layout::Layout;
use crate::data_dir::set_aside::utc_timestamp;
use crate::data_dir::volume;
use crate::files::{self, Error};
use crate::process::os_user::OsUser;
use crate::tools::controldata;

/// Marks the external WAL and tablespace directories that Quorate creates, which are named
/// `quorate-<time>` or `<directory>.quorate-<time>`.
const NAME_MARKER: &str = "quorate-";
/// Length of a timestamp such as `20260131T235959Z`.
const TIMESTAMP_BYTES: usize = 16;
/// Offset of the catalog version in `pg_control`, after the system identifier and the control file
/// version.
const CATALOG_OFFSET: usize = 12;

/// An external WAL or tablespace directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalDir {
    /// Tablespace OID; `None` for `pg_wal`.
    pub tablespace: Option<u32>,
    /// The directory that the `pg_wal` or tablespace symlink points to.
    pub dir: PathBuf,
}

/// Lists the external directories of a data directory, including the targets of dangling symlinks.
pub fn find_all(pgdata: &Path) -> Result<Vec<ExternalDir>, Error> {
    let mut found = Vec::new();
    let wal = pgdata.join("pg_wal");
    if is_link(&wal)? {
        found.push(ExternalDir { tablespace: None, dir: volume::resolve_symlink(&wal)? });
    }
    let tablespaces = pgdata.join("pg_tblspc");
    let entries = match fs::read_dir(&tablespaces) {
        Ok(entries) => entries,
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
            return Ok(found);
        }
        Err(e) => return Err(Error::new("list", &tablespaces, e)),
    };
    for entry in entries {
        let path = entry.map_err(|e| Error::new("list", &tablespaces, e))?.path();
        let oid = path.file_name().and_then(|name| name.to_str()?.parse().ok());
        if let Some(oid) = oid
            && is_link(&path)?
        {
            found.push(ExternalDir { tablespace: Some(oid), dir: volume::resolve_symlink(&path)? });
        }
    }
    found.sort_by_key(|o| o.tablespace);
    Ok(found)
}

fn is_link(path: &Path) -> Result<bool, Error> {
    match fs::symlink_metadata(path) {
        Ok(meta) => Ok(meta.is_symlink()),
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => Ok(false),
        Err(e) => Err(Error::new("stat", path, e)),
    }
}

/// Returns the original WAL or tablespace directory for which Quorate created `dir` as a
/// timestamped substitute, or `dir` itself if it is not a substitute.
pub fn original_dir(dir: &Path) -> PathBuf {
    let stamped = |rest: &str| rest.len() == TIMESTAMP_BYTES && rest.ends_with('Z');
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    if name.strip_prefix(NAME_MARKER).is_some_and(stamped) {
        return files::parent(dir).to_owned();
    }
    match name.rsplit_once(&format!(".{NAME_MARKER}")) {
        Some((name, stamp)) if stamped(stamp) => dir.with_file_name(name),
        _ => dir.to_owned(),
    }
}

/// Checks whether `dir` is missing or empty.
pub(super) fn is_free(dir: &Path) -> Result<bool, Error> {
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(Error::new("list", dir, e)),
    }
}

/// Returns an empty directory for new WAL or tablespace files: `dir` itself if it is free, or else
/// a new sibling or subdirectory, leaving the contents of `dir` alone. A subdirectory is used only
/// if those contents belong to this member (`own`) or to no server, because rewinding another
/// member on this host would remove anything below its tablespace.
///
/// # Errors
/// The PostgreSQL OS user cannot create the directory, or a symlink is dangling. The error names
/// the directory.
pub fn allocate(dir: &Path, own: bool, at: WallMillis, user: &OsUser) -> Result<PathBuf, Error> {
    let origin = original_dir(dir);
    if let Some((link, _)) = volume::find_dangling_symlink(&origin) {
        return Err(Error::new("follow", &link, io::ErrorKind::NotFound.into()));
    }
    let mounted = volume::is_mount_point(&origin)?;
    files::as_user(user, &origin, || {
        if is_free(&origin)? {
            create_dir_durably(&origin)?;
            return Ok(origin.clone());
        }
        for seconds in 0.. {
            let stamp = utc_timestamp(WallMillis(at.0.saturating_add(seconds * 1000)));
            let mut sibling = origin.as_os_str().to_owned();
            sibling.push(format!(".{NAME_MARKER}{stamp}"));
            let (sibling, subdir) =
                (PathBuf::from(sibling), origin.join(format!("{NAME_MARKER}{stamp}")));
            if files::exists(&sibling)? || files::exists(&subdir)? {
                continue;
            }
            // A sibling of a mount point is on another file system.
            if !mounted {
                match create_exclusively(&sibling) {
                    Ok(true) => return Ok(sibling),
                    Ok(false) => continue,
                    Err(e) if !own => return Err(e),
                    Err(_) => {}
                }
            } else if !own && is_tablespace(&origin)? {
                return Err(Error::new("use", &origin, io::ErrorKind::AlreadyExists.into()));
            }
            if create_exclusively(&subdir)? {
                return Ok(subdir);
            }
        }
        Err(Error::new("create", &origin, io::ErrorKind::AlreadyExists.into()))
    })
}

/// Returns the directory in which [`create_substitute`] creates its directory: the parent of the
/// original of `dir` if it is on the same file system and writable, and otherwise that original.
pub fn substitute_parent(dir: &Path, user: &OsUser) -> Result<PathBuf, Error> {
    let origin = original_dir(dir);
    let parent = files::parent(&origin).to_owned();
    let device = |path: &Path| fs::metadata(path).map_err(|e| Error::new("stat", path, e));
    let is_usable = device(dir)?.dev() == device(&parent)?.dev()
        && !volume::is_mount_point(&origin)?
        && files::check_writable(&parent, user).is_ok();
    Ok(if is_usable { parent } else { origin })
}

/// Creates a new WAL or tablespace directory on the file system of this member's `dir`.
pub fn create_substitute(dir: &Path, at: WallMillis, user: &OsUser) -> Result<PathBuf, Error> {
    let (origin, parent) = (original_dir(dir), substitute_parent(dir, user)?);
    files::as_user(user, &parent, || {
        let mut at = at;
        loop {
            let mut name = std::ffi::OsString::new();
            if parent != origin {
                name.extend([origin.file_name().unwrap_or_default(), OsStr::new(".")]);
            }
            name.push(format!("{NAME_MARKER}{}", utc_timestamp(at)));
            let path = parent.join(name);
            if create_exclusively(&path)? {
                return Ok(path);
            }
            at.0 += 1000;
        }
    })
}

/// Creates a directory durably. Returns `false` if it exists, because another member may have it.
fn create_exclusively(dir: &Path) -> Result<bool, Error> {
    match fs::DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => files::sync_parent(dir).map(|()| true),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(e) => Err(Error::new("create", dir, e)),
    }
}

/// Checks whether any server has a tablespace in `dir`.
fn is_tablespace(dir: &Path) -> Result<bool, Error> {
    let entries = fs::read_dir(dir).map_err(|e| Error::new("list", dir, e))?;
    let mut names = entries.flatten().map(|entry| entry.file_name());
    Ok(names.any(|name| name.to_string_lossy().starts_with("PG_")))
}

fn create_dir_durably(dir: &Path) -> Result<(), Error> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|e| Error::new("create", dir, e))?;
    files::sync_parent(dir)
}

/// Removes an external WAL or tablespace directory that [`allocate`] created, if it is empty.
pub fn remove_if_unused(dir: &Path, user: &OsUser) {
    // Never remove a preexisting or non-empty directory.
    if original_dir(dir) != dir {
        let _ = files::as_user(user, dir, || {
            fs::remove_dir(dir).map_err(|e| Error::new("remove", dir, e))
        });
    }
}

/// Lists the entries of an external WAL or tablespace directory that belong to the data directory
/// `pgdata`. Other servers may have their own entries there.
fn owned_entries(pgdata: &Path, external: &ExternalDir) -> Result<Vec<PathBuf>, Error> {
    if external.tablespace.is_some() {
        // If the version directory is unknown, no entry is known to belong to `pgdata`.
        return Ok(version_dir(pgdata).map(|own| external.dir.join(own)).into_iter().collect());
    }
    let mut paths = match list(&external.dir) {
        Err(e) if e.source.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed?,
    };
    paths.retain(|path| path.file_name().is_some_and(is_wal_entry));
    Ok(paths)
}

/// Returns the external WAL directory of `pgdata` if it also has other entries, which `pg_rewind`
/// would delete.
pub fn shared_wal_dir(pgdata: &Path) -> Result<Option<PathBuf>, Error> {
    let wal = find_all(pgdata)?.into_iter().find(|external| external.tablespace.is_none());
    let Some(ExternalDir { dir, .. }) = wal else { return Ok(None) };
    // WAL-G recreates its directories.
    let disposable = [crate::sql::readiness::WRITE_CHECK_FILE, "walg_data", ".wal-g"];
    let is_known = |name: &OsStr| is_wal_entry(name) || disposable.iter().any(|own| name == *own);
    let is_own = list(&dir)?.iter().all(|path| path.file_name().is_some_and(is_known));
    Ok((!is_own).then_some(dir))
}

/// Returns an entry in a tablespace location of `pgdata` that is not its own. `pg_rewind` would
/// delete or overwrite it.
pub(crate) fn foreign_tablespace_entry(pgdata: &Path) -> Result<Option<PathBuf>, Error> {
    for external in find_all(pgdata)?.iter().filter(|external| external.tablespace.is_some()) {
        let own = owned_entries(pgdata, external)?;
        let is_foreign = |path: &PathBuf| !own.contains(path) && !path.ends_with("lost+found");
        if files::exists(&external.dir)?
            && let Some(path) = list(&external.dir)?.into_iter().find(is_foreign)
        {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Checks whether PostgreSQL or the agent creates an entry with this name in `pg_wal`. Other entries belong to
/// other users of the disk, such as an archive or another server's WAL.
pub fn is_wal_entry(name: &OsStr) -> bool {
    const NAMES: [&str; 4] = ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"];
    let Some((stem, extension)) = split_name(name) else { return false };
    is_segment(name)
        || (extension.is_empty() && NAMES.contains(&stem))
        || ["xlogtemp", "pgsql_tmp"].contains(&stem)
        || (is_hex(stem, 8) && extension == "history")
}

/// Checks whether this is the name of a WAL segment, a partial segment or a backup history file.
/// These cannot be recreated.
pub fn is_segment(name: &OsStr) -> bool {
    let fits = |extension: &str| {
        extension.is_empty() || extension == "partial" || extension.ends_with("backup")
    };
    split_name(name).is_some_and(|(stem, extension)| is_hex(stem, 24) && fits(extension))
}

/// Splits a file name at its first dot.
fn split_name(name: &OsStr) -> Option<(&str, &str)> {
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
pub fn version_dir(pgdata: &Path) -> Option<String> {
    let major = fs::read_to_string(pgdata.join("PG_VERSION")).ok()?;
    let control = controldata::read_raw(pgdata).ok()??;
    let catalog = *control.get(CATALOG_OFFSET..)?.first_chunk()?;
    Some(format!("PG_{}_{}", major.trim(), u32::from_ne_bytes(catalog)))
}

/// Returns the size in bytes of the WAL and tablespace directories that `pgdata` keeps outside the
/// data directory, except those in `shared`. Unreadable entries count as zero, since the result is
/// used only for limits.
pub fn external_bytes(pgdata: &Path, shared: &BTreeSet<PathBuf>) -> u64 {
    let own = find_all(pgdata).unwrap_or_default().into_iter().filter(|o| !shared.contains(&o.dir));
    own.flat_map(|o| owned_entries(pgdata, &o).unwrap_or_default())
        .map(|path| tree_bytes(&path))
        .sum()
}

/// Returns the size in bytes of the WAL in `dir`, ignoring unrelated files.
pub fn wal_bytes(dir: &Path) -> u64 {
    let wal = ExternalDir { tablespace: None, dir: dir.to_owned() };
    owned_entries(dir, &wal).unwrap_or_default().iter().map(|path| tree_bytes(path)).sum()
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

/// Removes the WAL and tablespace files that `pgdata`, an unused data directory of `member`, keeps
/// outside. Spares the directories in `shared`, and the tablespaces that another server uses.
pub(super) fn remove(
    member: &Layout,
    pgdata: &Path,
    shared: &BTreeSet<PathBuf>,
    user: &OsUser,
) -> Result<(), Error> {
    for external in find_all(pgdata)? {
        let dir = &external.dir;
        if shared.contains(dir) {
            continue;
        }
        let entries = files::as_user(user, dir, || owned_entries(pgdata, &external))?;
        if external.tablespace.is_none() || member.release_tablespace(dir, &entries, pgdata, user) {
            files::as_user(user, dir, || entries.iter().try_for_each(|path| remove_any(path)))?;
        }
        // Directories that the operator created remain, empty.
        remove_if_unused(&external.dir, user);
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

/// Durably makes `path` a symbolic link to `target`, replacing anything else of its name.
pub(crate) fn replace_with_link(path: &Path, target: &Path) -> Result<(), Error> {
    if fs::read_link(path).is_ok_and(|old| old == target) {
        return Ok(());
    }
    remove_any(path)?;
    fs::symlink(target, path).map_err(|e| Error::new("create", path, e))?;
    files::sync_parent(path)
}

/// Moves a stopped server's WAL: from its external directory into the data directory if `to` is
/// `None`, or otherwise to the empty directory `to`. `pg_wal` is complete at all times.
pub fn move_wal(pgdata: &Path, to: Option<&Path>, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, pgdata, || {
        let (pg_wal, staging) = (pgdata.join("pg_wal"), pgdata.join("pg_wal.quorate-tmp"));
        remove_any(&staging)?;
        let from = volume::resolve_symlink(&pg_wal)?;
        // Inside the data directory, all of `pg_wal` belongs to this server.
        let outside = from != pg_wal;
        let wal = ExternalDir { tablespace: None, dir: from.clone() };
        let all = if outside { owned_entries(pgdata, &wal)? } else { list(&from)? };
        let copied = match to {
            Some(to) => copy_all(&all, to, user).and_then(|()| {
                let linked = fs::symlink(to, &staging);
                linked.map_err(|e| Error::new("create", &staging, e))
            }),
            None => create_dir_durably(&staging).and_then(|()| copy_all(&all, &staging, user)),
        };
        if let Err(e) = copied {
            // The partial copy wastes disk space.
            let _ = remove_any(&staging);
            return Err(e);
        }
        let flags = nix::fcntl::RenameFlags::RENAME_EXCHANGE;
        fs::rename_with(&staging, &pg_wal, flags).map_err(|e| Error::new("replace", &pg_wal, e))?;
        files::sync_dir(pgdata)?;
        // Remove the old symlink or directory, and the WAL that the symlink pointed to.
        remove_any(&staging)?;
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
        let kind = fs::symlink_metadata(path).map_err(|e| Error::new("stat", path, e))?;
        if kind.is_file() {
            files::copy_file(path, &target, user)?;
        } else if kind.is_dir() {
            create_dir_durably(&target)?;
            copy_all(&list(path)?, &target, user)?;
        }
    }
    files::sync_dir(to)
}

pub(super) fn list(dir: &Path) -> Result<Vec<PathBuf>, Error> {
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
    fn create_data_dir(root: &Path, name: &str, wal: &Path, space: &Path) -> PathBuf {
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

    fn member(root: &Path) -> Layout {
        Layout::new(root.join("data"), "/run".into(), "/run".into(), "/log".into()).unwrap()
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name());
        let mut names: Vec<_> = entries.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn each_data_directory_has_separate_external_dirs() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let user = OsUser::current().unwrap();
        let (wal, space) = (root.join("disk/wal"), root.join("disk/space"));
        let old = create_data_dir(&root, "old", &wal, &space);
        let found = find_all(&old).unwrap();
        assert_eq!(found.iter().map(|o| &o.dir).collect::<Vec<_>>(), [&wal, &space]);

        // The new directory is a sibling on the same disk.
        let (new_wal, new_space) =
            (allocate(&wal, true, AT, &user).unwrap(), allocate(&space, true, AT, &user).unwrap());
        assert_eq!(new_wal, root.join("disk/wal.quorate-19700101T000000Z"));
        let new = create_data_dir(&root, "new", &new_wal, &new_space);
        let shared: BTreeSet<_> = find_all(&new).unwrap().into_iter().map(|o| o.dir).collect();
        // Another version's directory and our subdirectory do not belong to this data directory.
        fs::create_dir(space.join("PG_17_202406281")).unwrap();
        fs::create_dir(wal.join("quorate-19700101T000000Z")).unwrap();
        assert!(external_bytes(&old, &shared) > 0);
        remove(&member(&root), &old, &shared, &user).unwrap();
        assert_eq!(names(&space), ["PG_17_202406281"]);
        assert_eq!(names(&wal), ["quorate-19700101T000000Z"]);
        assert_eq!(
            (external_bytes(&new, &shared), names(&new_wal).len()),
            (0, 2),
            "a shared directory is neither counted nor removed"
        );
        fs::remove_dir(wal.join("quorate-19700101T000000Z")).unwrap();
        assert_eq!(
            allocate(&new_wal, true, AT, &user).unwrap(),
            wal,
            "the original WAL directory is reused"
        );
        remove(&member(&root), &new, &BTreeSet::new(), &user).unwrap();
        assert!(!new_wal.exists() && wal.exists());
        symlink("nowhere", root.join("link")).unwrap();
        assert!(allocate(&root.join("link"), true, AT, &user).is_err());
    }

    #[test]
    fn unrelated_files_in_wal_dir_are_kept() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let user = OsUser::current().unwrap();
        let wal = root.join("wal");
        let pgdata = create_data_dir(&root, "data", &wal, &root.join("space"));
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
        remove(&member(&root), &pgdata, &BTreeSet::new(), &user).unwrap();
        assert_eq!(
            (names(&wal).as_slice(), names(&again)),
            (&theirs.map(str::to_owned)[..], vec!["archive".to_owned()])
        );
    }

    #[test]
    fn wal_moves_into_and_out_of_data_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let user = OsUser::current().unwrap();
        let wal = root.join("wal");
        let pgdata = create_data_dir(&root, "data", &wal, &root.join("space"));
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

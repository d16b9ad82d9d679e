//! Selects the files of a data directory for a backup: the same as `pg_basebackup` (see
//! PostgreSQL's `backup/basebackup.c`), minus Quorate's own files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_host::fs::{self, Metadata};
pub use quorate_postgres::data_dir::backup_files::{CONTROL_FILE, has_pages};
use quorate_postgres::data_dir::backup_files::{
    EMPTY_DIRS, TABLESPACE_DIR, is_excluded, is_unlogged,
};
use quorate_postgres::process::os_user::OsUser;
use tracing::warn;

use super::manifest::{EntryKind, FilePath, FileStamp, ManifestEntry};
use super::part::PART_BYTES;
use crate::member::files;

/// The subdirectory that PostgreSQL expects in `pg_wal`.
const ARCHIVE_STATUS_DIR: &str = "pg_wal/archive_status";

/// Time without modification after which a data file is assumed to have no write in progress, even
/// on a stalling disk.
const STABLE_AGE: Duration = Duration::from_secs(3600);
/// Maximum directory depth, well above that of any PostgreSQL directory.
const DEPTH_MAX: usize = 32;

/// Result of scanning a data directory.
#[derive(Debug, Default)]
pub struct DataDirListing {
    /// Files, directories and links to back up, each directory before its contents. The control
    /// file is not included.
    pub entries: Vec<ManifestEntry>,
    /// Tablespace locations, by OID.
    pub tablespaces: BTreeMap<u32, FilePath>,
    /// Permission bits of the data directory itself.
    pub mode: u32,
}

/// Failure to read a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("could not read {}: {why}", path.display())]
pub struct ReadError {
    pub path: PathBuf,
    pub why: io::Error,
}

impl ReadError {
    /// Returns a converter for [`Result::map_err`] that attaches this path.
    pub fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |why| Self { path, why }
    }
}

/// Maps a "not found" error to `None`. A file may be removed during a backup, because the WAL also
/// records the removal.
pub fn if_exists<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, ReadError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ReadError::at(path)(error)),
    }
}

/// Lists the data directory `data` with the permissions of `user`. Tablespaces can also hold
/// directories of other servers; only this server's, such as `PG_15_202209061`, is included.
///
/// Links are followed to tablespaces, to PostgreSQL's own directories and to regular files that the
/// user can read. Any other link is recorded without its target's content.
pub fn scan(data: &Path, tablespace_dir: &str, user: &OsUser) -> Result<DataDirListing, ReadError> {
    user.with_file_rights(|| walk(data, tablespace_dir)).map_err(ReadError::at(data))?
}

/// Whether the current thread can read this file or list this directory.
fn is_readable(path: &Path, metadata: &Metadata) -> bool {
    let opened = match metadata.is_dir() {
        true => fs::read_dir(path).map(drop),
        false => files::open_regular(path).map(drop),
    };
    // Any other failure is reported when the file is read.
    opened.err().is_none_or(|error| {
        !matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput)
            && error.raw_os_error() != Some(libc::ELOOP)
    })
}

/// Whether a backup without this path would be incomplete.
fn is_essential(path: &Path) -> bool {
    has_pages(path) || is_in_postgres_dir(path) && path.components().count() > 1
}

fn is_database_dir(path: &Path) -> bool {
    let oid = path.strip_prefix("base").ok().and_then(Path::to_str);
    oid.is_some_and(|oid| oid.parse::<u32>().is_ok())
}

fn walk(data: &Path, tablespace_dir: &str) -> Result<DataDirListing, ReadError> {
    let metadata = fs::metadata(data).map_err(ReadError::at(data))?;
    let (mode, owner) = (metadata.permissions().mode() & 0o7777, metadata.uid());
    let (now, mut listing) =
        (SystemTime::now(), DataDirListing { mode, ..DataDirListing::default() });
    let mut todo = vec![PathBuf::new()];
    while let Some(dir) = todo.pop() {
        let dir_path = data.join(&dir);
        let Some(entries) = if_exists(&dir_path, fs::read_dir(&dir_path))? else { continue };
        let names: io::Result<BTreeSet<_>> = entries.map(|e| Ok(e?.file_name())).collect();
        let names = names.map_err(ReadError::at(&dir_path))?;
        for name in &names {
            let (path, text) = (dir.join(name), name.to_string_lossy());
            let of_tablespace = dir.as_os_str() == TABLESPACE_DIR;
            let foreign = dir.starts_with(TABLESPACE_DIR)
                && dir.components().count() == 2
                && *text != *tablespace_dir;
            if is_excluded(&dir, &text)
                || path.as_os_str() == crate::member::state::PGDATA_FILE
                || is_unlogged(&dir, &text, |n| names.contains(Path::new(n).as_os_str()))
                || foreign
            {
                continue;
            }
            let at = data.join(&path);
            let Some(mut metadata) = if_exists(&at, fs::symlink_metadata(&at))? else {
                continue;
            };
            let mode_mask = mode_mask(&metadata, owner);
            if metadata.is_symlink() {
                let Some(to) = if_exists(&at, fs::read_link(&at))? else { continue };
                let followed = fs::metadata(&at);
                let number = text.parse().ok().filter(|_| of_tablespace);
                let is_followed = |to: &Metadata| match to.is_dir() {
                    true => {
                        is_in_postgres_dir(&path) && (is_essential(&path) || is_readable(&at, to))
                    }
                    false => to.is_file() && is_readable(&at, to),
                };
                match followed {
                    Ok(to) if is_followed(&to) => metadata = to,
                    // `DROP TABLESPACE` removes the link, never its target. A disk may be unmounted.
                    Err(error)
                        if (number.is_some() || is_database_dir(&path)) && at.is_symlink() =>
                    {
                        return Err(ReadError::at(&at)(error));
                    }
                    Err(_) if number.is_some() => continue,
                    _ => {
                        let kind = EntryKind::Link(FilePath::from_path(&to));
                        listing.entries.push(ManifestEntry {
                            path: FilePath::from_path(&path),
                            mode: 0o777,
                            kind,
                        });
                        continue;
                    }
                }
                if let Some(number) = number {
                    // A restore gives this location to the user, so it must be the user's already.
                    let location = dir_path.join(&to);
                    let is_owned =
                        |dir: &Path| fs::metadata(dir).is_ok_and(|dir| dir.uid() == owner);
                    if !is_owned(&location) && !is_owned(&location.join(tablespace_dir)) {
                        let reason = "the tablespace has another owner than the data directory";
                        return Err(ReadError::at(&at)(io::Error::other(reason)));
                    }
                    listing.tablespaces.insert(number, FilePath::from_path(&to));
                }
            } else if (metadata.is_dir() || metadata.is_file())
                && !is_essential(&path)
                && !is_readable(&at, &metadata)
            {
                // Such as `lost+found`. The server cannot depend on what its user cannot read.
                warn!(path = %at.display(), "skipping a path that the PostgreSQL user cannot read");
                continue;
            }
            let (mode, name) =
                (metadata.permissions().mode() & mode_mask, FilePath::from_path(&path));
            // A restore must not inherit the member's block of new tablespaces.
            let mode = if path.as_os_str() == "pg_tblspc" { mode | 0o200 } else { mode };
            let kind = if metadata.is_dir() {
                if !EMPTY_DIRS.iter().any(|dir| path.as_os_str() == *dir)
                    && path.components().count() < DEPTH_MAX
                {
                    todo.push(path);
                }
                EntryKind::Directory
            } else if metadata.is_file() {
                // An empty file may grow before it is read.
                let parts = vec![None; metadata.len().div_ceil(PART_BYTES as u64).max(1) as usize];
                EntryKind::File { bytes: metadata.len(), parts, seen: stable_stamp(&metadata, now) }
            } else {
                continue;
            };
            listing.entries.push(ManifestEntry { path: name, mode, kind });
        }
    }
    listing.entries.push(ManifestEntry {
        path: FilePath::from_path(Path::new(ARCHIVE_STATUS_DIR)),
        mode,
        kind: EntryKind::Directory,
    });
    listing.entries.sort_by(|a, b| a.path.path().cmp(b.path.path()));
    Ok(listing)
}

/// Returns the metadata by which the next backup detects whether the file has changed, if it has
/// been unmodified long enough to rule out a write in progress.
fn stable_stamp(metadata: &Metadata, now: SystemTime) -> Option<FileStamp> {
    let nanoseconds = |seconds: i64, rest: i64| seconds.saturating_mul(1_000_000_000) + rest;
    let changed = (
        nanoseconds(metadata.mtime(), metadata.mtime_nsec()),
        nanoseconds(metadata.ctime(), metadata.ctime_nsec()),
    );
    let since = now.checked_sub(STABLE_AGE)?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    let old = i128::from(changed.0.max(changed.1)) < i128::try_from(since.as_nanos()).ok()?;
    old.then_some(FileStamp { changed, inode: metadata.ino() })
}

/// Checks whether the path is in one of PostgreSQL's own directories, so that a link's target is
/// part of the data and not of the host.
fn is_in_postgres_dir(path: &Path) -> bool {
    let first = path.components().next().map(|c| c.as_os_str().as_bytes());
    first.is_some_and(|name| name == b"base" || name == b"global" || name.starts_with(b"pg_"))
}

/// A link's target or a file of root is restored as a file of `owner`, and PostgreSQL accepts such a
/// private key only if no one else can read it.
fn mode_mask(entry: &Metadata, owner: u32) -> u32 {
    let may_be_roots_key = entry.is_file() && entry.uid() != owner && entry.mode() & 0o077 == 0o040;
    if entry.is_symlink() || may_be_roots_key { 0o700 } else { 0o7777 }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn scan_selects_backup_files() {
        let root = tempfile::tempdir().unwrap();
        let (data, disk) = (root.path().join("data"), root.path().join("disk"));
        let put = |path: &Path| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        };
        let wanted = [
            "PG_VERSION",
            "base/1/16384",
            "base/1/16385_init",
            "base/1/odd name",
            "global/1262",
            "pg_xact/0000",
            "postgresql.conf",
            "mine/deep/er",
        ];
        let unwanted = [
            "base/1/16385",
            "base/1/16385_fsm",
            "base/1/16385.1",
            "base/1/t3_16390",
            "base/1/t3_16390_fsm.1",
            "base/1/pg_internal.init.7",
            "base/pgsql_tmp/pgsql_tmp7.0",
            "global/pg_control",
            "postmaster.pid",
            "pg_replslot/a/state",
            "pg_stat_tmp/x",
            "standby.signal",
            "a.quorate-tmp",
            "quorate.reserve",
        ];
        wanted.iter().chain(&unwanted).for_each(|name| put(&data.join(name)));
        let odd = std::ffi::OsStr::from_bytes(b"mine/\xFF");
        put(&data.join(odd));
        for elsewhere in
            ["PG_15_1/5/16386", "PG_14_1/5/1", "wal/000000010000000000000001", "conf", "log/x"]
        {
            put(&disk.join(elsewhere));
        }
        fs::create_dir(data.join("pg_tblspc")).unwrap();
        let links = [
            (".", "pg_tblspc/16400"),
            ("wal", "pg_wal"),
            ("conf", "pg_hba.conf"),
            ("log", "log"),
            ("no", "no"),
        ];
        for (to, link) in links {
            symlink(disk.join(to), data.join(link)).unwrap();
        }
        let listing = scan(&data, "PG_15_1", &OsUser::current().unwrap()).unwrap();
        let names = |wanted: fn(&EntryKind) -> bool| -> BTreeSet<Vec<u8>> {
            listing.entries.iter().filter(|e| wanted(&e.kind)).map(|e| e.path.0.clone()).collect()
        };
        let mut files: BTreeSet<Vec<u8>> =
            wanted.iter().map(|name| name.as_bytes().to_vec()).collect();
        files.extend(
            [odd.as_bytes(), b"pg_tblspc/16400/PG_15_1/5/16386", b"pg_hba.conf"]
                .map(<[u8]>::to_vec),
        );
        assert_eq!(names(|kind| matches!(kind, EntryKind::File { .. })), files);
        assert_eq!(
            names(|kind| matches!(kind, EntryKind::Link(_))),
            [b"log".to_vec(), b"no".to_vec()].into()
        );
        let directories = names(|kind| matches!(kind, EntryKind::Directory));
        assert!(
            directories.contains(&b"pg_wal/archive_status"[..])
                && directories.contains(&b"pg_replslot"[..])
        );
        assert_eq!(listing.tablespaces, [(16400, FilePath::from_path(&disk.join(".")))].into());
        let new = listing
            .entries
            .iter()
            .all(|e| !matches!(e.kind, EntryKind::File { seen: Some(_), .. }));
        assert!(new, "recently modified files are not recorded as unchanged");
        std::os::unix::fs::symlink(disk.join("unmounted"), data.join("base/7")).unwrap();
        let error = scan(&data, "PG_15_1", &OsUser::current().unwrap()).map(drop).unwrap_err();
        assert!(error.to_string().contains("base/7"), "{error}");
    }

    #[test]
    fn scan_skips_files_the_user_cannot_read() {
        let user = OsUser::resolve(None).unwrap();
        if !user.needs_switch() {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let chmod = |name, mode| fs::set_permissions(path(name), fs::Permissions::from_mode(mode));
        chmod("", 0o755).unwrap();
        let directories = [
            ("data", 0o755),
            ("data/pg_tblspc", 0o755),
            ("data/lost+found", 0o700),
            ("closed", 0o700),
        ];
        for (name, mode) in directories {
            fs::create_dir(path(name)).unwrap();
            chmod(name, mode).unwrap();
        }
        for (name, mode) in
            [("key", 0o644), ("secret", 0o600), ("closed/x", 0o644), ("data/own", 0o600)]
        {
            fs::write(path(name), "x").unwrap();
            chmod(name, mode).unwrap();
        }
        nix::unistd::mkfifo(&path("data/fifo"), nix::sys::stat::Mode::all()).unwrap();
        let links = [
            ("key", "server.key"),
            ("secret", "note"),
            ("closed/x", "inner"),
            ("closed", "pg_closed"),
            ("data/fifo", "pg_pipe"),
            ("/proc/self/maps", "maps"),
        ];
        for (to, link) in links {
            symlink(path(to), path("data").join(link)).unwrap();
        }
        let listing = scan(&path("data"), "PG_15_1", &user).unwrap();
        let names = |wanted: fn(&EntryKind) -> bool| -> Vec<_> {
            let entries = listing.entries.iter().filter(|entry| wanted(&entry.kind));
            entries.map(|entry| entry.path.path().to_str().unwrap()).collect()
        };
        assert_eq!(names(|kind| matches!(kind, EntryKind::File { .. })), ["server.key"]);
        assert_eq!(
            names(|kind| matches!(kind, EntryKind::Link(_))),
            ["inner", "maps", "note", "pg_closed", "pg_pipe"]
        );
        symlink(path("closed"), path("data/pg_tblspc/16400")).unwrap();
        let error = scan(&path("data"), "PG_15_1", &user).unwrap_err();
        assert!(error.path.ends_with("pg_tblspc/16400"), "a tablespace is never skipped: {error}");
        fs::remove_file(path("data/pg_tblspc/16400")).unwrap();
        symlink(path("unmounted"), path("data/pg_tblspc/16401")).unwrap();
        let error = scan(&path("data"), "PG_15_1", &user).unwrap_err();
        assert!(error.path.ends_with("pg_tblspc/16401"), "nor is a missing one: {error}");
    }
}

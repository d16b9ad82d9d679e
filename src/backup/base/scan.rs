//! Selects the files of a data directory for a backup: the same as `pg_basebackup` (see
//! PostgreSQL's `backup/basebackup.c`), minus Quorate's own files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_postgres::os_user::OsUser;
use tracing::warn;

use super::manifest::{Entry, Kind, Name, Seen};
use super::page::Relation;
use super::part::PART;
use crate::files;

/// Directories that are backed up empty, because their content belongs to the running server.
const EMPTY: [&str; 8] = [
    "pg_dynshmem",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_wal",
];
/// The subdirectory that PostgreSQL expects in `pg_wal`.
const IN_WAL: &str = "pg_wal/archive_status";
/// Excluded files: state of the running server, startup files, and leftovers of other backups.
const LEFT_OUT: [&str; 13] = [
    "backup_label",
    "backup_manifest",
    "current_logfiles",
    "current_logfiles.tmp",
    "postgresql.auto.conf.tmp",
    "postmaster.opts",
    "postmaster.pid",
    "quorate.check.conf",
    crate::member_state::PGDATA_FILE,
    "quorate.reserve",
    "recovery.signal",
    "standby.signal",
    "tablespace_map",
];
/// Prefix of PostgreSQL's temporary files, and suffix of Quorate's.
const TEMPORARY: &str = "pgsql_tmp";
const UNFINISHED: &str = ".quorate-tmp";
/// The relation cache file, which every server rebuilds.
const CACHE: &str = "pg_internal.init";
/// The control file, which is read after all others.
pub const CONTROL: &str = "global/pg_control";
/// Directory of the tablespace links.
const TABLESPACES: &str = "pg_tblspc";

/// A file that has been unmodified for this long has no write in progress, even on a stalling disk.
const SETTLED: Duration = Duration::from_secs(3600);
/// Maximum directory depth, well above that of any PostgreSQL directory.
const DEPTH_MAX: usize = 32;

/// Result of scanning a data directory.
#[derive(Debug, Default)]
pub struct Found {
    /// Entries, each directory before its contents. The control file is not included.
    pub entries: Vec<Entry>,
    /// Tablespace locations, by OID.
    pub tablespaces: BTreeMap<u32, Name>,
    /// Permission bits of the data directory itself.
    pub mode: u32,
}

/// Failure to read a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read: {why}", path.display())]
pub struct Unreadable {
    pub path: PathBuf,
    pub why: io::Error,
}

impl Unreadable {
    /// Returns a converter for [`Result::map_err`] that attaches this path.
    pub fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |why| Self { path, why }
    }
}

/// Maps "not found" to `None`. The WAL also records the removal.
pub fn there<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, Unreadable> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Unreadable::at(path)(error)),
    }
}

/// Lists the data directory `data` with the permissions of `user`. Tablespaces can also hold
/// directories of other servers; only this server's, such as `PG_15_202209061`, is included.
///
/// Links are followed to tablespaces, to PostgreSQL's own directories and to regular files that the
/// user can read. Any other link is recorded without its target's content.
pub fn scan(data: &Path, own: &str, user: &OsUser) -> Result<Found, Unreadable> {
    user.with_file_rights(|| walk(data, own)).map_err(Unreadable::at(data))?
}

/// Whether the current thread can read this file or list this directory.
fn is_readable(path: &Path, about: &Metadata) -> bool {
    let opened = match about.is_dir() {
        true => std::fs::read_dir(path).map(drop),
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
    has_pages(path) || is_of_postgresql(path) && path.components().count() > 1
}

fn walk(data: &Path, own: &str) -> Result<Found, Unreadable> {
    let about = std::fs::metadata(data).map_err(Unreadable::at(data))?;
    let mode = about.permissions().mode() & 0o7777;
    let (now, mut found) = (SystemTime::now(), Found { mode, ..Found::default() });
    let mut todo = vec![PathBuf::new()];
    while let Some(dir) = todo.pop() {
        let place = data.join(&dir);
        let Some(entries) = there(&place, std::fs::read_dir(&place))? else { continue };
        let names: io::Result<BTreeSet<_>> = entries.map(|e| Ok(e?.file_name())).collect();
        let names = names.map_err(Unreadable::at(&place))?;
        for name in &names {
            let (path, text) = (dir.join(name), name.to_string_lossy());
            let of_tablespace = dir.as_os_str() == TABLESPACES;
            let foreign =
                dir.starts_with(TABLESPACES) && dir.components().count() == 2 && *text != *own;
            if is_left_out(&dir, &text)
                || is_unlogged(&dir, &text, |n| names.contains(Path::new(n).as_os_str()))
                || foreign
            {
                continue;
            }
            let at = data.join(&path);
            let Some(mut about) = there(&at, std::fs::symlink_metadata(&at))? else { continue };
            // A link's target becomes a file of PostgreSQL's user, and PostgreSQL accepts a private
            // key only if no one else can read it.
            let rights = if about.is_symlink() { 0o700 } else { 0o7777 };
            if about.is_symlink() {
                let Some(to) = there(&at, std::fs::read_link(&at))? else { continue };
                let followed = std::fs::metadata(&at);
                let number = text.parse().ok().filter(|_| of_tablespace);
                let is_followed = |to: &Metadata| match to.is_dir() {
                    true => {
                        is_of_postgresql(&path) && (is_essential(&path) || is_readable(&at, to))
                    }
                    false => to.is_file() && is_readable(&at, to),
                };
                match followed {
                    Ok(to) if is_followed(&to) => about = to,
                    Err(error) if number.is_some() && error.kind() != io::ErrorKind::NotFound => {
                        return Err(Unreadable::at(&at)(error));
                    }
                    _ => {
                        let kind = Kind::Link(Name::of(&to));
                        found.entries.push(Entry { path: Name::of(&path), mode: 0o777, kind });
                        continue;
                    }
                }
                if let Some(number) = number {
                    found.tablespaces.insert(number, Name::of(&to));
                }
            } else if (about.is_dir() || about.is_file())
                && !is_essential(&path)
                && !is_readable(&at, &about)
            {
                // Such as `lost+found`. The server cannot depend on what its user cannot read.
                warn!(path = %at.display(), "left out of the backup: PostgreSQL's user cannot read it");
                continue;
            }
            let (mode, name) = (about.permissions().mode() & rights, Name::of(&path));
            let kind = if about.is_dir() {
                if !EMPTY.iter().any(|dir| path.as_os_str() == *dir)
                    && path.components().count() < DEPTH_MAX
                {
                    todo.push(path);
                }
                Kind::Directory
            } else if about.is_file() {
                // An empty file may grow before it is read.
                let parts = vec![None; about.len().div_ceil(PART as u64).max(1) as usize];
                Kind::File { bytes: about.len(), parts, seen: settled(&about, now) }
            } else {
                continue;
            };
            found.entries.push(Entry { path: name, mode, kind });
        }
    }
    found.entries.push(Entry { path: Name::of(Path::new(IN_WAL)), mode, kind: Kind::Directory });
    found.entries.sort_by(|a, b| a.path.path().cmp(b.path.path()));
    Ok(found)
}

/// Returns the file's metadata for change detection, if it has been unmodified for long enough.
fn settled(about: &Metadata, now: SystemTime) -> Option<Seen> {
    let nanoseconds = |seconds: i64, rest: i64| seconds.saturating_mul(1_000_000_000) + rest;
    let changed = (
        nanoseconds(about.mtime(), about.mtime_nsec()),
        nanoseconds(about.ctime(), about.ctime_nsec()),
    );
    let since = now.checked_sub(SETTLED)?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    let old = i128::from(changed.0.max(changed.1)) < i128::try_from(since.as_nanos()).ok()?;
    old.then_some(Seen { changed, inode: about.ino() })
}

/// Checks whether the path is in a directory that holds relation files.
pub fn has_pages(path: &Path) -> bool {
    ["base", "global", TABLESPACES].iter().any(|dir| path.starts_with(dir))
}

/// Checks whether the path is in one of PostgreSQL's own directories, so that a link's target is
/// part of the data and not of the host.
fn is_of_postgresql(path: &Path) -> bool {
    let first = path.components().next().map(|c| c.as_os_str().as_bytes());
    first.is_some_and(|name| name == b"base" || name == b"global" || name.starts_with(b"pg_"))
}

fn is_left_out(dir: &Path, name: &str) -> bool {
    let temporary = name.strip_prefix('t').and_then(|rest| rest.split_once('_'));
    let temporary = temporary.is_some_and(|(session, rest)| {
        session.parse::<u32>().is_ok() && Relation::of(rest).is_some()
    });
    let top = dir.as_os_str().is_empty() && LEFT_OUT.contains(&name);
    let control = dir.join(name).as_os_str() == CONTROL;
    top || control
        || temporary
        || name.starts_with(TEMPORARY)
        || name.starts_with(CACHE)
        || name.ends_with(UNFINISHED)
}

/// Checks whether a file belongs to an unlogged relation and is not its `init` fork. Such relations
/// are empty after a restore.
fn is_unlogged(dir: &Path, name: &str, is_there: impl Fn(&str) -> bool) -> bool {
    let of_database = dir.starts_with("base") || dir.starts_with(TABLESPACES);
    let relation = Relation::of(name).filter(|r| of_database && r.fork != "init");
    relation.is_some_and(|relation| is_there(&format!("{}_init", relation.node)))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn what_belongs_to_a_backup_is_found() {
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
        let found = scan(&data, "PG_15_1", &OsUser::current().unwrap()).unwrap();
        let names = |wanted: fn(&Kind) -> bool| -> BTreeSet<Vec<u8>> {
            found.entries.iter().filter(|e| wanted(&e.kind)).map(|e| e.path.0.clone()).collect()
        };
        let mut files: BTreeSet<Vec<u8>> =
            wanted.iter().map(|name| name.as_bytes().to_vec()).collect();
        files.extend(
            [odd.as_bytes(), b"pg_tblspc/16400/PG_15_1/5/16386", b"pg_hba.conf"]
                .map(<[u8]>::to_vec),
        );
        assert_eq!(names(|kind| matches!(kind, Kind::File { .. })), files);
        assert_eq!(
            names(|kind| matches!(kind, Kind::Link(_))),
            [b"log".to_vec(), b"no".to_vec()].into()
        );
        let directories = names(|kind| matches!(kind, Kind::Directory));
        assert!(
            directories.contains(&b"pg_wal/archive_status"[..])
                && directories.contains(&b"pg_replslot"[..])
        );
        assert_eq!(found.tablespaces, [(16400, Name::of(&disk.join(".")))].into());
        let new = found.entries.iter().all(|e| !matches!(e.kind, Kind::File { seen: Some(_), .. }));
        assert!(new, "nobody knows whether they are still written to");
    }

    #[test]
    fn only_what_the_user_can_read_is_found() {
        let user = OsUser::resolve(None).unwrap();
        if !user.switches() {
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
        let found = scan(&path("data"), "PG_15_1", &user).unwrap();
        let names = |wanted: fn(&Kind) -> bool| -> Vec<_> {
            let entries = found.entries.iter().filter(|entry| wanted(&entry.kind));
            entries.map(|entry| entry.path.path().to_str().unwrap()).collect()
        };
        assert_eq!(names(|kind| matches!(kind, Kind::File { .. })), ["server.key"]);
        assert_eq!(
            names(|kind| matches!(kind, Kind::Link(_))),
            ["inner", "maps", "note", "pg_closed", "pg_pipe"]
        );
        symlink(path("closed"), path("data/pg_tblspc/16400")).unwrap();
        let error = scan(&path("data"), "PG_15_1", &user).unwrap_err();
        assert!(error.path.ends_with("pg_tblspc/16400"), "a tablespace is never skipped: {error}");
    }
}

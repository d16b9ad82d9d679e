//! Validates, prepares and finalizes the target directory of a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_host::disk::space;
use quorate_host::fs::{self, File, OpenOptions, TryLockError};
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::data_dir::layout::RESTORE_MARKER;
use quorate_postgres::process::proc_stats::{postgres_processes, read_as_owner, running_data_dirs};

use super::{Error, RestoreJob};
use crate::base::Progress;
use crate::base::manifest::{EntryKind, FilePath, Manifest, ManifestEntry};
use crate::base::scan::CONTROL_FILE;

/// Temporary name of the control file until everything else is restored.
const STAGED_CONTROL_FILE: &str = "global/pg_control.restored";
/// Maximum wait for a canceled restore to release the directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const BACKUP_LABEL: &str = "backup_label";
const WAL_DIR: &str = "pg_wal";
/// Added to the modes in the backup, because the restore writes with the owner's permissions.
const OWNER_FILE_MODE: u32 = 0o600;
const OWNER_DIR_MODE: u32 = 0o700;

/// A directory that a restore writes to.
pub struct TargetDir {
    /// The data directory being restored.
    pub data: PathBuf,
    /// Indexes in the backup manifest of the files that already had content before the restore.
    pub existing_files: BTreeSet<u32>,
    /// The locked marker file, which excludes other restores until the last thread has exited.
    _lock: File,
}

impl TargetDir {
    /// Returns the path to which an entry of the backup manifest is restored.
    pub fn path(&self, entry: &ManifestEntry) -> PathBuf {
        match entry.path.0 == CONTROL_FILE.as_bytes() {
            true => self.data.join(STAGED_CONTROL_FILE),
            false => self.data.join(entry.path.path()),
        }
    }
}

fn refused<T>(path: &Path, reason: impl Into<String>) -> Result<T, Error> {
    Err(Error::InvalidTarget { path: path.to_owned(), reason: reason.into() })
}

/// Maps `NotFound` to `None`, and adds the path to other errors.
fn ignore_not_found<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::at(path)(error)),
    }
}

fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let Some(entries) = ignore_not_found(dir, fs::read_dir(dir))? else { return Ok(Vec::new()) };
    let names: io::Result<Vec<_>> = entries.map(|e| Ok(PathBuf::from(e?.file_name()))).collect();
    let mut names = names.map_err(Error::at(dir))?;
    // `lost+found` belongs to the file system that is mounted here.
    names.retain(|name| name.as_os_str() != "lost+found");
    Ok(names)
}

/// Checks that the backup can be restored to the job's directories. Changes nothing.
fn validate_target(job: &RestoreJob, manifest: &Manifest) -> Result<(), Error> {
    let data = &job.data;
    if !data.is_absolute() {
        return refused(data, "the path must be absolute");
    }
    let foreign = manifest.list.entries.iter().find(|entry| !entry.path.is_below());
    if let Some(entry) = foreign {
        return refused(entry.path.path(), "the backup contains a path outside the data directory");
    }
    let names = list_dir(data)?;
    let has = |name: &str| names.iter().any(|known| known.as_os_str() == name);
    if let Some(process) = server_in(data) {
        return refused(
            data,
            format!("the directory is in use by process {process}: stop PostgreSQL first"),
        );
    }
    if !has(RESTORE_MARKER) && !names.is_empty() {
        let control = data.join(CONTROL_FILE);
        let mut system = [0; 8];
        let opened = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&control);
        let read = opened.and_then(|file| file.read_exact_at(&mut system, 0));
        if !has("PG_VERSION") || read.is_err() {
            return refused(data, "the directory is neither empty nor a PostgreSQL data directory");
        }
        let system = u64::from_ne_bytes(system);
        if system != manifest.summary.system.0 && job.replaces.is_none_or(|old| old.0 != system) {
            let reason = format!(
                "the directory has system identifier {system}, but the backup has {}",
                manifest.summary.system
            );
            return refused(data, reason);
        }
    }
    let links = external_links(job, manifest);
    for (link, to) in &links {
        if !to.is_absolute() {
            return refused(to, "the path must be absolute");
        }
        // Nested directories would remove each other's files as unknown.
        let mut others = links.iter().filter(|(other, _)| *other != link).map(|(_, to)| to);
        if others.any(|other| other.starts_with(to)) || to.starts_with(data) || data.starts_with(to)
        {
            return refused(
                to,
                "the directory contains, or is inside, another directory of this restore",
            );
        }
        let linked = fs::read_link(data.join(link)).is_ok_and(|old| old == *to);
        if !linked && !self::list_dir(to)?.is_empty() {
            let reason = match link.as_os_str() == WAL_DIR {
                true => "the directory is not empty: choose another WAL directory",
                false => {
                    "the directory is not empty and may be in use: choose another one with \
                     --tablespaces"
                }
            };
            return refused(to, reason);
        }
    }
    check_not_shared(job, &links)?;
    match names.is_empty() {
        true => check_free_space(data, manifest, &links),
        // The amount of reusable data is not known yet.
        false => Ok(()),
    }
}

/// Checks that no other data directory has its WAL or a tablespace where this restore removes
/// unknown files. A copy of a data directory has the links of the original.
fn check_not_shared(job: &RestoreJob, links: &BTreeMap<PathBuf, PathBuf>) -> Result<(), Error> {
    let data = job.data.canonicalize().ok();
    let mut own = links.clone();
    own.entry(WAL_DIR.into()).or_insert_with(|| job.data.join(WAL_DIR));
    let others = running_data_dirs().into_iter().chain(job.other_data_dirs.iter().cloned());
    let others = others.filter_map(|other| other.canonicalize().ok());
    for other in others.filter(|other| Some(other) != data.as_ref()).collect::<BTreeSet<_>>() {
        // A directory that cannot even be read cannot be removed either.
        let external =
            external_dirs::find_all(&other).unwrap_or_default().into_iter().map(|one| one.dir);
        let theirs =
            external.chain([other.join(WAL_DIR)]).filter_map(|dir| dir.canonicalize().ok());
        let theirs: Vec<_> = theirs.collect();
        for (link, to) in &own {
            if to.canonicalize().is_ok_and(|to| theirs.iter().any(|dir| dir.starts_with(&to))) {
                let other = other.display();
                let reason = match link.as_os_str() == WAL_DIR {
                    true => {
                        format!("the path links to the WAL directory of {other}: remove the link")
                    }
                    false => format!(
                        "the directory contains a tablespace of {other}: choose another one with \
                         --tablespaces"
                    ),
                };
                return refused(to, reason);
            }
        }
    }
    Ok(())
}

/// Checks that each file system has enough free space.
fn check_free_space(
    data: &Path,
    manifest: &Manifest,
    links: &BTreeMap<PathBuf, PathBuf>,
) -> Result<(), Error> {
    // Files on one file system count together, whichever directory they are in.
    let mut tops: BTreeMap<&Path, u64> = BTreeMap::new();
    for entry in &manifest.list.entries {
        let link = links.iter().find(|(link, _)| entry.path.path().starts_with(link));
        *tops.entry(link.map_or(data, |(_, to)| to)).or_default() += entry.bytes();
    }
    let mut disks: BTreeMap<u64, (&Path, u64)> = BTreeMap::new();
    for (top, bytes) in tops {
        let Some((existing, metadata)) =
            top.ancestors().find_map(|dir| Some((dir, fs::metadata(dir).ok()?)))
        else {
            continue;
        };
        disks.entry(metadata.dev()).or_insert((existing, 0)).1 += bytes;
    }
    for (path, needed) in disks.into_values() {
        let free = space(path).map_err(Error::at(path))?.free_bytes;
        if free < needed {
            let megabytes = |bytes: u64| bytes.div_ceil(1 << 20);
            let (needed, free) = (megabytes(needed), megabytes(free));
            return refused(
                data,
                format!("not enough disk space: {needed} MB needed, {free} MB free"),
            );
        }
    }
    Ok(())
}

/// Returns the PID of a PostgreSQL process that uses this data directory.
pub fn server_in(data: &Path) -> Option<u32> {
    let own = fs::metadata(data).ok()?;
    let is_own = |dir: fs::Metadata| (dir.dev(), dir.ino()) == (own.dev(), own.ino());
    postgres_processes().find_map(|(process, cwd)| {
        read_as_owner(&cwd, Path::metadata).is_some_and(is_own).then_some(process)
    })
}

/// The symbolic links of the data directory for tablespaces and WAL, with their targets.
fn external_links(job: &RestoreJob, manifest: &Manifest) -> BTreeMap<PathBuf, PathBuf> {
    let tablespaces = manifest.list.tablespaces.iter().map(|(number, location)| {
        let below = || Some(job.tablespaces_below.as_ref()?.join(number.to_string()));
        let to = job.tablespaces.get(number).cloned().or_else(below);
        let to = to.unwrap_or_else(|| location.path().to_owned());
        (Path::new("pg_tblspc").join(number.to_string()), to)
    });
    let wal = job.wal.iter().map(|dir| (PathBuf::from(WAL_DIR), dir.clone()));
    tablespaces.chain(wal).collect()
}

/// Locks the restore's target directory through its marker file. The threads of a canceled restore
/// exit soon, and must not write after this restore has begun.
fn lock_directory(job: &RestoreJob) -> Result<File, Error> {
    let (path, started) = (job.data.join(RESTORE_MARKER), Instant::now());
    loop {
        let file = open(job, &path, 0o600)?;
        match file.try_lock() {
            Ok(()) => {
                let own = file.metadata().map_err(Error::at(&path))?.ino();
                // The previous holder may just have removed the file.
                if ignore_not_found(&path, fs::metadata(&path))?
                    .is_some_and(|named| named.ino() == own)
                {
                    return Ok(file);
                }
            }
            Err(TryLockError::WouldBlock) if started.elapsed() > LOCK_TIMEOUT => {
                return refused(
                    &job.data,
                    "another restore is using the directory: wait for it to finish, or cancel it",
                );
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(20)),
            Err(TryLockError::Error(error)) => return Err(Error::at(&path)(error)),
        }
    }
}

/// Checks whether a restore into this directory was started and has not completed.
pub fn is_unfinished(data: &Path) -> bool {
    data.join(RESTORE_MARKER).exists() && !data.join(CONTROL_FILE).exists()
}

/// Creates the top-level directories of a restore for the files' owner, who may lack the permission
/// to do so. Everything else is done as that user.
pub fn create_top_directories(job: &RestoreJob, manifest: &Manifest) -> Result<(), Error> {
    validate_target(job, manifest)?;
    let Some(owner) = job.owner else { return Ok(()) };
    let links = external_links(job, manifest);
    // PostgreSQL's OS user chose these. With `..`, one may have led elsewhere during the backup.
    let is_ambiguous = |dir: &Path| {
        dir.iter().any(|name| name == "..")
            && manifest.list.tablespaces.values().any(|location| location.path() == dir)
    };
    links
        .values()
        .filter(|dir| !is_ambiguous(dir))
        .chain([&job.data])
        .try_for_each(|dir| chown_empty_dir(dir, owner).map_err(Error::at(dir)))
}

/// Gives a missing or empty directory to `owner`. It follows only symbolic links that belong to
/// this process's user, and holds each directory open, so that `owner` cannot redirect it. Behind
/// any other link it does nothing.
fn chown_empty_dir(dir: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    // SAFETY: a system call without arguments.
    let euid = unsafe { libc::geteuid() };
    let inside = |dir: &File| PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    let open = |path: &Path, flags| {
        OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY | flags).open(path)
    };
    let mut current = open(Path::new("/"), 0)?;
    for name in dir.iter().skip(1) {
        let path = inside(&current).join(name);
        let flags = match fs::symlink_metadata(&path) {
            Ok(link) if link.is_symlink() && link.uid() == euid => 0,
            Ok(link) if link.is_symlink() => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::create_dir(&path)?;
                // `owner` must be able to traverse it, regardless of the umask.
                open(&path, libc::O_NOFOLLOW)?
                    .set_permissions(fs::Permissions::from_mode(0o755))?;
                libc::O_NOFOLLOW
            }
            _ => libc::O_NOFOLLOW,
        };
        current = open(&path, flags)?;
    }
    let mut entries = fs::read_dir(inside(&current))?;
    if entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
        std::os::unix::fs::fchown(&current, Some(user), Some(group))?;
    }
    Ok(())
}

/// Validates and prepares the target directory of a restore. Afterwards all files exist with their
/// final length, and no server can start there.
pub fn prepare(
    job: &RestoreJob,
    manifest: &Manifest,
    progress: &Progress,
) -> Result<TargetDir, Error> {
    validate_target(job, manifest)?;
    let data = &job.data;
    create_directory(job, data, manifest.list.mode)?;
    let lock = lock_directory(job)?;
    sync(data)?;
    let version_dir = external_dirs::version_dir(data);
    for control in [CONTROL_FILE, STAGED_CONTROL_FILE] {
        ignore_not_found(data, fs::remove_file(data.join(control)))?;
    }
    if data.join("global").exists() {
        sync(&data.join("global"))?;
    }
    let links = external_links(job, manifest);
    let wanted: BTreeMap<&Path, &ManifestEntry> =
        manifest.list.entries.iter().map(|entry| (entry.path.path(), entry)).collect();
    remove_unknown_entries(data, &wanted, &links, version_dir.as_deref())?;
    let mut target_dir =
        TargetDir { data: data.clone(), existing_files: BTreeSet::new(), _lock: lock };
    for (number, entry) in (0..).zip(&manifest.list.entries) {
        progress.step();
        let path = target_dir.path(entry);
        match &entry.kind {
            EntryKind::Directory => match links.get(entry.path.path()) {
                Some(to) => {
                    create_directory(job, to, 0o700)?;
                    create_link(to, &path)?;
                }
                None => create_directory(job, &path, entry.mode | OWNER_DIR_MODE)?,
            },
            EntryKind::Link(to) => create_link(to.path(), &path)?,
            EntryKind::File { bytes, parts, .. } => {
                let file = open(job, &path, entry.mode | OWNER_FILE_MODE)?;
                // A missing part must read as zeros, regardless of the old content.
                if parts.contains(&None) {
                    file.set_len(0).map_err(Error::at(&path))?;
                }
                if file.metadata().map_err(Error::at(&path))?.len() > 0 {
                    quorate_postgres::files::drop_cache(&file);
                    target_dir.existing_files.insert(number);
                }
                file.set_len(*bytes).map_err(Error::at(&path))?;
            }
        }
    }
    Ok(target_dir)
}

/// Removes entries that the backup lacks or has with another type. Only links to this restore's own
/// directories are followed. Directly behind them, only WAL is removed, and the old data's
/// `version_dir`.
fn remove_unknown_entries(
    data: &Path,
    wanted: &BTreeMap<&Path, &ManifestEntry>,
    links: &BTreeMap<PathBuf, PathBuf>,
    version_dir: Option<&str>,
) -> Result<(), Error> {
    let owner = fs::metadata(data).map_err(Error::at(data))?.uid();
    let mut todo = vec![(PathBuf::new(), false)];
    while let Some((dir, is_linked)) = todo.pop() {
        let is_own = |name: &Path| match dir.as_os_str() == WAL_DIR {
            true => external_dirs::is_wal_entry(name.as_os_str()),
            false => version_dir.is_some_and(|own| name.as_os_str() == own),
        };
        for name in list_dir(&data.join(&dir))? {
            let (relative, path) = (dir.join(&name), data.join(&dir).join(&name));
            let Some(metadata) = ignore_not_found(&path, fs::symlink_metadata(&path))? else {
                continue;
            };
            let allows = |mode| metadata.uid() == owner && metadata.mode() & mode == mode;
            let same = match wanted.get(&*relative).map(|entry| &entry.kind) {
                Some(EntryKind::Directory) if metadata.is_symlink() => match links.get(&relative) {
                    Some(to) => fs::read_link(&path).is_ok_and(|old| old == *to),
                    // An existing link to a separate WAL disk is kept.
                    None => relative.as_os_str() == WAL_DIR && path.is_dir(),
                },
                Some(EntryKind::Directory) => metadata.is_dir() && !links.contains_key(&relative),
                // A file with another hard link may belong to another server.
                Some(EntryKind::File { .. }) => {
                    metadata.is_file() && metadata.nlink() == 1 && allows(OWNER_FILE_MODE)
                }
                Some(EntryKind::Link(to)) => {
                    fs::read_link(&path).is_ok_and(|old| FilePath::from_path(&old) == *to)
                }
                None if is_linked && !is_own(&name) => continue,
                None => relative.as_os_str() == RESTORE_MARKER,
            };
            if metadata.is_dir() && metadata.uid() == owner && !allows(OWNER_DIR_MODE) {
                let mode = fs::Permissions::from_mode(metadata.mode() | OWNER_DIR_MODE);
                fs::set_permissions(&path, mode).map_err(Error::at(&path))?;
            }
            if !same {
                let removed = match metadata.is_dir() {
                    true => fs::remove_dir_all(&path),
                    false => fs::remove_file(&path),
                };
                ignore_not_found(&path, removed)?;
            } else if path.is_dir() && !matches!(wanted[&*relative].kind, EntryKind::Link(_)) {
                todo.push((relative, metadata.is_symlink()));
            }
        }
    }
    Ok(())
}

/// Writes the last files and renames the control file into place once everything is synced. A
/// server can start from then on.
pub fn finalize(
    job: &RestoreJob,
    manifest: &Manifest,
    target_dir: &TargetDir,
    progress: &Progress,
) -> Result<(), Error> {
    let data = &job.data;
    write(job, &data.join(BACKUP_LABEL), manifest.list.label.as_bytes(), 0o600)?;
    if let Some(recovery) = &job.recovery {
        let path = data.join("postgresql.auto.conf");
        let old = ignore_not_found(&path, fs::read(&path))?.unwrap_or_default();
        write(job, &path, &recovery.merge_into_conf(&old), 0o600)?;
        write(job, &data.join("recovery.signal"), b"", 0o600)?;
    }
    for entry in &manifest.list.entries {
        if entry.kind == EntryKind::Directory {
            sync(&target_dir.path(entry))?;
            progress.step();
        }
    }
    sync(data)?;
    let (from, to) = (data.join(STAGED_CONTROL_FILE), data.join(CONTROL_FILE));
    fs::rename(&from, &to).map_err(Error::at(&from))?;
    sync(&data.join("global"))?;
    ignore_not_found(data, fs::remove_file(data.join(RESTORE_MARKER)))?;
    sync(data)
}

/// Syncs a file or a directory.
pub fn sync(path: &Path) -> Result<(), Error> {
    fs::open(path).and_then(|file| file.sync_all()).map_err(Error::at(path))
}

fn set_owner(job: &RestoreJob, path: &Path) -> Result<(), Error> {
    let Some((user, group)) = job.owner else { return Ok(()) };
    fs::chown(path, user, group).map_err(Error::at(path))
}

fn create_directory(job: &RestoreJob, path: &Path, mode: u32) -> Result<(), Error> {
    // The path may be a link to a directory.
    if !path.is_dir() {
        fs::create_dir_all(path).map_err(Error::at(path))?;
    }
    set_owner(job, &path.canonicalize().map_err(Error::at(path))?)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(Error::at(path))
}

fn create_link(to: &Path, path: &Path) -> Result<(), Error> {
    match fs::symlink(to, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.map_err(Error::at(path)),
    }
}

/// Opens a file for writing without truncating it, and sets its owner and mode.
fn open(job: &RestoreJob, path: &Path, mode: u32) -> Result<File, Error> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(mode).custom_flags(libc::O_NOFOLLOW);
    let file = options.open(path).map_err(Error::at(path))?;
    set_owner(job, path)?;
    file.set_permissions(fs::Permissions::from_mode(mode)).map_err(Error::at(path))?;
    Ok(file)
}

fn write(job: &RestoreJob, path: &Path, content: &[u8], mode: u32) -> Result<(), Error> {
    let mut file = open(job, path, mode)?;
    let written = file.set_len(0).and_then(|()| file.write_all(content));
    written.and_then(|()| file.sync_all()).map_err(Error::at(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_files_behind_links_are_kept() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let names = [
            "wal/archive",
            "space/PG_13_1",
            "space/PG_14_1",
            "wal/summaries",
            "data/stray",
            "space/dumps",
        ];
        for name in names.into_iter().chain(["data/pg_tblspc"]) {
            fs::create_dir_all(path(name)).unwrap();
        }
        std::os::unix::fs::symlink(path("wal"), path("data/pg_wal")).unwrap();
        std::os::unix::fs::symlink(path("space"), path("data/pg_tblspc/1")).unwrap();
        let dir = ManifestEntry { path: FilePath(Vec::new()), mode: 0, kind: EntryKind::Directory };
        let wanted = ["pg_wal", "pg_tblspc", "pg_tblspc/1"].map(|name| (Path::new(name), &dir));
        let links = BTreeMap::from([(PathBuf::from("pg_tblspc/1"), path("space"))]);
        for own in [None, Some("PG_14_1")] {
            remove_unknown_entries(&path("data"), &wanted.into(), &links, own).unwrap();
            let expected = [true, true, own.is_none(), false, false, true];
            assert_eq!(names.map(|name| path(name).exists()), expected);
        }
    }

    #[test]
    fn symlink_planted_by_owner_is_not_followed() {
        const NOBODY: (u32, u32) = (65_534, 65_534);
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let owner = |name: &str| fs::metadata(path(name)).unwrap().uid();
        if owner("") != 0 {
            return;
        }
        for name in ["empty", "full/file", "disk"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        std::os::unix::fs::symlink(path("disk"), path("ours")).unwrap();
        std::os::unix::fs::symlink(path("empty"), path("planted")).unwrap();
        std::os::unix::fs::lchown(path("planted"), Some(NOBODY.0), None).unwrap();
        for name in ["planted", "planted/below", "full", "new/data", "ours/data"] {
            chown_empty_dir(&path(name), NOBODY).unwrap();
        }
        assert_eq!(["empty", "full", "new"].map(owner), [0; 3]);
        assert!(!path("empty/below").exists());
        assert_eq!(["new/data", "disk/data"].map(owner), [NOBODY.0; 2]);
    }
}

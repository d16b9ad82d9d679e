//! Validates, prepares and finalizes the target directory of a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_host::disk::space;
use quorate_postgres::outlying;

use super::{Error, Job};
use crate::base::Progress;
use crate::base::manifest::{Entry, Kind, Manifest, Name};
use crate::base::scan::CONTROL;

/// Marker file of an unfinished restore. Only another restore can use such a directory.
const MARK: &str = "quorate.restore";
/// Temporary name of the control file until everything else is restored.
const HELD: &str = "global/pg_control.restored";
/// Maximum wait for a canceled restore to release the directory.
const OTHERS: Duration = Duration::from_secs(30);
const LABEL: &str = "backup_label";
const WAL: &str = "pg_wal";

/// A directory that a restore writes to.
pub struct Place {
    /// The data directory.
    pub data: PathBuf,
    /// Manifest indexes of the files that already had content.
    pub old: BTreeSet<u32>,
    /// The locked marker file, which excludes other restores until the last thread has exited.
    _mark: File,
}

impl Place {
    /// The path to which an entry is written.
    pub fn path(&self, entry: &Entry) -> PathBuf {
        match entry.path.0 == CONTROL.as_bytes() {
            true => self.data.join(HELD),
            false => self.data.join(entry.path.path()),
        }
    }
}

fn refused<T>(path: &Path, why: impl Into<String>) -> Result<T, Error> {
    Err(Error::Place { path: path.to_owned(), why: why.into() })
}

/// Maps `NotFound` to `None`, and adds the path to other errors.
fn there<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::at(path)(error)),
    }
}

fn names(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let Some(entries) = there(dir, fs::read_dir(dir))? else { return Ok(Vec::new()) };
    let names: io::Result<Vec<_>> = entries.map(|e| Ok(PathBuf::from(e?.file_name()))).collect();
    let mut names = names.map_err(Error::at(dir))?;
    // `lost+found` belongs to the file system that is mounted here.
    names.retain(|name| name.as_os_str() != "lost+found");
    Ok(names)
}

/// Checks that the backup can be restored to the job's directories. Changes nothing.
fn judge(job: &Job, manifest: &Manifest) -> Result<(), Error> {
    let data = &job.data;
    if !data.is_absolute() {
        return refused(data, "name it from the root on");
    }
    let foreign = manifest.list.entries.iter().find(|entry| !entry.path.is_below());
    if let Some(entry) = foreign {
        return refused(entry.path.path(), "the backup has a file that is not below its directory");
    }
    let names = names(data)?;
    let has = |name: &str| names.iter().any(|known| known.as_os_str() == name);
    if let Some(process) = server_in(data) {
        return refused(data, format!("process {process} works there: stop PostgreSQL first"));
    }
    if !has(MARK) && !names.is_empty() {
        let control = data.join(CONTROL);
        let mut system = [0; 8];
        let opened = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&control);
        let read = opened.and_then(|file| file.read_exact_at(&mut system, 0));
        if !has("PG_VERSION") || read.is_err() {
            return refused(data, "it is neither empty nor a data directory of PostgreSQL");
        }
        let system = u64::from_ne_bytes(system);
        if system != manifest.summary.system.0 {
            let why = format!(
                "it belongs to the cluster with system identifier {system}, and the backup to {}",
                manifest.summary.system
            );
            return refused(data, why);
        }
    }
    let links = elsewhere(job, manifest);
    for (link, to) in &links {
        if !to.is_absolute() {
            return refused(to, "name it from the root on");
        }
        // Nested directories would remove each other's files as unknown.
        let mut others = links.iter().filter(|(other, _)| *other != link).map(|(_, to)| to);
        if others.any(|other| other.starts_with(to)) || to.starts_with(data) || data.starts_with(to)
        {
            return refused(to, "it has or is in another directory of this restore");
        }
        let linked = fs::read_link(data.join(link)).is_ok_and(|old| old == *to);
        if !linked && !self::names(to)?.is_empty() {
            let why = match link.as_os_str() == WAL {
                true => "it is not empty: name another directory for the log",
                false => {
                    "it is not empty, and may be in use: name another directory by --tablespaces"
                }
            };
            return refused(to, why);
        }
    }
    is_alone(job, &links)?;
    match names.is_empty() {
        true => has_room(data, manifest, &links),
        // The amount of reusable data is not known yet.
        false => Ok(()),
    }
}

/// Checks that no other data directory has its WAL or a tablespace where this restore removes
/// unknown files. A copy of a data directory has the links of the original.
fn is_alone(job: &Job, links: &BTreeMap<PathBuf, PathBuf>) -> Result<(), Error> {
    let data = job.data.canonicalize().ok();
    let mut own = links.clone();
    own.entry(WAL.into()).or_insert_with(|| job.data.join(WAL));
    let others = running().into_iter().chain(job.others.iter().cloned());
    let others = others.filter_map(|other| other.canonicalize().ok());
    for other in others.filter(|other| Some(other) != data.as_ref()).collect::<BTreeSet<_>>() {
        // A directory that cannot even be read cannot be removed either.
        let outlying = outlying::of(&other).unwrap_or_default().into_iter().map(|one| one.dir);
        let theirs = outlying.chain([other.join(WAL)]).filter_map(|dir| dir.canonicalize().ok());
        let theirs: Vec<_> = theirs.collect();
        for (link, to) in &own {
            if to.canonicalize().is_ok_and(|to| theirs.iter().any(|dir| dir.starts_with(&to))) {
                let other = other.display();
                let why = match link.as_os_str() == WAL {
                    true => format!("it leads to the log of {other}: remove this link"),
                    false => format!(
                        "it has a tablespace of {other}: name another directory by --tablespaces"
                    ),
                };
                return refused(to, why);
            }
        }
    }
    Ok(())
}

/// Checks that each file system has enough free space.
fn has_room(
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
        let Some((there, about)) =
            top.ancestors().find_map(|dir| Some((dir, fs::metadata(dir).ok()?)))
        else {
            continue;
        };
        disks.entry(about.dev()).or_insert((there, 0)).1 += bytes;
    }
    for (path, needed) in disks.into_values() {
        let free = space(path).map_err(Error::at(path))?.free_bytes;
        if free < needed {
            let megabytes = |bytes: u64| bytes.div_ceil(1 << 20);
            let (needed, free) = (megabytes(needed), megabytes(free));
            return refused(data, format!("it takes {needed} MB, and {free} MB are free there"));
        }
    }
    Ok(())
}

/// The PostgreSQL processes on this machine, each with the link to its working directory, which is
/// its data directory.
fn servers() -> impl Iterator<Item = (u32, PathBuf)> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|entry| {
        let process = entry.file_name().to_str()?.parse().ok()?;
        let program = fs::read_to_string(entry.path().join("comm")).ok()?;
        program.starts_with("postgres").then(|| (process, entry.path().join("cwd")))
    })
}

/// The data directories of the servers that run on this machine.
pub fn running() -> BTreeSet<PathBuf> {
    servers().filter_map(|(_, works)| fs::read_link(works).ok()).collect()
}

/// Returns the PID of a PostgreSQL process that uses this data directory.
pub fn server_in(data: &Path) -> Option<u32> {
    let own = fs::metadata(data).ok()?;
    let is_own = |dir: fs::Metadata| (dir.dev(), dir.ino()) == (own.dev(), own.ino());
    servers().find_map(|(process, works)| fs::metadata(works).is_ok_and(is_own).then_some(process))
}

/// The symbolic links of the data directory for tablespaces and WAL, with their targets.
fn elsewhere(job: &Job, manifest: &Manifest) -> BTreeMap<PathBuf, PathBuf> {
    let tablespaces = manifest.list.tablespaces.iter().map(|(number, was)| {
        let below = || Some(job.tablespaces_below.as_ref()?.join(number.to_string()));
        let to = job.tablespaces.get(number).cloned().or_else(below);
        let to = to.unwrap_or_else(|| was.path().to_owned());
        (Path::new("pg_tblspc").join(number.to_string()), to)
    });
    let wal = job.wal.iter().map(|dir| (PathBuf::from(WAL), dir.clone()));
    tablespaces.chain(wal).collect()
}

/// Creates and locks the marker file. The threads of a canceled restore exit soon, and must not
/// write after this restore has begun.
fn mark(job: &Job) -> Result<File, Error> {
    let (path, begun) = (job.data.join(MARK), Instant::now());
    loop {
        let file = open(job, &path, 0o600)?;
        match file.try_lock() {
            Ok(()) => {
                let own = file.metadata().map_err(Error::at(&path))?.ino();
                // The previous holder may just have removed the file.
                if there(&path, fs::metadata(&path))?.is_some_and(|named| named.ino() == own) {
                    return Ok(file);
                }
            }
            Err(TryLockError::WouldBlock) if begun.elapsed() > OTHERS => {
                return refused(&job.data, "another restore works there: wait for it, or end it");
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(20)),
            Err(TryLockError::Error(error)) => return Err(Error::at(&path)(error)),
        }
    }
}

/// Checks whether a restore into this directory was started and has not completed.
pub fn is_unfinished(data: &Path) -> bool {
    data.join(MARK).exists() && !data.join(CONTROL).exists()
}

/// Creates the top directories for the job's owner, who may lack the permission to. Everything else
/// is done as that user.
pub fn provide(job: &Job, manifest: &Manifest) -> Result<(), Error> {
    judge(job, manifest)?;
    let Some(owner) = job.owner else { return Ok(()) };
    let links = elsewhere(job, manifest);
    links
        .values()
        .chain([&job.data])
        .try_for_each(|dir| hand_over(dir, owner).map_err(Error::at(dir)))
}

/// Gives a missing or empty directory to `owner`. It follows only symbolic links that belong to this process's user, and
/// holds each directory open, so that `owner` cannot redirect it. Behind any other link it does nothing.
fn hand_over(dir: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    // SAFETY: a system call without arguments.
    let us = unsafe { libc::geteuid() };
    let inside = |dir: &File| PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    let open = |path: &Path, flags| {
        File::options().read(true).custom_flags(libc::O_DIRECTORY | flags).open(path)
    };
    let mut current = open(Path::new("/"), 0)?;
    for name in dir.iter().skip(1) {
        let path = inside(&current).join(name);
        let flags = match fs::symlink_metadata(&path) {
            Ok(link) if link.is_symlink() && link.uid() == us => 0,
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

/// Validates and prepares the directory. Afterwards all files exist with their final length, and no
/// server can start there.
pub fn begin(job: &Job, manifest: &Manifest, progress: &Progress) -> Result<Place, Error> {
    judge(job, manifest)?;
    let data = &job.data;
    directory(job, data, manifest.list.mode)?;
    let mark = mark(job)?;
    sync(data)?;
    for control in [CONTROL, HELD] {
        there(data, fs::remove_file(data.join(control)))?;
    }
    if data.join("global").exists() {
        sync(&data.join("global"))?;
    }
    let links = elsewhere(job, manifest);
    let wanted: BTreeMap<&Path, &Entry> =
        manifest.list.entries.iter().map(|entry| (entry.path.path(), entry)).collect();
    clear(data, &wanted, &links)?;
    let mut place = Place { data: data.clone(), old: BTreeSet::new(), _mark: mark };
    for (number, entry) in (0..).zip(&manifest.list.entries) {
        progress.step();
        let path = place.path(entry);
        match &entry.kind {
            Kind::Directory => match links.get(entry.path.path()) {
                Some(to) => {
                    directory(job, to, 0o700)?;
                    link(job, to, &path)?;
                }
                None => directory(job, &path, entry.mode)?,
            },
            Kind::Link(to) => link(job, to.path(), &path)?,
            Kind::File { bytes, parts, .. } => {
                let file = open(job, &path, entry.mode)?;
                // A missing part must read as zeros, regardless of the old content.
                if parts.contains(&None) {
                    file.set_len(0).map_err(Error::at(&path))?;
                }
                if file.metadata().map_err(Error::at(&path))?.len() > 0 {
                    place.old.insert(number);
                }
                file.set_len(*bytes).map_err(Error::at(&path))?;
            }
        }
    }
    Ok(place)
}

/// Removes entries that the backup lacks or has with another type. Only links to this restore's own
/// directories are followed.
fn clear(
    data: &Path,
    wanted: &BTreeMap<&Path, &Entry>,
    links: &BTreeMap<PathBuf, PathBuf>,
) -> Result<(), Error> {
    let mut todo = vec![PathBuf::new()];
    while let Some(dir) = todo.pop() {
        for name in names(&data.join(&dir))? {
            let (within, path) = (dir.join(&name), data.join(&dir).join(&name));
            let Some(about) = there(&path, fs::symlink_metadata(&path))? else { continue };
            let same = match wanted.get(&*within).map(|entry| &entry.kind) {
                Some(Kind::Directory) if about.is_symlink() => match links.get(&within) {
                    Some(to) => fs::read_link(&path).is_ok_and(|old| old == *to),
                    // An existing link to a separate WAL disk is kept.
                    None => within.as_os_str() == WAL && path.is_dir(),
                },
                Some(Kind::Directory) => about.is_dir() && !links.contains_key(&within),
                // A file with another hard link may belong to another server.
                Some(Kind::File { .. }) => about.is_file() && about.nlink() == 1,
                Some(Kind::Link(to)) => fs::read_link(&path).is_ok_and(|old| Name::of(&old) == *to),
                None => within.as_os_str() == MARK,
            };
            if !same {
                let removed = match about.is_dir() {
                    true => fs::remove_dir_all(&path),
                    false => fs::remove_file(&path),
                };
                there(&path, removed)?;
            } else if path.is_dir() && !matches!(wanted[&*within].kind, Kind::Link(_)) {
                todo.push(within);
            }
        }
    }
    Ok(())
}

/// Writes the last files and renames the control file into place once everything is synced. A
/// server can start from then on.
pub fn end(
    job: &Job,
    manifest: &Manifest,
    place: &Place,
    progress: &Progress,
) -> Result<(), Error> {
    let data = &job.data;
    write(job, &data.join(LABEL), manifest.list.label.as_bytes(), 0o600)?;
    if let Some(recovery) = &job.recovery {
        let path = data.join("postgresql.auto.conf");
        let old = there(&path, fs::read(&path))?.unwrap_or_default();
        write(job, &path, &recovery.added_to(&old), 0o600)?;
        write(job, &data.join("recovery.signal"), b"", 0o600)?;
    }
    for entry in &manifest.list.entries {
        if entry.kind == Kind::Directory {
            sync(&place.path(entry))?;
            progress.step();
        }
    }
    sync(data)?;
    let (from, to) = (data.join(HELD), data.join(CONTROL));
    fs::rename(&from, &to).map_err(Error::at(&from))?;
    sync(&data.join("global"))?;
    there(data, fs::remove_file(data.join(MARK)))?;
    sync(data)
}

/// Syncs a file or a directory.
pub fn sync(path: &Path) -> Result<(), Error> {
    File::open(path).and_then(|file| file.sync_all()).map_err(Error::at(path))
}

fn own(job: &Job, path: &Path) -> Result<(), Error> {
    let Some((user, group)) = job.owner else { return Ok(()) };
    std::os::unix::fs::lchown(path, Some(user), Some(group)).map_err(Error::at(path))
}

fn directory(job: &Job, path: &Path, mode: u32) -> Result<(), Error> {
    // The path may be a link to a directory.
    if !path.is_dir() {
        fs::create_dir_all(path).map_err(Error::at(path))?;
    }
    own(job, &path.canonicalize().map_err(Error::at(path))?)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(Error::at(path))
}

fn link(job: &Job, to: &Path, path: &Path) -> Result<(), Error> {
    match std::os::unix::fs::symlink(to, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.map_err(Error::at(path)),
    }?;
    own(job, path)
}

/// Opens a file for writing without truncating it, and sets its owner and mode.
fn open(job: &Job, path: &Path, mode: u32) -> Result<File, Error> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(mode).custom_flags(libc::O_NOFOLLOW);
    let file = options.open(path).map_err(Error::at(path))?;
    own(job, path)?;
    file.set_permissions(fs::Permissions::from_mode(mode)).map_err(Error::at(path))?;
    Ok(file)
}

fn write(job: &Job, path: &Path, content: &[u8], mode: u32) -> Result<(), Error> {
    let mut file = open(job, path, mode)?;
    let written = file.set_len(0).and_then(|()| file.write_all(content));
    written.and_then(|()| file.sync_all()).map_err(Error::at(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_of_the_owner_gets_it_no_directory() {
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
            hand_over(&path(name), NOBODY).unwrap();
        }
        assert_eq!(["empty", "full", "new"].map(owner), [0; 3]);
        assert!(!path("empty/below").exists());
        assert_eq!(["new/data", "disk/data"].map(owner), [NOBODY.0; 2]);
    }
}

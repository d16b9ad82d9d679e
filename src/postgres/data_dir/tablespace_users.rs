//! Keeps the members of one host out of each other's tablespace directories.
//!
//! A link does not prove ownership: replay of `CREATE TABLESPACE` and `pg_rewind` give every member
//! the same link, and an old data directory keeps its link when the location is used again. So each
//! location lists its users in an extended attribute, and only the last one deletes the files. A
//! marker file would not do, because `pg_basebackup` needs the location empty.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_host::fs::{self, TryLockError};
use quorate_types::WallMillis;
use tracing::{debug, warn};

use super::external_dirs::{self, find_all, original_dir, version_dir};
use super::layout::Layout;
use super::xattr;
use crate::files::{self, Error};
use crate::process::os_user::OsUser;
use crate::process::proc_stats::{postgres_processes, read_as_owner};

const ATTRIBUTE_NAME: &CStr = c"user.quorate.members";
const ATTRIBUTE_BYTES_MAX: usize = 16 << 10;
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time that a member has between reserving a location and creating its staging directory.
const RESERVATION_TTL_MS: u64 = 600_000;

/// The data directories that use a location, each with the time at which it reserved it, or 0.
type Users = BTreeMap<PathBuf, u64>;
/// Device and inode number.
type FileId = (u64, u64);

pub(super) fn file_id(path: &Path) -> io::Result<FileId> {
    fs::metadata(path).map(|found| (found.dev(), found.ino()))
}

/// Changes the users of `location` under its lock.
fn update<T>(
    location: &Path,
    user: &OsUser,
    change: impl FnOnce(&mut Users) -> T,
) -> io::Result<T> {
    user.with_file_rights(|| {
        let (dir, started) = (fs::open(location)?, Instant::now());
        while let Err(error) = dir.try_lock() {
            if !matches!(error, TryLockError::WouldBlock) || started.elapsed() > LOCK_TIMEOUT {
                return Err(error.into());
            }
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
        let before: Users = match xattr::read(location, ATTRIBUTE_NAME, ATTRIBUTE_BYTES_MAX) {
            Err(error) if error.raw_os_error() == Some(libc::ENODATA) => Users::new(),
            value => serde_json::from_slice(&value?)?,
        };
        let mut users = before.clone();
        let result = change(&mut users);
        if users != before {
            let written = xattr::write(location, ATTRIBUTE_NAME, &serde_json::to_vec(&users)?);
            // A full disk must not prevent a deletion, and a leftover entry loses no data.
            if users.iter().any(|(name, since)| before.get(name) != Some(since)) {
                written.and_then(|()| dir.sync_all())?;
            }
        }
        // A forked child may share the descriptor.
        dir.unlock().map(|()| result)
    })?
}

/// Lists the tablespace directories of a server process, which may have its own mount namespace.
fn tablespaces_of_process(cwd: &Path) -> io::Result<Vec<FileId>> {
    let links = fs::read_dir(cwd.join("pg_tblspc"))?;
    let version = version_dir(cwd).ok_or(io::ErrorKind::InvalidData)?;
    let identify = |link: fs::DirEntry| {
        let target = fs::read_link(link.path()).ok()?;
        let in_root = target.strip_prefix("/").map(|rest| cwd.with_file_name("root").join(rest));
        file_id(&in_root.unwrap_or_else(|_| link.path()).join(&version)).ok()
    };
    Ok(links.flatten().filter_map(identify).collect())
}

/// Returns a process that uses one of `version_dirs`, with a data directory other than `own`. This
/// also finds a server that is no member, or that has only just created the tablespace.
fn running_user(version_dirs: &[PathBuf], own: &Path) -> Option<u32> {
    let wanted: Vec<_> = version_dirs.iter().filter_map(|dir| file_id(dir).ok()).collect();
    let mut seen: BTreeSet<_> = file_id(own).into_iter().collect();
    postgres_processes().take_while(|_| !wanted.is_empty()).find_map(|(pid, cwd)| {
        let data = read_as_owner(&cwd, file_id).filter(|data| !seen.contains(data))?;
        let used = read_as_owner(&cwd, tablespaces_of_process)?;
        seen.insert(data);
        used.iter().any(|dir| wanted.contains(dir)).then_some(pid)
    })
}

fn locations(data: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = find_all(data).unwrap_or_default().into_iter();
    all.filter_map(|external| external.tablespace.map(|_| external.dir))
}

impl Layout {
    /// The path that stands for this member, whichever of its data directories has the link.
    fn user_name(&self) -> PathBuf {
        let pgdata = self.for_new_data().map_or_else(|_| self.pgdata.clone(), |new| new.pgdata);
        let parent = fs::canonicalize(files::parent(&pgdata));
        parent.map_or(pgdata.clone(), |parent| parent.join(pgdata.file_name().unwrap_or_default()))
    }

    /// Records this member as a user of the tablespaces of its data directory.
    pub fn register_tablespaces(&self, user: &OsUser) {
        for location in locations(&self.pgdata) {
            let name = self.user_name();
            if let Err(error) = update(&location, user, |users| _ = users.entry(name).or_default())
            {
                debug!(%error, ?location, "could not register as a user of the tablespace");
            }
        }
    }

    /// Returns a process of another server that has files in a tablespace of the data directory.
    pub fn tablespace_sharer(&self, user: &OsUser) -> Option<u32> {
        let version = version_dir(&self.pgdata)?;
        let with_subdirs = |dir: PathBuf| {
            let entries = files::as_user(user, &dir, || external_dirs::list(&dir));
            entries.unwrap_or_default().into_iter().chain([dir])
        };
        let dirs: Vec<_> =
            locations(&self.pgdata).flat_map(with_subdirs).map(|dir| dir.join(&version)).collect();
        running_user(&dirs, &self.pgdata)
    }

    /// Like [`external_dirs::allocate`], but never gives two members the same directory.
    pub(super) fn allocate_tablespace(
        &self,
        dir: &Path,
        own: bool,
        at: WallMillis,
        user: &OsUser,
    ) -> Result<PathBuf, Error> {
        let (name, origin) = (self.user_name(), original_dir(dir));
        let is_about_to_write = |(other, since): (&PathBuf, &u64)| {
            let layout = self.with_pgdata(other);
            let is_staging = || {
                let dirs = [layout.new_dir(), layout.restored_dir()];
                dirs.iter().any(|dir| files::exists(dir).unwrap_or(true))
            };
            let is_recent = at.0.abs_diff(*since) < RESERVATION_TTL_MS;
            *other != name && *since != 0 && (is_recent || is_staging())
        };
        let allocated = external_dirs::allocate(dir, own, at, user)?;
        if allocated != origin {
            return Ok(allocated);
        }
        let reserved = update(&origin, user, |users| {
            let is_free = !users.iter().any(is_about_to_write)
                && external_dirs::is_free(&origin).unwrap_or(false);
            if is_free {
                // Earlier users have no files left here.
                *users = Users::from([(name.clone(), at.0.max(1))]);
            }
            is_free
        });
        match reserved {
            Ok(true) => Ok(origin),
            Ok(false) if external_dirs::substitute_parent(&origin, user)? == origin => {
                Err(Error::new("use", &origin, io::Error::other("another member has reserved it")))
            }
            _ => external_dirs::create_substitute(&origin, at, user),
        }
    }

    /// Removes this member from the users of `location`. Returns whether it may delete
    /// `version_dirs`, the subdirectories that its unused data directory `data` has there.
    pub(super) fn release_tablespace(
        &self,
        location: &Path,
        version_dirs: &[PathBuf],
        data: &Path,
        user: &OsUser,
    ) -> bool {
        let name = self.user_name();
        let others = update(location, user, |users| {
            users.remove(&name);
            users.keys().next().cloned()
        });
        let is_substitute = original_dir(location) != location;
        let reason = match others {
            // Another member may start to write at any moment.
            _ if !version_dirs.iter().any(|dir| files::exists(dir).unwrap_or(true)) => {
                return false;
            }
            Ok(Some(other)) => format!("{} uses it too", other.display()),
            // Without extended attributes, a directory that we created is still known by its name.
            Err(error) if !is_substitute || error.raw_os_error() != Some(libc::ENOTSUP) => {
                format!("could not determine its users: {error}")
            }
            _ => match running_user(version_dirs, data) {
                Some(pid) => format!("process {pid} uses it"),
                None => return true,
            },
        };
        warn!(?location, reason, "kept the tablespace of a deleted data directory");
        false
    }
}

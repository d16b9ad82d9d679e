//! Paths of one PostgreSQL instance: the data directory, its siblings, and the socket, run and log
//! directories.
//!
//! Also sets their modes and owners, and manages the marker of an incomplete change. A data
//! directory is replaced by renaming siblings (see [`super::set_aside`]), so they must be on the
//! same file system. A symlink is therefore resolved once, and at a mount point new data goes into
//! the subdirectory `pgdata`. Data that another installation left directly in the mount point stays
//! there until it is replaced.

use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use quorate_host::fs;
use tracing::debug;

use crate::data_dir::{volume, xattr};
use crate::files;
use crate::process::os_user::OsUser;

/// Name of the data directory inside a mount point, and the name prefix of its siblings.
pub(super) const MOUNT_SUBDIR: &str = "pgdata";
/// Suffix of the file that records where the WAL was stored before it was moved for lack of disk
/// space.
const WAL_DISK_SUFFIX: &str = ".wal-disk";

/// How the names of the data directory's siblings continue, if they are directories.
const SIBLING_DIRS: &[&str] = &[".aside-", ".new", ".own", ".restored", ".upgrade-"];

/// Maximum length of the socket directory's path: Linux allows 107 bytes for the whole address, and
/// PostgreSQL appends `/.s.PGSQL.<port>`.
const SOCKET_DIR_BYTES_MAX: usize = 90;
/// Marker file of an unfinished restore. Only another restore can use such a directory.
pub const RESTORE_MARKER: &str = "quorate.restore";

/// Errors from validating or creating the directories of a PostgreSQL instance.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    /// PostgreSQL could not create its socket or log files in the directory.
    #[error(
        "PostgreSQL's OS user {user} cannot create files in {}: {source}; grant it write access \
         (owner, group or ACL), or configure another directory", path.display()
    )]
    Unwritable { path: PathBuf, user: String, source: std::io::Error },
    /// A path configured for the PostgreSQL instance is invalid: it must be absolute and have a
    /// last component.
    #[error("invalid path {}: it must be absolute and end with a directory name", path.display())]
    Path { path: PathBuf },
    /// The socket directory's path is too long for a Unix socket address.
    #[error(
        "socket directory path {} is too long (maximum {SOCKET_DIR_BYTES_MAX} bytes)",
        path.display()
    )]
    SocketDirTooLong { path: PathBuf },
}

/// The directories of one PostgreSQL instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The data directory (PGDATA), which we create with mode 0700.
    pub pgdata: PathBuf,
    /// Directory of PostgreSQL's Unix socket. It is in the instance's private run directory, so
    /// that only we can access it.
    pub socket_dir: PathBuf,
    /// Directory for password files and the like, mode 0700.
    pub run_dir: PathBuf,
    /// Directory of PostgreSQL's logs.
    pub log_dir: PathBuf,
    /// The mount point that contains the data directory, if the configured path is that mount
    /// point.
    pub(crate) mount: Option<PathBuf>,
}

impl Layout {
    /// Creates the directory layout of a PostgreSQL instance, validating the paths without touching
    /// the file system.
    pub fn new(
        pgdata: PathBuf,
        socket_dir: PathBuf,
        run_dir: PathBuf,
        log_dir: PathBuf,
    ) -> Result<Self, Error> {
        for path in [&pgdata, &socket_dir, &run_dir, &log_dir] {
            let plain = path.to_str().is_some_and(|s| !s.contains(['\n', '\r', '\0', ',']));
            if !path.is_absolute() || path.file_name().is_none() || !plain {
                return Err(Error::Path { path: path.clone() });
            }
        }
        if socket_dir.as_os_str().len() > SOCKET_DIR_BYTES_MAX {
            return Err(Error::SocketDirTooLong { path: socket_dir });
        }
        Ok(Self { pgdata, socket_dir, run_dir, log_dir, mount: None })
    }

    /// Returns a layout for a caller that uses only the data directory and its siblings.
    pub fn for_data_dir(pgdata: &Path) -> Result<Self, Error> {
        let unused = || PathBuf::from("/nonexistent");
        Self::new(pgdata.to_owned(), unused(), unused(), unused())?.resolve_symlink()
    }

    /// Returns a copy of this layout with `pgdata`, the path that the operator configured, as its
    /// data directory.
    pub fn with_pgdata(&self, pgdata: &Path) -> Self {
        Self { pgdata: pgdata.to_owned(), mount: None, ..self.clone() }
    }

    /// Returns a copy in which a symlinked data directory is resolved to its target, even if the
    /// target does not exist.
    pub fn resolve_symlink(&self) -> Result<Self, Error> {
        let pgdata = volume::resolve_data_dir(&self.pgdata)?;
        let moved =
            Self::new(pgdata, self.socket_dir.clone(), self.run_dir.clone(), self.log_dir.clone())?;
        Ok(Self { mount: self.mount.clone(), ..moved })
    }

    /// Returns the directory layout for creating a new data directory. A mount point cannot be
    /// replaced, so the new data directory is a subdirectory of it.
    pub fn for_new_data(&self) -> Result<Self, Error> {
        if self.mount.is_some() || !volume::is_mount_point(&self.pgdata)? {
            return Ok(self.declared());
        }
        let (pgdata, mount) = (self.pgdata.join(MOUNT_SUBDIR), Some(self.pgdata.clone()));
        Ok(Self { pgdata, mount, ..self.clone() }.declared())
    }

    /// Returns a copy, and applies the stricter rules of file access to its data directories.
    fn declared(&self) -> Self {
        fs::declare_data_dir(&self.pgdata, SIBLING_DIRS);
        self.clone()
    }

    /// Returns the directory layout of the existing data directory. If the configured path is a
    /// mount point, the data is in its subdirectory `pgdata`, unless another installation put it
    /// directly in the mount point.
    pub fn for_existing_data(&self) -> Result<Self, Error> {
        let new = self.for_new_data()?;
        if new == *self || files::exists(&self.pgdata.join("PG_VERSION"))? {
            return Ok(self.declared());
        }
        let entries =
            fs::read_dir(&self.pgdata).map_err(|e| files::Error::new("list", &self.pgdata, e))?;
        let names =
            entries.filter_map(|e| Some(e.ok()?.file_name().to_string_lossy().into_owned()));
        let names: Vec<String> = names.collect();
        let has_subdir = names.iter().any(|name| name.starts_with(MOUNT_SUBDIR));
        // Do not create the subdirectory next to unrelated files.
        let free = names.iter().all(|name| name == "lost+found" || name.starts_with('.'));
        Ok(if has_subdir || free { new } else { self.clone() })
    }

    /// Creates the run, socket and log directories with their owner and mode. The parents must
    /// exist.
    pub fn prepare(&self, user: &OsUser) -> Result<(), Error> {
        files::ensure_dir(&self.run_dir, 0o700, user)?;
        // Others may use these too, such as /run/postgresql and /tmp.
        for path in [&self.socket_dir, &self.log_dir] {
            files::create_dir_if_missing(path, 0o750, user)?;
            files::check_writable(path, user).map_err(|e| Error::Unwritable {
                path: path.clone(),
                user: user.name().to_owned(),
                source: e.source,
            })?;
        }
        Ok(())
    }

    /// Returns `<pgdata><suffix>`, a sibling of the data directory.
    pub(crate) fn sibling(&self, suffix: &str) -> PathBuf {
        let mut name = self.pgdata.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    }

    /// Returns the staging path in which a new data directory is built before it replaces the old
    /// one. Anything at this path is unfinished.
    pub fn new_dir(&self) -> PathBuf {
        self.sibling(".new")
    }

    /// Creates the empty staging directory in which a new data directory is built, removing any
    /// unfinished one first. This way, the PostgreSQL OS user needs no write access to the parent
    /// directory.
    pub fn make_new_dir(&self, user: &OsUser) -> Result<PathBuf, Error> {
        self.remove_new_dir(user)?;
        let new = self.new_dir();
        files::ensure_dir(&new, 0o700, user)?;
        Ok(new)
    }

    /// Removes an unfinished new data directory and its external directories.
    pub fn remove_new_dir(&self, user: &OsUser) -> Result<(), Error> {
        let new = self.new_dir();
        self.clear_copy_dirs(&self.used_by_others(&self.list_aside_names()?, &new)?, user)?;
        self.remove_data(&new, user)?;
        Ok(self.forget_partial_copy()?)
    }

    /// `pg_wal` of the data directory.
    pub fn wal_dir(&self) -> PathBuf {
        self.pgdata.join("pg_wal")
    }

    /// Returns the path of the marker for an incomplete change to the data directory. It is a
    /// sibling, because `pg_rewind` removes files inside the directory that the source lacks. A
    /// second marker is set on the directory itself; see [`xattr`].
    pub fn incomplete_marker(&self) -> PathBuf {
        self.sibling(".incomplete")
    }

    /// Marks the data directory as unusable until [`Layout::clear_incomplete`], durably.
    pub fn mark_incomplete(&self, reason: &str, user: &OsUser) -> Result<(), Error> {
        files::write_atomic(&self.incomplete_marker(), reason.as_bytes(), 0o600, user)?;
        match xattr::set(&self.pgdata, reason) {
            Ok(()) => Ok(files::sync_dir(&self.pgdata)?),
            // Without extended attributes, or without a data directory yet, the marker file is
            // enough on this host.
            Err(error) => {
                debug!(
                    %error,
                    "could not set the extended attribute that marks the data directory as \
                     incomplete"
                );
                Ok(())
            }
        }
    }

    /// Returns the reason if the data directory is marked as unusable.
    pub fn incomplete_reason(&self) -> Result<Option<String>, Error> {
        if let Some(content) = files::read_if_exists(&self.incomplete_marker())? {
            return Ok(Some(String::from_utf8_lossy(&content).into_owned()));
        }
        let attribute = xattr::get(&self.pgdata);
        Ok(attribute
            .map_err(|e| files::Error::new("read the extended attribute of", &self.pgdata, e))?)
    }

    /// Durably removes the marker that flags the data directory as incomplete. The data directory
    /// must be synced first.
    pub fn clear_incomplete(&self) -> Result<(), Error> {
        xattr::clear(&self.pgdata).map_err(|e| {
            files::Error::new("remove the extended attribute from", &self.pgdata, e)
        })?;
        files::remove_if_exists(&self.incomplete_marker())?;
        Ok(())
    }

    /// Finds the most recent data directory: at its usual path, directly in the mount point, or set
    /// aside by an interrupted replacement.
    pub fn latest_data_dir(&self) -> Result<Option<PathBuf>, Error> {
        let aside = self.list_aside_names()?.into_iter().rev().map(|a| a.path);
        let candidates =
            std::iter::once(self.pgdata.clone()).chain(self.mount.clone()).chain(aside);
        for dir in candidates {
            if files::exists(&dir.join("PG_VERSION"))? {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }

    /// Returns the directory in which host-specific files, such as certificates and keys, are saved
    /// while the data directory is being re-cloned, rewound or restored.
    pub fn local_files_dir(&self) -> PathBuf {
        self.sibling(".own")
    }

    /// Returns the original WAL directory, if the WAL was moved off that disk for lack of space.
    pub fn wal_disk(&self) -> Result<Option<PathBuf>, files::Error> {
        let text = files::read_if_exists(&self.sibling(WAL_DISK_SUFFIX))?;
        Ok(text.map(|text| PathBuf::from(std::ffi::OsString::from_vec(text))))
    }

    /// Durably records the original WAL directory, so that WAL moved off that disk for lack of
    /// space can be moved back.
    pub fn record_wal_disk(&self, dir: &Path, user: &OsUser) -> Result<(), files::Error> {
        files::write_atomic(&self.sibling(WAL_DISK_SUFFIX), dir.as_os_str().as_bytes(), 0o600, user)
    }

    /// Removes the record of the original WAL directory, once the WAL has moved back.
    pub fn clear_wal_disk(&self) -> Result<(), files::Error> {
        files::remove_if_exists(&self.sibling(WAL_DISK_SUFFIX)).map(drop)
    }

    /// Lists the entries of an old data directory that is directly in the mount point and is being
    /// replaced by the subdirectory. `PG_VERSION` comes first, so that a partly moved directory is
    /// not mistaken for a complete one.
    pub(crate) fn old_data_in_mount(&self) -> Result<Vec<PathBuf>, Error> {
        let Some(mount) = &self.mount else { return Ok(Vec::new()) };
        let (version, global) = (mount.join("PG_VERSION"), mount.join("global"));
        if !files::exists(&version)? && !files::exists(&global)? {
            return Ok(Vec::new());
        }
        let entries = fs::read_dir(mount).map_err(|e| files::Error::new("list", mount, e))?;
        let entries: io::Result<Vec<_>> = entries.map(|e| Ok(e?.path())).collect();
        let mut left = entries.map_err(|e| files::Error::new("list", mount, e))?;
        left.retain(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            !name.starts_with(MOUNT_SUBDIR) && name != "lost+found"
        });
        left.sort_by_key(|path| (*path != version, *path == global));
        Ok(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlink_is_resolved_once() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        std::fs::create_dir(at("disk")).unwrap();
        std::os::unix::fs::symlink("disk/main", at("main")).unwrap();
        let layout = Layout::new(at("main"), at("run"), at("run"), at("log")).unwrap();
        let resolved = layout.resolve_symlink().unwrap();
        assert_eq!(resolved.pgdata, at("disk/main"));
        assert_eq!(resolved.new_dir(), at("disk/main.new"));
        assert_eq!(resolved.resolve_symlink().unwrap(), resolved);
        assert_eq!(
            resolved.for_existing_data().unwrap(),
            resolved,
            "the directory is not a mount point"
        );
    }

    #[test]
    fn incomplete_marker_survives_volume_move() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let layout = Layout::new(path("data"), path("run"), path("run"), path("log")).unwrap();
        let user = OsUser::current().unwrap();
        layout.mark_incomplete("rewind", &user).unwrap();
        assert_eq!(layout.incomplete_reason().unwrap().as_deref(), Some("rewind"));
        layout.clear_incomplete().unwrap();
        assert_eq!(layout.incomplete_reason().unwrap(), None);

        // The extended attribute moves with the data volume; the marker file does not.
        std::fs::create_dir(&layout.pgdata).unwrap();
        layout.mark_incomplete("rewind", &user).unwrap();
        if xattr::get(&layout.pgdata).unwrap().is_none() {
            quorate_testkit::skip!("the file system has no extended attributes");
        }
        let moved = Layout::new(path("moved"), path("run"), path("run"), path("log")).unwrap();
        std::fs::rename(&layout.pgdata, &moved.pgdata).unwrap();
        assert_eq!(moved.incomplete_reason().unwrap().as_deref(), Some("rewind"));
        moved.clear_incomplete().unwrap();
        assert_eq!(moved.incomplete_reason().unwrap(), None);
        std::fs::create_dir(&layout.pgdata).unwrap();
        assert_eq!(
            layout.incomplete_reason().unwrap().as_deref(),
            Some("rewind"),
            "the marker at the original location remains"
        );
    }
}

//! Opens the Raft store in the data directory of a stopped node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::Flock;
use nix::unistd::{Uid, User, geteuid};
use quorate_host::fs::{self, File};
use quorate_raft::storage::kv::{self, KvEngine};
use quorate_raft::storage::offline::{self, OfflineError, StoreContents};

use super::lock::{LockError, lock};
use crate::kv_rocks::KvRocks;

/// A locked data directory and its Raft store.
pub struct OfflineStore {
    data_dir: PathBuf,
    engine: Arc<dyn KvEngine>,
    _lock: Flock<File>,
}

#[derive(Debug, thiserror::Error)]
pub enum OfflineStoreError {
    /// `hanode` is running, or the lock cannot be taken.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(
        "{0} contains no Raft store: pass a controller's node.data_dir, as set in its \
         hanode.toml"
    )]
    NoStore(PathBuf),
    #[error(
        "{0} already contains a Raft store, which a restore never overwrites. Run `hactl \
         recover` to recover from it, or move its raft directory away"
    )]
    StoreExists(PathBuf),
    #[error(
        "{path} is owned by user {owner}, but this command runs as {me}: hanode could not use \
         the files that it would write"
    )]
    WrongUser { path: PathBuf, owner: String, me: String },
    /// A directory cannot be created or inspected.
    #[error("{path}: {source}")]
    Path { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Store(#[from] OfflineError),
}

impl From<kv::Error> for OfflineStoreError {
    fn from(error: kv::Error) -> Self {
        Self::Store(error.into())
    }
}

/// Checks that the current user owns `path`. Files created by another user, such as root, would
/// lock the daemon out of its store.
fn check_owner(path: &Path) -> Result<(), OfflineStoreError> {
    use std::os::unix::fs::MetadataExt as _;
    let failed = |source| OfflineStoreError::Path { path: path.to_owned(), source };
    let owner = Uid::from_raw(fs::metadata(path).map_err(failed)?.uid());
    let me = geteuid();
    if owner == me {
        return Ok(());
    }
    let name = |uid: Uid| match User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        _ => format!("#{uid}"),
    };
    Err(OfflineStoreError::WrongUser { path: path.to_owned(), owner: name(owner), me: name(me) })
}

impl OfflineStore {
    /// Locks the data directory of a controller, and opens its store.
    pub fn open(data_dir: &Path) -> Result<Self, OfflineStoreError> {
        let raft = data_dir.join("raft");
        // Opening would create a store if none exists.
        if !raft.join("CURRENT").exists() {
            return Err(OfflineStoreError::NoStore(data_dir.to_owned()));
        }
        check_owner(data_dir)?;
        let lock = lock(data_dir)?;
        let engine = Arc::new(KvRocks::open(&raft)?);
        Ok(Self { data_dir: data_dir.to_owned(), engine, _lock: lock })
    }

    /// Creates a store. Fails if the directory already has a used one.
    pub fn create(data_dir: &Path) -> Result<Self, OfflineStoreError> {
        let make = |path: &Path, mode: u32| {
            let created = fs::DirBuilder::new().recursive(true).mode(mode).create(path);
            created.map_err(|source| OfflineStoreError::Path { path: path.to_owned(), source })
        };
        // The last ancestor of a relative path is empty and means the working directory.
        let existing = data_dir.ancestors().find(|dir| dir.exists());
        check_owner(existing.unwrap_or(Path::new(".")))?;
        make(data_dir, 0o755)?;
        let lock = lock(data_dir)?;
        let raft = data_dir.join("raft");
        make(&raft, 0o700)?;
        let engine = Arc::new(KvRocks::open(&raft)?);
        if offline::is_used(&*engine)? {
            return Err(OfflineStoreError::StoreExists(data_dir.to_owned()));
        }
        Ok(Self { data_dir: data_dir.to_owned(), engine, _lock: lock })
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub fn engine(&self) -> &Arc<dyn KvEngine> {
        &self.engine
    }

    /// Reads the whole store.
    pub fn read(&self) -> Result<StoreContents, OfflineStoreError> {
        Ok(offline::read(&self.engine)?)
    }
}

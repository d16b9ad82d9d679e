//! Keeps the files of an interrupted clone for the next attempt.
//!
//! Their content is never trusted: a resumed clone compares every block with its source. The record
//! next to the staging directory only says where the files are.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_host::disk::space;
use quorate_host::fs;
use quorate_types::SystemId;
use quorate_types::disk_space::SpaceLevel;
use quorate_types::lock::MutexExt as _;
use serde::{Deserialize, Serialize};

use crate::data_dir::external_dirs::{remove_any, tree_bytes};
use crate::data_dir::layout::{Error, Layout};
use crate::files;
use crate::process::os_user::OsUser;
use crate::process::proc_stats::read_as_owner;

/// Size below which starting over is as fast as resuming.
pub(crate) const RESUME_BYTES_MIN: u64 = 32 << 20;
/// Number of consecutive attempts that add no data, after which a clone starts over.
const STALLED_ATTEMPTS_MAX: u32 = 8;
/// Number of outdated comparisons after which a clone starts over. `pg_basebackup` tolerates most such
/// changes.
const OUTDATED_PASSES_MAX: u32 = 2;
/// Maximum wait for the threads and processes of an earlier attempt to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The record of an unfinished clone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialCopy {
    pub system_id: SystemId,
    /// Whether the last attempt read the backups instead of a member.
    pub from_backups: bool,
    /// WAL directory, if it is outside the data directory.
    pub wal: Option<PathBuf>,
    /// Local directory of each tablespace, by OID.
    pub tablespaces: BTreeMap<u32, PathBuf>,
    /// The most data that an attempt has started with.
    pub bytes: u64,
    /// Number of consecutive attempts that added no data.
    pub stalled_attempts: u32,
    /// Number of complete comparisons during which a database changed.
    #[serde(default)]
    pub outdated_passes: u32,
}

/// The staging directories that this process is writing to.
static LOCKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Exclusive use of a staging directory. A late write of a canceled attempt would otherwise replace
/// a block that the next attempt has already compared.
#[derive(Debug)]
pub(crate) struct StagingLock(PathBuf);

impl StagingLock {
    fn try_acquire(dir: &Path) -> Option<Self> {
        let is_free = LOCKED.lock_unpoisoned().insert(dir.to_owned());
        is_free.then(|| Self(dir.to_owned())).filter(|_| !has_writer(dir))
    }

    pub(crate) fn acquire(dir: &Path) -> Result<Self, files::Error> {
        let started = Instant::now();
        while started.elapsed() < LOCK_TIMEOUT {
            match Self::try_acquire(dir) {
                Some(lock) => return Ok(lock),
                None => std::thread::sleep(LOCK_POLL_INTERVAL),
            }
        }
        Err(files::Error::new("lock", dir, io::ErrorKind::ResourceBusy.into()))
    }
}

impl Drop for StagingLock {
    fn drop(&mut self) {
        LOCKED.lock_unpoisoned().remove(&self.0);
    }
}

/// Checks whether a program of an earlier attempt still runs. PostgreSQL's programs have `dir` as
/// their working directory. Our own runs as root, so it only has `dir` as an argument.
fn has_writer(dir: &Path) -> bool {
    let Ok(own) = fs::metadata(dir) else { return false };
    fs::read_dir("/proc").into_iter().flatten().flatten().any(|process| {
        let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
        if name.starts_with("hanode") {
            let arguments = fs::read(process.path().join("cmdline")).unwrap_or_default();
            return arguments
                .split(|byte| *byte == 0)
                .any(|arg| arg == dir.as_os_str().as_encoded_bytes());
        }
        ["pg", "postgres"].iter().any(|prefix| name.starts_with(prefix))
            && read_as_owner(&process.path().join("cwd"), Path::metadata)
                .is_some_and(|cwd| (cwd.dev(), cwd.ino()) == (own.dev(), own.ino()))
    })
}

impl Layout {
    fn partial_copy_file(&self) -> PathBuf {
        self.sibling(".resume")
    }

    pub(crate) fn record_partial_copy(
        &self,
        copy: &PartialCopy,
        user: &OsUser,
    ) -> Result<(), files::Error> {
        // A path that is not UTF-8 leaves an unreadable record, so the clone is not resumed.
        let text = serde_json::to_vec(copy).unwrap_or_default();
        files::write_atomic(&self.partial_copy_file(), &text, 0o600, user)
    }

    /// Removes the record of an unfinished clone, and the spool directory of its WAL replay.
    pub(crate) fn forget_partial_copy(&self) -> Result<(), files::Error> {
        remove_any(&self.sibling(".new.recovery"))?;
        files::remove_if_exists(&self.partial_copy_file()).map(drop)
    }

    /// Returns the [resumable clone](Self::resumable_copy) if it `fits`.
    /// Otherwise removes whatever is in the staging directory.
    pub fn keep_partial_copy(
        &self,
        user: &OsUser,
        fits: impl FnOnce(&PartialCopy) -> bool,
    ) -> Result<Option<PartialCopy>, Error> {
        let _lock = StagingLock::acquire(&self.new_dir())?;
        let kept = self.resumable_copy(user).filter(fits);
        if kept.is_none() {
            self.remove_new_dir(user)?;
        }
        Ok(kept)
    }

    /// Removes an unfinished clone that is no longer needed, unless it is in use.
    pub fn discard_partial_copy(&self, user: &OsUser) -> Result<(), Error> {
        if files::exists(&self.partial_copy_file())?
            && let Some(_lock) = StagingLock::try_acquire(&self.new_dir())
        {
            self.remove_new_dir(user)?;
        }
        Ok(())
    }

    /// Returns the record for the next attempt if an unfinished clone is worth resuming.
    pub fn resumable_copy(&self, user: &OsUser) -> Option<PartialCopy> {
        let (file, new) = (self.partial_copy_file(), self.new_dir());
        let text = files::as_user(user, &file, || files::read_if_exists(&file)).ok()??;
        let mut copy: PartialCopy = serde_json::from_slice(&text).ok()?;
        let shared = self.used_by_others(&self.list_aside_names().ok()?, &new).ok()?;
        // A disk may be unmounted, or the clone may have failed by filling it.
        let is_usable = |dir: &PathBuf| {
            !shared.contains(dir)
                && fs::metadata(dir).is_ok_and(|meta| meta.is_dir() && meta.uid() == user.uid())
                && space(dir).is_ok_and(|space| space.level() != SpaceLevel::Critical)
        };
        if !copy.tablespaces.values().chain(&copy.wal).chain([&new]).all(is_usable) {
            return None;
        }
        let base = new.join("base");
        let bytes: u64 = copy.tablespaces.values().chain([&base]).map(|dir| tree_bytes(dir)).sum();
        copy.stalled_attempts =
            if bytes > copy.bytes { 0 } else { copy.stalled_attempts.saturating_add(1) };
        copy.bytes = copy.bytes.max(bytes);
        let is_stuck = copy.stalled_attempts >= STALLED_ATTEMPTS_MAX
            || copy.outdated_passes >= OUTDATED_PASSES_MAX;
        (bytes >= RESUME_BYTES_MIN && !is_stuck).then_some(copy)
    }
}

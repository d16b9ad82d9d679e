//! The files through which three processes share the data directory of a standby cluster's member.
//!
//! The agent runs PostgreSQL on it, the backup process restores it, and `hactl` promotes it. Each
//! holds the data lock meanwhile. The latter two hold a request lock to have the server stopped. A
//! lock is released when its process exits, but PostgreSQL outlives a killed agent, so they also
//! check that no server runs.

use std::io;
use std::path::{Path, PathBuf};

use quorate_domain::spec::CollationVersions;
use quorate_domain::state::ClusterSpec;
use quorate_host::atomic_file;
use quorate_host::fs::{self, File, TryLockError};
use quorate_types::{SystemId, Timeline};
use serde::{Deserialize, Serialize};

const PLAN_FILE: &str = "replay.json";
const PERMIT_FILE: &str = "replay.start";

/// Number of failed starts after each of which the agent overrides more parameters. Only further
/// failures point to the data.
pub const FALLBACK_STEPS: usize = 2;

/// How the member's server replays WAL, according to the backup repositories.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReplayPlan {
    pub system_id: SystemId,
    /// The newest timeline in the repositories.
    pub timeline: Timeline,
    /// The primary cluster's configuration, merged with this control plane's.
    pub spec: ClusterSpec,
    pub restore_command: String,
    /// Interval between requests for WAL that the repositories lacked.
    pub retry_ms: u64,
    /// Whether `spec` has the primary cluster's current access rules, without which no client is admitted.
    pub has_rules: bool,
    /// Whether the primary on `timeline` is still valid. A data center that was declared lost may be writing.
    pub may_stream: bool,
    /// Whether the server has joined the timeline of a primary cluster, which needs none of its WAL.
    pub has_joined: bool,
    /// Whether `timeline` is known to be that of another data center's primary.
    #[serde(default)]
    pub is_foreign_timeline: bool,
    /// The primary's collation libraries; empty if the repositories lack them.
    #[serde(default)]
    pub collation_versions: CollationVersions,
}

/// A lock file in the member's state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayLock {
    /// Held while the data directory is used.
    Data,
    /// Held by `hactl` during a promotion.
    Promotion,
    /// Held by the backup process while it waits for the data lock.
    Inspection,
}

/// The plan, the start permit and the locks in a member's state directory.
#[derive(Debug, Clone)]
pub struct ReplayFiles(PathBuf);

impl ReplayFiles {
    pub fn in_dir(state_dir: &Path) -> Self {
        Self(state_dir.to_owned())
    }

    fn lock_with(
        &self,
        lock: ReplayLock,
        acquire: fn(&File) -> Result<(), TryLockError>,
    ) -> io::Result<Option<File>> {
        let path = self.0.join(match lock {
            ReplayLock::Data => "follower.lock",
            ReplayLock::Promotion => "promotion.lock",
            ReplayLock::Inspection => "inspection.lock",
        });
        let file =
            fs::OpenOptions::new().own_file().create(true).append(true).mode(0o600).open(path)?;
        match acquire(&file) {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Takes a lock; `None` if another process holds or is testing it.
    pub fn try_lock(&self, lock: ReplayLock) -> io::Result<Option<File>> {
        self.lock_with(lock, File::try_lock)
    }

    /// Tests a lock. Two processes that do so at once do not take each other for its holder.
    pub fn is_locked(&self, lock: ReplayLock) -> bool {
        matches!(self.lock_with(lock, File::try_lock_shared), Ok(None))
    }

    pub fn read_plan(&self) -> io::Result<Option<ReplayPlan>> {
        let text = atomic_file::read(&self.0.join(PLAN_FILE))?;
        Ok(text.map(|text| serde_json::from_str(&text)).transpose()?)
    }

    pub fn write_plan(&self, plan: &ReplayPlan) -> io::Result<()> {
        atomic_file::write(&self.0.join(PLAN_FILE), &serde_json::to_string(plan)?, 0o600)
    }

    pub fn remove_plan(&self) -> io::Result<()> {
        self.revoke_start().and_then(|()| self.remove(PLAN_FILE))
    }

    /// Permits one start of data that was just compared with the repositories. The next start needs
    /// another comparison, because the server may have diverged, for example by `pg_promote()`.
    pub fn permit_start(&self) -> io::Result<()> {
        atomic_file::write(&self.0.join(PERMIT_FILE), "", 0o600)
    }

    pub fn may_start(&self) -> bool {
        fs::metadata(self.0.join(PERMIT_FILE)).is_ok()
    }

    pub fn revoke_start(&self) -> io::Result<()> {
        self.remove(PERMIT_FILE)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        crate::files::remove_if_exists(&self.0.join(name)).map(drop).map_err(io::Error::other)
    }
}

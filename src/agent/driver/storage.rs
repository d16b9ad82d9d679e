//! A member's state on disk: the agent's durable record of it, the saved role of its running
//! PostgreSQL, its data directory and its file systems.

use std::future::Future;

use quorate_domain::member::data_identity::{ExternalVolume, VolumeIdentity};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::spec::initdb::InitdbOptions;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::observation::DataDirState;
use quorate_types::disk_space::{Disks, SetAsideDir};
use quorate_types::{Epoch, GuardId, SystemId};
use serde::{Deserialize, Serialize};

use super::Result;

/// Role and readiness of the running PostgreSQL, saved next to the files of its supervising guard
/// process so that a restarted agent knows what it reattaches to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunState {
    /// The guard process instance whose PostgreSQL this run state describes.
    pub guard: GuardId,
    pub role: RunRole,
    /// Whether PostgreSQL has responded since it started. From then on, no response means that it
    /// hangs.
    #[serde(default)]
    pub ready: bool,
}

/// Role that PostgreSQL was last configured for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunRole {
    /// A sealed standby, which receives no WAL from any source.
    Sealed {
        /// The epoch below which this standby has promised to accept no more WAL.
        promise: Epoch,
    },
    /// A standby that follows a primary.
    Following {
        epoch: Epoch,
        /// The primary's `host:port`.
        address: String,
    },
    /// A primary, or a standby that is being promoted.
    Primary {
        epoch: Epoch,
        /// Start LSN of each epoch in the primary's timeline history, once the promotion is
        /// recorded as complete.
        promoted: Option<Lineage>,
        /// Whether the primary was opened for writes.
        writes_open: bool,
    },
}

/// Facts from the control file of a stopped data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ControlInfo {
    /// Whether the data directory has been replayed past the end of its base backup, and so needs
    /// nothing more from the backup's source.
    pub self_contained: bool,
    /// Epoch of the data directory's timeline, if PostgreSQL was a primary when it stopped.
    pub primary_epoch: Option<Epoch>,
}

/// Result of scanning a member's file systems.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Free and total disk space.
    pub disks: Disks,
    /// Path of the data directory.
    pub data_path: String,
    /// Path of `pg_wal`. `disks.wal` describes it if it is on another file system.
    pub wal_path: String,
    /// Old data directories that were renamed and kept when the member's data was replaced, oldest
    /// first. A size that is not known yet is 0.
    pub aside: Vec<SetAsideDir>,
    /// Steps that would keep the host's services from automatically starting a competing PostgreSQL
    /// server on the data directory.
    pub autostart_steps: Vec<String>,
    /// Reason that the steps for disabling PostgreSQL's automatic start (`autostart_steps`) may be
    /// incomplete, if any.
    pub autostart_error: Option<String>,
    /// Description of a stalled PostgreSQL start, if any.
    pub stuck_start: Option<String>,
}

/// Reads and writes what a member keeps on disk.
pub trait DataStorage: Send + Sync + 'static {
    /// Loads the member record, the agent's durable state for this member, if there is one.
    fn load_record(&self) -> impl Future<Output = Result<Option<MemberRecord>>> + Send;

    /// Writes the member record, the agent's durable state for this member, and returns once it is
    /// on disk.
    fn save_record(&self, record: &MemberRecord) -> impl Future<Output = Result<()>> + Send;

    /// Saves the running PostgreSQL's role and readiness, for a restarted agent. The file need not
    /// be synced, because it is useless after a reboot.
    fn save_run(&self, run: &RunState) -> impl Future<Output = Result<()>> + Send;

    /// Returns the path of the file with the agent's durable state for this member, for display, or
    /// an empty string if that state is not kept in a file.
    fn record_path(&self) -> String {
        String::new()
    }

    /// Determines the current state of the member's data directory.
    fn inspect(&self) -> impl Future<Output = Result<DataDirState>> + Send;

    /// Returns the identity of the volume that holds or will hold the data directory, and whether
    /// the directory has any content. The default implementation always reports content, so that
    /// only [`DataStorage::inspect`] can find the directory empty.
    fn data_location(&self) -> impl Future<Output = Result<(VolumeIdentity, bool)>> + Send {
        async { Ok((VolumeIdentity::default(), true)) }
    }

    /// Lists the parts of the data that are stored outside the data directory.
    fn external_dirs(&self) -> impl Future<Output = Result<Vec<ExternalVolume>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Returns what this host lacks to run a cluster with these options, with a hint.
    fn check_initdb(
        &self,
        _options: &InitdbOptions,
    ) -> impl Future<Output = Result<Option<String>>> + Send {
        async { Ok(None) }
    }

    /// Creates a data directory with `initdb`, adds Quorate's internal roles, and syncs it to disk,
    /// ready to start as a standby that receives no WAL (sealed).
    fn initialize(&self, spec: &ClusterSpec) -> impl Future<Output = Result<SystemId>> + Send;

    /// Reads the control data of the stopped data directory. Unknown fields have their defaults.
    fn control_info(&self) -> impl Future<Output = Result<ControlInfo>> + Send {
        async { Ok(ControlInfo::default()) }
    }

    /// Scans the member's file systems. Only one scan runs at a time: while one hangs, others fail
    /// at once.
    fn scan_disks(&self) -> impl Future<Output = Result<DiskUsage>> + Send;
}

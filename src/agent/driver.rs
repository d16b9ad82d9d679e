//! The `Database` trait: the boundary between the agent's decisions and their execution.
//!
//! Production implements it with the guard and PostgreSQL, and the simulator with a model. Every
//! method ends within its own timeout or when its future is dropped. None decides which member may
//! be primary.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::data_identity::{ExternalVolume, VolumeIdentity};
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::member::health::{
    HealthProbe, HealthProbeResult, ProcessActivity, ProcessSnapshot,
};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::member::readiness::{CheckResult, ReadinessCheck};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::spec::SettingsReport;
use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::state::adoption::AdoptableData;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::state::archive::ArchiveProgress;
use quorate_domain::state::backup::BackupCoverage;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{ClientSlot, DataDirState, Fencing, StandbyProgress};
use quorate_domain::state::{ClusterSpec, ClusterState};
use quorate_domain::status::local_member::ServerDetails;
use quorate_host::watch;
use quorate_types::disk_space::{Disks, SetAsideDir};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, SystemId, Timeline};
use serde::{Deserialize, Serialize};

use crate::hooks::{Hooks, NoHooks};

/// Error of a database operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// PostgreSQL is starting, recovering, or not yet consistent. Retry later.
    #[error("PostgreSQL is not ready: {0}")]
    NotReady(String),
    /// The operation timed out, and its outcome is unknown.
    #[error("{what} did not end within {seconds} s")]
    TimedOut {
        /// Description of the operation.
        what: String,
        /// The timeout.
        seconds: u64,
    },
    /// The primary is not known to run with this synchronous configuration, which must be confirmed
    /// first.
    #[error("the synchronous configuration has to be confirmed first: {0}")]
    Unconfirmed(String),
    /// The standby has switched to a timeline that was not granted, or of which it has no WAL
    /// record. It can neither follow another primary nor be promoted until it restarts.
    #[error("it has turned to {0}, and has to be started anew")]
    WrongTimeline(String),
    /// PostgreSQL or one of its tools reported an error.
    #[error("{0}")]
    Failed(String),
    /// `pg_basebackup` failed. The member's old data directory is untouched.
    #[error("{0}")]
    CopyFailed(String),
    /// A problem with the host, such as a directory, port, user or namespace.
    #[error("{0}")]
    Host(String),
}

/// How to start PostgreSQL. It never starts as a primary.
// The size does not matter: one value is created per start, and none is stored.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq)]
pub enum StartMode {
    /// As a standby that receives no WAL from any source.
    Sealed {
        /// The promised epoch.
        promise: Epoch,
    },
    /// As a standby of a primary.
    Following(StandbyDuty),
}

/// Run state, stored next to the guard so that a restarted agent knows what it reattaches to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunState {
    /// The guard instance that this state belongs to.
    pub guard: GuardId,
    pub role: RunRole,
    /// Whether the server has responded. From then on, no response means that it hangs.
    #[serde(default)]
    pub ready: bool,
}

/// Role that PostgreSQL was last configured for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunRole {
    /// A sealed standby.
    Sealed {
        /// The promised epoch.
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
        /// The lineage, once the promotion is recorded as complete.
        promoted: Option<Lineage>,
        /// Whether it was opened for writes.
        writes_open: bool,
    },
}

/// State of the process tree, as reported by the guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessTree {
    /// No process tree exists.
    None,
    /// The postmaster runs.
    Running,
    /// The postmaster or the guard has exited, but other processes may remain.
    Exiting {
        /// Description of the exit, for display.
        how: String,
    },
}

/// Strength of the evidence that all processes of a tree have exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitProof {
    /// Confirmed by the kernel. Sufficient for reporting that an epoch is over.
    Proven,
    /// Very likely but unprovable: fencing was best-effort, or the tree ran in a PID namespace that
    /// is gone. Sufficient only for restarting on this host.
    Assumed,
}

/// A process tree that outlived its agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachedTree {
    /// The guard instance that runs the tree.
    pub guard: GuardId,
    /// Mechanism that would kill the tree.
    pub fencing: Fencing,
    /// Time at which the kernel kills the tree, if a lease was armed.
    pub kill_at: Option<BootTime>,
    /// The saved run state, if any.
    pub run: Option<RunState>,
}

/// A started process tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartedTree {
    /// The guard instance that runs the tree.
    pub guard: GuardId,
    /// Mechanism that would kill the tree.
    pub fencing: Fencing,
}

/// End of a sealed standby's WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedWalEnd {
    /// Epoch of the last WAL record.
    pub wal_epoch: Epoch,
    /// End LSN of the WAL.
    pub lsn: Lsn,
    /// Start LSN of each epoch.
    pub lineage: Lineage,
    /// The evidence, if complete records that cannot be replayed follow `lsn`.
    pub unreadable: Option<String>,
}

/// Role and replication status that PostgreSQL reports.
#[derive(Debug, Clone, PartialEq)]
pub enum ServerStatus {
    /// Running, but not accepting connections yet.
    Starting,
    Standby {
        /// Replay LSN.
        replay: Lsn,
        /// Flush LSN, as far as known.
        flushed: Lsn,
        /// Timeline being streamed, if streaming.
        streaming: Option<Timeline>,
        /// Explanation, if the upstream no longer has WAL that this standby needs.
        lacks_wal: Option<String>,
        /// The upstream's last reported end of WAL, while streaming.
        primary_end: Option<Lsn>,
    },
    Primary {
        /// Flush LSN.
        flushed: Lsn,
        /// Connected standbys, each identified by the slot that it holds.
        standbys: BTreeMap<MemberName, StandbyProgress>,
        /// Difference between the current and the confirmed settings, if any.
        drift: Option<String>,
    },
}

/// Outcome of a rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RewindOutcome {
    /// The data directory is on the primary's lineage.
    Done,
    /// Nothing was changed, so the rewind can be retried.
    Untouched { reason: String },
    /// The member must be re-cloned instead.
    Impossible { reason: String },
}

/// Facts from the control file of a stopped data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ControlInfo {
    /// Whether it has replayed past the end of its base backup, and so needs nothing more from its
    /// source.
    pub self_contained: bool,
    /// Epoch of its timeline, if it was a primary when it stopped.
    pub primary_epoch: Option<Epoch>,
}

/// Checks whether an action is still requested, according to the agent's latest state.
pub type StillRequested = Arc<dyn Fn() -> bool + Send + Sync>;

/// Receives a clone's progress in bytes: done, and the total if known.
pub type ProgressCallback = Arc<dyn Fn(u64, u64) + Send + Sync>;

type Result<T> = std::result::Result<T, Error>;

/// Status of another member, as needed to maintain its slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    pub member: MemberName,
    /// Last reported LSN.
    pub lsn: Option<Lsn>,
    /// Whether it has reported to the leader since the leader's election.
    pub has_reported: bool,
    /// Time since its last report to the leader, or since the election if there was none.
    pub since_last_report: Duration,
    /// Libraries of `shared_preload_libraries` that its PostgreSQL is known to run with.
    pub preloaded: Vec<String>,
}

/// Input of a maintenance round.
#[derive(Debug, Clone, PartialEq)]
pub struct MaintenanceInput {
    /// Slots to drop if they exist: those of removed members, and the one named after this member.
    pub obsolete_slots: Vec<String>,
    /// All other members.
    pub peers: Vec<PeerStatus>,
    /// The synchronous configuration that the primary runs with; `None` on a standby.
    pub sync: Option<SyncConfig>,
    /// The cluster configuration.
    pub spec: ClusterSpec,
    /// Revision of the cluster configuration.
    pub revision: u64,
    /// Whether the member is the primary that is open for writes.
    pub active: bool,
    /// Whether the file systems are nearly full. If so, no WAL is retained for unreachable members.
    pub out_of_space: bool,
}

/// Work that a clean shutdown is waiting for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingShutdown {
    /// Description, for display.
    pub description: String,
    /// Whether progress was observed.
    pub is_progressing: bool,
}

/// Findings and actions of a maintenance round.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MaintenanceResult {
    /// Failures, for display.
    pub problems: Vec<String>,
    /// All active alarms among [`MAINTENANCE_ALARMS`].
    pub alarms: Vec<Alarm>,
    /// Actions taken.
    pub notices: Vec<(NoticeCode, String)>,
    /// Status of the cluster's settings on this server.
    pub settings: SettingsReport,
    /// Replication slots that belong to clients.
    pub slots: Vec<ClientSlot>,
    /// On a primary: the first few unlogged tables.
    pub unlogged_tables: Vec<String>,
    /// Reason that a standby must restart, if any.
    pub restart: Option<String>,
}

/// Alarm codes that [`Database::maintain`] raises.
pub const MAINTENANCE_ALARMS: &[AlarmCode] = &[
    AlarmCode::Wraparound,
    AlarmCode::CopyFailing,
    AlarmCode::WeakenedCommits,
    AlarmCode::LogicalSlots,
    AlarmCode::Impostor,
    AlarmCode::SettingsChanged,
    AlarmCode::PendingRestart,
    AlarmCode::ParametersRefused,
    AlarmCode::NextStart,
    AlarmCode::SlotHoldsWal,
    AlarmCode::ArchiveFailing,
    AlarmCode::Backup,
    AlarmCode::ObjectsMissing,
];

/// Result of scanning a member's file systems.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Free and total disk space.
    pub disks: Disks,
    /// Path of the data directory.
    pub data_path: String,
    /// Path of `pg_wal`. `disks.wal` describes it if it is on another file system.
    pub wal_path: String,
    /// Set-aside data directories, oldest first. A size that is not known yet is 0.
    pub aside: Vec<SetAsideDir>,
    /// Steps that disable anything that would start a competing server on the data directory.
    pub autostart_steps: Vec<String>,
    /// Reason that `starters` may be incomplete, if any.
    pub autostart_error: Option<String>,
    /// Description of a stalled start, if any.
    pub stuck_start: Option<String>,
}

/// The running server's programs, compared with the installed ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Installation {
    /// Paths of the executable and the libraries that were replaced since the server started.
    pub replaced: Vec<String>,
    /// PostgreSQL's error, if it cannot load the WAL receiver's library.
    pub receiver_error: Option<String>,
    /// A defect of the installation that a restart would not repair.
    pub defect: Option<String>,
    /// The databases that accept connections. They are listed in the same session.
    pub databases: Vec<String>,
}

/// Disk space needed and available for a clone of the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopySpace {
    /// Size of the clone, plus the space that must stay free.
    pub needed_bytes: u64,
    /// Available bytes.
    pub free_bytes: u64,
    /// Location of the clone.
    pub path: String,
    /// Replaced data directories that were removed to free space, within their retention limits.
    pub removed: Vec<String>,
}

/// A member's database: its directory, its process tree, and the connection to it.
pub trait Database: Send + Sync + 'static {
    /// Loads the durable member record, if there is one.
    fn load_record(&self) -> impl Future<Output = Result<Option<MemberRecord>>> + Send;

    /// Writes the record, and returns once it is on disk.
    fn save_record(&self, record: &MemberRecord) -> impl Future<Output = Result<()>> + Send;

    /// Writes the run state next to the guard. It need not be synced, because it is useless after a
    /// reboot.
    fn save_run(&self, run: &RunState) -> impl Future<Output = Result<()>> + Send;

    /// Inspects the data directory.
    fn inspect(&self) -> impl Future<Output = Result<DataDirState>> + Send;

    /// Returns the actual or future location of the data directory, and whether it has any content.
    /// The default assumes that it has, which leaves [`Database::inspect`] as the only evidence.
    fn data_location(&self) -> impl Future<Output = Result<(VolumeIdentity, bool)>> + Send {
        async { Ok((VolumeIdentity::default(), true)) }
    }

    /// Lists the parts of the data that are stored outside the data directory.
    fn external_dirs(&self) -> impl Future<Output = Result<Vec<ExternalVolume>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Returns the path of the member record for display, or an empty string if it is not a file.
    fn record_path(&self) -> String {
        String::new()
    }

    /// Reattaches to a process tree that outlived its agent. If only leftovers remain, kills them
    /// and returns the evidence that they have exited.
    fn reattach(
        &self,
    ) -> impl Future<Output = Result<std::result::Result<AttachedTree, ExitProof>>> + Send;

    /// Creates a synced data directory with `initdb`, with the internal roles, ready to start
    /// sealed.
    fn initialize(&self, spec: &ClusterSpec) -> impl Future<Output = Result<SystemId>> + Send;

    /// Describes a stopped data directory that Quorate did not create, with any obstacles to
    /// adopting it.
    fn inspect_for_adoption(&self) -> impl Future<Output = Result<AdoptableData>> + Send {
        async { Err(Error::Host("nothing can be adopted here".to_owned())) }
    }

    /// Saves the original configuration of adopted data, once, before Quorate's is written.
    fn save_original_config(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Reversibly disables anything on the host that would start a competing server on the stopped
    /// data directory. Returns a description of the changes, or `None` if there was nothing to do.
    fn disable_autostart(&self) -> impl Future<Output = Result<Option<String>>> + Send {
        async { Ok(None) }
    }

    /// Checks whether the stopped data directory has WAL of `timeline` at or after `lsn`, as on a
    /// standby that received more than it replayed. Returns `true` if unknown.
    fn holds_wal_from(
        &self,
        timeline: Epoch,
        lsn: Lsn,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (timeline, lsn);
        async { Ok(true) }
    }

    /// Adopts the data directory of a stopped primary: creates the internal roles and saves the
    /// original configuration.
    fn adopt(&self, system_id: SystemId, epoch: Epoch) -> impl Future<Output = Result<()>> + Send {
        let _ = (system_id, epoch);
        async { Err(Error::Host("nothing can be adopted here".to_owned())) }
    }

    /// Checks that restored data is ready to replace the member's data. The error gives the reason
    /// if not.
    fn check_restored_data(&self) -> impl Future<Output = Result<()>> + Send {
        async { Err(Error::Failed("nothing can be restored here".to_owned())) }
    }

    /// Sets the stopped data directory aside and moves the restored data into its place. A repeated
    /// call for the same operation resumes where it was interrupted.
    fn install_restored_data(&self, operation: u64) -> impl Future<Output = Result<()>> + Send {
        let _ = operation;
        async { Err(Error::Failed("nothing can be restored here".to_owned())) }
    }

    /// Puts back the data from before that operation. Returns `false` if it has been removed.
    fn undo_restore(&self, operation: u64) -> impl Future<Output = Result<bool>> + Send {
        let _ = operation;
        async { Ok(false) }
    }

    /// Returns the PID of a live server on the data directory, when Quorate runs no process tree
    /// there.
    fn foreign_postmaster_pid(&self) -> impl Future<Output = Result<Option<i32>>> + Send {
        async { Ok(None) }
    }

    /// Reads the control data of the stopped data directory. Unknown fields have their defaults.
    fn control_info(&self) -> impl Future<Output = Result<ControlInfo>> + Send {
        async { Ok(ControlInfo::default()) }
    }

    /// Starts a guard, and PostgreSQL under it. Returns once the postmaster runs, which may be
    /// before it accepts connections.
    fn start(
        &self,
        mode: &StartMode,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<StartedTree>> + Send;

    /// Returns the version of the running server, or else of the installed programs, such as
    /// "15.6". Empty if unknown.
    fn version(&self) -> String {
        String::new()
    }

    /// Returns the operator's hook programs.
    fn hooks(&self) -> Arc<dyn Hooks> {
        Arc::new(NoHooks)
    }

    /// Subscribes to the state of the process tree.
    fn tree(&self) -> watch::Receiver<ProcessTree>;

    /// Extends the kernel's kill deadline for the running tree, if it belongs to `guard`. A lease
    /// never arms another guard instance. Every renewal calls this, so it waits for nothing but the
    /// guard.
    fn arm(&self, guard: &GuardId, kill_at: BootTime) -> impl Future<Output = Result<()>> + Send;

    /// Kills the process tree at once. Does nothing if none is running.
    fn kill(&self) -> impl Future<Output = Result<()>> + Send;

    /// Shuts down a running standby cleanly, and kills the tree on timeout. Returns once the
    /// postmaster has exited. Does nothing if none is running.
    fn stop(&self) -> impl Future<Output = Result<()>> + Send;

    /// Returns once all processes of the tree have exited and its guard is dismissed.
    fn prove_empty(&self) -> impl Future<Output = Result<ExitProof>> + Send;

    /// Seals the running standby: it receives no more WAL, and its end LSN is final.
    fn seal(
        &self,
        promise: Epoch,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<SealedWalEnd>> + Send;

    /// Makes a sealed standby with a known end LSN poll for WAL less often. It can still be
    /// switched to any role.
    fn idle_sealed(
        &self,
        promise: Epoch,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (promise, spec);
        async { Ok(()) }
    }

    /// Checks that `standby` is a valid source of WAL or of a clone for this duty. It must be a
    /// standby of the cluster that has promised and follows the duty's epoch, is streaming, and
    /// lags no more than a synchronous standby may. The error gives the reason if not.
    fn check_standby(
        &self,
        duty: &StandbyDuty,
        standby: &Upstream,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (duty, standby, spec);
        async { Err(Error::NotReady("no standby can be asked".to_owned())) }
    }

    /// Makes the running standby follow the duty's upstream, which was checked before, or else the
    /// primary.
    fn follow(
        &self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Reloads PostgreSQL's configuration. Returns any errors in it, for display.
    fn reload(&self, spec: &ClusterSpec) -> impl Future<Output = Result<Option<String>>> + Send {
        let _ = spec;
        async { Ok(None) }
    }

    /// Promotes the running sealed standby to the timeline of `epoch`. `sync` and the hold on
    /// writes take effect before the promotion. Returns the start LSN of each epoch.
    fn promote(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<Lineage>> + Send;

    /// Applies `sync` and waits for its barrier. Returns the postmaster's start time, in
    /// microseconds since 1970.
    fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<i64>> + Send;

    /// Lifts the hold on writes. If the primary does not run with `sync`, fails with
    /// [`Error::Unacknowledged`] and changes nothing.
    fn open_writes(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Resolves these `host:port` addresses in the background, in case DNS fails later.
    fn prefetch_addresses(&self, _others: &[String]) {}

    /// Names the members whose walsenders serve another server. A primary terminates those walsenders.
    fn set_impersonated(&self, _members: BTreeSet<MemberName>) {}

    /// Starts background work that shortens a clean shutdown of the primary. After a brief wait,
    /// returns what is still pending, or `None` once the server can be stopped. Call it repeatedly
    /// until then.
    fn prepare_shutdown(&self) -> impl Future<Output = Result<Option<PendingShutdown>>> + Send {
        async { Ok(None) }
    }

    /// Returns whether PostgreSQL is shutting down cleanly and making progress.
    fn is_stopping(&self) -> bool {
        false
    }

    /// Performs a fast shutdown so that `target` receives all WAL. Returns once the postmaster has
    /// exited. Kills the tree if a standby blocks the shutdown or progress stops. If no session can
    /// be opened, the final check of the standbys is skipped.
    ///
    /// `still_requested` is checked again just before the shutdown. If it is no longer requested, nothing is
    /// stopped and the error is [`Error::NotReady`].
    fn stop_for_switchover(
        &self,
        target: &MemberName,
        still_requested: &StillRequested,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Checks that a rewind can start: the primary is reachable, is in its epoch, and has completed
    /// a checkpoint in it. Changes nothing.
    fn may_rewind(&self, duty: &StandbyDuty) -> impl Future<Output = Result<()>> + Send;

    /// Performs the steps of a rewind that do not change the data. This may take long and can be
    /// canceled at any time. Returns a reason if only a re-clone can help. An error says nothing
    /// about the data.
    fn prepare_rewind(
        &self,
        duty: &StandbyDuty,
    ) -> impl Future<Output = Result<Option<String>>> + Send {
        let _ = duty;
        async { Ok(None) }
    }

    /// Rewinds the stopped data directory to the primary's lineage.
    fn rewind(
        &self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<RewindOutcome>> + Send;

    /// Sets the old directory aside and clones the duty's first source, which was checked before,
    /// or else the primary.
    fn clone_from(
        &self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
        progress: ProgressCallback,
    ) -> impl Future<Output = Result<SystemId>> + Send;

    /// Checks whether a clone of the primary fits next to the existing data. If not, removes
    /// replaced data directories as far as their retention limits allow. Changes nothing else.
    fn space_for_copy(&self, duty: &StandbyDuty) -> impl Future<Output = Result<CopySpace>> + Send;

    /// Scans the member's file systems. Only one scan runs at a time: while one hangs, others fail
    /// at once.
    fn scan_disks(&self) -> impl Future<Output = Result<DiskUsage>> + Send;

    /// Checks whether PostgreSQL has logged a disk-full error since its last start.
    fn logged_disk_full(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Checks whether the data is proven to have caused a failed start. Nothing else justifies
    /// discarding data: not settings, not files missing elsewhere, and not an unknown cause. Call
    /// this after all processes have exited.
    fn is_data_corrupt(&self) -> impl Future<Output = Result<bool>> + Send {
        std::future::ready(Ok(true))
    }

    /// Returns PostgreSQL's fatal error since its last start, if it logged one, for display.
    fn last_fatal_error(&self) -> impl Future<Output = Result<Option<String>>> + Send {
        std::future::ready(Ok(None))
    }

    /// Queries the primary for its current epoch and end of WAL.
    fn primary_lsn(&self, duty: &StandbyDuty) -> impl Future<Output = Result<(Epoch, Lsn)>> + Send;

    /// Queries the running PostgreSQL for its role and replication status.
    fn observe(&self) -> impl Future<Output = Result<ServerStatus>> + Send;

    /// Runs one health probe, and aborts it after the given timeout. Probes never wait for each
    /// other.
    fn probe(
        &self,
        kind: HealthProbe,
        timeout: Duration,
    ) -> impl Future<Output = HealthProbeResult> + Send;

    /// Samples the processes that must answer the probes. `since` is the start time of a pending
    /// connection attempt. Waits neither for those processes nor for a disk.
    fn vitals(&self, since: Option<BootTime>) -> impl Future<Output = ProcessSnapshot> + Send;

    /// Returns the checkpointer's activity, and whether a checkpoint is long overdue.
    fn checkpointer(&self) -> impl Future<Output = (ProcessActivity, bool)> + Send;

    /// Compares the running server's programs with the installed ones. An error proves nothing.
    fn check_installation(
        &self,
        _standby: bool,
    ) -> impl Future<Output = Result<Installation>> + Send {
        async { Ok(Installation::default()) }
    }

    /// Runs one failover readiness check.
    fn check_readiness(
        &self,
        _check: &ReadinessCheck,
        _state: &ClusterState,
    ) -> impl Future<Output = CheckResult> + Send {
        async { CheckResult::Unknown }
    }

    /// Lists every setting that the running PostgreSQL supports.
    fn catalog(&self) -> impl Future<Output = Result<SettingsCatalog>> + Send {
        async { Err(Error::NotReady("no settings can be asked for".to_owned())) }
    }

    /// On a primary, advances the unused slots of members that stream from another standby to their
    /// current LSNs.
    fn advance_slots(
        &self,
        members: &[(MemberName, Lsn)],
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = members;
        async { Ok(()) }
    }

    /// Maintains the operator's WAL archive, if there is one. `is_primary` is whether the member is the
    /// writable primary of the newest committed epoch. If so, it queues the files that earlier
    /// primaries did not archive. `reported` is the progress that other members report, and `level` is
    /// the feature level in use.
    fn maintain_archive(
        &self,
        epoch: Epoch,
        is_primary: bool,
        reported: Option<ArchiveProgress>,
        level: FeatureLevel,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (epoch, is_primary, reported, level);
        async { Ok(()) }
    }

    /// Returns the known archive progress.
    fn archived(&self) -> Option<ArchiveProgress> {
        None
    }

    /// Returns the problems that the standby cluster process reports about following its source.
    fn standby_cluster_problems(&self) -> impl Future<Output = Result<Vec<String>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Returns the status of the cluster's backups, for display.
    fn backups(&self) -> Option<BackupCoverage> {
        None
    }

    /// Returns the running server's last reported details, for display.
    fn server(&self) -> ServerDetails {
        ServerDetails::default()
    }

    /// Runs one maintenance round, which covers slots, manually changed settings, weak
    /// `synchronous_commit` values and impostors.
    fn maintain(
        &self,
        input: &MaintenanceInput,
    ) -> impl Future<Output = Result<MaintenanceResult>> + Send;
}

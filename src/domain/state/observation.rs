//! Agent reports and the state that the leader derives from them. Observations live in the leader's
//! memory. Of them, only the flush LSNs are replicated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_types::disk_space::{Disks, SetAsideDir};
use quorate_types::pg_status::ClientLoad;
use quorate_types::{
    BootTime, Epoch, GuardId, Lsn, MemberName, OpenTransaction, SystemId, WallMillis, ZoneName,
};
use serde::{Deserialize, Serialize};

use crate::member::collations::CollationVerdict;
use crate::member::commits::CommitEvidence;
use crate::member::logical_slots::SLOT_RESTART;
use crate::member::readiness::AUTOMATIC_RESTART;
use crate::member::replay::{ReplayCause, ReplayStatus};
use crate::member::upgrade::OldData;
use crate::mutant::{self, Mutant};
use crate::plan::FAILED_PROMOTION_TTL;
use crate::protocol::catch_up::CatchUp;
use crate::protocol::cloned_standby::Impostors;
use crate::protocol::connectivity::Connectivity;
use crate::protocol::flushed::FlushMarks;
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::SyncConfig;
use crate::spec::SettingsReport;
use crate::state::adoption::AdoptableData;
use crate::state::alarm::{Alarm, Notice};
use crate::state::archive::ArchiveProgress;
use crate::state::backup::BackupCoverage;
use crate::state::cause::Cause;
use crate::state::feature_level::FeatureLevel;
use crate::state::upgrade::{LossRecord, UpgradeProgress};
use crate::state::{CloseReason, ClusterState, TenureStage};

/// Maximum age at which a member's status report still counts as current.
pub const REPORT_TTL: Duration = Duration::from_secs(2);

/// State of a member that is sealed for a failover: it has durably promised to accept no more WAL
/// from older epochs, so its end LSN is final.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedState {
    pub member: MemberName,
    /// ID of the run of the guard during which the member was sealed.
    pub guard: GuardId,
    /// Epoch that the sealed member has durably promised: it accepts no WAL from lower epochs.
    pub promised: Epoch,
    /// Epoch of the sealed member's last flushed WAL record.
    pub wal_epoch: Epoch,
    /// End of the sealed member's flushed WAL.
    pub lsn: Lsn,
    /// Highest epoch in which the member was primary, if its data is unchanged since; otherwise 0.
    pub held: Epoch,
    /// Start LSN of each epoch in the member's WAL.
    pub lineage: Lineage,
    /// Set by the leader to rank the member last among equal failover candidates: its disk is full,
    /// its promotion failed, or a readiness check fails.
    #[serde(default)]
    pub no_room: bool,
    /// Whether the member is still replaying. `lsn` is then an upper bound on what it has
    /// acknowledged. That WAL may turn out to be unreadable, so the member is not promoted. Needs
    /// `FeatureLevel::FOURTH`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaying: bool,
    /// System identifier of the member's data; `None` from older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_id: Option<SystemId>,
}

impl SealedState {
    /// Returns the end of the member's WAL as (epoch, LSN), the key by which failover candidates
    /// are compared.
    pub fn wal_end(&self) -> (Epoch, Lsn) {
        let by_lsn = mutant::without(Mutant::OrderByPosition);
        (if by_lsn { Epoch(0) } else { self.wal_epoch }, self.lsn)
    }
}

/// An agent's status report for one member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberReport {
    /// ID of the current run of the member's guard, if one is running.
    pub guard: Option<GuardId>,
    /// Sequence number within one agent run, used to detect out-of-order reports.
    pub sequence: ReportSequence,
    /// Highest epoch in which the member has durably recorded that it will never run as primary
    /// again.
    pub ended: Epoch,
    /// IDs of the most recent guard runs whose PostgreSQL processes are all proven to have exited.
    #[serde(default)]
    pub emptied: Vec<GuardId>,
    /// The highest epoch that the member has durably promised: it accepts no WAL from lower epochs.
    #[serde(default)]
    pub promised: Epoch,
    /// Whether the member's last term as primary (the epoch in `ended`) ended with a PostgreSQL
    /// crash.
    pub crashed: bool,
    /// State of the data directory.
    pub data: DataDirState,
    /// Current activity of the member.
    pub condition: MemberCondition,
    /// Fencing method that would be used to kill the member's PostgreSQL process tree.
    pub fencing: Fencing,
    /// Human-readable problem descriptions.
    #[serde(default)]
    pub problems: Vec<String>,
    /// The cause of each problem, in the same order. Empty from older versions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problem_causes: Vec<Cause>,
    /// Active alarms.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// Most recent notices of this agent run.
    #[serde(default)]
    pub notices: Vec<Notice>,
    /// Disk space on the member's file systems.
    #[serde(default)]
    pub disks: Disks,
    /// Old data directories that were set aside when they were replaced.
    #[serde(default)]
    pub aside: Vec<SetAsideDir>,
    /// The member's report on which settings of the cluster configuration its PostgreSQL is running
    /// with.
    #[serde(default)]
    pub settings: SettingsReport,
    /// Cluster incarnation that the member's durable record belongs to. The number increases each
    /// time the cluster adopts an existing data directory; 0 for none.
    #[serde(default)]
    pub life: u64,
    /// ID of the last operation that reinitialized the member's data; 0 for none.
    #[serde(default)]
    pub copied_for: u64,
    /// Result of the last configuration reload operation.
    #[serde(default)]
    pub reloaded: Option<ReloadResult>,
    /// State of the member's data restored from a backup, for the last restore operation that chose
    /// this member as the new primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredData>,
    /// The member's progress in a major version upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeProgress>,
    /// The member's data from before the last upgrade, if it still has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_data: Option<OldData>,
    /// The members that this one remembers. Sent only to a control plane that was recovered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub known_members: Vec<MemberName>,
    /// Software versions, clock and zone of the node.
    #[serde(default)]
    pub about: NodeInfo,
    /// WAL archive progress known to this member, possibly learned from others; `None` without
    /// archiving.
    #[serde(default)]
    pub archived: Option<ArchiveProgress>,
    /// The seal of a standby that receives no more WAL, but has not replayed all of it yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub early_seal: Option<SealedState>,
    /// Whether the data can have been reverted without the agent noticing.
    #[serde(default, skip_serializing_if = "DataContinuity::is_continuous")]
    pub continuity: DataContinuity,
    /// On a sealed standby: the time of the last commit or checkpoint in its WAL, by the clock of the
    /// primary that wrote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_time: Option<WallMillis>,
    /// On a standby: its replay backlog. `None` if replay keeps up, and from older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay: Option<ReplayStatus>,
    #[serde(default)]
    pub service: ClientAvailability,
    /// Replication slots that clients use, or could use after a promotion; at most
    /// [`CLIENT_SLOTS_MAX`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slots: Vec<ClientSlot>,
    /// Whether the primary has client slots that it has not listed yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unlisted_slots: bool,
    /// On a primary: the oldest long-running client transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<OpenTransaction>,
    /// On a primary: its connections and transactions. Informational only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<ClientLoad>,
    /// Problems of the member's replication connections.
    #[serde(default, skip_serializing_if = "Connectivity::is_default")]
    pub connectivity: Connectivity,
    /// The last reinitialization that failed and left the member with its old data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandoned_copy: Option<AbandonedCopy>,
    /// The last switchover for which the primary has refused to stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declined: Option<DeclinedSwitchover>,
    /// On a primary: the first few unlogged tables, as `database.schema.table`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlogged_tables: Vec<String>,
    /// Whether those tables keep their rows in a clean restart in place.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_unlogged: bool,
    /// The last epoch that this member ended with such a restart. Only it has those rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unlogged_epoch: Option<Epoch>,
    /// From the member's last stop for a switchover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_commit: Option<LastCommit>,
    /// The protected kinds of data that the primary of that epoch had when it stopped for a demotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncopied: Option<(Epoch, super::source::UncopiedData)>,
    /// The state of the cluster's source, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<super::source::SourceReport>,
    /// On a primary: its update of [`ClusterState::upgrade_losses`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_losses: Option<LossRecord>,
    /// Backup coverage known to this member; `None` if the cluster has no backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<BackupCoverage>,
    /// How often this run of the agent has inspected the data directory for an adoption. Earlier
    /// releases do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inspections: Option<u64>,
}

/// Whether a member's agent can vouch that its data has all WAL that the member has acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataContinuity {
    /// The agent has run ever since the member was primary or had caught up with one. Also assumed
    /// for older versions.
    #[default]
    Continuous,
    /// The agent has only its record, which a snapshot or a copy of the machine includes.
    Restarted,
    /// The data counts in no quorum until it has caught up with a primary.
    Incomplete,
}

impl DataContinuity {
    #[allow(clippy::trivially_copy_pass_by_ref)] // signature required by serde
    fn is_continuous(&self) -> bool {
        *self == Self::Continuous
    }
}

/// Maximum number of client slots in a report.
pub const CLIENT_SLOTS_MAX: usize = 128;

/// A replication slot that belongs to a backup tool or logical consumer, not to a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSlot {
    pub name: String,
    #[serde(default)]
    pub logical: bool,
    /// On a primary: whether the slot is synchronized to standbys. On a standby: whether its client
    /// could use it there.
    #[serde(default)]
    pub copied: bool,
    /// On a standby: whether a restart would load its copy of the slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_restart: bool,
}

impl std::fmt::Display for ClientSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.name, if self.logical { " (logical)" } else { "" })
    }
}

/// A server's availability to clients, as observed by its agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientAvailability {
    /// Whether the last test connection succeeded, including the startup work of a client session.
    #[serde(default)]
    pub welcomes: bool,
    /// Whether this PostgreSQL server refuses all clients for a reason local to it.
    #[serde(default)]
    pub barred: bool,
    /// Whether the server is preparing for or performing a clean shutdown, and is making progress.
    #[serde(default)]
    pub readies: bool,
    /// Time since the member's node began to shut down, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_ms: Option<u64>,
    /// Whether the member is the designated primary and has not enabled writes yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub opening: bool,
    /// `None` unless the server is a standby, and from older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collations: Option<CollationVerdict>,
    /// Whether the server is a standby that has replayed WAL that the cluster's source has lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ahead_of_source: bool,
}

impl ClientAvailability {
    /// Whether the server must get no reads, because its rows or their order may differ from its
    /// primary's.
    pub fn withholds_reads(&self) -> bool {
        self.ahead_of_source
            || self.collations.is_some_and(|verdict| verdict != CollationVerdict::Equal)
    }
}

impl Observations {
    /// The primary's unlogged tables as last reported. They are empty on the next primary.
    pub fn unlogged_tables(&self, state: &ClusterState) -> Vec<String> {
        let primary = state.active_primary().and_then(|name| self.members.get(name));
        primary.map(|observed| observed.report.unlogged_tables.clone()).unwrap_or_default()
    }
}

/// A reinitialization for which every source failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbandonedCopy {
    /// ID of the reinitialization operation that failed.
    pub operation: u64,
    /// The errors of `pg_basebackup`.
    pub error: String,
}

/// A switchover that would have lost logical slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclinedSwitchover {
    pub operation: u64,
    /// A recovered control plane can reuse the ID, but not the epoch.
    pub epoch: Epoch,
    /// The names of those slots.
    pub slots: Vec<String>,
}

impl DeclinedSwitchover {
    pub fn is(&self, operation: &super::Operation) -> bool {
        (self.operation, self.epoch) == (operation.id, operation.epoch)
    }
}

/// The last commit of a primary that has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastCommit {
    pub epoch: Epoch,
    /// An LSN at or after its end; `None` if the WAL could not be read.
    pub end: Option<Lsn>,
}

/// Result of a configuration reload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadResult {
    /// ID of the configuration reload operation.
    pub operation: u64,
    /// Human-readable errors that PostgreSQL reported; empty on success.
    pub problem: String,
}

/// State of a member's restored data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredData {
    /// ID of the restore operation.
    pub operation: u64,
    /// Whether the restored data has replaced the member's data directory.
    pub placed: bool,
    /// Human-readable reason why the member cannot become primary with the restored data; empty if
    /// it can.
    pub problem: String,
}

/// Software versions, clock and zone of a member's node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Version of `hanode`; empty if unknown.
    #[serde(default)]
    pub hanode: String,
    /// Version of the PostgreSQL binaries, such as "15.6"; empty if unknown.
    #[serde(default)]
    pub postgresql: String,
    /// How a fork of PostgreSQL names itself after the version; empty for standard builds.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub postgresql_vendor: String,
    /// The node's wall clock at the time of the report; 0 if unknown.
    #[serde(default)]
    pub wall: WallMillis,
    /// Highest feature level that the node supports.
    #[serde(default)]
    pub level: FeatureLevel,
    /// The node's zone. It takes effect once the leader has recorded it in the replicated state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<ZoneName>,
}

/// Sequence number of a member's status report, used to detect out-of-order reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportSequence {
    /// Unique ID of the agent run.
    pub run: u64,
    /// Number of the status report within one run of the agent.
    pub number: u64,
}

/// State of a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataDirState {
    /// The data directory was not inspected yet, or the inspection failed.
    Unknown,
    Empty,
    Present {
        system_id: SystemId,
    },
    /// The data directory is incomplete: it is being created or replaced, or that was interrupted.
    Incomplete,
}

/// Current activity of a member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberCondition {
    /// The member's condition is unknown, because a probe failed or timed out.
    Unknown,
    /// PostgreSQL is not running.
    Down,
    /// PostgreSQL is starting or recovering.
    Starting,
    /// `initdb` is running.
    Initialising,
    /// `initdb` failed.
    BootstrapFailed {
        why: String,
    },
    /// PostgreSQL is not running, and Quorate can adopt (take over) its existing data directory.
    Adoptable(AdoptableData),
    /// A rewind is running.
    Rewinding,
    /// A base backup is running.
    Cloning {
        source: MemberName,
        /// Bytes of the base backup received so far.
        done_bytes: u64,
        /// Expected size of the base backup in bytes; 0 if not known yet.
        total_bytes: u64,
    },
    Standby(StandbyView),
    /// A primary, or a member that is being promoted.
    Primary(PrimaryView),
}

/// Reported state of a standby.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StandbyView {
    /// Epoch of the primary that the standby streams from; `None` while it is not streaming.
    pub streaming: Option<Epoch>,
    /// End of the WAL that the standby has replayed.
    pub replay: Lsn,
    /// End of the WAL that the standby has flushed, as far as known.
    pub flushed: Lsn,
    /// Epoch of the standby's last flushed WAL record, as far as known.
    pub wal_epoch: Epoch,
    /// Highest epoch in which this standby was primary, if its data is unchanged since; otherwise
    /// 0.
    pub held: Epoch,
    /// Set while the standby has stopped streaming for a failover: the epoch below which it rejects
    /// WAL, and the final end of its WAL.
    pub sealed: Option<SealedState>,
    /// Whether the standby's data counts in quorums. False after a clone or rewind until it has
    /// caught up.
    pub counts: bool,
    /// The primary's epoch and WAL end, as last announced to this standby.
    #[serde(default)]
    pub primary_end: Option<(Epoch, Lsn)>,
    /// Upstream member of a cascading standby.
    #[serde(default)]
    pub upstream: Option<MemberName>,
    /// Epoch whose primary is down according to this standby's probe of the primary's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Epoch>,
}

impl MemberReport {
    /// Checks whether this is a standby that is waiting out its replay delay. It is healthy even if
    /// it does not stream: PostgreSQL reconnects only after it has replayed all local WAL.
    pub fn awaits_replay_delay(&self) -> bool {
        matches!(self.condition, MemberCondition::Standby(_))
            && self.replay.as_ref().is_some_and(|replay| replay.cause == ReplayCause::Delay)
    }
}

/// Reported state of a primary.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrimaryView {
    pub epoch: Epoch,
    pub progress: PromotionProgress,
    /// End of the WAL that the primary has flushed. `None` if its status query has failed, which
    /// also leaves `standbys` empty. Such a primary may be hung, or busy and committing.
    #[serde(with = "zero_if_unknown")]
    pub flushed: Option<Lsn>,
    /// Connected standbys, identified by the replication slot that each holds.
    pub standbys: BTreeMap<MemberName, StandbyProgress>,
    /// Newest synchronous configuration whose standbys have flushed a barrier, with all
    /// configurations that were in effect.
    pub confirmed: Option<ConfirmedSync>,
    /// Whether the primary is in failsafe mode: the other members extend its lease because no
    /// controller acknowledges its renewals.
    #[serde(default)]
    pub failsafe: bool,
    #[serde(default, skip_serializing_if = "CommitEvidence::is_empty")]
    pub commits: CommitEvidence,
}

/// The form of an optional LSN that all releases read.
mod zero_if_unknown {
    use quorate_types::Lsn;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(lsn: &Option<Lsn>, to: S) -> Result<S::Ok, S::Error> {
        lsn.unwrap_or_default().serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Lsn>, D::Error> {
        Ok(Some(Lsn::deserialize(from)?).filter(|lsn| *lsn != Lsn(0)))
    }
}

/// Progress of a member's promotion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PromotionProgress {
    /// The member has accepted that it is to be primary in the new epoch, but PostgreSQL is not
    /// promoted yet.
    Accepted,
    Promoted {
        /// Start LSN of each epoch in the promoted member's WAL, ending with its own epoch.
        lineage: Lineage,
    },
}

/// A synchronous configuration that the primary has confirmed in this epoch: its standbys have
/// flushed a barrier record, and so all earlier WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedSync {
    /// All synchronous configurations that were in effect; the last is the one whose standbys were
    /// confirmed to have all earlier WAL.
    pub syncs: Vec<SyncConfig>,
    /// Postmaster start time, in microseconds since 1970 by its own clock.
    pub postmaster_start_us: i64,
}

/// Replication progress of one standby, as seen by the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyProgress {
    /// Whether the standby's walsender has caught up and is streaming.
    pub streaming: bool,
    /// Flush LSN acknowledged by the standby.
    pub flushed: Lsn,
    /// Replay LSN acknowledged by the standby.
    pub replayed: Lsn,
}

/// Method used to kill a member's process tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fencing {
    /// No process tree is running, or its fencing method is unknown.
    #[default]
    Unknown,
    /// The kernel kills the PostgreSQL process tree when its PID namespace exits.
    PidNamespace,
    /// Reserved: no agent reports it.
    Cgroup,
    /// Only the postmaster is killed, which the operator has allowed.
    BestEffort,
}

/// A report with the time at which the leader received it.
#[derive(Debug, Clone, PartialEq)]
pub struct ReceivedReport {
    /// Time at which the report arrived or was last confirmed, by the leader's clock.
    pub at: BootTime,
    /// The member's status report, shared with all readers.
    pub report: Arc<MemberReport>,
}

/// The leader's in-memory knowledge of one cluster's members. Reset at every election.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observations {
    /// The newest report of each member.
    pub members: BTreeMap<MemberName, ReceivedReport>,
    /// When each member was last seen streaming from the primary of the current epoch.
    pub last_streaming: BTreeMap<MemberName, BootTime>,
    /// When this leader first saw the current epoch.
    pub epoch_seen: Option<(Epoch, BootTime)>,
    /// When this leader first saw the current epoch closed.
    pub closed_seen: Option<(Epoch, BootTime)>,
    /// The revision of the pending timing change, and when the primary confirmed it to this leader.
    pub timing_confirmed: Option<(u64, BootTime)>,
    /// Sequence number of the active primary's oldest synchronous configuration, and when this
    /// leader saw the one before it dropped.
    pub oldest_sync: Option<(u64, Option<BootTime>)>,
    /// When this leader first saw each running operation.
    pub operations_seen: BTreeMap<u64, BootTime>,
    /// ID of the operation that asks the primary to step down, and when this leader first saw that
    /// operation or last saw the primary preparing to stop.
    pub handover_seen: Option<(u64, BootTime)>,
    /// When this leader first saw each pending member removal.
    pub leaving_seen: BTreeMap<MemberName, BootTime>,
    /// Members that were chosen as primary but abandoned the promotion before accepting writes, and
    /// when.
    pub failed_promotions: BTreeMap<MemberName, BootTime>,
    /// The current order for a standby to fetch missing WAL from another member during a failover,
    /// and when this leader first saw it.
    pub catch_up_seen: Option<(CatchUp, BootTime)>,
    /// The standby and the source's end of WAL in each such order of the current failover. Seals
    /// do not tell who has tried, because a failed attempt can restart the standby.
    pub catch_up_attempts: Vec<(MemberName, (Epoch, Lsn))>,
    /// When this leader last saw an automatic restart of each member in progress.
    pub restarted: BTreeMap<MemberName, BootTime>,
    /// Highest epoch and LSN that a primary has reported directly to this leader.
    pub primary_reported_end: Option<(Epoch, Lsn)>,
    /// Highest epoch and LSN that a primary is known to have reached, from any member's report.
    pub primary_end: Option<(Epoch, Lsn)>,
    /// Copy of the cluster option `sync_lag_bytes_max`, the lag limit in bytes for synchronous
    /// standbys.
    pub sync_lag_bytes_max: u64,
    /// When this leader first observed the cluster; `None` before that.
    pub first_observed: Option<BootTime>,
    /// Additional time that the members of a large control plane need to reach a new leader.
    pub recovery_period: Duration,
    /// Acknowledgment progress of each standby, as seen by the primary of the current epoch.
    pub ack_progress: BTreeMap<MemberName, AckProgress>,
    /// The highest LSN that each member is known to have flushed.
    pub flushed: FlushMarks,
    /// Members that are impersonated: another server acknowledges WAL to the primary under their
    /// name.
    pub impostors: Impostors,
    /// Feature level in effect. A command that older versions do not know is proposed only once the
    /// level that introduced it is reached.
    pub level: FeatureLevel,
}

/// Acknowledgment progress of a connected standby. A connection can outlive its standby, so only
/// continuing acknowledgments prove that the standby is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckProgress {
    /// Flush LSN acknowledged by the standby.
    pub flushed: Lsn,
    /// When the standby connected.
    pub connected_at: BootTime,
    /// When the standby last connected or advanced its flush LSN.
    pub advanced_at: BootTime,
    /// Since when the standby has lagged without acknowledging any WAL; `None` if it is caught up.
    pub stalled_since: Option<BootTime>,
}

impl PrimaryView {
    /// Returns the flush LSN, from a health probe if the status query has failed.
    pub fn wal_end(&self) -> Option<Lsn> {
        self.flushed.or(self.commits.probed_end)
    }

    /// Returns the standby's flush lag in bytes.
    pub fn lag_bytes(&self, standby: &StandbyProgress) -> u64 {
        self.flushed.map_or(u64::MAX, |end| end.0.saturating_sub(standby.flushed.0))
    }
}

impl Observations {
    /// Records a member's status report on the leader, unless it arrived out of order.
    pub fn record(&mut self, member: MemberName, report: MemberReport, now: BootTime) {
        let is_stale = |previous: &ReceivedReport| {
            let (old, new) = (previous.report.sequence, report.sequence);
            old.run == new.run && old.number >= new.number
        };
        if self.members.get(&member).is_some_and(is_stale) {
            return;
        }
        self.derive_from(&member, &report, now);
        self.members.insert(member, ReceivedReport { at: now, report: Arc::new(report) });
    }

    /// Records that these members' reports were still current at the given times. The effect is that
    /// of receiving each report again.
    pub fn confirm(&mut self, confirmations: &[(&MemberName, BootTime)]) {
        let mut confirmed = Vec::new();
        for (member, at) in confirmations {
            let Some(received) = self.members.get_mut(*member).filter(|r| r.at < *at) else {
                continue;
            };
            let nanos_per_ms = 1_000_000;
            let elapsed_ms = at.as_nanos() / nanos_per_ms - received.at.as_nanos() / nanos_per_ms;
            let wall = &mut Arc::make_mut(&mut received.report).about.wall;
            if wall.0 > 0 {
                wall.0 = wall.0.saturating_add(elapsed_ms);
            }
            received.at = *at;
            confirmed.push((*member, received.clone()));
        }
        // Only now, because a primary's report is compared with the current ones of its standbys.
        for (member, ReceivedReport { at, report }) in confirmed {
            self.derive_from(member, &report, at);
        }
    }

    fn derive_from(&mut self, member: &MemberName, report: &MemberReport, now: BootTime) {
        if let MemberCondition::Primary(view) = &report.condition
            && self.epoch_seen.is_some_and(|(epoch, _)| epoch == view.epoch)
        {
            for (standby, progress) in &view.standbys {
                if progress.streaming && view.lag_bytes(progress) <= self.sync_lag_bytes_max {
                    self.last_streaming.insert(standby.clone(), now);
                }
            }
            // Otherwise a busy primary would lose its synchronous standbys.
            if view.flushed.is_none() {
                let streaming = self.direct_standbys(view.epoch, now);
                let streaming: Vec<_> = streaming.map(|(name, _)| (name.clone(), now)).collect();
                self.last_streaming.extend(streaming);
            }
            self.record_acks(view, now);
            self.impostors.note_primary(view, &self.members, now);
            if let (PromotionProgress::Promoted { .. }, Some(flushed)) =
                (&view.progress, view.wal_end())
            {
                let end = (view.epoch, flushed);
                self.primary_reported_end = self.primary_reported_end.max(Some(end));
                self.record_primary_end(end);
            }
        }
        if report.service.readies
            && matches!(report.condition, MemberCondition::Primary(_))
            && let Some((_, since)) = &mut self.handover_seen
        {
            // The shutdown timeout starts once the primary is ready to stop.
            *since = now;
        }
        if let MemberCondition::Standby(StandbyView { primary_end: Some(end), .. }) =
            &report.condition
        {
            self.record_primary_end(*end);
        }
        self.flushed.note_report(member, &report.condition);
        self.impostors.note_member(member, &report.condition);
    }

    /// Returns the members that stream from the primary of `epoch`, according to their own reports.
    pub(crate) fn direct_standbys(
        &self,
        epoch: Epoch,
        now: BootTime,
    ) -> impl Iterator<Item = (&MemberName, &StandbyView)> {
        self.members.iter().filter_map(move |(name, ReceivedReport { at, report })| {
            let MemberCondition::Standby(view) = &report.condition else { return None };
            let streams = now.since(*at) <= REPORT_TTL
                && view.streaming == Some(epoch)
                && view.upstream.is_none()
                && report.connectivity.blocked.is_none();
            streams.then_some((name, view))
        })
    }

    fn record_acks(&mut self, view: &PrimaryView, now: BootTime) {
        let to_entry = |(name, progress): (&MemberName, &StandbyProgress)| {
            let connected = self.ack_progress.get(name);
            let before = connected.filter(|b| b.flushed >= progress.flushed);
            let stalled_since = before.and_then(|b| b.stalled_since).unwrap_or(now);
            let acks = AckProgress {
                flushed: progress.flushed,
                connected_at: connected.map_or(now, |b| b.connected_at),
                advanced_at: before.map_or(now, |b| b.advanced_at),
                stalled_since: (Some(progress.flushed) < view.flushed).then_some(stalled_since),
            };
            (name.clone(), acks)
        };
        let connected = view.standbys.iter().filter(|(_, progress)| progress.streaming);
        self.ack_progress = connected.map(to_entry).collect();
    }

    fn record_primary_end(&mut self, end: (Epoch, Lsn)) {
        self.primary_end = self.primary_end.max(Some(end));
    }

    /// Starts and clears the timers that depend on the replicated state.
    pub fn observe_state(&mut self, state: &ClusterState, now: BootTime) {
        self.sync_lag_bytes_max = state.spec.sync_lag_bytes_max;
        self.first_observed = self.first_observed.or(Some(now));
        self.flushed.note_state(state, self.level);
        self.observe_syncs(state, now);
        // A cluster that is removed and created again reuses revision numbers.
        self.timing_confirmed = self.timing_confirmed.filter(|_| state.timing_change.is_some());
        if self.epoch_seen.is_none_or(|(seen, _)| seen != state.epoch) {
            self.epoch_seen = Some((state.epoch, now));
            self.last_streaming.clear();
            self.ack_progress.clear();
            self.impostors = Impostors::default();
        }
        let closed = state.tenure.as_ref().filter(|t| t.closed.is_some());
        match closed {
            Some(t) if self.closed_seen.is_none_or(|(seen, _)| seen != t.epoch) => {
                self.closed_seen = Some((t.epoch, now));
                let reason = t.closed.as_ref().map(|c| c.reason);
                let active = matches!(t.stage, TenureStage::Active { .. });
                let failed = matches!(
                    reason,
                    Some(CloseReason::GivenUp | CloseReason::Crashed | CloseReason::LeaseLost)
                );
                if failed && !active {
                    self.failed_promotions.insert(t.member.clone(), now);
                }
            }
            Some(_) => {}
            None => self.closed_seen = None,
        }
        // A failed promotion counts for as long as the failover lasts.
        if state.active_primary().is_some() {
            self.failed_promotions.retain(|_, at| now.since(*at) < FAILED_PROMOTION_TTL);
        }
        self.observe_catch_up(state.catch_up.as_ref(), now);
        let is_automatic = |by: &str| [AUTOMATIC_RESTART, SLOT_RESTART].contains(&by);
        for (member, _) in state.jobs.iter().filter(|(_, job)| is_automatic(&job.by)) {
            self.restarted.insert(member.clone(), now);
        }
        self.leaving_seen.retain(|member, _| state.leaving.contains_key(member));
        for member in state.leaving.keys() {
            self.leaving_seen.entry(member.clone()).or_insert(now);
        }
        self.operations_seen.retain(|id, _| state.running_operations().any(|op| op.id == *id));
        for op in state.running_operations() {
            self.operations_seen.entry(op.id).or_insert(now);
        }
        let handover_op = state.operation.as_ref().filter(|op| op.kind.handover_target().is_some());
        self.handover_seen = match (handover_op, self.handover_seen) {
            (Some(op), Some((id, at))) if op.id == id => Some((id, at)),
            (Some(op), _) => Some((op.id, now)),
            (None, _) => None,
        };
    }

    fn observe_catch_up(&mut self, order: Option<&CatchUp>, now: BootTime) {
        let seen = self.catch_up_seen.as_ref().map(|(order, _)| order);
        if seen == order {
            return;
        }
        if seen.map(|order| order.epoch) != order.map(|order| order.epoch) {
            self.catch_up_attempts.clear();
        }
        self.catch_up_attempts.extend(order.map(|o| (o.member.clone(), o.source.wal_end())));
        self.catch_up_seen = order.map(|order| (order.clone(), now));
    }
}

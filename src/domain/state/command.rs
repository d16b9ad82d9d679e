//! Raft commands, their replies and their rejections. Commands are the only way to change the
//! replicated state. Each one states what it expects, so a command that was planned on an older
//! state is rejected.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{
    ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId, WallMillis, ZoneName,
};
use serde::{Deserialize, Serialize};

use crate::protocol::candidate::CandidateRefusal;
use crate::protocol::catch_up::CatchUp;
use crate::protocol::flushed::FlushRecord;
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::SyncConfig;
use crate::protocol::zones::ZoneRefusal;
use crate::rule::Rule;
use crate::state::access::AccessRejection;
use crate::state::adoption::{Adoption, AdoptionRefusal};
use crate::state::alarm::{Alarm, Notice};
use crate::state::clusters::ClustersChange;
use crate::state::membership::{MembershipChange, MembershipRefusal};
use crate::state::nodes::NodesRejection;
use crate::state::observation::{ReportSequence, SealedState};
use crate::state::operation::{OperationStep, Restart, ScheduledAction};
use crate::state::request_token::RequestToken;
use crate::state::source::{SourceChange, SourceRefusal};
use crate::state::upgrade::{UpgradeChange, UpgradeRefusal};
use crate::state::{CloseReason, ClusterSpec, OperationOutcome, Tags};

/// A Raft command that changes the replicated state of one cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Command {
    pub cluster: ClusterName,
    /// Proposal time by the proposer's wall clock. Used for the event history and for the limit on
    /// crash failovers.
    pub at: WallMillis,
    pub change: Change,
}

/// The state change that a command requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Creates the cluster. Has no effect if it exists.
    CreateCluster { spec: ClusterSpec },
    /// Registers a member, or updates its address, priority and tags.
    RegisterMember {
        member: MemberName,
        /// The member's node. A member name that is bound to another node is rejected.
        node: NodeName,
        /// `host:port` of the member's PostgreSQL.
        address: String,
        /// `host:port` of the member's agent.
        #[serde(default)]
        agent_address: Option<String>,
        /// Breaks ties between equally advanced failover candidates; greater is better.
        priority: i32,
        tags: Tags,
        /// System identifier of the member's data, if it has any.
        system_id: Option<SystemId>,
    },
    /// Records the zone that a member reports. Needs `FeatureLevel::THIRD`.
    SetZone { member: MemberName, zone: Option<ZoneName> },
    /// Chooses the member that runs `initdb` to create the cluster's first data directory.
    BeginBootstrap { member: MemberName },
    /// Withdraws the task of running `initdb` for a new cluster from a member that failed or is
    /// unreachable.
    AbandonBootstrap { member: MemberName, why: String },
    /// Records that `initdb` has created the cluster's data directory. Only the member that ran it
    /// can become the first primary.
    FinishBootstrap {
        member: MemberName,
        system_id: SystemId,
        /// Epoch of the data's timeline: 1 after `initdb`.
        epoch: Epoch,
    },
    /// Closes an epoch, which deposes its primary: from then on no Raft leader renews that
    /// primary's lease.
    Close {
        /// The epoch whose primary is to be deposed. It must be the current epoch, and not closed
        /// yet.
        expect_epoch: Epoch,
        reason: CloseReason,
        /// Whether the epoch's primary is proven to have stopped.
        stopped: bool,
    },
    /// Records that the deposed primary is proven to have stopped.
    RecordStop { expect_epoch: Epoch },
    /// Raises the epoch above every epoch known to a member, after a control plane recovery.
    RaiseEpoch {
        /// Must equal the cluster's highest granted epoch, which must be closed (its lease is no
        /// longer renewed).
        expect_epoch: Epoch,
        /// Highest epoch known to each member.
        known: BTreeMap<MemberName, Epoch>,
        /// ID of the failover operation by which the operator accepts that members are missing.
        accept_missing: Option<u64>,
    },
    /// Grants the next epoch to a member, which may then become primary.
    Grant(Grant),
    /// Records that the member chosen as primary was promoted to the timeline of its epoch.
    RecordPromotion {
        expect_epoch: Epoch,
        /// ID of the run of the guard under which the primary was promoted.
        guard: GuardId,
        /// Start LSN of each epoch in the promoted primary's WAL, ending with this epoch.
        lineage: Lineage,
    },
    /// Opens the primary for writes once its synchronous standbys have flushed its barrier. The
    /// older synchronous configurations are dropped.
    Activate {
        expect_epoch: Epoch,
        /// ID of the run of the guard under which the primary is to be opened for writes.
        guard: GuardId,
        /// Synchronous configurations in force when the primary wrote its barrier. The barrier
        /// waited for the standbys of the last one.
        expect_syncs: Vec<SyncConfig>,
        /// Postmaster start time, in microseconds since 1970 by its own clock.
        postmaster_start_us: i64,
    },
    /// Begins a change of the synchronous standbys: the new configuration is in force alongside the
    /// current ones until the change ends.
    BeginSyncChange {
        expect_epoch: Epoch,
        /// The synchronous configurations that must be in force, or the command is rejected.
        expect_syncs: Vec<SyncConfig>,
        to: SyncConfig,
    },
    /// Drops the older synchronous configurations once the standbys of the newest one have flushed
    /// a barrier.
    FinishSyncChange {
        expect_epoch: Epoch,
        /// The synchronous configurations that must be in force, or the command is rejected.
        expect_syncs: Vec<SyncConfig>,
    },
    /// Starts a switchover.
    StartSwitchover {
        /// The epoch whose primary must be open for writes, or the switchover is rejected.
        expect_epoch: Epoch,
        target: MemberName,
        /// User who requested the switchover.
        by: String,
        /// See [`super::OperationKind::Switchover`]. Needs `FeatureLevel::FOURTH`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        requires_slots: bool,
    },
    /// Starts a manual failover. Stops renewing the current primary's lease, if there is a primary.
    StartFailover {
        /// Must equal the cluster's highest granted epoch, or the failover is rejected.
        expect_epoch: Epoch,
        /// Member to promote; `None` for the best candidate.
        target: Option<MemberName>,
        /// Whether acknowledged commits may be lost.
        accept_data_loss: bool,
        /// Whether the operator states that the old primary is down, which replaces the failsafe
        /// witnesses. Needs `FeatureLevel::THIRD`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        primary_is_down: bool,
        /// User who requested the failover.
        by: String,
    },
    /// Starts a restart of one or more members.
    StartRestart {
        /// The epoch whose primary must be open for writes, or the restart is rejected.
        expect_epoch: Epoch,
        restart: Restart,
        /// Deadline of the restart in milliseconds; 0 for the default.
        deadline_ms: u64,
        /// User who requested the restart.
        by: String,
    },
    /// Reloads the PostgreSQL configuration of a member.
    StartReload {
        member: MemberName,
        /// User who requested the configuration reload.
        by: String,
    },
    /// Re-clones a standby.
    StartReinitialise {
        /// The epoch whose primary must be open for writes, or the reinitialization is rejected.
        expect_epoch: Epoch,
        member: MemberName,
        /// Deadline of the reinitialization in milliseconds; 0 for the default.
        deadline_ms: u64,
        /// User who requested the reinitialization.
        by: String,
    },
    /// Continues the cluster from data that was restored on a member. Since
    /// [`super::feature_level::FeatureLevel::SECOND`].
    StartRestore {
        /// Must equal the cluster's highest granted epoch, or the restore is rejected.
        expect_epoch: Epoch,
        member: MemberName,
        /// User who requested the restore.
        by: String,
    },
    /// A step of a major version upgrade. Needs `FeatureLevel::THIRD`.
    Upgrade(UpgradeChange),
    /// Advances an operation by one step.
    StepOperation { operation: u64, step: OperationStep },
    /// Schedules an operation for a later time.
    Schedule {
        /// When the scheduled operation starts, by the Raft leader's wall clock.
        at: WallMillis,
        what: ScheduledAction,
        /// User who scheduled the operation.
        by: String,
    },
    /// Starts a scheduled operation under its existing ID.
    StartScheduled {
        operation: u64,
        /// The change that starts the scheduled operation: a switchover or a restart.
        change: Box<Change>,
    },
    /// Cancels an operation that is scheduled or that can be safely interrupted.
    CancelOperation {
        operation: u64,
        /// User who canceled the operation.
        by: String,
    },
    /// Pauses all automatic actions.
    Pause {
        /// When the pause expires, by the leader's wall clock; `None` for never.
        until: Option<WallMillis>,
        /// User who paused automatic failover.
        by: String,
    },
    /// Resumes automatic failover after a pause.
    Resume {
        /// Resume only if the pause expires at this time; `None` for any pause.
        over: Option<WallMillis>,
        /// Who requested that automatic failover resume.
        by: String,
    },
    /// Applies a change at most once: a repeated request gets the first reply. Since
    /// [`super::feature_level::FeatureLevel::SECOND`].
    Requested {
        /// Idempotency key of the request.
        token: RequestToken,
        change: Box<Change>,
    },
    /// Tells a standby that has stopped streaming for a failover to fetch missing WAL from another
    /// member. Needs `Level::THIRD`.
    CatchUp(CatchUp),
    /// Records the primary's current LSN, against which a failover checks the new primary's lag
    /// (`max_lag_bytes`).
    NotePosition {
        expect_epoch: Epoch,
        /// End of the primary's flushed WAL.
        lsn: Lsn,
    },
    /// Raises the recorded flush LSNs of these clusters' members, whichever cluster the command
    /// names. Needs `FeatureLevel::FOURTH`.
    RecordFlushed { clusters: BTreeMap<ClusterName, FlushRecord> },
    /// Ends the change of the lease timing that `revision` made: no lease under an earlier timing
    /// can exist any more. Needs `FeatureLevel::THIRD`.
    FinishTimingChange { revision: u64 },
    /// Records a member's alarms and notices in the event history.
    NoteHealth {
        member: MemberName,
        /// All of the member's current alarms.
        alarms: Vec<Alarm>,
        /// Notices that may be new. Those already in the history are skipped.
        notices: Vec<Notice>,
        /// Identifies the newest notice in this command, by the agent's run and the notice's
        /// sequence number.
        upto: ReportSequence,
    },
    /// Replaces the cluster configuration.
    UpdateSpec {
        /// The cluster configuration revision that must be in force, or the update is rejected.
        expect_revision: u64,
        /// The complete new configuration.
        spec: ClusterSpec,
        /// User who requested the configuration change.
        by: String,
    },
    /// Reverts to the last settings that PostgreSQL accepted, after it rejected the current
    /// revision.
    RollBackSpec {
        /// The rejected revision, which must be in force.
        expect_revision: u64,
        /// Revision whose parameters and access rules are restored.
        to: u64,
        /// Member whose PostgreSQL rejected the revision.
        member: MemberName,
        /// Setting named in PostgreSQL's error; empty if none.
        setting: String,
        /// Error message with which PostgreSQL rejected the configuration revision.
        why: String,
    },
    /// Takes over an existing PostgreSQL data directory as the cluster's initial data.
    Adopt(Adoption),
    /// A step of following an external primary, or of a cutover. Needs `FeatureLevel::FOURTH`.
    Source(Box<SourceChange>),
    /// Changes the cluster's membership.
    Membership(MembershipChange),
    /// Creates or removes the cluster at the operator's request.
    Clusters(ClustersChange),
    /// Completes a running or scheduled operation.
    FinishOperation { operation: u64, outcome: OperationOutcome },
}

/// The choice of a new primary for the next epoch, with the members' WAL positions that justify it.
/// `apply` checks the justification again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Grant {
    /// Must equal the cluster's highest granted epoch, which must be closed (its lease is no longer
    /// renewed).
    pub expect_epoch: Epoch,
    /// The synchronous configurations that must be in force, or this choice of a new primary is
    /// rejected.
    pub expect_syncs: Vec<SyncConfig>,
    /// The member that will become primary in the new epoch.
    pub member: MemberName,
    /// The only run of the guard under which the member may be primary.
    pub guard: GuardId,
    /// Why the previous primary can no longer acknowledge commits.
    pub basis: GrantBasis,
    /// The members that stopped streaming for the failover and were counted in choosing the new
    /// primary, each with the end of its WAL.
    pub evidence: Vec<SealedState>,
    /// Other members that have stopped streaming for the failover, with the epoch below which each
    /// rejects WAL. They do not affect the choice of the new primary, but show that they no longer
    /// extend an older primary's lease in failsafe mode. See [`crate::protocol::failsafe`].
    #[serde(default)]
    pub witnesses: BTreeMap<MemberName, Epoch>,
    /// The synchronous configuration of the new epoch.
    pub sync: SyncConfig,
    /// ID of the failover operation by which the operator accepts data loss, overriding the check
    /// that the new primary has every acknowledged commit.
    pub accept_data_loss: Option<u64>,
    /// In asynchronous mode, the last known LSN of the old primary. The new primary may lag behind
    /// it by up to `max_lag_bytes`.
    #[serde(default)]
    pub within_lag_of: Option<Lsn>,
    /// Members considered in the failover whose data may be incomplete and counts in no quorum.
    /// They can be promoted only if the operator accepts data loss.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub uncounted: BTreeSet<MemberName>,
}

/// Reason why the deposed primary can no longer acknowledge commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GrantBasis {
    /// The old primary is proven to have stopped, and the proof is recorded in the replicated
    /// state.
    Stopped,
    /// The old primary's lease has expired according to the proposing Raft leader's clock and
    /// record of renewals. Valid only for a Raft entry of that leader's term: in a later term,
    /// another leader may have renewed the lease.
    Expired {
        /// Raft term of the leader that found the lease expired.
        term: u64,
    },
    /// The old primary may still run but cannot acknowledge commits: in every synchronous
    /// configuration in force, so many standbys have stopped streaming from it that the rest cannot
    /// form a write quorum. Requires early failover in the cluster configuration, and
    /// [`super::feature_level::FeatureLevel::SECOND`].
    Sealed,
}

/// Result of applying a command.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandReply {
    /// Nothing changed: the state already matched, or the Raft entry held no command.
    #[default]
    Nothing,
    Applied {
        /// ID of the operation that the command started, if any.
        operation: Option<u64>,
    },
    /// The command was rejected and changed nothing.
    Rejected(Rejection),
}

fn list_or_none(members: &[MemberName]) -> String {
    if members.is_empty() { "none".to_owned() } else { MemberName::list(members) }
}

/// Reason why a command was rejected. Each variant maps to a rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    #[error("cluster {cluster} does not exist")]
    UnknownCluster { cluster: ClusterName },
    #[error("member {member} does not exist; members: {}", list_or_none(known))]
    UnknownMember {
        member: MemberName,
        /// Names of the members that the cluster does have.
        known: Vec<MemberName>,
    },
    #[error("member {member} belongs to node {owner}, not {node}; choose another member name")]
    MemberOfOtherNode {
        member: MemberName,
        owner: NodeName,
        /// The node that tried to register the member.
        node: NodeName,
    },
    /// Two member names map to the same slot name, or two members have the same address.
    #[error("member {member} conflicts with {other}: {what}")]
    MemberClash {
        /// The member that tried to register.
        member: MemberName,
        /// The existing member whose slot name or address clashes with the new member's.
        other: MemberName,
        /// The attribute that the two members share: slot name or address.
        what: String,
    },
    /// The member has the data of another cluster.
    #[error(
        "member {member} has a data directory with system identifier {found}, but the cluster \
         has {expected}; move that data directory away, or add the member to the cluster that it \
         belongs to"
    )]
    ForeignData { member: MemberName, found: SystemId, expected: SystemId },
    /// The member has data, but the control plane knows of no data for this cluster.
    #[error(
        "member {member} has a data directory with system identifier {found}, which is unknown \
         to this control plane; a new cluster will not be initialized"
    )]
    UnknownData { member: MemberName, found: SystemId },
    #[error("not allowed while the cluster is {phase}")]
    WrongPhase { phase: String },
    #[error("the request was for timeline {expected}, but the cluster is on timeline {actual}")]
    StaleEpoch { expected: Epoch, actual: Epoch },
    #[error("timeline {epoch} has ended")]
    EpochClosed { epoch: Epoch },
    #[error("timeline {epoch} has not ended: its primary may still be accepting writes")]
    EpochOpen { epoch: Epoch },
    #[error("the primary of timeline {epoch} is not confirmed stopped")]
    NotStopped { epoch: Epoch },
    /// A new primary cannot be chosen yet: in failsafe mode the other members may still be
    /// extending the old primary's lease, and too few of them have joined the failover.
    #[error(
        "the primary of timeline {epoch} may still be running in failsafe mode: it must confirm \
         that it has stopped, or enough of its standbys ({}) must stop streaming",
        MemberName::list(peers)
    )]
    FailsafePeers { epoch: Epoch, peers: Vec<MemberName> },
    /// The old primary's lease was found expired in another Raft term, so another leader may have
    /// renewed it since.
    #[error(
        "the lease of epoch {epoch} was found expired in an earlier Raft term, and may have been \
         renewed since"
    )]
    OtherLeadership { epoch: Epoch },
    #[error("{member} is tagged nofailover and cannot be promoted")]
    Tagged { member: MemberName },
    /// The primary role was granted to a different run of the member's guard.
    #[error("epoch {epoch} was granted to a different guard process of {member}")]
    OtherGuard { epoch: Epoch, member: MemberName },
    #[error("not allowed while epoch {epoch} is {stage}")]
    WrongStage { epoch: Epoch, stage: String },
    #[error("the synchronous standbys have changed since the request was made")]
    StaleSyncs,
    /// The synchronous configuration is invalid.
    #[error("cannot use synchronous configuration {config}: {why}")]
    BadSync { config: String, why: String },
    /// The timeline history (the start LSN of each epoch) is invalid.
    #[error("invalid timeline history from {member}: {why}")]
    BadLineage { member: MemberName, why: String },
    /// The WAL positions that members reported for the failover do not justify making the proposed
    /// member primary.
    #[error("{0}")]
    Candidate(CandidateRefusal),
    #[error("operation {id} is in progress; wait for it to finish, or see `hactl history`")]
    OperationUnderWay { id: u64 },
    #[error("operation {id} is not in progress")]
    NoSuchOperation { id: u64 },
    #[error("the cluster was paused by {by}: no member is promoted until you run `hactl resume`")]
    Paused { by: String },
    #[error("the cluster is not paused")]
    NotPaused,
    #[error(
        "{member} is busy with operation {id}; wait for it to finish, or run `hactl operation \
         cancel {id}`"
    )]
    MemberBusy { member: MemberName, id: u64 },
    /// The requested operation applies only to standbys, but the member is the primary.
    #[error("{member} is the primary; switch over to another member first")]
    IsPrimary { member: MemberName },
    /// The operation can no longer be canceled.
    #[error("operation {id} can no longer be canceled; it will run until it completes or fails")]
    Irrevocable { id: u64 },
    #[error(
        "request_id {id:?} was already used for a different request; each request needs a unique \
         ID"
    )]
    OtherRequest { id: String },
    #[error("invalid operation request: {why}")]
    BadSchedule { why: String },
    #[error("{member} is already the primary")]
    AlreadyPrimary { member: MemberName },
    /// The primary cannot be tagged `nofailover` or delayed.
    #[error(
        "{member} is the primary; switch over to another member before setting nofailover or \
         delay_ms on it"
    )]
    PrimaryTagged { member: MemberName },
    /// A member's tags cannot be changed now: a failover or switchover is in progress, and that
    /// member may have to be promoted.
    #[error(
        "cannot change the tags of {member} while the cluster has no primary or an operation is \
         in progress, because it may have to be promoted"
    )]
    TaggedInChange { member: MemberName },
    /// The requested member tags (`nofailover` or a replay delay) would leave no member that can be
    /// promoted.
    #[error(
        "cannot set nofailover or delay_ms on {member}, because it is the last member that can \
         be promoted; remove these tags from another member first"
    )]
    LastTagged { member: MemberName },
    #[error("{member} is a healthy primary; use `hactl switchover` instead of a failover")]
    PrimaryHealthy { member: MemberName },
    /// The control plane was recovered, and its state is not yet proven to be the latest.
    #[error(
        "the control plane was recovered and may not know the latest timeline; members that have \
         not reported yet: {}",
        MemberName::list(missing)
    )]
    Unverified {
        /// Members that have yet to report the epochs they know since the control plane recovery.
        missing: Vec<MemberName>,
    },
    /// The control plane state recovered after a lost Raft majority may be stale, and the operator
    /// has not confirmed that it lists all members.
    #[error(
        "the control plane was recovered from a state that may be stale, and its member list is \
         not confirmed complete: a member that joined later may have the only copy of \
         acknowledged commits"
    )]
    MembersUnconfirmed,
    /// The state from which the control plane was recovered is older than the creation of the
    /// cluster's data.
    #[error(
        "the recovered state predates the initialization of this cluster, but a member has seen \
         timeline {known}; adopt the data as a new cluster"
    )]
    Outlived {
        /// The highest epoch that a member knows.
        known: Epoch,
    },
    /// A change of the control plane's nodes was rejected.
    #[error(transparent)]
    Nodes(NodesRejection),
    /// A node cannot be drained or undrained.
    #[error(transparent)]
    Drain(super::drain::DrainRefusal),
    #[error("{member} is on node {node}, which is drained")]
    Drained { member: MemberName, node: NodeName },
    /// A change of access control was rejected.
    #[error(transparent)]
    Access(AccessRejection),
    /// The cluster configuration was changed concurrently.
    #[error(
        "the change is based on revision {expected} of the cluster configuration, but the \
         current revision is {actual}"
    )]
    StaleRevision { expected: u64, actual: u64 },
    /// The cluster option `key` cannot be changed after the cluster is created.
    #[error("{key} cannot be changed: {why}")]
    SpecFixed { key: String, why: String },
    /// The requested revision of the cluster configuration is not in the history.
    #[error(
        "revision {revision} of the cluster configuration is not available; available revisions: \
         {kept:?}"
    )]
    NoSuchRevision {
        revision: u64,
        /// The cluster configuration revisions that are still in the history.
        kept: Vec<u64>,
    },
    /// A request to take over an existing data directory was rejected.
    #[error(transparent)]
    Adoption(#[from] AdoptionRefusal),
    /// A step of following an external primary, or of a cutover, was rejected.
    #[error(transparent)]
    Source(#[from] SourceRefusal),
    /// The creation or removal of a member or cluster was rejected.
    #[error(transparent)]
    Membership(#[from] MembershipRefusal),
    /// A step of a major version upgrade was rejected.
    #[error(transparent)]
    Upgrade(#[from] UpgradeRefusal),
    /// The change does not fit the members' zones.
    #[error(transparent)]
    Zone(#[from] ZoneRefusal),
    /// The cluster configuration is invalid.
    #[error("invalid cluster configuration: {why}")]
    BadSpec { why: String },
}

impl Rejection {
    pub fn rule(&self) -> Rule {
        match self {
            Rejection::UnknownCluster { .. } => rule!("cluster.exists"),
            Rejection::UnknownMember { .. } => rule!("member.exists"),
            Rejection::MemberOfOtherNode { .. } => rule!("member.node"),
            Rejection::MemberClash { .. } => rule!("member.unique"),
            Rejection::ForeignData { .. } => rule!("data.system-identifier"),
            Rejection::UnknownData { .. } => rule!("data.no-bootstrap-beside"),
            Rejection::WrongPhase { .. } => rule!("cluster.phase"),
            Rejection::StaleEpoch { .. } => rule!("epoch.current"),
            Rejection::EpochClosed { .. } => rule!("epoch.open"),
            Rejection::EpochOpen { .. } => rule!("epoch.closed-before-grant"),
            Rejection::NotStopped { .. } => rule!("epoch.stop-proven"),
            Rejection::FailsafePeers { .. } => rule!("failsafe.peer-sealed"),
            Rejection::OtherLeadership { .. } => rule!("lease.leadership"),
            Rejection::Tagged { .. } => rule!("member.nofailover"),
            Rejection::OtherGuard { .. } => rule!("lease.guard"),
            Rejection::WrongStage { .. } => rule!("epoch.stage"),
            Rejection::StaleSyncs => rule!("sync.current"),
            Rejection::BadSync { .. } => rule!("sync.valid"),
            Rejection::BadLineage { .. } => rule!("lineage.valid"),
            Rejection::Candidate(refusal) => refusal.rule(),
            Rejection::OperationUnderWay { .. } => rule!("operation.one-at-a-time"),
            Rejection::NoSuchOperation { .. } => rule!("operation.exists"),
            Rejection::Paused { .. } => rule!("cluster.paused"),
            Rejection::NotPaused => rule!("cluster.is-paused"),
            Rejection::MemberBusy { .. } => rule!("operation.one-a-member"),
            Rejection::IsPrimary { .. } => rule!("operation.standby-only"),
            Rejection::Irrevocable { .. } => rule!("operation.revocable"),
            Rejection::OtherRequest { .. } => rule!("request.id-unused"),
            Rejection::BadSchedule { .. } => rule!("schedule.valid"),
            Rejection::AlreadyPrimary { .. } => rule!("switchover.target-is-standby"),
            Rejection::PrimaryTagged { .. } => rule!("member.primary-may-lead"),
            Rejection::TaggedInChange { .. } => rule!("member.settled-before-tags"),
            Rejection::LastTagged { .. } => rule!("member.last-may-lead"),
            Rejection::PrimaryHealthy { .. } => rule!("failover.primary-gone"),
            Rejection::Unverified { .. } => rule!("recovery.all-members"),
            Rejection::MembersUnconfirmed => rule!("recovery.members-complete"),
            Rejection::Outlived { .. } => rule!("recovery.state-too-old"),
            Rejection::Nodes(rejection) => rejection.rule(),
            Rejection::Drain(refusal) => refusal.rule(),
            Rejection::Drained { .. } => rule!("switchover.target-drained"),
            Rejection::Access(rejection) => rejection.rule(),
            Rejection::Adoption(refusal) => refusal.rule(),
            Rejection::Source(refusal) => refusal.rule(),
            Rejection::Membership(refusal) => refusal.rule(),
            Rejection::Upgrade(refusal) => refusal.rule(),
            Rejection::Zone(refusal) => refusal.rule(),
            Rejection::BadSpec { .. } => rule!("spec.valid"),
            Rejection::StaleRevision { .. } => rule!("spec.current"),
            Rejection::SpecFixed { .. } => rule!("spec.fixed"),
            Rejection::NoSuchRevision { .. } => rule!("spec.revision"),
        }
    }
}

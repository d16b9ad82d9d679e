//! Errors of restore, promotion and demotion, and the hints shown when one is refused.

use std::io;
use std::path::PathBuf;

use quorate_pb::v1;
use quorate_types::{Lsn, Timeline};

/// Why a restore, promotion, demotion or other backup operation did not complete.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An argument or the configuration is wrong.
    #[error("{0}")]
    InvalidInput(String),
    /// A local check refused the operation.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Checks of the control plane refused the operation.
    #[error("{} of the control plane's checks failed", .0.len())]
    ChecksFailed(Vec<v1::Check>),
    /// The restored data would not fit.
    #[error("not enough disk space for the restore: {needed} bytes needed, {free} bytes free in {}", dir.display())]
    InsufficientSpace { needed: u64, free: u64, dir: PathBuf },
    /// A request to the control plane failed.
    #[error(transparent)]
    ControlPlane(#[from] quorate_client::Error),
    /// A local I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A repository, PostgreSQL or one of its tools failed.
    #[error("{0}")]
    Failed(String),
}

pub(super) fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(error.to_string())
}

/// A condition that prevents a restore, promotion, demotion or other backup operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{} is the data directory of member {member}", dir.display())]
    MemberDataDir { dir: PathBuf, member: String },
    /// The recovery target cannot be reached. `may_be_idle` is set if it is after the end of the
    /// archived WAL.
    #[error("{reason}")]
    UnreachableTarget { reason: String, may_be_idle: bool },

    #[error("cannot restore this data in place: {why}")]
    InPlaceAcrossUpgrade { why: String },
    #[error("member {member} is kept back from the last upgrade")]
    KeptBack { member: String },
    #[error("the data of member {member} lacks the primary cluster's latest commits: {why}")]
    FormerVersion { member: String, why: String },
    #[error(
        "the member lacks the latest commits: the primary cluster has changed its major version \
         and has system identifier {system}, and the record of that change is damaged: {damage}"
    )]
    DamagedUpgrade { system: String, damage: String },
    #[error("member {member} belongs to a standby cluster")]
    StandbyCluster { member: String },
    #[error("the repositories have no backups of cluster {cluster} (system {system})")]
    NoBackups { cluster: String, system: String },
    #[error("member {member} is neither a primary nor a streaming standby")]
    NotRunning { member: String },
    #[error("member {member} has no data in {}", dir.display())]
    NoData { member: String, dir: PathBuf },
    #[error(
        "the local data is on timeline {local}, which is not newer than timeline {archived} in \
         the repositories"
    )]
    TimelineNotNewest { archived: Timeline, local: Timeline },
    #[error("the repositories have a different history for timeline {0}")]
    TimelineConflict(Timeline),
    #[error("the repositories have passed to another owner in the meantime; run the command again")]
    OwnerChanged,

    #[error("a switchover has demoted cluster {cluster}, and may have promoted the other one")]
    SwitchoverPending { cluster: String },
    #[error(
        "the repositories lack recent WAL or the configuration of control plane {control_plane}"
    )]
    NotArchiving { control_plane: String },
    #[error(
        "since its restore, the primary cluster has not reached timeline {first}, at which its backups expect it"
    )]
    TimelineBelowOwnership { first: u32 },
    #[error("member {member} is not configured for a standby cluster")]
    NotStandbyCluster { member: String },
    #[error("the data of member {member} has not been restored yet")]
    DataNotRestored { member: String },
    #[error("cluster {cluster} is already the primary cluster in this control plane")]
    AlreadyPromoted { cluster: String },
    #[error("cluster {cluster} is still the primary cluster in control plane {owner}")]
    NotDemoted { cluster: String, owner: String },
    #[error("cluster {cluster} was demoted, but no demotion token was given")]
    TokenMissing { cluster: String },
    #[error(
        "the repositories have the WAL of timeline {timeline} only up to {until}, but it ends at \
         {end}"
    )]
    WalIncomplete { timeline: Timeline, until: Lsn, end: Lsn },
    #[error("the repositories have no WAL of timeline {0}")]
    TimelineMissing(Timeline),
    #[error("the token is from an earlier demotion: the cluster has since run on timeline {0}")]
    TokenOutdated(Timeline),
    #[error(
        "a repository that shows whether the token was already used is unreachable or not configured"
    )]
    ArbiterUnreachable,
    #[error("the repository that an earlier attempt chose for the token is unreachable")]
    ArbiterLost,
    #[error("member {member} is not registered, or has the tag nofailover or delay_ms")]
    NotPromotable { member: String },
    #[error(
        "write_quorum_min is {needed}, but only {standbys} other members can be synchronous standbys"
    )]
    TooFewStandbys { needed: usize, standbys: usize },
    #[error("member {member} cannot become the primary: {reason}")]
    RehearsalFailed { member: String, reason: String },
    #[error("member {member}: {problem}")]
    CollationMismatch { member: String, problem: String },
    #[error("could not check the collations of member {member}: {reason}")]
    CollationsUnknown { member: String, reason: String },
    #[error("the primary of the other data center is running: {evidence}")]
    PrimaryIsAlive { evidence: String },
    #[error("a server of the other data center is running, and may be its primary: {error}")]
    PrimaryMayBeAlive { error: String },
    #[error("cluster {cluster} was promoted in control plane {owner} in the meantime")]
    PromotedElsewhere { cluster: String, owner: String },
    #[error("cluster {cluster} is being promoted in another data center at the same time")]
    ConcurrentPromotion { cluster: String },
    #[error("the primary does not accept writes yet")]
    PrimaryNotOpen,

    #[error("cluster {cluster} is not the primary cluster in this control plane")]
    NotPromoted { cluster: String },
    #[error("the cluster currently has no primary")]
    NoPrimary,
    #[error("the primary is {primary}, which is not on this node")]
    PrimaryElsewhere { primary: String },
    #[error("PostgreSQL in {} was not shut down cleanly", dir.display())]
    UncleanShutdown { dir: PathBuf },
    #[error("member {member} was not the last primary, and may lack commits")]
    NotLastPrimary { member: String },
}

impl Refusal {
    /// Returns the suggested fix, which may be empty.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::MemberDataDir { .. } => {
                "restore into another directory, or restore the whole cluster with --in-place"
            }
            Self::UnreachableTarget { may_be_idle: true, .. } => {
                "an idle cluster archives its WAL every 10 minutes: omit the target to restore every archived \
                 commit, or run SELECT pg_switch_wal() on the primary and try again"
            }
            Self::UnreachableTarget { may_be_idle: false, .. } | Self::OwnerChanged => "",
            Self::InPlaceAcrossUpgrade { .. } => {
                "restore it with --into and adopt it as a cluster (see docs/disaster-recovery.md)"
            }
            Self::KeptBack { .. } => "run the command on the node of another member",
            Self::FormerVersion { .. } => {
                "do what `hactl status` says, and wait until the member has the primary cluster's \
                 major version"
            }
            Self::DamagedUpgrade { .. } => {
                "restore that system with `hactl restore --system-id`, as after the loss of all \
                 nodes: see docs/disaster-recovery.md"
            }
            Self::StandbyCluster { .. } => "run `hactl cluster promote` instead",
            Self::NoBackups { .. } => "no action is needed: backups start automatically",
            Self::NotRunning { .. } => {
                "run `hactl cluster adopt` first, and wait until `hactl status` shows a primary"
            }
            Self::NoData { .. } => "run the command on the primary's node",
            Self::TimelineNotNewest { .. } | Self::TimelineConflict(_) => {
                "if the cluster that wrote that timeline is gone, restore again; otherwise give \
                 this cluster another path in `address`"
            }
            Self::SwitchoverPending { .. } => {
                "run the switchover again, or use --accept-data-loss if the other data center is lost"
            }
            Self::TimelineBelowOwnership { .. } => {
                "run `hactl switchover` or `hactl restart` there until `hactl status` shows that timeline"
            }
            Self::NotArchiving { .. } => "see `hactl status` there, and retry once WAL is archived",
            Self::NotStandbyCluster { .. } => {
                "set standby_cluster = true in [[member]] on every node of the cluster, and \
                 restart hanode on each"
            }
            Self::DataNotRestored { .. } => {
                "wait for the restore, which `hactl status` shows, or run the command on a node \
                 whose member has its data"
            }
            Self::AlreadyPromoted { .. } | Self::NotPromoted { .. } | Self::NoPrimary => {
                "run `hactl status`"
            }
            Self::NotDemoted { .. } => {
                "run `hactl cluster demote` there, and pass its token with --token; if that data \
                 center is lost, use --accept-data-loss"
            }
            Self::TokenMissing { .. } => {
                "pass the token that `hactl cluster demote` printed with --token; if that data \
                 center is lost, use --accept-data-loss"
            }
            Self::ArbiterUnreachable => {
                "give this node access to all repositories of the demoted cluster; or make sure that \
                 no other data center is promoted, and replace --token with --accept-data-loss"
            }
            Self::ArbiterLost => {
                "repair it, or start a new timeline with `hactl switchover` or a restart"
            }
            Self::TokenOutdated(_) => "pass the token of the latest `hactl cluster demote`",
            Self::WalIncomplete { .. } | Self::TimelineMissing(_) => {
                "wait until the remaining WAL is archived, and try again"
            }
            Self::NotPromotable { .. } => "promote another member, or untag it and restart hanode",
            Self::TooFewStandbys { .. } => {
                "start the other members, or lower it with `hactl config set write_quorum_min=0`"
            }
            Self::CollationsUnknown { .. } => "run the command again",
            Self::CollationMismatch { .. } => {
                "promote the other data center again with the token; or replace --token with \
                 --accept-data-loss, and run REINDEX DATABASE before clients connect"
            }
            Self::RehearsalFailed { .. } => {
                "fix the cause, or override a parameter with --set NAME=VALUE, and promote again"
            }
            Self::PrimaryIsAlive { .. } => "stop it, or switch over instead",
            Self::PrimaryMayBeAlive { .. } => {
                "fix the login, stop that server or, if it is no primary, remove it from [member.stream]"
            }
            Self::PromotedElsewhere { .. } => "promote it in one data center only",
            Self::ConcurrentPromotion { .. } => {
                "finish that promotion, or make sure that it cannot finish and use --accept-data-loss"
            }
            Self::PrimaryNotOpen => "run `hactl explain` to see what the primary is waiting for",
            Self::PrimaryElsewhere { .. } => {
                "run the command on the primary's node, or first switch over to this node"
            }
            Self::NotLastPrimary { .. } => {
                "run the command on the last primary's node: see `hactl history`"
            }
            Self::UncleanShutdown { .. } => {
                "create the cluster again, and adopt this data with `hactl cluster adopt`: see \
                 docs/migrate.md"
            }
        }
    }
}

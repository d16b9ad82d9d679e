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
    #[error("{} checks of the control plane failed", .0.len())]
    ChecksFailed(Vec<v1::Check>),
    /// The restored data would not fit.
    #[error("the restored data takes {needed} bytes, and {free} are free in {}", dir.display())]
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

    #[error("member {member} follows another data centre")]
    StandbyCluster { member: String },
    #[error("the sites have no backups of cluster {cluster} (system {system})")]
    NoBackups { cluster: String, system: String },
    #[error("member {member} is neither a primary nor a streaming standby")]
    NotRunning { member: String },
    #[error("member {member} has no data in {}", dir.display())]
    NoData { member: String, dir: PathBuf },
    #[error(
        "the sites have timeline {archived}, and this data is on timeline {local}, which is no later one"
    )]
    TimelineNotNewest { archived: Timeline, local: Timeline },
    #[error("the sites have another timeline {0}")]
    TimelineConflict(Timeline),

    #[error("member {member} does not follow another data centre")]
    NotStandbyCluster { member: String },
    #[error("the data of member {member} is not there yet")]
    DataNotRestored { member: String },
    #[error("cluster {cluster} is led here already")]
    AlreadyPromoted { cluster: String },
    #[error("cluster {cluster} is led by control plane {owner}")]
    NotDemoted { cluster: String, owner: String },
    #[error("cluster {cluster} was demoted: its token is missing")]
    TokenMissing { cluster: String },
    #[error("the sites have the log of timeline {timeline} until {until}, and it ends at {end}")]
    WalIncomplete { timeline: Timeline, until: Lsn, end: Lsn },
    #[error("the sites have no log of timeline {0}")]
    TimelineMissing(Timeline),
    #[error("member {member} is not registered, or has the tag nofailover or delay_ms")]
    NotPromotable { member: String },
    #[error(
        "write_quorum_min is {needed}, but only {standbys} other members can be synchronous standbys"
    )]
    TooFewStandbys { needed: usize, standbys: usize },
    #[error("member {member} cannot become the primary: {reason}")]
    RehearsalFailed { member: String, reason: String },
    #[error("cluster {cluster} was promoted in control plane {owner} meanwhile")]
    PromotedElsewhere { cluster: String, owner: String },
    #[error("cluster {cluster} is promoted in another data centre at this moment")]
    ConcurrentPromotion { cluster: String },
    #[error("the primary is not open for writes yet")]
    PrimaryNotOpen,

    #[error("cluster {cluster} is not led here")]
    NotPromoted { cluster: String },
    #[error("the cluster has no primary now")]
    NoPrimary,
    #[error("the primary is {primary}")]
    PrimaryElsewhere { primary: String },
    #[error("PostgreSQL was not shut down in order in {}", dir.display())]
    UncleanShutdown { dir: PathBuf },
}

impl Refusal {
    /// Returns the suggested fix, which may be empty.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::MemberDataDir { .. } => {
                "restore beside it, or take the whole cluster back with --in-place"
            }
            Self::UnreachableTarget { may_be_idle: true, .. } => {
                "an idle cluster archives its WAL every 10 minutes: omit the target to restore every archived \
                 commit, or run SELECT pg_switch_wal() on the primary and try again"
            }
            Self::UnreachableTarget { may_be_idle: false, .. } => "",
            Self::StandbyCluster { .. } => "use `hactl cluster promote`",
            Self::NoBackups { .. } => "there is nothing to do: they begin by themselves",
            Self::NotRunning { .. } => {
                "run `hactl cluster adopt` first, and wait until `hactl status` shows a primary"
            }
            Self::NoData { .. } => "type it on the node of the primary",
            Self::TimelineNotNewest { .. } | Self::TimelineConflict(_) => {
                "if the cluster that wrote it is gone, restore once more; else give this one another path in `address`"
            }
            Self::NotStandbyCluster { .. } => {
                "set follow = true in [[member]] on every node of the cluster, and restart hanode there"
            }
            Self::DataNotRestored { .. } => {
                "see `hactl status`: wait for it, or type it on a node whose member has its data"
            }
            Self::AlreadyPromoted { .. } | Self::NotPromoted { .. } | Self::NoPrimary => {
                "see `hactl status`"
            }
            Self::NotDemoted { .. } => {
                "end it there with `hactl cluster demote`, and give its token; if that data centre is lost, use \
                 --accept-data-loss"
            }
            Self::TokenMissing { .. } => {
                "give --token as `hactl cluster demote` has printed it; if that data centre is lost, use \
                 --accept-data-loss"
            }
            Self::WalIncomplete { .. } | Self::TimelineMissing(_) => {
                "wait until the sites have all of it"
            }
            Self::NotPromotable { .. } => {
                "promote another member, or remove the tag and restart hanode"
            }
            Self::TooFewStandbys { .. } => {
                "start the other members, or lower it with `hactl config set write_quorum_min=0`"
            }
            Self::RehearsalFailed { .. } => {
                "fix the cause, or override a parameter with --set NAME=VALUE, and promote again"
            }
            Self::PromotedElsewhere { .. } => "promote it in one data center only",
            Self::ConcurrentPromotion { .. } => "promote it in one of them only",
            Self::PrimaryNotOpen => "see `hactl status` and `hactl explain`",
            Self::PrimaryElsewhere { .. } => {
                "type it on the node of that member, or switch over to one of this node first"
            }
            Self::UncleanShutdown { .. } => {
                "create the cluster again, and adopt this data: see install.md"
            }
        }
    }
}

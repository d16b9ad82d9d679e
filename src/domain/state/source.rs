//! The source: external PostgreSQL servers that a cluster follows, or that follow it after a cutover.
//!
//! While the cluster follows, the source is a primary that no member holds, and its timeline is the
//! epoch. Members promise a later epoch only after the promotion is committed, so that an aborted
//! cutover leaves them streaming.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Epoch, Lsn, MemberName, SystemId, WallMillis};
use serde::{Deserialize, Serialize};

use crate::member::data_identity::DurableLsn;
use crate::mutant::{Mutant, without};
use crate::protocol::lineage::Lineage;
use crate::rule::Rule;
use crate::state::observation::SealedState;
use crate::state::{ClusterPhase, ClusterState};

/// Default time limit of a cutover, in milliseconds.
pub const CUTOVER_TIMEOUT_MS: u64 = 30_000;
/// Maximum time limit of a cutover, in milliseconds.
pub const CUTOVER_TIMEOUT_MS_MAX: u64 = 600_000;

/// Returns the name that stands for the source among members. Its slot is `quorate_source`.
#[allow(clippy::expect_used, clippy::missing_panics_doc)] // the name is a constant
pub fn source_name() -> MemberName {
    "source".parse().expect("a valid member name")
}

/// How members reach the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceConfig {
    /// `host:port` of every server that can be the source's primary.
    pub addresses: Vec<String>,
    /// The role that members log in as, with the cluster's replication password.
    pub user: String,
    /// Prefix of the members' replication slots on the source; empty for no slots.
    pub slot_prefix: String,
    pub encryption_required: bool,
    /// Whether members also read WAL from the backup repositories.
    pub uses_repository: bool,
    /// Data that clients need to demote and promote the source. No decision reads it.
    pub manager: BTreeMap<String, String>,
}

impl SourceConfig {
    /// Whether this names no source, as after it was detached.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Returns the name of a member's replication slot on the source.
    pub fn slot_name(&self, member: &MemberName) -> Option<String> {
        let own = member.slot_name();
        let own = own.strip_prefix("quorate_").unwrap_or(&own);
        (!self.slot_prefix.is_empty()).then(|| format!("{}{own}", self.slot_prefix))
    }
}

/// The replicated state of a cluster's source. Needs `FeatureLevel::FOURTH`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub config: SourceConfig,
    pub stage: SourceStage,
    /// Increases with every step but a [`SourceNote`]. Commands and reports of another round are void.
    /// It starts at the wall-clock time, so that those for an earlier source are void too.
    pub round: u64,
    /// `host:port` of the primary of the cluster's epoch.
    pub primary: Option<String>,
    /// While following: the end of the cluster's own WAL. Then the end of the source's, until a
    /// primary is active.
    pub end: Option<CutoverPoint>,
    /// Incarnation number of a cluster that began by following; otherwise 0.
    pub life: u64,
    /// The members that may take over the data directory that they found.
    pub taken_over: BTreeSet<MemberName>,
    /// The source's last timeline, from a promotion until the next demotion.
    pub promoted_from: Option<Epoch>,
    /// The commands that may still promote the source. They cannot be fenced, so they never expire.
    #[serde(default)]
    pub permits: BTreeSet<String>,
    /// Whether the member at each address was found to have the source's collations and extensions.
    #[serde(default)]
    pub compatible: BTreeMap<String, bool>,
}

impl Source {
    /// Refuses to promote the cluster while a command may still promote the source.
    pub fn expect_no_permit(&self) -> Result<(), SourceRefusal> {
        match self.permits.first().filter(|_| !without(Mutant::PermitsIgnored)) {
            Some(holder) => Err(SourceRefusal::Permitted { holder: holder.clone() }),
            None => Ok(()),
        }
    }

    /// Refuses a command or report from another round.
    pub fn expect_round(&self, expected: u64) -> Result<(), SourceRefusal> {
        match expected == self.round || without(Mutant::SourceRoundIgnored) {
            true => Ok(()),
            false => Err(SourceRefusal::StaleRound { expected, actual: self.round }),
        }
    }
}

/// The WAL that the next primary must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutoverPoint {
    pub at: DurableLsn,
    /// Whether this is a shutdown checkpoint. WAL after it shows that the source has restarted.
    pub is_shutdown: bool,
}

/// Which side may accept writes.
#[derive(Debug, Clone, Default, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceStage {
    /// The cluster is a standby of the source.
    Following,
    /// Proxies hold their clients while the source is being demoted.
    Holding(Hold),
    /// The operator has demoted the source, which may have stated the end of its WAL.
    Fenced { hold: Hold, stated_end: Option<DurableLsn> },
    /// The cluster grants epochs.
    #[default]
    Promoted,
    /// As `Promoted`, but the restart `operation` ends in a release. Void without that operation.
    Demoting {
        operation: u64,
        timeout_ms: u64,
        unconfirmed: bool,
        #[serde(default)]
        protected: UncopiedData,
    },
    /// The source may be promoted at any moment, so no planned promotion can begin.
    Released,
}

impl SourceStage {
    /// Returns the pause of a promotion that is under way.
    pub fn hold(self) -> Option<Hold> {
        match self {
            Self::Holding(hold) | Self::Fenced { hold, .. } => Some(hold),
            _ => None,
        }
    }

    /// Whether clients may be waiting for the next step.
    pub fn is_cutover(self) -> bool {
        !matches!(self, Self::Following | Self::Promoted)
    }
}

/// The kinds of data that only a primary has, because physical replication does not copy them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UncopiedData {
    pub unlogged_tables: bool,
    pub logical_slots: bool,
}

impl UncopiedData {
    pub const NONE: Self = Self { unlogged_tables: false, logical_slots: false };
}

/// A pause of the proxies' clients for a promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub since: WallMillis,
    pub timeout_ms: u64,
    /// The source's flush LSN when the hold began, if it had a primary. Shutdown checkpoints up to
    /// there are from earlier restarts.
    pub after: Option<DurableLsn>,
}

/// One step of following, promotion or demotion.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SourceChange {
    /// The current round; 0 without a source.
    pub expect_round: u64,
    pub step: SourceStep,
    /// The requesting user; empty for the planner.
    pub by: String,
}

/// The content of a [`SourceChange`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceStep {
    /// Sets or changes the source. A cluster without data begins to follow it.
    Configure {
        config: SourceConfig,
        system_id: SystemId,
        take_over: BTreeSet<MemberName>,
        /// The highest incarnation number that a member reports.
        life: u64,
    },
    /// Records the source's primary.
    Track { address: String, lineage: Lineage },
    /// Begins a promotion.
    Hold { after: Option<DurableLsn>, timeout_ms: u64 },
    /// Records the operator's statement that the source will not accept writes again.
    ConfirmFenced { stated_end: Option<DurableLsn> },
    /// Aborts a promotion, or a demotion, whose restart in place then completes.
    Abort { why: String },
    /// Closes the source's epoch, so that an ordinary failover follows.
    Promote {
        evidence: BTreeMap<MemberName, SourceReport>,
        /// Whether the operator states that the source is down, and accepts the loss of WAL.
        forced: bool,
    },
    /// Stops the primary, or releases a cluster that has none.
    Demote {
        expect_epoch: Epoch,
        timeout_ms: u64,
        unconfirmed: bool,
        /// The primary starts again if it has any of this when it has stopped.
        #[serde(default)]
        protected: UncopiedData,
    },
    /// Leaves the next epoch to the source, instead of granting it.
    Release {
        evidence: Vec<SealedState>,
        /// The replay LSN of a server of the source.
        replayed: Option<DurableLsn>,
    },
    /// Forgets the source of a promoted cluster, or leaves a following one to its repositories.
    Detach,
    /// Records a fact without beginning a round.
    Note(SourceNote),
}

/// A step that leaves the members' reports valid, and is safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceNote {
    /// Allows one run of a command to promote the released source.
    TakePermit { holder: String },
    /// States that this run will not act again. Valid in any round.
    ReturnPermit { holder: String },
    /// Updates [`Source::compatible`]. Valid in any round.
    Compared { compatible: BTreeMap<String, bool> },
}

/// A [`SourceStep`] in the cluster's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceEvent {
    Configured,
    Tracked { address: String },
    Holding,
    Fenced,
    Aborted { why: String },
    Promoted { end: DurableLsn, forced: bool },
    Demoting,
    DemotionAborted { why: String },
    Released,
    Detached,
}

/// One member's view of the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceReport {
    /// The round that the member knew before it began these queries.
    pub round: u64,
    /// The servers that answered, by address.
    pub servers: BTreeMap<String, SourceServerState>,
    /// Why each other server did not answer.
    pub errors: BTreeMap<String, String>,
    /// The member's own WAL, while the cluster follows.
    pub own: Option<FollowerWal>,
}

/// The state of one server of the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceServerState {
    /// A primary's flush LSN or a standby's replay LSN, with the timeline of its newest WAL.
    pub end: DurableLsn,
    /// The highest timeline that it has a history file of.
    pub highest: Epoch,
    /// The timeline history of a primary; `None` for a standby.
    pub lineage: Option<Lineage>,
    /// Whether it is a member of another Quorate cluster that was promoted manually. Its own
    /// cluster discards that timeline, and reuses the ID.
    #[serde(default)]
    pub is_unassigned: bool,
}

/// The end of a following member's WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerWal {
    pub replayed: DurableLsn,
    /// End of the last complete record that it is known to have flushed.
    pub flushed: Lsn,
    /// Whether the last replayed record is a shutdown checkpoint.
    pub is_shutdown: bool,
    /// The highest timeline that it has a history file of.
    pub highest: Epoch,
}

impl SourceReport {
    /// Returns the servers that are primaries.
    pub fn primaries(&self) -> impl Iterator<Item = (&String, &SourceServerState)> {
        self.servers.iter().filter(|(_, s)| s.lineage.is_some())
    }
}

/// Why a step of following, promotion or demotion is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum SourceRefusal {
    #[error(
        "the cutover is in round {actual}, not {expected}: it timed out, or another command ran"
    )]
    StaleRound { expected: u64, actual: u64 },
    #[error("not allowed while the cluster {stage}")]
    WrongStage { stage: String },
    #[error("invalid source: {why}")]
    Invalid { why: String },
    #[error("{address} of the source accepts writes")]
    Writable { address: String },
    #[error("commits could be lost: {why}")]
    MissingWal { why: String },
    #[error("writes would pause for too long: {why}")]
    Lagging { why: String },
    #[error(
        "`hactl cluster demote` ({holder}) has not finished, and could still promote the source; \
         make sure that it and its command have exited, and add --revoke-permits"
    )]
    Permitted { holder: String },
    #[error("the WAL archive would have a gap: {why}")]
    Unarchived { why: String },
    #[error("data that is not replicated would be lost: {why}")]
    Uncopied { why: String },
    #[error(
        "{member} has another version of a collation that is in use, so its indexes could give \
         wrong results"
    )]
    CollationMismatch { member: MemberName },
}

impl SourceRefusal {
    pub fn rule(&self) -> Rule {
        match self {
            Self::StaleRound { .. } => rule!("source.round"),
            Self::WrongStage { .. } => rule!("source.stage"),
            Self::Invalid { .. } => rule!("source.valid"),
            Self::Writable { .. } => rule!("source.demoted"),
            Self::MissingWal { .. } => rule!("source.last-record"),
            Self::Lagging { .. } => rule!("source.lag"),
            Self::Permitted { .. } => rule!("source.permit"),
            Self::Unarchived { .. } => rule!("source.archive"),
            Self::Uncopied { .. } => rule!("source.unreplicated"),
            Self::CollationMismatch { .. } => rule!("source.collation"),
        }
    }
}

impl ClusterState {
    /// Returns the source, unless it was detached.
    pub fn attached_source(&self) -> Option<&Source> {
        self.source.as_deref().filter(|source| !source.config.is_empty())
    }

    /// Returns the source while the cluster is its standby.
    pub fn followed_source(&self) -> Option<&Source> {
        self.source.as_deref().filter(|_| self.phase == ClusterPhase::Following)
    }

    /// Returns the epoch since which this control plane has run the primary; `None` if it does not.
    pub fn primary_since(&self) -> Option<Epoch> {
        let adopted = self.adopted.as_ref().map(|data| data.epoch);
        let promoted = self.promoted_after.or_else(|| self.source.as_ref()?.promoted_from);
        (self.phase == ClusterPhase::Running)
            .then(|| adopted.max(promoted.map(Epoch::next)).unwrap_or(Epoch(1)))
    }

    /// Returns the stage in effect. A demotion ends with its operation, and with the next grant.
    pub fn source_stage(&self) -> Option<SourceStage> {
        let running = self.operation.as_ref().filter(|op| op.epoch == self.epoch).map(|op| op.id);
        Some(match self.source.as_ref()?.stage {
            SourceStage::Demoting { operation, .. } if running != Some(operation) => {
                SourceStage::Promoted
            }
            stage => stage,
        })
    }

    /// Whether the server at the member's address still belongs to the source.
    pub fn awaits_takeover(&self, member: &MemberName) -> bool {
        let both = self.source.as_ref().zip(self.members.get(member));
        both.is_some_and(|(source, member)| source.config.addresses.contains(&member.address))
    }

    /// Whether a following member gets no reads, because its indexes may sort unlike the source's.
    pub fn withholds_reads(&self, member: &MemberName) -> bool {
        self.followed_source().zip(self.members.get(member)).is_some_and(|(source, member)| {
            // A standby cluster has served reads before it got a source.
            !source.compatible.get(&member.address).unwrap_or(&source.config.uses_repository)
        })
    }

    /// Returns the lowest timeline that a following cluster accepts, and the highest that its members
    /// have promised.
    pub fn lowest_source_epoch(&self) -> Epoch {
        match self.followed_source().is_some_and(|source| source.primary.is_some()) {
            true => self.epoch,
            false => self.epoch.next(),
        }
    }

    /// Whether the cluster can stop following its source, and remain a standby of the repositories.
    pub fn may_return_to_repository(&self) -> bool {
        self.followed_source().is_some_and(|s| s.config.uses_repository && s.stage.hold().is_none())
    }

    /// Whether the cluster follows a primary, and no cutover is under way.
    pub fn follows_steadily(&self) -> bool {
        self.followed_source().is_some_and(|s| s.primary.is_some() && !s.stage.is_cutover())
    }

    /// Returns the WAL that the first primary after a cutover must have.
    pub fn cutover_point(&self) -> Option<CutoverPoint> {
        self.source.as_ref()?.end
    }
}

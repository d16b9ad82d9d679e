//! Types of the control plane's Raft-replicated state: clusters, specs, members, tenures and
//! operations.
//!
//! Only `apply` changes them. Every map is ordered, so that equal states are byte-identical on
//! every node.

pub mod access;
pub mod adoption;
pub mod alarm;
pub mod archive;
pub(crate) mod audit;
pub mod backup;
pub mod cause;
pub mod cluster_map;
pub mod clusters;
pub mod command;
pub mod cow;
pub mod drain;
pub mod event;
pub mod feature_level;
pub mod generation;
pub mod history;
pub mod invariants;
pub mod live_status;
mod live_zones;
pub mod membership;
pub mod nodes;
pub mod observation;
pub mod operation;
pub mod recovery;
pub mod request_token;
pub mod source;
pub mod stored_text;
pub mod upgrade;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::protocol::failsafe::FailsafeRule;
use crate::protocol::flushed::FlushedLsns;
use crate::protocol::lease::LeaseTiming;
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::SyncConfig;
use crate::protocol::timing_change::TimingChange;
use crate::protocol::zones::CrossZoneCommit;
use crate::spec::initdb::InitdbOptions;
use crate::spec::{DatabaseSpec, RoleSpec, SpecRevision};
use crate::state::access::AccessState;
use crate::state::adoption::AdoptedData;
use crate::state::alarm::Alarm;
use crate::state::cluster_map::ClusterMap;
use crate::state::clusters::RemovedCluster;
use crate::state::cow::CowArc;
use crate::state::feature_level::FeatureLevel;
use crate::state::history::EventHistory;
use crate::state::membership::{MemberTombstone, PendingRemoval};
use crate::state::nodes::Nodes;
use crate::state::observation::ReportSequence;
use crate::state::operation::ScheduledAction;
use crate::state::recovery::Verification;
use crate::state::request_token::CompletedRequest;
use crate::state::upgrade::{Assessment, CommittedUpgrade, LossRecord, Revert, Upgrade};
pub use quorate_types::Tags;
use quorate_types::{
    ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId, WallMillis, ZoneName,
};

/// Maximum number of events in a cluster's history; the oldest are evicted first.
pub const HISTORY_MAX: usize = 400;

/// Maximum number of finished operations retained per cluster.
pub const OPERATIONS_MAX: usize = 50;

/// The complete replicated state of the control plane.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ControlState {
    /// Clusters by name. Copies of the state share unchanged clusters.
    #[serde(default)]
    pub clusters: ClusterMap<ClusterState>,
    /// The nodes of the control plane itself.
    #[serde(default)]
    pub nodes: Nodes,
    /// Clusters that were removed, oldest first.
    #[serde(default)]
    pub removed_clusters: CowArc<VecDeque<RemovedCluster>>,
    /// Version of the feature set that every controller and agent supports, and that may therefore
    /// be used.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    pub level: FeatureLevel,
    /// API access control and its audit log.
    #[serde(default, skip_serializing_if = "AccessState::is_default")]
    pub access: AccessState,
    /// The LSN that each member is known to have flushed, by cluster. See
    /// [`crate::protocol::flushed`].
    #[serde(default, skip_serializing_if = "ClusterMap::is_empty")]
    pub flushed: ClusterMap<FlushedLsns>,
    /// The clusters whose recorded flush LSNs have a gap.
    #[serde(default, skip_serializing_if = "ClusterMap::is_empty")]
    pub flush_gaps: ClusterMap<()>,
}

impl ControlState {
    pub fn cluster(&self, name: &ClusterName) -> Option<&ClusterState> {
        self.clusters.get(name).map(|cluster| &**cluster)
    }

    /// Returns the recorded flush LSNs of a cluster's members.
    pub fn flushed_lsns(&self, name: &ClusterName) -> Option<&FlushedLsns> {
        self.flushed.get(name).map(|lsns| &**lsns)
    }

    /// Returns the clusters that were changed or added since `before`. Compares pointers, not
    /// contents, in time proportional to the changes.
    pub fn changed_since<'a>(&'a self, before: &Self) -> Vec<&'a ClusterName> {
        self.clusters.changed_since(&before.clusters)
    }

    /// Returns the clusters of `before` that no longer exist.
    pub fn removed_since(&self, before: &Self) -> Vec<ClusterName> {
        self.clusters.removed_since(&before.clusters)
    }
}

/// One PostgreSQL cluster: a primary with its standbys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClusterState {
    /// Current cluster configuration.
    pub spec: ClusterSpec,
    /// Revision of `spec`, incremented by every change.
    #[serde(default = "first_revision")]
    pub spec_revision: u64,
    /// Most recent revisions, oldest first. Includes the current one once the spec has been
    /// changed. Bounded by `REVISIONS_MAX`.
    #[serde(default)]
    pub spec_history: VecDeque<SpecRevision>,
    /// Set from a change of the lease timing until no lease under an earlier timing can exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timing_change: Option<TimingChange>,
    pub phase: ClusterPhase,
    /// Details of the initial data, if the cluster was created from an existing PostgreSQL data
    /// directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<AdoptedData>,
    /// The external servers that the cluster follows, or that follow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Box<source::Source>>,
    /// The source's last epoch at the latest promotion. Unlike `source`, it outlasts a detachment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted_after: Option<Epoch>,
    /// PostgreSQL system identifier of the cluster. Set by `initdb` or from adopted data, changed
    /// only by a major version upgrade, and checked whenever a member joins.
    #[serde(default)]
    pub system_id: Option<SystemId>,
    /// The system identifiers that upgrades and their reversals have replaced, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_system_ids: Vec<SystemId>,
    /// The last committed major version upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<CommittedUpgrade>,
    /// Result of the last check before an upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_check: Option<Assessment>,
    /// The losses of the last upgrade that passed its check. Needs `FeatureLevel::FOURTH`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_losses: Option<LossRecord>,
    /// Registered members by name.
    #[serde(default)]
    pub members: BTreeMap<MemberName, Member>,
    /// The zone of each member that has one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<MemberName, ZoneName>,
    /// Members being removed. They still count in quorums until they are no longer needed.
    #[serde(default)]
    pub leaving: BTreeMap<MemberName, PendingRemoval>,
    /// The drained nodes among those of the members. See [`drain`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub drained_nodes: BTreeSet<NodeName>,
    /// Removed members, which cannot register again automatically.
    #[serde(default)]
    pub removed: BTreeMap<MemberName, MemberTombstone>,
    /// The highest epoch that was ever granted.
    #[serde(default)]
    pub epoch: Epoch,
    /// Which member may be primary in `epoch`, and how far its promotion is; `None` until the
    /// cluster has data.
    #[serde(default)]
    pub tenure: Option<Tenure>,
    /// Synchronous configurations in effect, oldest first. There are several during a change, and a
    /// failover must preserve the commits acknowledged under each.
    #[serde(default)]
    pub syncs: Vec<SyncConfig>,
    /// Start LSN of each epoch in the WAL of the last promoted member.
    #[serde(default)]
    pub lineage: Lineage,
    /// The latest epochs that ended without a read quorum of their standbys: with accepted data loss,
    /// on the word of their primary, or in a source. Any WAL past the end of one may have been
    /// acknowledged.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unwitnessed_epochs: BTreeSet<Epoch>,
    /// The last epoch before the most recent in-place restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_after: Option<Epoch>,
    /// ID of that restore's operation, unless the reversal of an upgrade has since discarded its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_operation: Option<u64>,
    /// The running cluster-wide operation.
    #[serde(default)]
    pub operation: Option<Operation>,
    /// Running per-member operations.
    #[serde(default)]
    pub jobs: BTreeMap<MemberName, Operation>,
    /// Scheduled operations by ID.
    #[serde(default)]
    pub scheduled: BTreeMap<u64, Operation>,
    /// Set while automatic failover is paused: no primary is deposed, and no new one is chosen.
    #[serde(default)]
    pub paused: Option<ClusterPause>,
    /// Finished operations, oldest first, bounded by [`OPERATIONS_MAX`].
    #[serde(default)]
    pub finished: VecDeque<FinishedOperation>,
    /// Completed idempotent requests, oldest first, bounded by `REQUESTS_MAX`.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub requests: VecDeque<CompletedRequest>,
    /// Times of the most recent primary crashes that ended an epoch, by the proposers' wall clocks.
    #[serde(default)]
    pub crashes: Vec<WallMillis>,
    /// Cluster events, oldest first, bounded by [`HISTORY_MAX`].
    #[serde(default)]
    pub history: EventHistory,
    /// Active alarms by member.
    #[serde(default)]
    pub alarms: BTreeMap<MemberName, Vec<Alarm>>,
    /// Sequence number of each member's last notice recorded in the history.
    #[serde(default)]
    pub noticed: BTreeMap<MemberName, ReportSequence>,
    /// Last recorded epoch and LSN of the primary. Maintained only for `max_lag_bytes` and
    /// `failover_slots`.
    #[serde(default)]
    pub primary_end: Option<(Epoch, Lsn)>,
    /// The order for a standby to fetch missing WAL during the current failover, kept until the
    /// next epoch is granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catch_up: Option<crate::protocol::catch_up::CatchUp>,
    /// When the primary's last known LSN (`primary_end`) was recorded, by the proposer's wall
    /// clock.
    #[serde(default)]
    pub primary_end_at: WallMillis,
    /// Set after a manual recovery of the control plane, while the recovered cluster state may
    /// still be stale.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<Verification>,
    /// ID to assign to the next event in the cluster's history.
    #[serde(default)]
    pub next_event: u64,
    /// ID to assign to the cluster's next operation, such as a switchover or restart.
    #[serde(default)]
    pub next_operation: u64,
    /// Sequence number of the next synchronous configuration.
    #[serde(default)]
    pub next_sync: u64,
}

impl ClusterState {
    /// Creates a cluster with a spec but no members or data.
    pub fn new(spec: ClusterSpec) -> Self {
        Self {
            spec,
            spec_revision: first_revision(),
            spec_history: VecDeque::new(),
            timing_change: None,
            phase: ClusterPhase::AwaitingMembers,
            adopted: None,
            source: None,
            system_id: None,
            former_system_ids: Vec::new(),
            upgrade: None,
            upgrade_check: None,
            upgrade_losses: None,
            members: BTreeMap::new(),
            zones: BTreeMap::new(),
            leaving: BTreeMap::new(),
            drained_nodes: BTreeSet::new(),
            removed: BTreeMap::new(),
            epoch: Epoch(0),
            tenure: None,
            syncs: Vec::new(),
            lineage: Lineage::default(),
            unwitnessed_epochs: BTreeSet::new(),
            restored_after: None,
            restore_operation: None,
            promoted_after: None,
            operation: None,
            jobs: BTreeMap::new(),
            scheduled: BTreeMap::new(),
            paused: None,
            finished: VecDeque::new(),
            crashes: Vec::new(),
            history: EventHistory::default(),
            alarms: BTreeMap::new(),
            noticed: BTreeMap::new(),
            primary_end: None,
            catch_up: None,
            primary_end_at: WallMillis(0),
            verify: None,
            next_event: 1,
            requests: VecDeque::new(),
            next_operation: 1,
            next_sync: 1,
        }
    }

    /// Returns the record of the member that may currently be primary, unless none was chosen or it
    /// has been deposed.
    pub fn open_tenure(&self) -> Option<&Tenure> {
        self.tenure.as_ref().filter(|t| t.closed.is_none())
    }

    /// Returns the primary that is open for writes according to the replicated state.
    pub fn active_primary(&self) -> Option<&MemberName> {
        self.open_tenure()
            .filter(|t| matches!(t.stage, TenureStage::Active { .. }))
            .map(|t| &t.member)
    }

    /// Checks whether commits of `primary` may wait for `member`: it is eligible, not being
    /// removed or kept back from an upgrade, and allowed by the zone rule.
    pub fn may_acknowledge(&self, member: &MemberName, primary: &MemberName) -> bool {
        !self.leaving.contains_key(member)
            && !self.is_kept_back(member)
            && !self.awaits_takeover(member)
            && self.members.get(member).is_some_and(|m| m.may_acknowledge(primary))
            && self.zone_may_acknowledge(member, primary)
    }

    /// Checks whether `primary` could commit with only the standbys that are up. Tags and zones make
    /// this differ between members.
    pub fn can_commit(&self, primary: &MemberName, is_up: impl Fn(&MemberName) -> bool) -> bool {
        let others = self.members.keys().filter(|name| *name != primary);
        let standbys = others.filter(|name| is_up(name) && self.may_acknowledge(name, primary));
        self.spec.synchronous == SynchronousMode::Async
            || self.members.len() == 1
            || standbys.count() >= self.spec.write_quorum_min as usize
    }

    /// Returns the newest synchronous configuration, which the primary must run with.
    pub fn current_sync(&self) -> Option<&SyncConfig> {
        self.syncs.last()
    }
}

fn first_revision() -> u64 {
    1
}

/// The cluster configuration.
///
/// It comes from the first configuration file that names the cluster, and is then the same for
/// every node. `Change::UpdateSpec` can change everything except `bootstrap_members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// Timing of new leases. Use [`ClusterState::timing_bound`] to wait for a lease.
    pub timing: LeaseTiming,
    /// The cluster's initial members. `initdb` runs only once all of them have reported that they
    /// hold no data.
    pub bootstrap_members: Vec<MemberName>,
    /// Synchronous replication mode.
    pub synchronous: SynchronousMode,
    /// W: how many standbys must have flushed a commit before it is acknowledged.
    pub write_quorum: u32,
    /// Minimum to which W is lowered when standbys are lost; at most `write_quorum`. If they are
    /// equal, commits wait instead of being acknowledged by fewer standbys. With 0, a primary
    /// without standbys continues alone, and then only it can be promoted.
    #[serde(default = "default_write_quorum_min")]
    pub write_quorum_min: u32,
    /// How long a synchronous standby must be disconnected or lagging before it is dropped from the
    /// configuration, in milliseconds.
    #[serde(default = "default_shrink_after_ms")]
    pub shrink_after_ms: u64,
    /// Maximum lag of a synchronous standby, in bytes. One that exceeds it for `shrink_after_ms` is
    /// dropped from the configuration if others acknowledge commits.
    #[serde(default = "default_sync_lag_bytes_max")]
    pub sync_lag_bytes_max: u64,
    /// In asynchronous mode, the maximum bytes that a standby may be behind the primary's last
    /// known LSN and still be promoted, losing that WAL. With `None`, only the operator can allow
    /// the loss.
    #[serde(default)]
    pub max_lag_bytes: Option<u64>,
    /// Time after which the replication slot of an absent member is dropped, in milliseconds.
    #[serde(default = "default_slot_ttl_ms")]
    pub slot_ttl_ms: u64,
    /// Maximum number of failovers after PostgreSQL crashes within `crash_window_ms`. After that,
    /// the cluster waits for the crashed primary, so that a poison query cannot crash every member
    /// in turn.
    pub crash_failovers_max: u32,
    /// Length of the window for `crash_failovers_max`, in milliseconds.
    pub crash_window_ms: u64,
    /// Whether a primary that cannot reach a controller keeps running while its synchronous
    /// standbys promise not to take part in a failover.
    #[serde(default)]
    pub failsafe: bool,
    /// Whether the next epoch may start before the previous lease expires, once the old primary can
    /// no longer acknowledge commits. The old primary may still serve reads until its lease
    /// expires.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub early_takeover: bool,
    /// Whether connections between members must be encrypted. Otherwise they are encrypted if both
    /// sides support it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encryption_required: bool,
    /// Whether the standbys keep copies of the primary's logical replication slots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failover_slots: bool,
    /// Maximum time for which a switchover warms its target's cache, in milliseconds; 0 for none.
    #[serde(default = "default_prewarm_ms", skip_serializing_if = "is_default_prewarm_ms")]
    pub prewarm_ms: u64,
    /// Whether a new primary analyzes its tables, which restores autovacuum's counters.
    #[serde(default = "enabled", skip_serializing_if = "is_enabled")]
    pub analyze_after_promotion: bool,
    /// Whether synchronous standbys must be outside the primary's zone.
    #[serde(default, skip_serializing_if = "CrossZoneCommit::is_auto")]
    pub cross_zone_commit: CrossZoneCommit,
    /// The zone whose members are promoted first, where that loses no commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_zone: Option<ZoneName>,
    /// How `initdb` creates the data. Fixed once a member has begun to create or adopt it.
    #[serde(default, skip_serializing_if = "InitdbOptions::is_default")]
    pub initdb: InitdbOptions,
    /// The operator's PostgreSQL parameters.
    #[serde(default)]
    pub parameters: BTreeMap<String, String>,
    /// The operator's `pg_hba.conf` lines.
    #[serde(default)]
    pub hba: Vec<String>,
    /// The operator's `pg_ident.conf` lines.
    #[serde(default)]
    pub ident: Vec<String>,
    /// PostgreSQL roles to create in the cluster if they are missing.
    #[serde(default)]
    pub roles: Vec<RoleSpec>,
    /// Databases to create in the cluster if they are missing.
    #[serde(default)]
    pub databases: Vec<DatabaseSpec>,
}

fn default_write_quorum_min() -> u32 {
    1
}

fn default_shrink_after_ms() -> u64 {
    10_000
}

fn default_sync_lag_bytes_max() -> u64 {
    64 << 20
}

fn default_slot_ttl_ms() -> u64 {
    4 * 3600 * 1000
}

fn default_prewarm_ms() -> u64 {
    30_000
}

#[allow(clippy::trivially_copy_pass_by_ref)] // signature required by serde
fn is_default_prewarm_ms(ms: &u64) -> bool {
    *ms == default_prewarm_ms()
}

fn enabled() -> bool {
    true
}

#[allow(clippy::trivially_copy_pass_by_ref)] // signature required by serde
fn is_enabled(flag: &bool) -> bool {
    *flag
}

impl ClusterSpec {
    /// Returns the feature level that every node must support before this spec is committed. An
    /// older version would ignore the new options and apply later commands differently.
    pub fn required_level(&self) -> FeatureLevel {
        if self.sets_replication_timeout()
            || !is_default_prewarm_ms(&self.prewarm_ms)
            || !self.analyze_after_promotion
            || self.hba.iter().any(|line| crate::spec::hba::has_list_option(line))
        {
            return FeatureLevel::FOURTH;
        }
        if !self.initdb.is_default() || self.sets_feedback() {
            return FeatureLevel::THIRD;
        }
        if self.failover_slots || !self.cross_zone_commit.is_auto() || self.preferred_zone.is_some()
        {
            return FeatureLevel::THIRD;
        }
        match self.early_takeover || self.encryption_required {
            true => FeatureLevel::SECOND,
            false => FeatureLevel::FIRST,
        }
    }

    /// Creates the default spec: one synchronous standby in quorum mode if there are other members.
    /// With two members, the primary may continue alone while the other is down.
    pub fn new(bootstrap_members: Vec<MemberName>) -> Self {
        let (synchronous, write_quorum_min) = match bootstrap_members.len() {
            0 | 1 => (SynchronousMode::Async, 0),
            2 => (SynchronousMode::Quorum, 0),
            _ => (SynchronousMode::Quorum, 1),
        };
        Self {
            timing: LeaseTiming::default(),
            bootstrap_members,
            synchronous,
            write_quorum: 1,
            write_quorum_min,
            shrink_after_ms: default_shrink_after_ms(),
            sync_lag_bytes_max: default_sync_lag_bytes_max(),
            max_lag_bytes: None,
            slot_ttl_ms: default_slot_ttl_ms(),
            crash_failovers_max: 3,
            crash_window_ms: 600_000,
            failsafe: false,
            early_takeover: false,
            encryption_required: false,
            failover_slots: false,
            prewarm_ms: default_prewarm_ms(),
            analyze_after_promotion: true,
            cross_zone_commit: CrossZoneCommit::Auto,
            preferred_zone: None,
            initdb: InitdbOptions::default(),
            parameters: BTreeMap::new(),
            hba: Vec::new(),
            ident: Vec::new(),
            roles: Vec::new(),
            databases: Vec::new(),
        }
    }
}

/// Synchronous replication mode of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SynchronousMode {
    /// `ANY W (N)`: any W of the synchronous standbys (PostgreSQL manual, section 27.2.8).
    Quorum,
    /// `FIRST W (N)`: the first W connected synchronous standbys, in priority order.
    Priority,
    /// Commits do not wait. A failover loses unstreamed WAL and needs the operator's consent.
    Async,
}

/// Lifecycle phase of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterPhase {
    /// Members are registering; no data exists.
    AwaitingMembers,
    /// The new cluster is waiting for one member to create its data directory with `initdb`.
    Bootstrapping {
        /// The member that runs `initdb`.
        member: MemberName,
    },
    /// The new cluster is taking over a member's existing data directory, which has never been
    /// primary under this control plane.
    Adopting {
        /// The member that has the primary's data.
        member: MemberName,
        system_id: SystemId,
        /// Current timeline of the data being adopted.
        epoch: Epoch,
        /// Start LSN of each timeline of the data being adopted.
        lineage: Lineage,
    },
    /// The cluster has data, and `initdb` never runs again.
    Running,
    /// The members are standbys of an external primary, and no epoch is granted. See [`source`].
    Following,
}

/// A registered cluster member: one PostgreSQL instance on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node that the member is bound to.
    pub node: NodeName,
    /// Advertised PostgreSQL address for other members and clients, as `host:port`.
    pub address: String,
    /// Address at which other agents reach this member's agent, as `host:port`, if known.
    #[serde(default)]
    pub agent_address: Option<String>,
    /// Failover priority of the member, which breaks ties between candidates with equal WAL;
    /// greater is better.
    #[serde(default)]
    pub priority: i32,
    /// Tags that restrict how the member is used.
    #[serde(default)]
    pub tags: Tags,
}

impl Member {
    /// See [`Tags::is_promotable`].
    pub fn is_promotable(&self) -> bool {
        self.tags.is_promotable()
    }

    /// See [`Tags::may_acknowledge`].
    pub fn may_acknowledge(&self, primary: &MemberName) -> bool {
        self.tags.may_acknowledge(primary)
    }
}

/// The right of one member to be primary in one epoch, tied to one run of its guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    /// The epoch in which the member may be primary. It serves as the fencing token.
    pub epoch: Epoch,
    /// The member that holds the right to be primary in this epoch.
    pub member: MemberName,
    /// The only run of the guard under which PostgreSQL may be primary in this epoch.
    pub guard: GuardId,
    pub stage: TenureStage,
    /// Set when the control plane ends this primary's epoch. No lease renewal is acknowledged after
    /// that.
    #[serde(default)]
    pub closed: Option<EpochClosure>,
    /// Whether the primary of this epoch proved that it stopped, so that a failover need not wait
    /// for its lease to expire.
    #[serde(default)]
    pub stopped: bool,
    /// Whether the primary may extend its lease while no controller answers, if other members
    /// promise not to take part in a failover. Copied from the cluster configuration when the epoch
    /// is granted; a later change applies from the next epoch.
    #[serde(default)]
    pub failsafe: bool,
    /// Whose promises extend the lease. Fixed when the epoch is granted.
    #[serde(default, skip_serializing_if = "FailsafeRule::is_all_peers")]
    pub failsafe_rule: FailsafeRule,
    /// The primary's failsafe peers: all other members that were registered when the epoch was
    /// granted and have not been removed since.
    #[serde(default)]
    pub peers: BTreeSet<MemberName>,
    /// Whether this primary was chosen although its data counts in no quorum (it may be
    /// incomplete), because the operator accepted data loss. That makes its data authoritative.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waived: bool,
}

/// Progress of a member from being chosen as primary to accepting writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TenureStage {
    /// The member is chosen as primary, but its PostgreSQL is still a standby that has stopped
    /// streaming.
    Granted,
    /// Promoted to the epoch's timeline. Writes are held back until the synchronous standbys have
    /// flushed the barrier.
    Promoted,
    /// The promoted primary is open for writes.
    Active {
        /// Start time of the postmaster that was opened for writes, in microseconds since 1970 by
        /// its own clock. Any other postmaster, even of the same member, does not count as the
        /// active primary.
        postmaster_start_us: i64,
    },
}

/// Why and when the control plane closed an epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochClosure {
    pub reason: CloseReason,
    /// Time at which the epoch was closed, by the proposer's wall clock.
    pub at: WallMillis,
}

/// Why the control plane closed an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CloseReason {
    /// The epoch is the first of a new, adopted or upgraded data directory, and is closed from the
    /// start because it never has a primary.
    Initial,
    /// The primary's epoch ended because PostgreSQL crashed, and its agent proved that it had
    /// stopped.
    Crashed,
    /// The primary's agent abandoned the epoch because the promotion failed or PostgreSQL hung.
    GivenUp,
    /// The primary was deposed because no lease renewal arrived within the suspicion timeout.
    LeaseLost,
    /// A switchover stopped the primary cleanly.
    Switchover,
    /// The operator requested a failover.
    Failover,
    /// The primary's epoch ended because the control plane was manually recovered from a possibly
    /// stale state.
    Recovered,
    /// The primary was deposed because its standbys could not connect to it, so commits waited.
    /// Needs `FeatureLevel::THIRD`.
    Unreachable,
}

/// A running or scheduled operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// ID of the operation, unique within the cluster.
    pub id: u64,
    pub kind: OperationKind,
    /// Epoch in which the operation started. The operation is done once the primary of a later
    /// epoch is open for writes.
    pub epoch: Epoch,
    /// User who requested the operation.
    pub by: String,
    /// Time of the request, by the proposer's wall clock.
    pub at: WallMillis,
    /// Deadline of the operation in milliseconds; 0 for the default of its kind.
    #[serde(default)]
    pub deadline_ms: u64,
}

/// A pause of automatic failover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPause {
    /// User who requested the pause.
    pub by: String,
    /// When automatic failover was paused, by the proposer's wall clock.
    pub at: WallMillis,
    /// Time at which the pause expires, by the leader's wall clock; `None` for never.
    #[serde(default)]
    pub until: Option<WallMillis>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// Stop the primary cleanly and promote a standby.
    Switchover {
        target: MemberName,
        /// Whether the primary keeps running if the target lacks a logical slot by the time of its stop.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        requires_slots: bool,
    },
    /// Replace a failed primary.
    Failover {
        /// New primary; `None` picks the best candidate.
        target: Option<MemberName>,
        /// Whether the operator accepts the loss of acknowledged commits.
        accept_data_loss: bool,
    },
    /// Restart the primary in place: it stops cleanly and is granted the next epoch.
    RestartPrimary { member: MemberName },
    /// Restart members one at a time, the primary last and by switchover.
    RollingRestart {
        /// For each member, the ID of the guard process that the restart terminates.
        guards: BTreeMap<MemberName, GuardId>,
        /// The member that is currently restarting.
        at: Option<MemberName>,
        /// The member that a rolling restart switches over to, set once it is the primary's turn to
        /// restart.
        target: Option<MemberName>,
    },
    /// Job that restarts a standby.
    Restart {
        member: MemberName,
        /// ID of the guard process that the restart terminates.
        guard: GuardId,
    },
    /// Job that reloads a member's PostgreSQL configuration.
    Reload { member: MemberName },
    /// Job that sets a standby's data aside and clones it again.
    Reinitialise {
        member: MemberName,
        /// Whether the standby's data may be discarded for the re-clone. From then on the standby
        /// acknowledges no commit until the clone has caught up, whatever the operation's outcome.
        begun: bool,
    },
    /// Make this member primary with data restored from a backup. Requires
    /// [`FeatureLevel::SECOND`]. See [`crate::member::restore`].
    Restore { member: MemberName },
    /// Upgrade PostgreSQL to another major version. Requires [`FeatureLevel::THIRD`].
    Upgrade(Box<Upgrade>),
    /// Return to the data from before the last upgrade. Requires [`FeatureLevel::THIRD`].
    RevertUpgrade(Revert),
    /// Start an operation at a later time.
    Later {
        /// When the scheduled operation starts, by the Raft leader's wall clock.
        at: WallMillis,
        what: ScheduledAction,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedOperation {
    pub operation: Operation,
    pub outcome: OperationOutcome,
    /// When the operation finished, by the proposer's wall clock.
    pub at: WallMillis,
}

/// Result of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationOutcome {
    /// The operation succeeded, and `primary` is primary in a new epoch.
    Done {
        /// The new primary.
        primary: MemberName,
    },
    /// The operation completed without changing the primary.
    Completed,
    Cancelled {
        /// User who canceled the operation.
        by: String,
    },
    /// The operation was aborted before changing anything, or a different member than requested
    /// became primary.
    Failed {
        /// Human-readable reason why the operation failed.
        why: String,
    },
}

//! In-memory member state, grouped by lifetime: per server run, per data directory and per cluster.
//! Each group is reset as a whole.

use quorate_domain::member::ack_timer::AckTimer;
use quorate_domain::member::collations::CollationVerdict;
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::replay::ReplayTracker;
use quorate_domain::member::source::ReplayedRecord;
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::spec::SettingsReport;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::observation::{
    CLIENT_SLOTS_MAX, ClientAvailability, ClientSlot, DeclinedSwitchover, Fencing, LastCommit,
    ReloadResult, RestoredData, SealedState,
};
use quorate_domain::state::source::UncopiedData;
use quorate_domain::state::upgrade::{LossRecord, UpgradeProgress};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, WallMillis};

use crate::driver::ServerStatus;
use crate::hooks::HookRole;
use crate::problem_topic;

/// Keys of the member's reported problems that are cleared when PostgreSQL exits.
pub(super) const POSTMASTER_PROBLEM_KEYS: &[&str] = &[
    problem_topic::COLLATIONS,
    problem_topic::PRE_SHUTDOWN,
    problem_topic::PROXY_DRAIN,
    "lease",
    "maintenance",
    "settings",
];

/// State of the running PostgreSQL, kept until all its processes are proven to have exited. A
/// primary serves one epoch, which ends with it.
#[derive(Default)]
pub(super) struct PostmasterState {
    pub ack_timer: AckTimer,
    pub guard: Option<GuardId>,
    pub fencing: Fencing,
    /// Whether PostgreSQL has responded at least once since it started.
    pub was_ready: bool,
    /// PostgreSQL's last observed role and replication status.
    pub status: Option<ServerStatus>,
    pub replay: ReplayTracker,
    /// A recent record from the external source. A WAL receiver that reconnects to a reverted source
    /// overwrites it in `pg_wal`.
    pub replayed_record: Option<ReplayedRecord>,
    /// The end of the flushed WAL, while a standby that is being sealed replays it.
    pub early_seal: Option<SealedState>,
    /// [`crate::driver::SealedWalEnd::wal_time`] of the last seal.
    pub wal_time: Option<WallMillis>,
    /// Whether and how the server accepts clients.
    pub service: ClientAvailability,
    /// `None` before the first comparison.
    pub collations: Option<CollationVerdict>,
    /// Whether a comparison may have changed a follower's access rules.
    pub has_new_comparison: bool,
    /// Progress of this PostgreSQL server in applying the cluster's configured settings.
    pub settings: SettingsReport,
    /// Digest of the parameter catalog, as last read.
    pub catalog_digest: Option<u64>,
    /// Replication slots that belong to clients, as maintenance has last listed them.
    pub slots: Vec<ClientSlot>,
    /// Names of the first few unlogged tables that were found on a primary.
    pub unlogged_tables: Vec<String>,
    /// Whether those tables keep their rows in a clean restart in place.
    pub keeps_unlogged: bool,
    pub upgrade_losses: Option<LossRecord>,
    /// Why the standby must restart at once: it cannot stream with the binaries that it runs.
    pub restart_due: Option<String>,
    /// Whether the primary hangs and must be demoted.
    pub hung: bool,
    /// The epoch for which the agent renews the primary's lease, and the guard process that
    /// supervises that primary.
    pub claim: Option<(Epoch, GuardId)>,
    pub lease: Option<HolderLease>,
    /// Whether the primary's lease is being extended through its peers because no controller
    /// responds (failsafe mode).
    pub in_failsafe: bool,
    /// Epoch for which a controller refused to renew the primary's lease. That lease is never
    /// extended through the peers in failsafe mode.
    pub refused: Option<Epoch>,
    /// The lease under which the primary was found to be cut off from the network. Any extension
    /// of the lease voids that finding.
    pub cut_off_lease: Option<HolderLease>,
    /// Whether the primary may be read-only by default because it is or was cut off.
    pub may_be_read_only: bool,
    /// Start LSN of each epoch in the timeline history, once PostgreSQL is promoted or the
    /// outcome of its promotion is announced.
    pub lineage: Option<Lineage>,
    /// Set while a primary is stopping: the epoch that it served, and whether PostgreSQL exited on
    /// its own.
    pub ending: Option<(Epoch, bool)>,
}

impl PostmasterState {
    /// Checks whether maintenance has yet to list one of the `current` slots. A full list says itself
    /// that it may be incomplete.
    pub fn has_unlisted(&self, current: &[String]) -> bool {
        self.slots.len() < CLIENT_SLOTS_MAX
            && current.iter().any(|name| self.slots.iter().all(|slot| slot.name != *name))
    }
}

/// In-memory findings about the data directory, such as a failed rewind, that are not in the member
/// record on disk. Reset when the data is to be replaced.
#[derive(Default)]
pub(super) struct DataFindings {
    /// Whether the data directory has reached a consistent state, and so needs no more WAL from the
    /// server it was cloned from.
    pub consistent: bool,
    pub rewind_failed: bool,
    pub source_lacks_wal: bool,
    /// The replay LSN at which the external source was found to have lost WAL, for the member record.
    pub ahead_of_source: Option<DurableLsn>,
    /// Highest observed flush LSN. Kept in memory, because the member record on disk is updated
    /// only once a minute.
    pub flushed: Option<DurableLsn>,
    /// Consecutive times that the standby was found on a timeline that the control plane never
    /// assigned to a primary.
    pub wrong_timeline_count: u32,
    /// Number of consecutive failed PostgreSQL starts, and the time of the first.
    pub start_failures: u32,
    pub failing_since: BootTime,
    /// Whether the data directory is the cause of PostgreSQL's failed starts.
    pub unstartable: bool,
    /// Notice code and reason for distrusting the data directory, if it has WAL from a primary that
    /// the control plane did not appoint.
    pub distrusted: Option<(Option<NoticeCode>, String)>,
}

impl DataFindings {
    /// Records that PostgreSQL exited on its own, and whether that was before it became ready.
    pub fn record_exit(&mut self, unready: bool, now: BootTime) {
        if self.start_failures == 0 {
            self.failing_since = now;
        }
        self.start_failures = if unready { self.start_failures.saturating_add(1) } else { 0 };
    }
}

/// Member state that refers to epoch numbers or operation IDs, and is reset when the cluster is
/// recreated, because both numberings then start over.
#[derive(Default)]
pub(super) struct EpochMemory {
    /// Role (stopped or fenced) with which this member's last epoch as primary ended, as reported
    /// to hooks.
    pub role_ended: Option<(HookRole, Epoch)>,
    /// Whether PostgreSQL exited on its own at the end of this member's last epoch as primary.
    pub crashed: bool,
    /// Whether the `after_bootstrap` hook was started in this run of the agent, and whether it
    /// succeeded.
    pub bootstrap_hook_ran: bool,
    pub bootstrap_hook_done: bool,
    /// Epoch for which the `before_promotion` hook has run.
    pub promotion_hook_epoch: Option<Epoch>,
    /// Epoch and end of WAL last reported by a primary.
    pub primary_end: Option<(Epoch, Lsn)>,
    /// The first such position in this run of the agent. It is past everything that the member
    /// acknowledged in earlier runs.
    pub first_primary_end: Option<(Epoch, Lsn)>,
    /// Whether the member has flushed that position, or has been primary, in this run of the agent.
    pub has_caught_up: bool,
    /// Result of the last reload that the operator requested.
    pub reloaded: Option<ReloadResult>,
    /// Status of the data that was restored from a backup to replace the member's data directory,
    /// for the last in-place restore.
    pub restored: Option<RestoredData>,
    /// The member's progress in a major version upgrade.
    pub upgrade: Option<UpgradeProgress>,
    pub declined: Option<DeclinedSwitchover>,
    /// The last epoch that ended with a restart in place that keeps the rows of unlogged tables.
    pub unlogged_epoch: Option<Epoch>,
    pub last_commit: Option<LastCommit>,
    /// The protected kinds of data that the member had when it last stopped for a demotion.
    pub uncopied: Option<(Epoch, UncopiedData)>,
    /// Whether the data from before an upgrade was last found on disk.
    pub old_data_found: bool,
    /// ID of the failover operation in which the operator accepted data loss, and when the agent
    /// learned of it.
    pub accepted_loss: Option<(u64, BootTime)>,
}

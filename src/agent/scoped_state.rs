//! In-memory member state, grouped by lifetime: per server run, per data directory and per cluster.
//! Each group is reset as a whole.

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::spec::SettingsReport;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::observation::{
    AbandonedCopy, ClientAvailability, ClientSlot, Fencing, ReloadResult, RestoredData,
};
use quorate_types::{BootTime, Epoch, GuardId, Lsn};

use crate::driver::ServerStatus;
use crate::hooks::HookRole;

/// Keys of the problems that are cleared when the server exits.
pub(super) const POSTMASTER_PROBLEM_KEYS: &[&str] =
    &["handover", "lease", "maintenance", "settings"];

/// State of the running PostgreSQL, kept until all its processes are proven to have exited. A
/// primary serves one epoch, which ends with it.
#[derive(Default)]
pub(super) struct PostmasterState {
    pub guard: Option<GuardId>,
    pub fencing: Fencing,
    /// Whether the server has ever responded.
    pub was_ready: bool,
    /// Last observed status.
    pub status: Option<ServerStatus>,
    /// Whether and how the server accepts clients.
    pub service: ClientAvailability,
    /// Status of the cluster's settings on this server.
    pub settings: SettingsReport,
    /// Replication slots that belong to clients.
    pub slots: Vec<ClientSlot>,
    /// On a primary: the first few unlogged tables.
    pub unlogged_tables: Vec<String>,
    /// Why the standby must restart at once: it cannot stream with the binaries that it runs.
    pub restart_due: Option<String>,
    /// Whether the primary hangs and must be demoted.
    pub hung: bool,
    /// The epoch that the renewer claims.
    pub claim: Option<(Epoch, GuardId)>,
    pub lease: Option<HolderLease>,
    /// Whether the lease is being extended by failsafe.
    pub in_failsafe: bool,
    /// Epoch whose lease a controller refused. Failsafe does not extend that lease.
    pub refused: Option<Epoch>,
    /// Start LSN of each epoch, once promoted.
    pub lineage: Option<Lineage>,
    /// Epoch that ends with this server, and whether the server exited on its own.
    pub ending: Option<(Epoch, bool)>,
}

/// Findings about the current data that are not in the member record. Reset when the data is to be
/// replaced.
#[derive(Default)]
pub(super) struct DataFindings {
    /// Whether the data needs nothing more from the source it was cloned from.
    pub consistent: bool,
    pub rewind_failed: bool,
    pub source_lacks_wal: bool,
    /// Highest observed flush LSN. The record is updated only once a minute.
    pub flushed: Option<DurableLsn>,
    /// Consecutive times that the server was found on a timeline that was not granted.
    pub wrong_timeline_count: u32,
    /// Consecutive failed starts, and the time of the first.
    pub start_failures: u32,
    pub failing_since: BootTime,
    /// Whether the data caused the failed starts.
    pub unstartable: bool,
    /// Notice code and reason for distrusting the data, if it has WAL written without a grant.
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

/// State keyed by epoch or operation ID. Both restart from the beginning when a cluster is
/// recreated.
#[derive(Default)]
pub(super) struct EpochMemory {
    /// Role with which the last epoch ended here, as reported to hooks.
    pub role_ended: Option<(HookRole, Epoch)>,
    /// Whether that primary exited on its own.
    pub crashed: bool,
    /// Whether the `after_bootstrap` hook was started in this run of the agent, and whether it
    /// succeeded.
    pub bootstrap_hook_ran: bool,
    pub bootstrap_hook_done: bool,
    /// Epoch for which the `before_promotion` hook has run.
    pub promotion_hook_epoch: Option<Epoch>,
    /// Epoch and end of WAL last reported by a primary.
    pub primary_end: Option<(Epoch, Lsn)>,
    /// Result of the last reload that the operator requested.
    pub reloaded: Option<ReloadResult>,
    /// The last reinitialization for which every source failed.
    pub abandoned_copy: Option<AbandonedCopy>,
    /// Status of the restored data for the last in-place restore.
    pub restored: Option<RestoredData>,
    /// Operation with which the operator accepts data loss, and when the agent learned of it.
    pub accepted_loss: Option<(u64, BootTime)>,
}

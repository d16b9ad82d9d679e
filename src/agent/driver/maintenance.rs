//! Periodic maintenance: replication slots, settings and WAL archiving.

use std::future::Future;
use std::time::Duration;

use quorate_domain::member::logical_slots::{ConsumerCheck, SlotSource, WalGap};
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::spec::SettingsReport;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::state::archive::ArchiveProgress;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::ClientSlot;
use quorate_domain::status::view::RejoinProgress;
use quorate_types::{Epoch, Lsn, MemberName};

use super::Result;

/// Status of another member, as needed to maintain its replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    pub member: MemberName,
    /// The LSN that the peer last reported.
    pub lsn: Option<Lsn>,
    pub rejoin: Option<RejoinProgress>,
    /// Whether the peer has reported to the leader since the leader's election.
    pub has_reported: bool,
    /// Time since the peer's last report to the leader, or since the leader's election if there was
    /// none.
    pub since_last_report: Duration,
    /// Libraries of `shared_preload_libraries` that the peer's PostgreSQL is known to run with.
    pub preloaded: Vec<String>,
}

/// Input of one round of periodic maintenance of replication slots and settings.
#[derive(Debug, Clone, PartialEq)]
pub struct MaintenanceInput {
    /// Slots to drop if they exist: those of removed members, and the one named after this member.
    pub obsolete_slots: Vec<String>,
    /// Status of all other members, for maintaining their replication slots.
    pub peers: Vec<PeerStatus>,
    /// The cluster's source, which has a replication slot like a member.
    pub source: Option<PeerStatus>,
    /// The synchronous replication configuration that the primary runs with; `None` on a standby.
    pub sync: Option<SyncConfig>,
    pub spec: ClusterSpec,
    /// Revision of the cluster configuration.
    pub revision: u64,
    /// Whether the member is the primary that is open for writes.
    pub active: bool,
    /// Whether any member is.
    pub has_active_primary: bool,
    /// Whether the file systems are nearly full. If so, no WAL is retained for unreachable members.
    pub out_of_space: bool,
    /// Whether a node may run a release whose standbys request no `wal_sender_timeout`.
    pub has_outdated_nodes: bool,
    /// Where a standby gets its copies of logical slots; `None` if it keeps none.
    pub slot_source: Option<SlotSource>,
}

/// Findings and actions of one round of periodic maintenance of replication slots and settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MaintenanceResult {
    /// Failures during the maintenance round, for display.
    pub problems: Vec<String>,
    /// All active alarms among [`MAINTENANCE_ALARMS`].
    pub alarms: Vec<Alarm>,
    /// Notices for the operator about the actions that the maintenance round took.
    pub notices: Vec<(NoticeCode, String)>,
    /// Progress of this PostgreSQL server in applying the cluster's configured settings.
    pub settings: SettingsReport,
    /// Replication slots that belong to clients.
    pub slots: Vec<ClientSlot>,
    /// Names of the first few unlogged tables that were found on a primary.
    pub unlogged_tables: Vec<String>,
    /// Whether those tables keep their rows in a clean restart in place.
    pub keeps_unlogged: bool,
    /// Reason that a standby must restart, if any.
    pub restart: Option<String>,
}

/// Alarm codes that [`Maintenance::maintain`] raises. A code that is missing here is never cleared.
pub const MAINTENANCE_ALARMS: &[AlarmCode] = &[
    AlarmCode::Wraparound,
    AlarmCode::StaleIndexes,
    AlarmCode::StaleSubscriptions,
    AlarmCode::StaleData,
    AlarmCode::UnsupportedBuild,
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
    AlarmCode::AddressMissing,
];

/// Keeps the slots, settings and WAL archive of a running server in order.
pub trait Maintenance: Send + Sync + 'static {
    /// Runs one maintenance round, which covers replication slots, manually changed settings, weak
    /// `synchronous_commit` values and clients that impersonate a synchronous standby.
    fn maintain(
        &self,
        input: &MaintenanceInput,
    ) -> impl Future<Output = Result<MaintenanceResult>> + Send;

    /// Reloads PostgreSQL's configuration. Returns any errors in it, for display.
    fn reload(&self, spec: &ClusterSpec) -> impl Future<Output = Result<Option<String>>> + Send {
        let _ = spec;
        async { Ok(None) }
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

    /// On a new primary that has logical slots, writes empty WAL up to the end of `gap`. May be
    /// interrupted and called again.
    fn skip_wal(&self, gap: WalGap) -> impl Future<Output = Result<()>> + Send {
        let _ = gap;
        async { Ok(()) }
    }

    /// On a primary: starts to check where the consumers of its logical slots resume. It is called
    /// just before writes are enabled, and with `is_open` before each later maintenance round.
    fn await_consumers(
        &self,
        check: &ConsumerCheck,
        is_open: bool,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (check, is_open);
        async { Ok(()) }
    }

    /// Maintains the operator's WAL archive, if there is one. `is_primary` is whether the member is
    /// the writable primary of the newest committed epoch. If so, it queues the files that earlier
    /// primaries did not archive. `reported` is the archiving progress that other members report,
    /// and `level` says which features all nodes support.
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

    /// Returns how far WAL archiving has progressed, if known.
    fn archived(&self) -> Option<ArchiveProgress> {
        None
    }
}

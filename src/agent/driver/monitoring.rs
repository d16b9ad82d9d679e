//! Monitoring: replication status, health probes and failover readiness checks.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use quorate_domain::member::commits::CommitEvidence;
use quorate_domain::member::health::{
    HealthProbe, HealthProbeResult, ProcessActivity, ProcessSnapshot,
};
use quorate_domain::member::readiness::{CheckResult, ReadinessCheck};
use quorate_domain::spec::CollationVersions;
use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::state::ClusterState;
use quorate_domain::state::backup::BackupCoverage;
use quorate_domain::state::observation::StandbyProgress;
use quorate_domain::status::local_member::ServerDetails;
use quorate_types::{BootTime, Lsn, MemberName, Timeline};

use super::{Error, Result};

/// The WAL since the start of the last checkpoint or restartpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RedoDistance {
    pub redo: Lsn,
    pub bytes: u64,
}

/// Where to read the versions of collation libraries.
#[derive(Debug, Clone, Copy)]
pub enum CollationLibraries<'a> {
    /// The member's running server.
    Own,
    /// The server at this address.
    Server(&'a str),
    /// The primary's versions in the backup repositories that the member replays.
    Repositories,
    /// The file that [`Monitoring::save_collation_versions`] writes.
    Saved,
}

/// Role and replication status that PostgreSQL reports.
#[derive(Debug, Clone, PartialEq)]
pub enum ServerStatus {
    /// PostgreSQL is running, but not accepting connections yet.
    Starting,
    /// A standby that has lost its upstream, and on which a replayed catalog lock blocks the query.
    Locked {
        /// The end of WAL according to its files. It only serves to predict a failover.
        wal_end: Lsn,
    },
    Standby {
        /// Replay LSN.
        replay: Lsn,
        /// LSN up to which the standby has flushed WAL, as far as known.
        flushed: Lsn,
        /// Timeline being streamed, if streaming.
        streaming: Option<Timeline>,
        /// Explanation, if the upstream no longer has WAL that this standby needs.
        lacks_wal: Option<String>,
        /// The upstream's last reported end of WAL, while streaming.
        primary_end: Option<Lsn>,
    },
    Primary {
        /// LSN up to which the primary has flushed WAL.
        flushed: Lsn,
        /// Connected standbys, each identified by the slot that it holds.
        standbys: BTreeMap<MemberName, StandbyProgress>,
        /// How the primary's current settings differ from the synchronous replication configuration
        /// that the agent last applied and verified, if they do.
        drift: Option<String>,
    },
}

/// Result of comparing the running PostgreSQL's binaries with those installed on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Installation {
    /// Paths of the executable and the libraries that were replaced since the server started.
    pub replaced: Vec<String>,
    /// PostgreSQL's error, if it cannot load the WAL receiver's library.
    pub receiver_error: Option<String>,
    /// A defect of the PostgreSQL installation that a restart would not repair.
    pub defect: Option<String>,
    /// The databases that accept connections, listed in the session that checked the PostgreSQL
    /// installation.
    pub databases: Vec<String>,
}

/// Reports the status and health of PostgreSQL and its backups.
pub trait Monitoring: Send + Sync + 'static {
    /// Queries the running PostgreSQL for its role and replication status.
    fn observe(&self) -> impl Future<Output = Result<ServerStatus>> + Send;

    /// Runs one health probe, and aborts it after the given timeout. Probes never wait for each
    /// other.
    fn probe(
        &self,
        kind: HealthProbe,
        timeout: Duration,
    ) -> impl Future<Output = HealthProbeResult> + Send;

    /// Checks whether the PostgreSQL server at this `host:port` exchanges full-size packets with
    /// this host within the timeout.
    fn echo(&self, _address: &str, _timeout: Duration) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Samples the activity of the PostgreSQL processes that must answer the health probes. `since`
    /// is the start time of a pending connection attempt. Waits neither for those processes nor for
    /// a disk.
    fn vitals(&self, since: Option<BootTime>) -> impl Future<Output = ProcessSnapshot> + Send;

    /// Returns the checkpointer's activity, and whether a checkpoint is long overdue.
    fn checkpointer(&self) -> impl Future<Output = (ProcessActivity, bool)> + Send;

    /// Compares the running PostgreSQL's binaries with those installed on disk. An error means that
    /// the check failed, not that the installation is broken.
    fn check_installation(
        &self,
        _standby: bool,
    ) -> impl Future<Output = Result<Installation>> + Send {
        async { Ok(Installation::default()) }
    }

    /// Returns the versions of collation libraries; none if the repositories or the disk lack them.
    fn collation_versions(
        &self,
        _of: CollationLibraries<'_>,
    ) -> impl Future<Output = Result<CollationVersions>> + Send {
        async { Ok(CollationVersions::new()) }
    }

    /// Saves the primary's versions, for a later start without a primary.
    fn save_collation_versions(
        &self,
        _versions: CollationVersions,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Describes a collation in use whose library differs from the primary's. Each query has a
    /// timeout, and their number grows with the databases.
    fn collation_mismatch(
        &self,
        _own: &CollationVersions,
        _primary: &CollationVersions,
    ) -> impl Future<Output = Result<Option<String>>> + Send {
        async { Ok(None) }
    }

    /// Disconnects the applications from a standby.
    fn terminate_readers(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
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
        async { Err(Error::NotReady("listing parameters is not supported".to_owned())) }
    }

    /// Returns the version of the running server, or else of the installed programs, such as
    /// "15.6". Empty if unknown.
    fn version(&self) -> String {
        String::new()
    }

    /// Returns how a fork of PostgreSQL names itself. Empty for standard builds.
    fn vendor(&self) -> String {
        String::new()
    }

    /// Returns the WAL that the running server would replay again after a restart.
    fn redo_distance(&self) -> impl Future<Output = Result<RedoDistance>> + Send {
        async { Ok(RedoDistance::default()) }
    }

    /// Returns what the observations of the running primary have shown about its commits.
    fn commit_evidence(&self) -> CommitEvidence {
        CommitEvidence::default()
    }

    /// Returns the details that the running PostgreSQL last reported about itself, for display.
    fn server(&self) -> ServerDetails {
        ServerDetails::default()
    }

    /// Returns the status of the cluster's backups, for display.
    fn backups(&self) -> Option<BackupCoverage> {
        None
    }
}

//! The backup scheduler of one member: archives WAL while the member is the primary, and takes base
//! backups when they are due.
//!
//! It decides nothing about leadership and works without the control plane. Every member runs the
//! same loop and learns from a survey of the repositories what the others have done. The first
//! streaming standby takes the next base backup or test restore, or the primary if none does.
//! Requests cost money, so the loop polls only the local server; see `docs/reference/backups.md`.
//!
//! `main_loop` lists the steps of one tick. They are in `wal_archiving`, `ownership`, `survey`
//! (which starts base backups and test restores), `maintenance` and `status_file`.

mod archiver;
mod base_backup;
mod expirer;
mod intervals;
mod main_loop;
mod maintenance;
mod ownership;
mod refresh;
mod repository_sync;
mod settings;
mod status_file;
mod survey;
mod survey_schedule;
pub mod turns;
mod upgrade;
mod wal_archiving;
mod wal_release;
mod wal_status;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_domain::state::backup::{BackupCoverage, BackupStatus};
use quorate_postgres::sql::connection;
use quorate_types::WallMillis;
use quorate_types::backoff::exponential;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tracing::debug;

use self::archiver::Archiver;
pub use self::base_backup::{WorkKind, take_base_backup, wait_for_backup_wal};
pub use self::intervals::Intervals;
pub use self::refresh::{SchedulerSignals, archive_target, request_refresh};
pub use self::settings::BackupPolicy;
use self::survey::BackupFailure;
use self::survey_schedule::SurveySchedule;
use crate::member::BackupMember;
use crate::repositories::{OpenRepository, RepositoryWatch};
use crate::test_restore::Verification;
use crate::wal::now;
use crate::{Error, Repositories};

/// Timeout for queries to PostgreSQL.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial backoff after a failure. It doubles with each retry.
const RETRY_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Maximum retry backoff while a configured location does not hold its backup repository. It is
/// short because the status shows no recovery window until every member has seen the repository
/// return.
const WRONG_REPOSITORY_BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Runs a test restore of the newest backup and records the result in the repositories. An error
/// means that the test could not run on this machine; it says nothing about the backup.
pub type TestRestoreFn = Arc<
    dyn Fn(BackupMember, OpenRepository) -> BoxFuture<'static, Result<(), String>> + Send + Sync,
>;

/// A promotion in another data center, as recorded in the repositories.
#[derive(Debug)]
pub struct RemotePromotion {
    pub control_plane: String,
    /// The system identifier whose backups it has taken over.
    pub system: String,
    /// The system identifier of the member's own data.
    pub member_system: String,
}

/// Callback that stops the local cluster because another control plane has promoted its standby
/// cluster in another data center. This prevents split brain.
pub type OnDeposedFn = Arc<dyn Fn(RemotePromotion) -> BoxFuture<'static, ()> + Send + Sync>;

/// An error that restarts the scheduler loop.
#[derive(Debug, thiserror::Error)]
enum SchedulerError {
    #[error(transparent)]
    Repository(#[from] Error),
    #[error("could not query PostgreSQL: {0}")]
    Server(#[from] connection::Error),
    #[error("the server has another system identifier")]
    SystemChanged,
}

/// Manages the backups of a member until the process stops, and then archives the remaining WAL.
pub async fn run_scheduler(
    member: BackupMember,
    repositories: Repositories,
    policy: BackupPolicy,
    run_test_restore: TestRestoreFn,
    on_deposed: OnDeposedFn,
    signals: SchedulerSignals,
) {
    let status = status_file::initial_status(&member, &policy).await;
    let mut stopping = signals.stopping.clone();
    let mut scheduler = BackupScheduler {
        member,
        repositories,
        policy,
        run_test_restore,
        signals,
        status,
        written_status: None,
        system: None,
        is_upgraded: false,
        reused_system: None,
        archiver: None,
        cluster_token: None,
        survey: SurveySchedule::default(),
        records: None,
        tablespaces: None,
        has_new_tablespace: false,
        backed_up_tablespaces: BTreeSet::new(),
        backup_needed_since: None,
        survey_problems: Vec::new(),
        expiry: None,
        backup: None,
        backup_failure: None,
        test_restore: None,
        test_restore_failure: None,
        verification: Verification::default(),
    };
    tokio::select! {
        never = scheduler.run(&on_deposed) => match never {},
        Ok(_) = stopping.wait_for(|stopping| *stopping) => {}
    }
    scheduler.drain().await;
}

struct BackupScheduler {
    member: BackupMember,
    repositories: Repositories,
    policy: BackupPolicy,
    run_test_restore: TestRestoreFn,
    signals: SchedulerSignals,
    status: BackupStatus,
    written_status: Option<BackupStatus>,
    /// The server's system identifier; `None` until it has responded.
    system: Option<String>,
    /// Whether a major version upgrade has created the server's data.
    is_upgraded: bool,
    /// The system identifier from before that upgrade, if its backups may be reused.
    reused_system: Option<String>,
    /// The WAL archiver, present on the primary. It outlives the connection to PostgreSQL, to
    /// archive the WAL of a shutdown.
    archiver: Option<Archiver>,
    /// The last refresh token that this member acted on: a cluster-wide value, relayed by the
    /// control plane, whose change tells members to read the backup repositories again.
    cluster_token: Option<u64>,
    survey: SurveySchedule,
    /// Names of the backups and test restores that the primary found in its last scan of the
    /// repositories.
    records: Option<Vec<String>>,
    /// OIDs of the server's user tablespaces; `None` until it has answered.
    tablespaces: Option<BTreeSet<u32>>,
    /// Whether a tablespace was created and this member has not started a base backup since.
    has_new_tablespace: bool,
    /// The tablespaces at the start of this member's last base backup, unless it failed.
    backed_up_tablespaces: BTreeSet<u32>,
    /// Since when a new base backup is known to be needed at once; `None` while a usable one
    /// exists.
    backup_needed_since: Option<WallMillis>,
    /// Problems found by the last survey of the backup repositories. They are reported until the
    /// next one.
    survey_problems: Vec<String>,
    /// The schedule of retention, with the timeline on which this member was primary.
    expiry: Option<(quorate_types::Timeline, expirer::ExpirySchedule)>,
    /// The running base backup. It yields an error message if it fails.
    backup: Option<JoinHandle<Option<String>>>,
    backup_failure: Option<BackupFailure>,
    /// The running test restore. It yields an error if the test could not run.
    test_restore: Option<JoinHandle<Result<(), String>>>,
    /// When and why the last test restore could not run on this machine.
    test_restore_failure: Option<(Instant, String)>,
    /// Results of the test restores and of the repository check, as of the last scan of the backup
    /// repositories.
    verification: Verification,
}

impl BackupScheduler {
    /// Runs the scheduler loop, and restarts it after each error.
    async fn run(&mut self, on_deposed: &OnDeposedFn) -> Infallible {
        let mut backoff = RETRY_BACKOFF_MIN;
        loop {
            let started = Instant::now();
            let Err(failure) = self.serve().await;
            // Querying the server costs nothing, and it may be the primary when it returns.
            if started.elapsed() > RETRY_BACKOFF_MAX || matches!(failure, SchedulerError::Server(_))
            {
                backoff = RETRY_BACKOFF_MIN;
            }
            match failure {
                SchedulerError::Repository(error) => {
                    self.archiver = None;
                    self.status.problems = vec![error.to_string()];
                    if matches!(error, Error::WrongRepository { .. }) {
                        let refresh_token = self.status.coverage.refresh_token;
                        self.status.coverage = BackupCoverage {
                            looked: now(),
                            refresh_token,
                            ..BackupCoverage::default()
                        };
                        backoff = backoff.min(WRONG_REPOSITORY_BACKOFF_MAX);
                    }
                    self.write_status().await;
                    if let Error::Deposed { leader: control_plane, system, .. } = error {
                        let member_system = self.system.clone().unwrap_or_default();
                        on_deposed(RemotePromotion { control_plane, system, member_system }).await;
                    }
                }
                SchedulerError::SystemChanged => continue,
                // The agent reports problems of the server.
                SchedulerError::Server(error) => {
                    debug!(%error, "could not query PostgreSQL; retrying");
                    self.drain().await;
                }
            }
            sleep(backoff).await;
            backoff = exponential(backoff, RETRY_BACKOFF_MAX, 1);
        }
    }
}

//! Runs `pg_rewind` on a diverged data directory.
//!
//! The rewind runs in its own task so that its progress is always known. If the caller is canceled,
//! the task stops the program and determines the state from its output. The source can fail at any
//! time, which is no reason to discard the data as long as nothing was written.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::driver::{Error, RewindOutcome};
use quorate_domain::member::commits::may_have_acknowledged;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::protocol::lineage::WalRelation;
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata;
use quorate_postgres::tools::rewind::{self, PgRewindOutcome};
use quorate_postgres::wal::timeline_history;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::data_dir::disk_space;
use crate::data_dir::replica::QUERY_TIMEOUT;
use crate::error::{self, Result, timed_out};
use crate::{PgDatabase, blocking};

/// Maximum time for which crash recovery or `pg_rewind` may do no work. It is long because the
/// alternative is a clone, and because `pg_rewind` waits while its source lists all files.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for a canceled rewind to finish.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks whether the stopped data directory is being changed by a task that may outlive its
/// caller.
#[derive(Clone)]
pub(crate) struct DataDirChange(Arc<watch::Sender<bool>>);

impl Default for DataDirChange {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(false)))
    }
}

impl DataDirChange {
    /// Waits for a canceled change of the data directory, such as a rewind, to finish. Until then
    /// the state of the directory is unknown.
    pub(crate) async fn finished(&self) -> Result<()> {
        let mut in_progress = self.0.subscribe();
        let ended =
            tokio::time::timeout(CANCEL_TIMEOUT, in_progress.wait_for(|in_progress| !in_progress))
                .await;
        ended.map(drop).map_err(|_| timed_out("waiting for pg_rewind to exit", CANCEL_TIMEOUT))
    }

    pub(crate) fn begin(&self) -> DataDirChangeGuard {
        self.0.send_replace(true);
        DataDirChangeGuard(self.0.clone())
    }
}

/// Marks a change of the data directory as finished on drop, whatever its outcome.
pub(crate) struct DataDirChangeGuard(Arc<watch::Sender<bool>>);

impl Drop for DataDirChangeGuard {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

impl PgDatabase {
    /// See [`quorate_agent::driver::StandbyRole::may_rewind`].
    pub(crate) async fn may_rewind(&self, duty: &StandbyDuty) -> Result<()> {
        // Read this now, because the record changes once the rewind starts.
        let foreign = self.load_record().await?.is_some_and(|r| r.data == DataMark::Foreign);
        self.state.lock_unpoisoned().foreign = foreign;
        self.await_primary(duty, true).await.map(drop)
    }

    /// See [`quorate_agent::driver::StandbyRole::prepare_rewind`]. This also runs in a task:
    /// copying the WAL runs to completion, and nothing else touches the directory until then.
    pub(crate) async fn prepare_rewind(&self, duty: &StandbyDuty) -> Result<Option<String>> {
        self.ensure_stopped()?;
        self.rewind_task.finished().await?;
        self.prepare_dirs().await?;
        let settings = &self.settings;
        let primary = self.await_primary(duty, true).await?;
        self.check_system_id(primary.system_id).await?;
        let control = controldata::read(&self.binaries, &self.user, &settings.layout.pgdata)
            .await
            .map_err(error::control)?;
        let own = control.newest_timeline().epoch();
        let record = self.load_record().await?;
        let foreign = self.state.lock_unpoisoned().foreign
            || record.as_ref().is_some_and(|r| r.data == DataMark::Foreign);
        if !foreign && record.is_some_and(|r| may_have_acknowledged(&r, own, duty)) {
            self.assume_acknowledged(own).await?;
        }
        if foreign && let Some(cause) = self.foreign_timeline_problem(duty, own).await? {
            return Ok(Some(cause));
        }
        let (layout, user) = (settings.layout.clone(), self.user.clone());
        if let Some(pid) = blocking(move || layout.tablespace_sharer(&user)).await? {
            return Ok(Some(format!("process {pid} of another server uses the same tablespace")));
        }
        let remote = self.remote_for_rejoin(&duty.address)?;
        // `pg_rewind` copies the primary's control file, so every page that it keeps would be invalid.
        if control.checksum_version == 0
            && Box::pin(remote.has_checksums(QUERY_TIMEOUT)).await.map_err(error::sql)?
        {
            return Ok(Some("the primary has data checksums, and this member does not".to_owned()));
        }
        let diverged_at = match duty.lineage.relation(own, Lsn(u64::MAX)) {
            WalRelation::Diverged { common } => Some(common),
            WalRelation::Prefix => None,
        };
        let job = rewind::RewindJob {
            source: self.source(&duty.address, crate::REWIND_USER).await?,
            superuser: remote.superuser,
            system_id: primary.system_id,
            diverged_at,
            lineage: duty.lineage.0.iter().map(|e| e.epoch.timeline()).collect(),
            foreign,
            has_lost_commits: self.has_lost_commits(duty, primary.system_id, Some(own)).await?,
            timeout: STALL_TIMEOUT,
            at: BootClock.wall(),
        };
        // Dropping this future drops the sender, which stops the running program.
        let (_cancel_guard, stop) = watch::channel(());
        let change_guard = self.rewind_task.begin();
        let (binaries, user, layout) =
            (self.binaries.clone(), self.user.clone(), settings.layout.clone());
        let wanted = job.clone();
        let task = tokio::spawn(async move {
            let _change_guard = change_guard;
            let (dirs, owner) = (layout.clone(), user.clone());
            let free = move || {
                disk_space::free_wal_disk(&dirs, &dirs.pgdata, &owner)?;
                disk_space::leave_shared_wal_dir(&dirs, &owner)
            };
            blocking(free).await?.map_err(error::file)?;
            let ready = rewind::prepare(&binaries, &user, &layout, &wanted, &stop).await;
            if !matches!(ready, Ok(Ok(_))) {
                restore_wal_disk(&layout, &user).await;
            }
            ready.map_err(error::rewind)
        });
        let ready = task
            .await
            .map_err(|e| Error::Failed(format!("could not prepare the rewind: {e}")))??;
        Ok(match ready {
            Ok(ready) => {
                self.state.lock_unpoisoned().prepared_rewind = Some((duty.epoch, job, ready));
                None
            }
            Err(cause) => Some(cause),
        })
    }

    pub(crate) async fn rewind(&self, duty: &StandbyDuty) -> Result<RewindOutcome> {
        let prepared = self.state.lock_unpoisoned().prepared_rewind.take();
        let prepared = match prepared.filter(|(epoch, ..)| *epoch == duty.epoch) {
            Some(prepared) => Some(prepared),
            None => match self.prepare_rewind(duty).await {
                Ok(None) => self.state.lock_unpoisoned().prepared_rewind.take(),
                Ok(Some(cause)) => return Ok(RewindOutcome::Impossible { reason: cause }),
                Err(Error::NotReady(cause)) => {
                    return Ok(RewindOutcome::Untouched { reason: cause });
                }
                Err(error) => return Err(error),
            },
        };
        let Some((_, job, ready)) = prepared else {
            return Ok(RewindOutcome::Untouched {
                reason: "the rewind has not been prepared".to_owned(),
            });
        };
        self.ensure_stopped()?;
        self.rewind_task.finished().await?;
        let (_cancel_guard, stop) = watch::channel(());
        let change_guard = self.rewind_task.begin();
        let (binaries, user, layout) =
            (self.binaries.clone(), self.user.clone(), self.settings.layout.clone());
        let memory = self.state.clone();
        let task = tokio::spawn(async move {
            let _change_guard = change_guard;
            let outcome = rewind::execute(&binaries, &user, &layout, &job, ready, stop).await;
            // The caller may be gone. Record the change here, so that a modified directory is not
            // mistaken for the original.
            let untouched = matches!(
                outcome,
                Ok(PgRewindOutcome::NotRequired
                    | PgRewindOutcome::NotStarted { .. }
                    | PgRewindOutcome::Failed { modified: false, .. })
            );
            memory.lock_unpoisoned().rewind_changed_data = !untouched;
            // Do this whatever the outcome: the member continues with this data or with a clone.
            restore_wal_disk(&layout, &user).await;
            outcome.map_err(error::rewind)
        });
        let outcome =
            task.await.map_err(|e| Error::Failed(format!("the rewind was interrupted: {e}")))??;
        if matches!(outcome, PgRewindOutcome::Rewound { .. }) {
            self.forget_acknowledged().await;
        }
        self.state.lock_unpoisoned().rewind_changed_data = false;
        Ok(match outcome {
            PgRewindOutcome::Rewound { diverged_at, timeline, saved } => {
                info!(%diverged_at, %timeline, ?saved, "pg_rewind finished");
                self.prune_set_aside();
                RewindOutcome::Done
            }
            PgRewindOutcome::NotStarted { reason } => RewindOutcome::Untouched { reason },
            // The rewind was requested because the lineages differ. If `pg_rewind` disagrees, the
            // directory is not what it appears to be.
            PgRewindOutcome::NotRequired => {
                RewindOutcome::Impossible { reason: "pg_rewind found no divergence".to_owned() }
            }
            PgRewindOutcome::Failed { reason, modified: true } => {
                RewindOutcome::Impossible { reason }
            }
            // If the source no longer responds as the primary, that is the cause whatever the
            // message says, and a primary may be available again soon.
            PgRewindOutcome::Failed { reason, modified: false } => {
                match self.primary_lsn(duty).await {
                    Ok(_) => RewindOutcome::Impossible { reason },
                    Err(error) => RewindOutcome::Untouched { reason: format!("{reason}; {error}") },
                }
            }
        })
    }

    /// Returns why a data directory cannot be rewound from a timeline that no promotion by Quorate
    /// created. `pg_rewind` finds the divergence point by timeline ID, so it would find the wrong
    /// point if the cluster has since used the same ID for another timeline.
    async fn foreign_timeline_problem(
        &self,
        duty: &StandbyDuty,
        own: Epoch,
    ) -> Result<Option<String>> {
        let wal = self.settings.layout.wal_dir();
        let read = blocking(move || timeline_history::read(&wal, own.timeline())).await?;
        let history = read.map_err(|e| Error::Failed(e.to_string()))?;
        let lineage = crate::lifecycle::seal::lineage(own.timeline(), history.as_ref());
        let granted = duty.lineage.0.iter().any(|e| e.epoch == own);
        Ok(if granted {
            Some(format!(
                "this member's timeline {own} has the same ID as a different timeline in the \
                 cluster's history"
            ))
        } else if history.is_none() || lineage.contradicts(&duty.lineage) {
            Some(format!("the history of this member's timeline {own} is unknown"))
        } else {
            None
        })
    }
}

/// Moves WAL that was relocated into the data directory for lack of space back to the WAL disk.
async fn restore_wal_disk(layout: &Layout, user: &OsUser) {
    let (layout, user) = (layout.clone(), user.clone());
    let result = blocking(move || disk_space::move_wal_back(&layout, &user)).await;
    if let Err(error) = result.and_then(|result| result.map_err(error::file)) {
        warn!(%error, "could not move WAL back to the WAL disk");
    }
}

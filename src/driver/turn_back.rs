//! Runs `pg_rewind` on a diverged data directory.
//!
//! The rewind runs in its own task so that its progress is always known. If the caller is canceled,
//! the task stops the program and determines the state from its output. The source can fail at any
//! time, which is no reason to discard the data as long as nothing was written.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::driver::{Error, Rewound};
use quorate_domain::desired::FollowDuty;
use quorate_domain::lineage::Relation;
use quorate_domain::record::DataMark;
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::layout::Layout;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::rewind::{self, Outcome};
use quorate_postgres::{controldata, history};
use quorate_types::{Epoch, Lsn};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::error::{self, Result, timed_out};
use crate::{PgDatabase, blocking, disk_space, lock};

/// Timeout for crash recovery and for the rewind, each.
const REWIND: Duration = Duration::from_secs(3600);
/// Timeout for a canceled rewind to finish.
const END: Duration = Duration::from_secs(5);

/// Tracks whether the stopped data directory is being changed by a task that may outlive its
/// caller.
#[derive(Clone)]
pub(super) struct Turning(Arc<watch::Sender<bool>>);

impl Default for Turning {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(false)))
    }
}

impl Turning {
    /// Waits for a canceled change to finish. Until then the state of the data directory is
    /// unknown.
    pub(super) async fn ended(&self) -> Result<()> {
        let mut turning = self.0.subscribe();
        let ended = tokio::time::timeout(END, turning.wait_for(|turning| !turning)).await;
        ended.map(drop).map_err(|_| timed_out("the end of a rewind", END))
    }

    pub(super) fn begin(&self) -> Under {
        self.0.send_replace(true);
        Under(self.0.clone())
    }
}

/// Marks the change as finished on drop, whatever its outcome.
pub(super) struct Under(Arc<watch::Sender<bool>>);

impl Drop for Under {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

impl PgDatabase {
    /// See [`quorate_agent::driver::Database::may_rewind`].
    pub(super) async fn may_rewind(&self, duty: &FollowDuty) -> Result<()> {
        // Read this now, because the record changes once the rewind starts.
        let foreign = self.load_record().await?.is_some_and(|r| r.data == DataMark::Foreign);
        lock(&self.memory).foreign = foreign;
        self.await_primary(duty, true).await.map(drop)
    }

    /// See [`crate::agent::driver::Database::prepare_rewind`]. This also runs in a task: copying
    /// the WAL runs to completion, and nothing else touches the directory until then.
    pub(super) async fn prepare_rewind(&self, duty: &FollowDuty) -> Result<Option<String>> {
        self.refuse_running()?;
        self.turning.ended().await?;
        self.prepare().await?;
        let settings = &self.settings;
        let place = self.await_primary(duty, true).await?;
        self.check_foreign(place.system_id).await?;
        let control = controldata::read(&self.binaries, &self.user, &settings.layout.pgdata)
            .await
            .map_err(error::control)?;
        let own = control.newest_timeline().epoch();
        let record = self.load_record().await?;
        let foreign =
            lock(&self.memory).foreign || record.is_some_and(|r| r.data == DataMark::Foreign);
        if foreign && let Some(why) = self.doubtful(duty, own).await? {
            return Ok(Some(why));
        }
        let diverged_at = match duty.lineage.relation(own, Lsn(u64::MAX)) {
            Relation::Diverged { common } => Some(common),
            Relation::Prefix => None,
        };
        let job = rewind::Job {
            source: self.source(&duty.address, crate::REWIND_USER).await?,
            expected: place.system_id,
            diverged_at,
            lineage: duty.lineage.0.iter().map(|e| e.epoch.timeline()).collect(),
            foreign,
            deadline: REWIND,
            at: BootClock.wall(),
        };
        // Dropping this future drops the sender, which stops the running program.
        let (_asked, stop) = watch::channel(());
        let turning = self.turning.begin();
        let (binaries, user, layout) =
            (self.binaries.clone(), self.user.clone(), settings.layout.clone());
        let wanted = job.clone();
        let task = tokio::spawn(async move {
            let _turning = turning;
            let (places, owner) = (layout.clone(), user.clone());
            let free = move || disk_space::free_wal_disk(&places, &places.pgdata, &owner);
            blocking(free).await?.map_err(error::file)?;
            let ready = rewind::prepare(&binaries, &user, &layout, &wanted, &stop).await;
            if !matches!(ready, Ok(Ok(_))) {
                give_back(&layout, &user).await;
            }
            ready.map_err(error::rewind)
        });
        let ready = task
            .await
            .map_err(|e| Error::Failed(format!("the rewind was not prepared: {e}")))??;
        Ok(match ready {
            Ok(ready) => {
                lock(&self.memory).ready_to_turn = Some((duty.epoch, job, ready));
                None
            }
            Err(why) => Some(why),
        })
    }

    pub(super) async fn rewind(&self, duty: &FollowDuty) -> Result<Rewound> {
        let prepared = lock(&self.memory).ready_to_turn.take();
        let prepared = match prepared.filter(|(epoch, ..)| *epoch == duty.epoch) {
            Some(prepared) => Some(prepared),
            None => match self.prepare_rewind(duty).await {
                Ok(None) => lock(&self.memory).ready_to_turn.take(),
                Ok(Some(why)) => return Ok(Rewound::Impossible { why }),
                Err(Error::NotReady(why)) => return Ok(Rewound::Untouched { why }),
                Err(error) => return Err(error),
            },
        };
        let Some((_, job, ready)) = prepared else {
            return Ok(Rewound::Untouched { why: "it is not prepared".to_owned() });
        };
        self.refuse_running()?;
        self.turning.ended().await?;
        let (_asked, stop) = watch::channel(());
        let turning = self.turning.begin();
        let (binaries, user, layout) =
            (self.binaries.clone(), self.user.clone(), self.settings.layout.clone());
        let memory = self.memory.clone();
        let task = tokio::spawn(async move {
            let _turning = turning;
            let outcome = rewind::turn(&binaries, &user, &layout, &job, ready, stop).await;
            // The caller may be gone. Record the change here, so that a modified directory is not
            // mistaken for the original.
            let untouched = matches!(
                outcome,
                Ok(Outcome::NotRequired
                    | Outcome::NotBegun { .. }
                    | Outcome::Failed { touched: false, .. })
            );
            lock(&memory).turned = !untouched;
            // Do this whatever the outcome: the member continues with this data or with a clone.
            give_back(&layout, &user).await;
            outcome.map_err(error::rewind)
        });
        let outcome = task
            .await
            .map_err(|e| Error::Failed(format!("the rewind was not finished: {e}")))??;
        lock(&self.memory).turned = false;
        Ok(match outcome {
            Outcome::Rewound { diverged_at, timeline, saved } => {
                info!(%diverged_at, %timeline, ?saved, "the data directory is rewound");
                self.prune();
                Rewound::Done
            }
            Outcome::NotBegun { reason } => Rewound::Untouched { why: reason },
            // The rewind was requested because the lineages differ. If `pg_rewind` disagrees, the
            // directory is not what it appears to be.
            Outcome::NotRequired => {
                Rewound::Impossible { why: "pg_rewind sees no divergence".to_owned() }
            }
            Outcome::Failed { reason, touched: true } => Rewound::Impossible { why: reason },
            // If the source no longer responds as the primary, that is the cause whatever the
            // message says, and a primary may be available again soon.
            Outcome::Failed { reason, touched: false } => match self.primary_position(duty).await {
                Ok(_) => Rewound::Impossible { why: reason },
                Err(error) => Rewound::Untouched { why: format!("{reason}; {error}") },
            },
        })
    }

    /// Returns why a directory on a timeline that was never granted cannot be rewound. `pg_rewind`
    /// finds the divergence point by timeline ID, so it would find the wrong point if a foreign ID
    /// has since been granted as an epoch.
    async fn doubtful(&self, duty: &FollowDuty, own: Epoch) -> Result<Option<String>> {
        let wal = self.settings.layout.wal_dir();
        let read = blocking(move || history::read(&wal, own.timeline())).await?;
        let history = read.map_err(|e| Error::Failed(e.to_string()))?;
        let lineage = crate::seal::lineage(own.timeline(), history.as_ref());
        let granted = duty.lineage.0.iter().any(|e| e.epoch == own);
        Ok(if granted {
            Some(format!("its timeline {own} has the number of an epoch of the lineage"))
        } else if history.is_none() || lineage.contradicts(&duty.lineage) {
            Some(format!("how its timeline {own} came about is not known"))
        } else {
            None
        })
    }
}

/// Moves displaced WAL back to its own disk.
async fn give_back(layout: &Layout, user: &OsUser) {
    let (layout, user) = (layout.clone(), user.clone());
    let back = blocking(move || disk_space::return_wal(&layout, &user)).await;
    if let Err(error) = back.and_then(|back| back.map_err(error::file)) {
        warn!(%error, "the WAL is not on its own disk again");
    }
}

//! The rewind of a diverged data directory.
//!
//! Owns that it is always known how far a rewind was: it runs in a task of its own, which ends what
//! runs once nobody waits for it, and tells by what that has printed. Its source may be gone at any
//! moment: as long as nothing was written, that is no reason to give the data up.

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

/// How long crash recovery and a rewind may take, each.
const REWIND: Duration = Duration::from_secs(3600);
/// How long one that nobody waits for may take to end.
const END: Duration = Duration::from_secs(5);

/// Whether the stopped data directory is being changed by a task that may outlive who began it.
#[derive(Clone)]
pub(super) struct Turning(Arc<watch::Sender<bool>>);

impl Default for Turning {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(false)))
    }
}

impl Turning {
    /// Waits for the end of one that was given up: until then it is not known what the data
    /// directory is.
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

/// Says that the rewind has ended, however it does.
pub(super) struct Under(Arc<watch::Sender<bool>>);

impl Drop for Under {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

impl PgDatabase {
    /// See [`quorate_agent::driver::Database::may_rewind`].
    pub(super) async fn may_rewind(&self, duty: &FollowDuty) -> Result<()> {
        // The record says something else once the rewind is begun.
        let foreign = self.load_record().await?.is_some_and(|r| r.data == DataMark::Foreign);
        lock(&self.memory).foreign = foreign;
        self.await_primary(duty, true).await.map(drop)
    }

    /// See [`quorate_agent::driver::Database::prepare_rewind`]. It runs in a task as well: the copying of
    /// WAL ends by itself, and until then nobody else touches the directory.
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
        // Dropped with this future, which ends what runs.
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
            // Whoever began it may not be there any more: what it has become must not be taken for what
            // it was.
            let untouched = matches!(
                outcome,
                Ok(Outcome::NotRequired
                    | Outcome::NotBegun { .. }
                    | Outcome::Failed { touched: false, .. })
            );
            lock(&memory).turned = !untouched;
            // However it ended: the member goes on with this data, or with a copy.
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
            // It was asked for because the lineages differ. That they do not, by its own judgement,
            // means that the directory is not what it seems.
            Outcome::NotRequired => {
                Rewound::Impossible { why: "pg_rewind sees no divergence".to_owned() }
            }
            Outcome::Failed { reason, touched: true } => Rewound::Impossible { why: reason },
            // Whatever it says: where its source does not answer as the primary any more, that is
            // why, and there can be one again in a moment.
            Outcome::Failed { reason, touched: false } => match self.primary_position(duty).await {
                Ok(_) => Rewound::Impossible { why: reason },
                Err(error) => Rewound::Untouched { why: format!("{reason}; {error}") },
            },
        })
    }

    /// Why a directory with a timeline that nobody was granted is not rewound. `pg_rewind` finds
    /// where two logs part by the numbers of their timelines: where a number of the foreign ones
    /// was granted since, it would find the wrong place.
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

/// Has WAL that had to leave its disk go back there.
async fn give_back(layout: &Layout, user: &OsUser) {
    let (layout, user) = (layout.clone(), user.clone());
    let back = blocking(move || disk_space::return_wal(&layout, &user)).await;
    if let Err(error) = back.and_then(|back| back.map_err(error::file)) {
        warn!(%error, "the WAL is not on its own disk again");
    }
}

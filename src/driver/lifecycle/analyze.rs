//! Schedules the `ANALYZE` that restores autovacuum's counters on a new primary.

use quorate_agent::driver::MaintenanceInput;
use quorate_postgres::sql::analyze::{AnalyzeRound, Schedule};
use quorate_postgres::sql::connection::LocalTarget;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::PgDatabase;

/// Number of rounds for tables that are locked or fail. The interval doubles after each.
const ROUNDS_MAX: u32 = 10;

/// Handle of the background task. Dropping it stops the task and its statement.
pub(crate) struct AnalyzeJob {
    _wanted: watch::Receiver<()>,
}

impl PgDatabase {
    /// Starts the task once on an active primary, and stops it if it is no longer wanted.
    pub(crate) async fn schedule_analyze(&self, session: &mut SqlSession, duty: &MaintenanceInput) {
        if !duty.spec.analyze_after_promotion || duty.out_of_space {
            self.state.lock_unpoisoned().process.analyze = None;
            return;
        }
        if self.state.lock_unpoisoned().process.analyze.is_some() {
            return;
        }
        let target = self.target();
        match Schedule::read(session).await {
            Ok(mut schedule) => {
                let state = &mut *self.state.lock_unpoisoned();
                if let Some(bound) = state.process.xid_bound.published {
                    // Whatever counters have survived a restart in place are still complete.
                    if let Some((epoch, since_s)) = state.primary_since
                        && [bound.parent.epoch(), bound.epoch].contains(&epoch)
                    {
                        schedule.promoted_s = since_s;
                    }
                    state.primary_since = Some((bound.epoch, schedule.promoted_s));
                }
                let (stop, wanted) = watch::channel(());
                state.process.analyze = Some(AnalyzeJob { _wanted: wanted });
                tokio::spawn(run(target, schedule, stop));
            }
            Err(error) => debug!(%error, "could not schedule the ANALYZE after the promotion"),
        }
    }
}

async fn run(target: LocalTarget, schedule: Schedule, stop: watch::Sender<()>) {
    let (mut delay, mut problem) = (schedule.delay, String::new());
    let mut tables = 0;
    for number in 0..ROUNDS_MAX {
        if tokio::time::timeout(delay, stop.closed()).await.is_ok() {
            return;
        }
        let is_stopped = || stop.is_closed();
        let round = AnalyzeRound { target: &target, schedule, is_stopped: &is_stopped };
        let outcome = Box::pin(round.run()).await;
        tables += outcome.analyzed;
        let Some(last) = outcome.problem else {
            if tables > 0 {
                info!(tables, "analyzed tables to restore autovacuum's counters");
            }
            return;
        };
        problem = last.to_string();
        debug!(problem, "the ANALYZE after the promotion is incomplete");
        delay = schedule.naptime * (1 << number);
    }
    warn!(tables, problem, "could not analyze all tables after the promotion; run ANALYZE");
}

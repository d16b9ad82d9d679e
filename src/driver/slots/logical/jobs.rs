//! Background work on a standby's logical slots. It decodes WAL, which can take minutes, so no step
//! of the agent waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_domain::member::logical_slots::LogicalSlot;
use quorate_pgwire::quote;
use quorate_postgres::sql::connection::Error;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::Lsn;
use quorate_types::lock::MutexExt;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::{PgDatabase, STATEMENT_TIMEOUT};

/// Timeout of one job.
const JOB_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a maintenance round waits for its jobs, so that it can report their result.
const RESULT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a seed may take to become a copy, before the standby is restarted instead.
pub(super) const SEED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a terminated process gets to release its slot.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// SQLSTATE `object_in_use`.
const IN_USE: &str = "55006";
/// SQLSTATEs with which a slot will never advance: invalidated, WAL missing, WAL unreadable.
const BROKEN: [&str; 4] = ["55000", "58P01", "XX000", "XX001"];

/// Work on one slot, which must run in the slot's database.
pub(super) struct Job {
    pub slot: String,
    pub database: String,
    pub kind: JobKind,
}

pub(super) enum JobKind {
    Advance(Lsn),
    /// Create the slot from the temporary slot of this name.
    CopyFrom(String),
}

impl Job {
    fn sql(&self) -> String {
        let slot = quote::literal(&self.slot);
        match &self.kind {
            JobKind::Advance(to) => format!("SELECT pg_replication_slot_advance({slot}, '{to}')"),
            JobKind::CopyFrom(seed) => {
                let seed = quote::literal(seed);
                format!("SELECT pg_copy_logical_replication_slot({seed}, {slot}, false)")
            }
        }
    }
}

/// A task that is aborted when this is dropped.
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A temporary slot that a standby of version 16 or later creates at its own end of WAL. It gets the
/// name of the primary's slot only once that has passed it, so it is never offered too early.
pub(super) struct Seed {
    pub name: String,
    _session: Task,
}

/// The background work on logical slots during one run of PostgreSQL.
#[derive(Default)]
pub(crate) struct SlotJobs {
    running: Option<Task>,
    /// By the name of the primary's slot.
    pub(super) seeds: BTreeMap<String, Seed>,
    seeds_started: u64,
    /// The error of each copy that cannot be advanced.
    pub(super) broken: BTreeMap<String, String>,
    /// Failures that are worth a retry, not reported yet.
    problems: Vec<String>,
}

impl SlotJobs {
    pub(super) fn is_idle(&self) -> bool {
        self.running.as_ref().is_none_or(|task| task.0.is_finished())
    }
}

impl PgDatabase {
    /// Starts the jobs, unless earlier ones are still running. Returns the failures so far.
    pub(super) async fn run_slot_jobs(&self, jobs: Vec<Job>) -> Vec<String> {
        if !jobs.is_empty() && self.state.lock_unpoisoned().process.slot_jobs.is_idle() {
            let (target, state) = (self.target(), Arc::clone(&self.state));
            let (finish, finished) = oneshot::channel::<()>();
            let task = tokio::spawn(async move {
                for job in jobs {
                    let target = target.with_database(&job.database);
                    let mut session = SqlSession::new(target, STATEMENT_TIMEOUT);
                    let Err(error) = session.decode(&job.sql(), JOB_TIMEOUT).await else {
                        continue;
                    };
                    let text =
                        format!("could not update logical replication slot {}: {error}", job.slot);
                    let is_broken = matches!(job.kind, JobKind::Advance(_))
                        && session.is_open()
                        && has_code(&error, &BROKEN);
                    let jobs = &mut state.lock_unpoisoned().process.slot_jobs;
                    match is_broken {
                        true => _ = jobs.broken.insert(job.slot, text),
                        false => jobs.problems.push(text),
                    }
                }
                drop(finish);
            });
            self.state.lock_unpoisoned().process.slot_jobs.running =
                Some(Task(task.abort_handle()));
            _ = tokio::time::timeout(RESULT_TIMEOUT, finished).await;
        }
        std::mem::take(&mut self.state.lock_unpoisoned().process.slot_jobs.problems)
    }

    /// Starts to create a seed for the primary's slot.
    pub(super) fn start_seed(&self, slot: &LogicalSlot) {
        let target = self.target().with_database(&slot.database);
        let mut session = SqlSession::new(target, STATEMENT_TIMEOUT);
        let jobs = &mut self.state.lock_unpoisoned().process.slot_jobs;
        jobs.seeds_started += 1;
        let name = format!("quorate__seed_{}", jobs.seeds_started);
        let sql = format!(
            "SELECT pg_create_logical_replication_slot({}, {}, true)",
            quote::literal(&name),
            quote::literal(&slot.plugin)
        );
        let task = tokio::spawn(async move {
            match session.decode(&sql, SEED_TIMEOUT).await {
                // The slot exists for as long as the session does.
                Ok(()) => tokio::time::sleep(SEED_TIMEOUT * 2).await,
                Err(error) => {
                    tracing::info!(%error, "could not create a logical slot on a standby")
                }
            }
        });
        jobs.seeds.insert(slot.name.clone(), Seed { name, _session: Task(task.abort_handle()) });
    }
}

/// Drops a slot, after terminating the process that uses it. Returns whether it existed.
pub(crate) async fn force_drop(session: &mut SqlSession, name: &str) -> Result<bool, Error> {
    let started = Instant::now();
    loop {
        match session.drop_slot(name).await {
            Err(error) if has_code(&error, &[IN_USE]) && started.elapsed() < RELEASE_TIMEOUT => {}
            done => return done,
        }
        session.terminate_slot_users(&[name]).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn has_code(error: &Error, codes: &[&str]) -> bool {
    matches!(error, Error::Server { code, .. } if codes.contains(&code.as_str()))
}

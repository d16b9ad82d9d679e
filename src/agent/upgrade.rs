//! Upgrade task: the parts of a major version upgrade that run beside a live PostgreSQL. These are
//! the check, the update of statistics and extensions, and the removal of unneeded files.

mod old_data;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::member::upgrade::{RetainedFiles, retained_files};
use quorate_domain::state::alarm::bounded;
use quorate_domain::state::upgrade::{
    FINDINGS_MAX, MemberCheck, MemberStep, Upgrade, UpgradeProgress, UpgradeStage,
};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_types::MemberName;
use tracing::warn;

use crate::driver::{CheckScope, Database, Error};
use crate::shared::{MemberContext, MemberRuntime};

/// Interval at which local changes are noticed. Changes of the cluster state are noticed at once.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// Timeout of one job. `ANALYZE` of a large database can take hours.
const JOB_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Key under which a failed job is listed among the member's reported problems.
const PROBLEM_KEY: &str = "upgrade";

#[derive(Debug, Clone, PartialEq)]
enum Job {
    Check(CheckScope),
    Finalize { operation: u64, skipped_extensions: BTreeSet<String> },
    Flush,
    RemoveFiles(RetainedFiles),
}

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    let watch = Box::pin(old_data::watch::<RT, D, C>(&shared)) as runtime::Boxed<'_, ()>;
    runtime::first_of(vec![watch, Box::pin(run_jobs::<RT, D, C>(shared.clone()))]).await;
}

async fn run_jobs<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    // The retention that the files on disk are known to match.
    let mut cleaned = None;
    loop {
        let job = next_job(&shared, cleaned.as_ref());
        let superseded = await_other_job::<RT, D, C>(&shared, cleaned.as_ref(), job.as_ref());
        let Some(job) = &job else {
            superseded.await;
            continue;
        };
        let result = runtime::first_of(vec![
            Box::pin(async {
                superseded.await;
                None
            }),
            Box::pin(async { Some(perform::<RT, D, C>(&shared, job).await) }),
        ])
        .await;
        let problem = result.clone().and_then(Result::err).map(|error| error.to_string());
        shared.set_problem(PROBLEM_KEY, problem.clone());
        match (job, problem) {
            (_, Some(error)) => {
                warn!(member = %shared.member.name, %error, "upgrade job failed; retrying");
                let superseded = await_other_job::<RT, D, C>(&shared, cleaned.as_ref(), Some(job));
                _ = RT::timeout(RETRY_BACKOFF, superseded).await;
            }
            (Job::RemoveFiles(retained), None) if result.is_some() => {
                cleaned = Some(retained.clone());
            }
            _ => {}
        }
    }
}

async fn await_other_job<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    cleaned: Option<&RetainedFiles>,
    job: Option<&Job>,
) {
    let mut snapshots = shared.state_cache.watch();
    loop {
        snapshots.borrow_and_update();
        if next_job(shared, cleaned).as_ref() != job {
            return;
        }
        // A cluster that never ran an upgrade needs no timer.
        let has_upgrade = shared.state().is_none_or(|state| {
            state.upgrade.is_some() || state.upgrade_check.is_some() || state.operation.is_some()
        });
        match has_upgrade {
            true => _ = RT::timeout(POLL_INTERVAL, snapshots.changed_or_pending()).await,
            false => snapshots.changed_or_pending().await,
        }
    }
}

fn next_job<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    cleaned: Option<&RetainedFiles>,
) -> Option<Job> {
    let snapshot = shared.state_cache.get();
    let (state, name) = (snapshot.clusters.get(&shared.member.cluster)?, &shared.member.name);
    let inner = shared.lock();
    // A recovered state may not know an upgrade whose files are still needed.
    let is_trusted = snapshot.generation == inner.record.generation && state.verify.is_none();
    if !inner.loaded || !is_trusted || !state.members.contains_key(name) {
        return None;
    }
    let progress = inner.epoch_memory.upgrade.as_ref();
    let step = |id: u64| progress.filter(|p| p.operation == id).map(|p| &p.step);
    if let Some((op, upgrade)) = state.pending_upgrade() {
        if upgrade.stage == UpgradeStage::Converting && upgrade.primary != *name {
            return Some(Job::Flush);
        }
        let scope = check_scope(op.id, upgrade, name);
        let is_due = upgrade.stage == UpgradeStage::Checking && step(op.id).is_none();
        return is_due.then_some(Job::Check(scope));
    }
    if let Some(upgrade) = state.upgrade_in_effect().filter(|u| u.finalized.is_none())
        && matches!(inner.process, ProcessState::Primary { writes_open: true, .. })
        && !matches!(step(upgrade.operation), Some(MemberStep::Finalized { .. }))
    {
        let skipped_extensions = upgrade.skipped_extensions.clone();
        return Some(Job::Finalize { operation: upgrade.operation, skipped_extensions });
    }
    // Deleting files slows down the syncs that a promotion waits for.
    let running = state.operation.as_ref().map(|op| op.id);
    if state.upgrade_in_effect().is_some_and(|upgrade| Some(upgrade.operation) == running) {
        return None;
    }
    let retained = retained_files(state, &inner.record);
    (cleaned != Some(&retained)).then_some(Job::RemoveFiles(retained))
}

pub(crate) fn check_scope(operation: u64, upgrade: &Upgrade, name: &MemberName) -> CheckScope {
    CheckScope {
        operation,
        to: upgrade.request.to,
        rehearses: upgrade.rehearser == *name,
        is_primary: upgrade.primary == *name,
        check_only: upgrade.request.check_only,
        accept_slot_loss: upgrade.request.accept_slot_loss,
        accept_unlogged_loss: upgrade.request.accept_unlogged_loss,
        accept_commit_timestamp_loss: upgrade.request.accept_commit_timestamp_loss,
        accept_catalog_loss: upgrade.request.accept_catalog_loss,
    }
}

async fn perform<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    job: &Job,
) -> Result<(), Error> {
    let timed_out =
        |what: &str| Error::TimedOut { what: what.into(), seconds: JOB_TIMEOUT.as_secs() };
    let (operation, step) = match job {
        Job::Flush => {
            let work = RT::timeout(JOB_TIMEOUT, shared.database.flush_before_link());
            return work.await.map_err(|_| timed_out("waiting for the converted catalogs"));
        }
        Job::RemoveFiles(retained) => {
            let work = RT::timeout(JOB_TIMEOUT, shared.database.remove_upgrade_files(retained));
            return work.await.map_err(|_| timed_out("removing the files of an upgrade"))?;
        }
        Job::Check(scope) => {
            let Some(state) = shared.state() else { return Ok(()) };
            let Some((_, upgrade)) = state.pending_upgrade() else { return Ok(()) };
            let options = &upgrade.request.options;
            let primary = state.pending_upgrade().and_then(|(_, u)| state.members.get(&u.primary));
            let primary = primary.filter(|_| !scope.is_primary).map(|m| m.address.as_str());
            let work = RT::timeout(
                JOB_TIMEOUT,
                shared.database.check_upgrade(*scope, &state.spec, primary, options),
            );
            let check = work.await.unwrap_or_else(|_| Err(timed_out("the check")));
            let mut check = check.unwrap_or_else(|error| MemberCheck {
                obstacles: vec![format!("the check failed: {error}")],
                ..MemberCheck::default()
            });
            bound_texts(&mut check.obstacles);
            bound_texts(&mut check.warnings);
            bound_texts(&mut check.ending_sessions);
            (scope.operation, MemberStep::Checked(check))
        }
        Job::Finalize { operation, skipped_extensions } => {
            let work =
                RT::timeout(JOB_TIMEOUT, shared.database.finalize_upgrade(skipped_extensions));
            let mut remarks = work.await.map_err(|_| timed_out("updating statistics"))??;
            bound_texts(&mut remarks);
            (*operation, MemberStep::Finalized { remarks })
        }
    };
    shared.update(|inner| {
        let slot = &mut inner.epoch_memory.upgrade;
        // A late check must not replace a later step.
        let is_late =
            matches!(job, Job::Check(_)) && slot.as_ref().is_some_and(|p| p.operation == operation);
        if !is_late {
            *slot = Some(UpgradeProgress { operation, step });
        }
    });
    Ok(())
}

/// Limits the size of a list that is repeated in every status report.
fn bound_texts(texts: &mut Vec<String>) {
    *texts = texts.iter().take(FINDINGS_MAX + 1).map(|text| bounded(text)).collect();
}

impl MemberRuntime {
    /// Withdraws the member's readiness for an upgrade, which holds only while its data stays as it
    /// was checked.
    pub(super) fn forget_upgrade_readiness(&mut self) {
        self.epoch_memory.upgrade.take_if(|progress| matches!(progress.step, MemberStep::Ready(_)));
    }
}

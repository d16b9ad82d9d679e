//! Surveys the backup repositories (reads their current state), updates the backup status from the
//! result, and starts base backups and test restores.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::state::backup::BaseBackupInfo;
use quorate_types::WallMillis;
use tokio::time::Instant;
use tracing::warn;

use super::turns::{self, ScheduleInput, WorkerRole};
use super::wal_status::WalStatus;
use super::{BackupScheduler, OpenRepository, WorkKind, take_base_backup};
use crate::base::manifest::Manifest;
use crate::base::{BackupList, BackupSummary};
use crate::restore::{RecoveryTarget, select_backup};
use crate::test_restore::Verification;
use crate::wal::{WalRange, now};
use crate::{Error, Repositories};

/// Backoff after a test restore that could not run.
const TEST_RESTORE_BACKOFF: Duration = Duration::from_secs(3600);

/// First delay before a failed base backup is retried. It doubles up to the survey interval.
const BACKUP_BACKOFF_MIN: Duration = Duration::from_secs(5);
/// How long after its end a backup's WAL may still be on its way to the repositories.
const WAL_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum random delay added to long scheduler waits, so that two members do not start the same
/// backup or test restore together.
const JITTER_MAX: Duration = Duration::from_secs(120);

/// This member's last base backup failed.
pub(super) struct BackupFailure {
    message: String,
    at: Instant,
    backoff: Duration,
}

/// The inputs of a survey, which reads the current state of the backup repositories.
pub(super) struct SurveyRequest {
    member: String,
    is_primary: bool,
    reused_system: Option<String>,
    /// Tablespaces that the newest backup should contain.
    tablespaces: BTreeSet<u32>,
    /// Test restore and check results from the previous repository survey, which are not downloaded
    /// again.
    verification: Verification,
}

/// Names of all backups and test restores. When they change, the state of the repositories must be
/// read again.
pub(super) async fn list_records(repositories: Repositories) -> Result<Vec<String>, Error> {
    let repositories = repositories.skip_unreachable();
    let objects = [repositories.list("backup", "").await?, repositories.list("trial", "").await?];
    Ok(objects.into_iter().flatten().map(|object| object.name).collect())
}

/// The state of the repositories at one survey.
pub(super) struct RepositorySurvey {
    backups: BackupList,
    verification: Verification,
    wal_range: Option<WalRange>,
    key_exported: bool,
    /// Time of the repository marker by which another member announces its running base backup.
    other_backup: Option<WallMillis>,
    /// Time of the repository marker by which another member announces its running test restore.
    other_test_restore: Option<WallMillis>,
    records: Option<Vec<String>>,
    /// Whether the newest backup lacks one of the requested tablespaces.
    lacks_tablespace: bool,
    /// The member whose backup the first one after an upgrade would reuse.
    reused_member: Option<String>,
}

impl RepositorySurvey {
    /// Surveys the reachable repositories.
    pub(super) async fn run(
        request: SurveyRequest,
        repository: OpenRepository,
    ) -> Result<Self, Error> {
        let reachable = repository.skip_unreachable();
        // First, so that a change during the survey is noticed later.
        let records = match request.is_primary {
            true => Some(list_records(repository.repositories.clone()).await?),
            false => None,
        };
        let backups = BackupList::read(&reachable.repositories, &repository.cipher).await?;
        let mut lacks_tablespace = false;
        // A manifest that cannot be read is reported by test restores.
        if let Some(newest) = backups.newest().filter(|_| !request.tablespaces.is_empty())
            && let Ok(Some(manifest)) =
                Manifest::read(&reachable.repositories, &repository.cipher, &newest.id).await
        {
            let has = |oid| manifest.list.tablespaces.contains_key(oid);
            lacks_tablespace = !request.tablespaces.iter().all(has);
        }
        let mut reused_member = None;
        if let Some(system) = request.reused_system.filter(|_| backups.newest().is_none()) {
            let old = reachable.repositories.for_system(&system);
            let newest = BackupList::read(&old, &repository.cipher).await?.readable.pop();
            reused_member = newest.map(|backup| backup.member().to_owned());
        }
        let mut verification = request.verification;
        verification.refresh(&repository.repositories, &repository.cipher).await?;
        Ok(Self {
            records,
            lacks_tablespace,
            reused_member,
            backups,
            verification,
            wal_range: reachable.latest_wal_range().await?,
            key_exported: repository.keys.are_exported(&reachable.repositories).await?,
            other_backup: WorkKind::Backup
                .other_member_marker(&request.member, &repository.repositories)
                .await?,
            other_test_restore: WorkKind::TestRestore
                .other_member_marker(&request.member, &repository.repositories)
                .await?,
        })
    }
}

impl BackupScheduler {
    pub(super) fn survey_request(&self, wal_status: WalStatus) -> SurveyRequest {
        let is_primary = wal_status.primary_lsn.is_some();
        let all = self.tablespaces.iter().flatten().filter(|_| is_primary);
        // One backup per tablespace is enough: manifests do not list those inside the data
        // directory.
        let tablespaces = all.filter(|oid| !self.backed_up_tablespaces.contains(oid));
        let (member, tablespaces) = (self.member.name.clone(), tablespaces.copied().collect());
        SurveyRequest {
            member,
            is_primary,
            reused_system: self.reused_system.clone(),
            tablespaces,
            verification: self.verification.clone(),
        }
    }

    /// Collects the result of a finished backup or test restore. Returns whether a survey (a read
    /// of the repositories' state) may start, which it may not during a backup.
    pub(super) async fn collect_finished_work(&mut self) -> bool {
        if let Some(ended) = self.test_restore.take_if(|test_restore| test_restore.is_finished()) {
            if let Ok(Err(reason)) = ended.await {
                warn!(cluster = self.member.cluster, reason, "could not run the test restore");
                self.test_restore_failure = Some((Instant::now(), reason));
                self.survey.request();
            } else {
                self.test_restore_failure = None;
                self.announce_change();
            }
        }
        if let Some(ended) = self.backup.take_if(|backup| backup.is_finished()) {
            let backoff =
                self.backup_failure.take().map_or(BACKUP_BACKOFF_MIN, |last| last.backoff * 2);
            let backoff = backoff.min(self.policy.intervals.survey);
            if let Some(message) = ended.await.unwrap_or_else(|error| Some(error.to_string())) {
                self.backup_failure = Some(BackupFailure { message, at: Instant::now(), backoff });
                self.backed_up_tablespaces.clear();
            }
            // After a failure another member may take it.
            self.announce_change();
        }
        self.backup.is_none()
    }

    /// Applies the result of reading the repositories' state: updates the backup status, starts a
    /// base backup or test restore if it is this member's turn, and schedules the next read.
    pub(super) fn apply_survey(
        &mut self,
        repository: &OpenRepository,
        survey: Result<RepositorySurvey, Error>,
        wal_status: WalStatus,
    ) {
        // Without a conclusive result, retry soon.
        let (is_urgent, next) =
            self.evaluate(repository, survey, wal_status).unwrap_or((true, None));
        self.survey.plan(is_urgent, next.map(with_jitter));
    }

    /// Evaluates a survey of the repositories. Returns whether a backup or test restore is overdue,
    /// and the time until this member may have to act.
    fn evaluate(
        &mut self,
        repository: &OpenRepository,
        survey: Result<RepositorySurvey, Error>,
        wal_status: WalStatus,
    ) -> Option<(bool, Option<Duration>)> {
        let survey = match survey {
            Ok(survey) => survey,
            // A failed survey must not stop WAL archiving, which may still succeed.
            Err(error) => {
                self.survey_problems = vec![error.to_string()];
                return None;
            }
        };
        let RepositorySurvey {
            backups,
            verification,
            wal_range,
            key_exported,
            other_backup,
            other_test_restore,
            ..
        } = survey;
        (self.records, self.verification) = (survey.records, verification);
        let base = backups
            .newest()
            .map(|base| BaseBackupInfo { ended: base.ended, bytes: base.data_bytes });
        if self.status.coverage.base != base {
            self.backup_failure = None;
        }
        self.survey_problems = backups.unreadable.iter().map(ToString::to_string).collect();
        self.survey_problems
            .extend(self.backup_failure.as_ref().map(|failure| failure.message.clone()));
        self.survey_problems.extend(backups.newest().and_then(BackupSummary::damage_message));
        let wal_range = wal_range?;
        if wal_status.primary_lsn.is_some_and(|(timeline, _)| timeline < wal_range.timeline()) {
            self.survey_problems.push(Error::ForeignTimeline(wal_range.timeline()).to_string());
        }
        // Damage that ends the WAL early, or that affects an object a backup needs, calls for a new
        // backup.
        let usable = self.verification.usable(&backups.readable, &wal_range);
        let found = select_backup(&usable, &wal_range, &RecoveryTarget::Latest)
            .ok()
            .filter(|_| !wal_range.ends_at_gap);
        let window = found.map(|found| found.window);
        let newest = backups.newest().filter(|newest| window.is_some() && usable.contains(newest));
        let verdict = self.verification.evaluate(newest, self.policy.test_restore_interval);
        let coverage = &mut self.status.coverage;
        coverage.looked = now();
        coverage.from = window.map(|window| window.times.0);
        // A primary may already know a later time.
        coverage.until = coverage.until.max(window.map(|window| window.times.1));
        if coverage.base != base {
            coverage.base = base;
            repository.repositories.mark_may_differ();
        }
        self.verification.describe(coverage);
        coverage.key_exported = Some(key_exported);
        let newest = newest.filter(|_| !verdict.needs_full_backup);
        if newest.is_some() {
            self.backup_needed_since = None;
        }
        let role = match wal_status {
            WalStatus { primary_lsn: Some(_), .. } => WorkerRole::Primary,
            WalStatus { standby_lsn: Some(_), .. } => WorkerRole::Standby,
            _ => return Some((false, newest.map(|_| self.policy.intervals.survey))),
        };
        if role == WorkerRole::Primary {
            self.survey_problems.extend(verdict.damage.clone());
            self.survey_problems.extend(self.verification.problems(now()));
        }
        // A standby's backup can end in WAL that the primary uploads only when it learns of the
        // backup.
        let awaits_wal = |backup: &BackupSummary| {
            backup.stop > wal_range.to && turns::until(now(), backup.ended) < WAL_ARRIVAL_TIMEOUT
        };
        if backups.newest().is_some_and(awaits_wal) {
            return None;
        }
        let mut input = ScheduleInput {
            now: now(),
            newest: newest.map(|backup| backup.ended),
            needed_since: match newest {
                Some(_) => now(),
                None => *self.backup_needed_since.get_or_insert_with(now),
            },
            busy: other_backup,
        };
        // Replay creates a tablespace at its original path, so a backup has to start after that
        // record. Only on the primary does a backup start at a new checkpoint.
        let for_tablespace =
            role == WorkerRole::Primary && (self.has_new_tablespace || survey.lacks_tablespace);
        // A restore after an upgrade is slow or impossible until the first backup.
        let for_upgrade = self.is_upgraded && backups.newest().is_none();
        // A test restore does not use the member's own data, so it keeps `role`.
        let turn = if wal_status.is_replay_held { WorkerRole::DelayedStandby } else { role };
        let delay = turns::upgrade_delay(turn, &self.member.name, survey.reused_member.as_deref());
        let wait = delay.saturating_sub(turns::until(input.now, input.needed_since));
        let mut next = match for_upgrade && !wait.is_zero() {
            true => wait,
            false => {
                let immediately = for_tablespace || for_upgrade;
                self.plan_backup(repository, &input, turn, immediately, for_upgrade)
            }
        };
        let mut is_urgent = newest.is_none();
        if let Some(due) = verdict.due.filter(|_| self.backup.is_none()) {
            input.busy = other_test_restore;
            is_urgent |= due <= input.now
                && other_test_restore.is_none()
                && self.test_restore.is_none()
                && self.test_restore_failure.is_none();
            next = next.min(self.plan_test_restore(repository, due, &input, role));
        }
        Some((is_urgent, Some(next)))
    }

    /// Starts a base backup if it is this member's turn. Returns the time until its turn could next
    /// come.
    fn plan_backup(
        &mut self,
        repository: &OpenRepository,
        input: &ScheduleInput,
        role: WorkerRole,
        immediately: bool,
        fast: bool,
    ) -> Duration {
        let Some(interval) = self.policy.backup_interval else { return Duration::MAX };
        let start_time = turns::backup_start_time(input, interval, role, &self.member.name);
        let wait = if immediately { Duration::ZERO } else { turns::until(start_time, input.now) };
        let backoff =
            self.backup_failure.as_ref().map(|last| last.backoff.saturating_sub(last.at.elapsed()));
        let wait = wait.max(backoff.unwrap_or_default());
        if !wait.is_zero() {
            return wait;
        }
        if !turns::is_busy(input) {
            let (member, repository, policy) =
                (self.member.clone(), repository.clone(), self.policy.clone());
            let taken = async move {
                let taken =
                    take_base_backup(&member, &repository, &policy, fast, &Arc::default()).await;
                taken.err().map(|error| format!("the base backup failed: {error}"))
            };
            self.backup = Some(tokio::spawn(taken));
            self.has_new_tablespace = false;
            self.backed_up_tablespaces = self.tablespaces.clone().unwrap_or_default();
        }
        // The member that does the work announces its completion, unless it crashes.
        self.policy.intervals.survey
    }

    /// Starts a test restore that is due at `due` if it is this member's turn. Returns the time
    /// until that could next be the case.
    fn plan_test_restore(
        &mut self,
        repository: &OpenRepository,
        due: WallMillis,
        input: &ScheduleInput,
        role: WorkerRole,
    ) -> Duration {
        if self.test_restore.is_some() {
            return Duration::MAX;
        }
        if let Some((_, reason)) = &self.test_restore_failure
            && self
                .policy
                .test_restore_interval
                .is_some_and(|interval| turns::is_overdue(due, input.now, interval))
        {
            self.survey_problems.push(format!("the test restore is overdue: {reason}"));
        }
        let backoff = self
            .test_restore_failure
            .as_ref()
            .map(|(at, _)| TEST_RESTORE_BACKOFF.saturating_sub(at.elapsed()));
        let wait =
            turns::until(turns::test_restore_start_time(due, role, &self.member.name), input.now);
        let wait = wait.max(backoff.unwrap_or_default());
        if !wait.is_zero() {
            return wait;
        }
        if !turns::is_busy(input) {
            self.test_restore = Some(tokio::spawn((self.run_test_restore)(
                self.member.clone(),
                repository.clone(),
            )));
        }
        self.policy.intervals.survey
    }
}

fn with_jitter(wait: Duration) -> Duration {
    let fraction = f64::from(getrandom::u32().unwrap_or_default()) / f64::from(u32::MAX);
    wait.saturating_add(JITTER_MAX.min(wait / 20).mul_f64(fraction))
}

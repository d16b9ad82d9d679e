//! The backup scheduler of one member: archives WAL while the member is the primary, and takes base
//! backups when they are due.
//!
//! It decides nothing about leadership and works without the control plane. Every member runs the
//! same loop and learns from a survey of the repositories what the others have done. The first
//! streaming standby takes the next base backup or test restore, or the primary if none does.
//! Requests cost money, so the loop polls only the local server; see `docs/backup-cost.md`.

mod archiver;
mod base_backup;
mod expirer;
mod intervals;
mod open_repository;
mod refresh;
mod wal_release;
mod repository_sync;
mod restorable;
mod survey_schedule;
mod settings;
mod survey;
pub mod turns;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_domain::state::backup::{BackupCoverage, BackupStatus};
use quorate_host::atomic_file;
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::{Timeline, WallMillis};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::{debug, info, warn};

use self::archiver::{Archiver, FlushPoint};
pub use self::base_backup::{WorkKind, take_base_backup, wait_for_backup_wal};
use self::expirer::Expirer;
pub use self::intervals::Intervals;
use self::intervals::TICK;
pub use self::open_repository::{
    OpenRepository, RepositoryWatch, SecretSource, Secrets, accept_repository, open_repository,
    rotate_key,
};
pub use self::refresh::{SchedulerSignals, archive_target, request_refresh};
use self::wal_release::ReleaseSchedule;
use self::repository_sync::RepositorySync;
pub use self::restorable::*;
use self::survey_schedule::SurveySchedule;
pub use self::settings::{BackupMember, BackupPolicy};
use self::survey::{BackupFailure, RepositorySurvey, list_records};
use crate::retention::RetentionRules;
use crate::test_restore::Verification;
use crate::wal::{self, TimelineLsn, WalSource, WalUploader, now};
use crate::{Error, Repositories};

/// Timeout for queries to PostgreSQL.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the status file is rewritten when only the archived-until time has changed, as
/// on an idle cluster.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// Initial backoff after a failure. It doubles with each retry.
const RETRY_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Maximum backoff while a location lacks its repository: status shows no recovery window until
/// every member has seen it return.
const WRONG_REPOSITORY_BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Runs a test restore of the newest backup and records the result in the repositories. An error
/// means that the test could not run on this machine; it says nothing about the backup.
pub type TestRestoreFn = Arc<
    dyn Fn(BackupMember, OpenRepository) -> BoxFuture<'static, Result<(), String>> + Send + Sync,
>;

/// Stops the cluster here because the named control plane has promoted it in another data center.
/// This prevents split brain.
pub type OnDeposedFn = Arc<dyn Fn(BackupMember, String) -> BoxFuture<'static, ()> + Send + Sync>;

/// An error that restarts the scheduler loop.
#[derive(Debug, thiserror::Error)]
enum SchedulerError {
    #[error(transparent)]
    Repository(#[from] Error),
    #[error("PostgreSQL does not answer: {0}")]
    Server(#[from] connection::Error),
}

/// The local server's role and WAL position at one tick.
#[derive(Debug, Clone, Copy)]
struct WalStatus {
    /// Time of the query.
    at: WallMillis,
    /// A primary's timeline and flush LSN; `None` for a standby.
    primary_lsn: Option<TimelineLsn>,
    /// A streaming standby's timeline, and the LSN up to which its WAL files are complete.
    standby_lsn: Option<TimelineLsn>,
    /// The next transaction ID, read after the LSNs.
    next_xid: u32,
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
    // WAL that the previous process had not archived must be retained, even while no repository can
    // say where archiving stopped.
    let path = member.status_file.clone();
    let before = tokio::task::spawn_blocking(move || atomic_file::read(&path).ok().flatten()).await;
    let before = before.ok().flatten().and_then(|text| serde_json::from_str(&text).ok());
    let BackupStatus { log_wanted, log_until, coverage, .. } = before.unwrap_or_default();
    let refresh_token = coverage.refresh_token.or(Some(0));
    let status = BackupStatus {
        log_wanted,
        log_until,
        log_bytes_max: policy.wal_bytes_max,
        coverage: BackupCoverage { refresh_token, ..BackupCoverage::default() },
        ..BackupStatus::default()
    };
    let mut stopping = signals.stopping.clone();
    let mut scheduler = BackupScheduler {
        member,
        repositories,
        policy,
        run_test_restore,
        signals,
        status,
        written_status: None,
        archiver: None,
        cluster_token: None,
        survey: SurveySchedule::default(),
        records: None,
        tablespaces: None,
        has_new_tablespace: false,
        backed_up_tablespaces: BTreeSet::new(),
        backup_needed_since: None,
        survey_problems: Vec::new(),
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
    /// Present on the primary. It outlives the connection to the server, to archive the WAL of a shutdown.
    archiver: Option<Archiver>,
    /// The last combined refresh token that was acted on.
    cluster_token: Option<u64>,
    survey: SurveySchedule,
    /// Names of the backups and test restores at the primary's last survey.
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
    /// Problems that are reported until the next survey.
    survey_problems: Vec<String>,
    /// The running base backup. It yields an error message if it fails.
    backup: Option<JoinHandle<Option<String>>>,
    backup_failure: Option<BackupFailure>,
    /// The running test restore. It yields an error if the test could not run.
    test_restore: Option<JoinHandle<Result<(), String>>>,
    /// When and why the last test restore could not run on this machine.
    test_restore_failure: Option<(Instant, String)>,
    /// The test restores and the repository check, as of the last survey.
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
                    if let Error::Deposed { leader, .. } = error {
                        on_deposed(self.member.clone(), leader).await;
                    }
                }
                // The agent reports problems of the server.
                SchedulerError::Server(error) => {
                    debug!(%error, "PostgreSQL is not asked");
                    self.drain().await;
                }
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(RETRY_BACKOFF_MAX);
        }
    }

    async fn serve(&mut self) -> Result<Infallible, SchedulerError> {
        let mut session = SqlSession::new(self.member.server.clone(), QUERY_TIMEOUT);
        let query = "SELECT s.system_identifier::text AS system, \
                   (SELECT setting FROM pg_settings WHERE name = 'wal_segment_size') AS segment, \
                   current_setting('wal_level') AS level FROM pg_control_system() s";
        let row = session.row(query).await?;
        self.archiver = None;
        let (system, segment_bytes) = (row.text("system")?.to_owned(), row.parse("segment")?);
        if row.text("level")? == "minimal" {
            let reason =
                "wal_level = minimal: the log has too little for a restore. Set it to replica";
            return Err(Error::Refused(reason.to_owned()).into());
        }
        // Any wait in this loop delays WAL archiving. Other work runs concurrently and can wait for
        // every repository.
        let watch =
            RepositoryWatch::open(&self.member, &system, &self.repositories.quorum_only(true))
                .await?;
        let (repository, watch) = (watch.repository().clone(), Arc::new(watch));
        let background_repository = OpenRepository {
            repositories: repository.repositories.quorum_only(false),
            ..repository.clone()
        };
        let source = WalSource {
            wal: self.member.data.join("pg_wal"),
            user: self.member.user.clone(),
            segment_bytes,
        };
        let intervals = self.policy.intervals;
        let mut releases = ReleaseSchedule::new(intervals, segment_bytes);
        let (mut ownership_check, mut surveying, mut listing) =
            (JoinSet::new(), JoinSet::new(), JoinSet::new());
        let (mut last_ownership_check, mut listed) =
            ((Instant::now(), self.status.log_until), Instant::now());
        let mut repository_sync = RepositorySync::start(background_repository.clone());
        let mut expirer: Option<(Timeline, Expirer)> = None;
        self.survey.request();
        info!(cluster = self.member.cluster, member = self.member.name, "managing backups");
        loop {
            let tick = Instant::now();
            let token = self.cluster_token;
            let is_announced = self.receive_refresh().await;
            // Another member may have announced a new key or an accepted repository.
            let has_new_key = if token == self.cluster_token {
                watch.poll().await?
            } else {
                watch.reload().await?
            };
            if has_new_key {
                self.announce_change();
            }
            let wal_status = self.query_wal_status(&mut session).await?;
            self.status.problems.clone_from(&self.survey_problems);
            if let Some((timeline, lsn)) = wal_status.primary_lsn {
                let flush = FlushPoint { lsn, next_xid: wal_status.next_xid, at: tick };
                if self.archiver.as_ref().is_none_or(|one| one.archived().0 != timeline) {
                    self.start_archiver(&repository, &source, timeline, flush).await?;
                }
                if self.archive(flush, wal_status.at, is_announced).await {
                    // The backups before the gap no longer lead to the present, so a new one is due.
                    (self.status.coverage.from, surveying) = (None, JoinSet::new());
                    self.announce_change();
                }
                if expirer.as_ref().is_none_or(|(of, _)| *of != timeline) {
                    let rules = RetentionRules {
                        window_ms: u64::try_from(self.policy.window.as_millis())
                            .unwrap_or(u64::MAX),
                        counts: self.policy.retention_counts,
                        current: Some(timeline),
                        segment_bytes: Some(segment_bytes),
                        ..RetentionRules::default()
                    };
                    expirer =
                        Some((timeline, Expirer::start(background_repository.clone(), rules)));
                }
                if listing.is_empty() && listed.elapsed() >= intervals.listing {
                    listed = tick;
                    listing.spawn(list_records(repository.repositories.clone()));
                }
            } else {
                (self.archiver, expirer) = (None, None);
                if releases.start_check(wal_status.standby_lsn, self.status.log_until) {
                    self.release_wal(&repository, &source, wal_status.standby_lsn).await?;
                }
            }
            if let Some(Ok(Ok(records))) = listing.try_join_next()
                && self.records.as_ref().is_some_and(|known| *known != records)
            {
                self.announce_change();
            }
            if let Some(Ok(result)) = ownership_check.try_join_next() {
                result?;
            }
            // The ownership check also finds out when a failed repository works again.
            let has_failed =
                repository.repositories.health().iter().any(|health| health.failure.is_some());
            let since = last_ownership_check.0.elapsed();
            let is_needed =
                self.status.log_until != last_ownership_check.1 || since > intervals.idle * 2;
            if ownership_check.is_empty()
                && since >= intervals.ownership
                && (has_failed || wal_status.primary_lsn.is_some() && is_needed)
            {
                last_ownership_check = (tick, self.status.log_until);
                let watch = Arc::clone(&watch);
                ownership_check.spawn(async move { watch.refresh().await });
            }
            let poll_interval = (!is_announced).then_some(intervals.survey);
            if self.collect_finished_work().await
                && surveying.is_empty()
                && self.survey.is_due(poll_interval)
            {
                self.survey.mark_started();
                surveying.spawn(RepositorySurvey::run(
                    self.survey_request(wal_status),
                    repository.clone(),
                ));
            }
            if let Some((_, expirer)) = &expirer {
                expirer.problem().iter().for_each(|problem| self.report_problem(problem));
                if expirer.take_removed() {
                    self.survey.request();
                }
            }
            repository_sync.is_primary(wal_status.primary_lsn.is_some());
            repository_sync.problems().iter().for_each(|problem| self.report_problem(problem));
            self.status.coverage.incomplete = repository_sync.incomplete();
            self.status.coverage.sites_away = 0;
            for health in repository.repositories.health() {
                if let Some(reason) = health.failure {
                    self.status.coverage.sites_away += 1;
                    self.report_problem(&format!("{}: {reason}", health.address));
                }
            }
            repository
                .repositories
                .warnings()
                .iter()
                .for_each(|warning| self.report_problem(warning));
            self.write_status().await;
            let next =
                tick + if wal_status.primary_lsn.is_some() { intervals.tick() } else { TICK };
            // Evaluate the survey at once: whose turn it is depends on work markers that other
            // members may write meanwhile.
            if let Ok(Some(Ok(survey))) = timeout_at(next, surveying.join_next()).await {
                self.apply_survey(&background_repository, survey, wal_status);
            }
            sleep_until(next).await;
        }
    }

    async fn query_wal_status(
        &mut self,
        session: &mut SqlSession,
    ) -> Result<WalStatus, SchedulerError> {
        // The first segment of a timeline is received from its beginning, long after that was replayed.
        // age() counts from the next transaction ID without assigning it; 3 is the first normal one.
        let query = "SELECT r AS standby, \
                   CASE WHEN NOT r THEN substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END AS timeline, \
                   CASE WHEN NOT r THEN pg_current_wal_flush_lsn() END AS flushed, age('3'::xid) AS xid_age, \
                   w.received_tli AS streams, least(pg_last_wal_replay_lsn(), w.flushed_lsn) AS whole, \
                   (SELECT string_agg(oid::text, ' ') FROM pg_tablespace WHERE oid >= 16384) AS tablespaces \
                   FROM pg_is_in_recovery() r LEFT JOIN pg_stat_wal_receiver w ON w.status = 'streaming'";
        let at = now();
        let row = session.row(query).await?;
        let next_xid = row.parse::<i32>("xid_age")?.cast_unsigned().wrapping_add(3);
        let standby_lsn = match row.optional("streams")? {
            Some(_) => Some((Timeline(row.parse("streams")?), row.lsn("whole")?)),
            None => None,
        };
        let oids = row.optional("tablespaces")?.unwrap_or_default().split(' ');
        let oids: BTreeSet<u32> = oids.filter_map(|oid| oid.parse().ok()).collect();
        let has_more = self.tablespaces.as_ref().is_some_and(|known| !oids.is_subset(known));
        self.tablespaces = Some(oids);
        if row.flag("standby")? {
            return Ok(WalStatus { at, primary_lsn: None, standby_lsn, next_xid });
        }
        if has_more {
            self.has_new_tablespace = true;
            self.survey.request();
        }
        let timeline = u32::from_str_radix(row.text("timeline")?, 16);
        let timeline =
            timeline.map_err(|_| connection::Error::InvalidColumn("timeline".to_owned()))?;
        Ok(WalStatus {
            at,
            primary_lsn: Some((Timeline(timeline), row.lsn("flushed")?)),
            standby_lsn,
            next_xid,
        })
    }

    /// Acts on refresh requests from this node and from other members. Returns whether all members announce their changes.
    async fn receive_refresh(&mut self) -> bool {
        if refresh::take_request(&self.member.status_file).await {
            self.announce_change();
        }
        let token = *self.signals.refresh_token.borrow();
        if token.is_some() && token != self.cluster_token {
            self.cluster_token = token;
            self.refresh();
        }
        token.is_some()
    }

    /// Makes all members refresh, this one included.
    fn announce_change(&mut self) {
        let token = self.status.coverage.refresh_token.get_or_insert(0);
        *token = now().0.max(token.wrapping_add(1));
        self.refresh();
    }

    fn refresh(&mut self) {
        self.survey.request();
        if let Some(archiver) = &mut self.archiver {
            archiver.request_upload();
        }
    }

    /// Starts archiving a timeline, after what the repositories lack of earlier ones.
    async fn start_archiver(
        &mut self,
        repository: &OpenRepository,
        source: &WalSource,
        timeline: Timeline,
        flush: FlushPoint,
    ) -> Result<(), Error> {
        // WAL that a deposed primary still uploads for its epoch is never read, but it must not
        // start archiving another epoch.
        repository.repositories.verify_ownership().await?;
        let (repositories, cipher) = (repository.repositories.clone(), repository.cipher.clone());
        let uploader =
            WalUploader::start(repositories, cipher, source.clone(), timeline, flush.lsn).await?;
        let (local_end, archive_end) =
            (Some((timeline, flush.lsn)), (timeline, uploader.archived_lsn()));
        wal::backfill_wal(
            (&repository.repositories, &repository.cipher),
            source,
            local_end,
            self.status.log_until,
            archive_end,
        )
        .await?;
        let has_gap = !uploader.gaps().is_empty();
        self.archiver =
            Some(Archiver::new(uploader, source.clone(), timeline, self.policy.intervals, flush));
        if has_gap {
            self.status.coverage.from = None;
            self.announce_change();
        }
        self.survey.request();
        Ok(())
    }

    /// Archives the WAL that was flushed at `at`, if that is due. Returns whether some of it was already removed.
    async fn archive(&mut self, flush: FlushPoint, at: WallMillis, may_defer: bool) -> bool {
        let Some(archiver) = &mut self.archiver else { return false };
        let gaps = archiver.gap_count();
        let (has_all_commits, error) = archiver.tick(flush, may_defer).await;
        let (archived, has_new_gap) = (archiver.archived(), archiver.gap_count() > gaps);
        if has_all_commits {
            self.status.coverage.until = Some(at);
        }
        if let Some(error) = error {
            self.report_problem(&error.to_string());
        }
        self.set_archived(archived);
        has_new_gap
    }

    /// Archives the WAL of a primary that has stopped or is stopping.
    async fn drain(&mut self) {
        let Some(archiver) = &mut self.archiver else { return };
        let before = archiver.archived();
        let (result, archived) = (archiver.drain().await, archiver.archived());
        match result {
            Ok(true) => {}
            Ok(false) => self.archiver = None,
            Err(error) => warn!(%error, "could not archive the last WAL of a stopped primary"),
        }
        if archived != before {
            self.set_archived(archived);
            self.write_status().await;
        }
    }

    /// On a standby: releases the WAL that the repositories have, after uploading what they lack before its end.
    async fn release_wal(
        &mut self,
        repository: &OpenRepository,
        source: &WalSource,
        local_end: Option<TimelineLsn>,
    ) -> Result<(), Error> {
        let Some(archive_end) = wal::archived_end(&repository.repositories).await? else {
            return Ok(());
        };
        let to = (&repository.repositories, &repository.cipher);
        if wal::backfill_wal(to, source, local_end, self.status.log_until, archive_end).await? {
            self.set_archived(archive_end);
        }
        Ok(())
    }

    fn set_archived(&mut self, archived: TimelineLsn) {
        (self.status.log_wanted, self.status.log_until) = (Some(archived.1), Some(archived));
    }

    fn report_problem(&mut self, problem: &str) {
        if !self.status.problems.iter().any(|known| known == problem) {
            self.status.problems.push(problem.to_owned());
        }
    }

    /// Writes the status file for the agent if the status has changed. A failure is retried at the
    /// next tick.
    async fn write_status(&mut self) {
        if self.written_status.as_ref().is_some_and(|old| !needs_status_write(old, &self.status)) {
            return;
        }
        if self.written_status.as_ref().map(|old| &old.problems) != Some(&self.status.problems) {
            for problem in &self.status.problems {
                warn!(cluster = self.member.cluster, problem, "backups");
            }
        }
        let (path, status) = (self.member.status_file.clone(), self.status.clone());
        let write = move || {
            let text = serde_json::to_string(&status).unwrap_or_default();
            atomic_file::write(&path, &text, 0o600)
        };
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(())) => self.written_status = Some(self.status.clone()),
            Ok(Err(error)) => {
                warn!(%error, file = %self.member.status_file.display(), "cannot be written")
            }
            Err(_) => {}
        }
    }
}

/// Checks whether the status file must be rewritten. A change of the archived-until time alone
/// counts only at intervals.
fn needs_status_write(old: &BackupStatus, new: &BackupStatus) -> bool {
    let until = |status: &BackupStatus| status.coverage.until.unwrap_or_default().0;
    let coverage = BackupCoverage { until: old.coverage.until, ..new.coverage.clone() };
    let later = u128::from(until(new).saturating_sub(until(old)));
    later >= STATUS_INTERVAL.as_millis() || BackupStatus { coverage, ..new.clone() } != *old
}

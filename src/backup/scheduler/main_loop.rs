//! The scheduler's main loop: the steps of one tick, in order.

use std::convert::Infallible;
use std::sync::Arc;

use quorate_postgres::process::binaries::data_major_version;
use quorate_postgres::sql::session::SqlSession;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::info;

use super::archiver::FlushPoint;
use super::intervals::TICK;
use super::maintenance::Maintenance;
use super::ownership::OwnershipCheck;
use super::survey::{RepositorySurvey, list_records};
use super::wal_release::ReleaseSchedule;
use super::wal_status::WalStatus;
use super::{BackupScheduler, OpenRepository, QUERY_TIMEOUT, RepositoryWatch, SchedulerError};
use crate::Error;
use crate::wal::WalSource;

/// State of the backup scheduler's loop until its next error. Dropping it aborts its background
/// tasks.
struct LoopState {
    maintenance: Maintenance,
    /// The primary's background task that lists the backups and test restores in the repositories.
    listing: JoinSet<Result<Vec<String>, Error>>,
    last_listing: Instant,
    /// The background task that is surveying the backup repositories.
    surveying: JoinSet<Result<RepositorySurvey, Error>>,
    _old_wal_retries: JoinSet<()>,
    ownership: OwnershipCheck,
    releases: ReleaseSchedule,
    source: WalSource,
    /// Repository client that waits for every repository, for work that runs concurrently with the
    /// scheduler loop.
    background_repository: OpenRepository,
    /// Repository client that waits only for a quorum, because any wait in the scheduler loop
    /// delays WAL archiving.
    repository: OpenRepository,
    watch: Arc<RepositoryWatch>,
}

impl BackupScheduler {
    /// Connects to PostgreSQL, opens the backup repositories, and runs the scheduler loop until
    /// either fails.
    pub(super) async fn serve(&mut self) -> Result<Infallible, SchedulerError> {
        // The options of a session depend on the major version, which an upgrade changes.
        if let Some(major) = self.member.blocking(|member| data_major_version(&member.data)).await?
        {
            self.member.server.fallback = self.member.server.fallback.with_major(major);
        }
        let mut session = SqlSession::new(self.member.server.clone(), QUERY_TIMEOUT);
        let mut state = self.open(&mut session).await?;
        self.survey.request();
        info!(cluster = self.member.cluster, member = self.member.name, "backup scheduler started");
        loop {
            self.tick(&mut state, &mut session).await?;
        }
    }

    /// Checks the server's settings, and opens the repositories of its cluster.
    async fn open(&mut self, session: &mut SqlSession) -> Result<LoopState, SchedulerError> {
        let query = "SELECT s.system_identifier::text AS system, \
                   (SELECT setting FROM pg_settings WHERE name = 'wal_segment_size') AS segment, \
                   current_setting('wal_level') AS level FROM pg_control_system() s";
        let row = session.row(query).await?;
        self.archiver = None;
        let (system, segment_bytes) = (row.text("system")?.to_owned(), row.parse("segment")?);
        if row.text("level")? == "minimal" {
            let reason = "wal_level = minimal is not sufficient for backups and PITR. Hint: run `hactl \
                 config set wal_level=replica`";
            return Err(Error::Refused(reason.to_owned()).into());
        }
        self.select_system(&system).await?;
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
        let old_wal_retries = self.archive_old_wal(&repository, &source).await?;
        let intervals = self.policy.intervals;
        Ok(LoopState {
            releases: ReleaseSchedule::new(intervals, segment_bytes),
            ownership: OwnershipCheck::new(Arc::clone(&watch), intervals, self.status.log_until),
            surveying: JoinSet::new(),
            _old_wal_retries: old_wal_retries,
            listing: JoinSet::new(),
            last_listing: Instant::now(),
            maintenance: Maintenance::start(background_repository.clone()),
            source,
            background_repository,
            repository,
            watch,
        })
    }

    /// Runs each step of the backup scheduler once, and waits until the next tick is due.
    async fn tick(
        &mut self,
        state: &mut LoopState,
        session: &mut SqlSession,
    ) -> Result<(), SchedulerError> {
        let tick = Instant::now();
        let is_announced = self.receive_changes(&state.watch).await?;
        let wal_status = self.query_wal_status(session).await?;
        let is_primary = wal_status.primary_lsn.is_some();

        self.run_role_steps(state, wal_status, tick, is_announced).await?;
        self.collect_listing(state);
        state.ownership.collect()?;
        state.ownership.start_if_due(tick, is_primary, self.status.log_until);
        self.start_survey_if_due(state, wal_status, is_announced).await;
        self.poll_maintenance(&mut state.maintenance, is_primary);
        self.report_repository_health(&state.repository);
        self.write_status().await;

        let next = tick + if is_primary { self.policy.intervals.tick() } else { TICK };
        // Evaluate the survey at once: whose turn it is depends on work markers that other
        // members may write meanwhile.
        if let Ok(Some(Ok(survey))) = timeout_at(next, state.surveying.join_next()).await {
            self.apply_survey(&state.background_repository, survey, wal_status);
        }
        sleep_until(next).await;
        Ok(())
    }

    /// Handles requests to reread the repositories, and new encryption keys. Returns whether all
    /// members notify the others when they change the repositories, which makes polling
    /// unnecessary.
    async fn receive_changes(&mut self, watch: &RepositoryWatch) -> Result<bool, Error> {
        let token = self.cluster_token;
        let is_announced = self.receive_refresh().await;
        // Another member may have announced a new key or an accepted repository.
        let has_new_key =
            if token == self.cluster_token { watch.poll().await? } else { watch.reload().await? };
        if has_new_key {
            self.announce_change();
        }
        Ok(is_announced)
    }

    /// Runs the steps that depend on the member's role. The primary archives WAL, applies retention
    /// and lists backups. A standby lets PostgreSQL remove WAL that is archived.
    async fn run_role_steps(
        &mut self,
        state: &mut LoopState,
        wal_status: WalStatus,
        tick: Instant,
        is_announced: bool,
    ) -> Result<(), Error> {
        let (repository, source) = (&state.repository, &state.source);
        let Some((timeline, lsn)) = wal_status.primary_lsn else {
            self.archiver = None;
            state.maintenance.stop_primary_tasks();
            if state.releases.start_check(wal_status.standby_lsn, self.status.log_until) {
                self.release_wal(repository, source, wal_status.standby_lsn).await?;
            }
            return Ok(());
        };
        let flush = FlushPoint { lsn, next_xid: wal_status.next_xid, at: tick };
        if self
            .archive_wal(repository, source, timeline, flush, wal_status.at, is_announced)
            .await?
        {
            // The backups before the gap no longer lead to the present, so a new one is due.
            (self.status.coverage.from, state.surveying) = (None, JoinSet::new());
            self.announce_change();
        }
        state.maintenance.start_retention(
            &self.policy,
            timeline,
            source.segment_bytes,
            &mut self.expiry,
        );
        state.maintenance.start_upgrade_sync(&self.member);
        if state.listing.is_empty() && state.last_listing.elapsed() >= self.policy.intervals.listing
        {
            state.last_listing = tick;
            state.listing.spawn(list_records(repository.repositories.clone()));
        }
        Ok(())
    }

    /// Tells all members to reread the repositories if a completed listing shows other backups or
    /// test restores than this member knew of.
    fn collect_listing(&mut self, state: &mut LoopState) {
        if let Some(Ok(Ok(records))) = state.listing.try_join_next()
            && self.records.as_ref().is_some_and(|known| *known != records)
        {
            self.announce_change();
        }
    }

    async fn start_survey_if_due(
        &mut self,
        state: &mut LoopState,
        wal_status: WalStatus,
        is_announced: bool,
    ) {
        let poll_interval = (!is_announced).then_some(self.policy.intervals.survey);
        if self.collect_finished_work().await
            && state.surveying.is_empty()
            && self.survey.is_due(poll_interval)
        {
            self.survey.mark_started();
            state.surveying.spawn(RepositorySurvey::run(
                self.survey_request(wal_status),
                state.repository.clone(),
            ));
        }
    }
}

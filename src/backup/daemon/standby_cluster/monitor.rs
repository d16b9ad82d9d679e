//! Compares a standby cluster member's replay with the repositories: reports its lag, keeps the
//! agent's plan current, and returns when the data or the repositories must be inspected again.
//!
//! The server and the repositories are each polled in their own loop, so neither delays the other.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_domain::member::standby_cluster::StandbyClusterMember;
use quorate_domain::spec::StoredSpec;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::backup::BackupStatus;
use quorate_postgres::auth::credentials::{REPLICATION_USER, REWIND_USER, SUPERUSER};
use quorate_postgres::data_dir::adopt;
use quorate_postgres::data_dir::replay_plan::{ReplayLock, ReplayPlan};
use quorate_postgres::files;
use quorate_postgres::process::autostart::HostServices;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata::ControlData;
use quorate_types::lock::MutexExt as _;
use quorate_types::{Lsn, WallMillis, backoff, millis};
use tokio::time::{Instant, sleep};

use super::upgrade::SourceVersion;
use super::{PrimaryCluster, REQUEST_TIMEOUT, StandbyClusterTask, error_text};
use crate::daemon::polling::{PollSchedule, WAL_INTERVAL_MAX};
use crate::operations::configuration::read_newest;
use crate::operations::promotion::FollowerPause;
use crate::operations::recover::{self, RecoveryJob, RecoveryProgress};
use crate::operations::replay_end::{NextRecord, UnreplayedWal, read_next_record};
use crate::operations::replay_state::{ReplayProgress, ReplaySample};
use crate::repositories::configuration;
use crate::wal::{IDLE_UPLOAD_INTERVAL, now, timelines};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// After another member of this standby cluster was promoted, WAL replay counts as complete once it
/// has not advanced for this long.
const END_OF_WAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Bounds of the interval between searches for a WAL gap. Each search lists all archived WAL.
const GAP_INTERVAL_MIN: Duration = Duration::from_secs(60);
const GAP_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// How long a failed WAL download is still reported after the next repository poll, which itself
/// retries for 30 s.
const ERROR_GRACE: Duration = Duration::from_secs(45);
/// Time that a running server gets to take up the repositories' timeline, once it has no other WAL.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the supply of WAL has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplayEnd {
    /// The repositories must be read again. The server may keep running.
    Reread,
    /// The server must stop, so that its data can be inspected.
    Inspect,
    /// The server exited before it had replayed the available WAL.
    Exited { has_responded: bool },
}

/// State shared by the loops.
struct MonitorState {
    /// The primary cluster's configuration in the repositories.
    stored: Option<StoredSpec>,
    /// Name of the control plane that is allowed to write to the backup repository.
    owner: String,
    polling: PollSchedule,
    progress: ReplayProgress,
    /// The last sample, and its time.
    sample: Option<(ReplaySample, Instant)>,
    /// Whether the server is known to be able to replay the repositories' timeline.
    is_on_timeline: bool,
    fetch_error: Option<(String, Instant)>,
    /// The invalid record in the archive at which replay is stuck.
    unreplayed: Option<UnreplayedWal>,
    /// Why the member cannot follow a major version upgrade of the primary cluster.
    upgrade_problem: Option<String>,
}

/// Monitors a standby cluster member while it is supplied with one timeline.
pub(super) struct StandbyMonitor<'a> {
    pub(super) follower: &'a StandbyClusterTask,
    pub(super) primary: &'a PrimaryCluster,
    pub(super) job: &'a RecoveryJob<'a>,
    /// The LSN at which the job's timeline begins.
    pub(super) timeline_start: Lsn,
    pub(super) recovery: &'a RecoveryProgress,
    /// The control file at the start.
    pub(super) control: &'a ControlData,
    /// Whether the stopped data was compared with the repositories.
    pub(super) is_inspected: bool,
}

impl StandbyMonitor<'_> {
    pub(super) async fn run(
        &self,
        spool: &Path,
        upgrade_problem: Option<String>,
        pause: Option<FollowerPause>,
    ) -> Result<ReplayEnd, String> {
        let (stored, _) = read_newest(&self.primary.repository).await.map_err(error_text)?;
        let plan = self.first_plan(spool, stored.as_ref()).await?;
        self.follower.files.write_plan(&plan).map_err(error_text)?;
        if let Some(_pause) = pause {
            self.follower.files.permit_start().map_err(error_text)?;
        }
        let shared = Mutex::new(MonitorState {
            stored,
            owner: self.primary.owner.clone(),
            polling: PollSchedule::new(self.follower.archive_interval, Instant::now()),
            progress: ReplayProgress::new(Instant::now()),
            sample: None,
            is_on_timeline: self.is_inspected,
            fetch_error: None,
            unreplayed: None,
            upgrade_problem,
        });
        let end = tokio::select! {
            end = self.watch_server(&shared, plan) => end?,
            end = self.watch_repository(&shared, spool) => end,
        };
        if end != ReplayEnd::Reread || !self.follower.is_wanted() {
            // Health checks fail before the server stops.
            let coverage = self.primary.coverage(&shared.lock_unpoisoned().owner);
            self.follower.write_status(BackupStatus { coverage, ..BackupStatus::default() }).await;
        }
        Ok(end)
    }

    /// Returns the configuration that a promotion would give the cluster.
    fn merged_spec(&self, stored: Option<&StoredSpec>) -> Option<ClusterSpec> {
        Some(stored?.merge_into(self.follower.local_configuration()?.destination()).spec)
    }

    async fn first_plan(
        &self,
        spool: &Path,
        stored: Option<&StoredSpec>,
    ) -> Result<ReplayPlan, String> {
        let (job, spec) = (self.job, self.merged_spec(stored));
        let program = recover::ensure_runnable(job, spool).await.map_err(error_text)?;
        let has_rules = spec.is_some();
        // The agent rewrites the base backup's files, from which a promotion would then take these.
        let from_files = || {
            let config = adopt::locate_config(job.data, &HostServices::default());
            let mut found = adopt::read(job.data, &config)?;
            found.skip_generated_rules(SUPERUSER, REPLICATION_USER, REWIND_USER);
            let (parameters, hba, ident) = (found.parameters, found.hba, found.ident);
            Ok::<_, adopt::Error>(ClusterSpec {
                parameters,
                hba,
                ident,
                ..ClusterSpec::new(Vec::new())
            })
        };
        let spec = spec.map_or_else(|| files::as_user(job.user, job.data, from_files), Ok);
        // An owner that has archived no timeline of its own may never finish its promotion.
        let first = self.primary.repository.repositories.first_timeline().await;
        let owner = &self.primary.owner;
        let is_foreign_timeline = first.is_ok_and(|first| job.timeline.0 >= first)
            && !owner.is_empty()
            && *owner != self.follower.member.control_plane;
        Ok(ReplayPlan {
            system_id: self.control.system_id,
            timeline: job.timeline,
            spec: spec.map_err(error_text)?,
            // The server outlives this process, so a failed request must not abort its recovery.
            restore_command: format!("{} || exit 1", recover::restore_command(&program, spool)),
            retry_ms: millis(self.follower.archive_interval),
            has_rules,
            may_stream: false,
            has_joined: false,
            is_foreign_timeline,
            collation_versions: stored.map(|s| s.collation_versions.clone()).unwrap_or_default(),
        })
    }

    async fn watch_server(
        &self,
        shared: &Mutex<MonitorState>,
        mut plan: ReplayPlan,
    ) -> Result<ReplayEnd, String> {
        let (follower, mut target) = (self.follower, self.follower.member.server.clone());
        target.fallback = target.fallback.with_major(self.job.binaries.major());
        let mut session = SqlSession::new(target, REQUEST_TIMEOUT);
        // The next attempt reads the key file again, and reports a key that is too old.
        while follower.is_wanted() && self.primary.repository.keys.require_newest().is_ok() {
            let sample = ReplaySample::take(&mut session).await.ok();
            let has_exited = sample.is_none()
                && !follower.files.may_start()
                && !follower.files.is_locked(ReplayLock::Data)
                && !follower.has_server();
            let (wanted, status) = {
                let (state, at) = (&mut *shared.lock_unpoisoned(), Instant::now());
                if has_exited {
                    // The crash of a client's backend says nothing about the data.
                    let was_waiting = state.sample.is_some_and(|(last, _)| last.waits_for_wal);
                    return Ok(match was_waiting || !self.is_inspected {
                        true => ReplayEnd::Inspect,
                        false => ReplayEnd::Exited { has_responded: state.sample.is_some() },
                    });
                }
                self.record(state, sample, at);
                let spec = self.merged_spec(state.stored.as_ref());
                if self.needs_inspection(state, at) {
                    return Ok(ReplayEnd::Inspect);
                }
                let has_primary = !state.owner.is_empty();
                let wanted = ReplayPlan {
                    has_rules: plan.has_rules || spec.is_some(),
                    spec: spec.unwrap_or_else(|| plan.spec.clone()),
                    retry_ms: millis(state.polling.wal_interval(at)),
                    may_stream: has_primary
                        && state.owner != follower.member.control_plane
                        && state.upgrade_problem.is_none(),
                    has_joined: has_primary && state.is_on_timeline,
                    collation_versions: (state.stored.as_ref())
                        .map_or(&plan.collation_versions, |stored| &stored.collation_versions)
                        .clone(),
                    ..plan.clone()
                };
                let status = self.status(state, &wanted, at);
                (wanted, status)
            };
            if wanted != plan {
                follower.files.write_plan(&wanted).map_err(error_text)?;
                plan = wanted;
            }
            follower.write_status(status).await;
            sleep(SAMPLE_INTERVAL).await;
        }
        Ok(ReplayEnd::Reread)
    }

    fn record(&self, state: &mut MonitorState, sample: Option<ReplaySample>, at: Instant) {
        if let Some(sample) = sample {
            let advanced = state.progress.record(&sample, at);
            state.polling.record(advanced, sample.source_end.is_some(), at);
            state.fetch_error.take_if(|_| advanced);
            state.unreplayed.take_if(|stuck| sample.replayed > stuck.at);
            state.sample = Some((sample, at));
            // A receiver that is about to be refused also shows its timeline.
            state.is_on_timeline |= sample.source_timeline >= Some(self.job.timeline)
                && sample.replayed > self.timeline_start
                || self.recovery.has_target_timeline.load(Ordering::Relaxed);
        }
        if let Some(reason) = self.recovery.take_error() {
            state.fetch_error = Some((reason, at));
        }
        let limit = state.polling.wal_interval(at) + ERROR_GRACE;
        state.fetch_error.take_if(|(_, since)| since.elapsed() > limit);
    }

    fn needs_inspection(&self, state: &MonitorState, at: Instant) -> bool {
        let (follower, progress) = (self.follower, &state.progress);
        let is_promoted_here = state.owner == follower.member.control_plane;
        // PostgreSQL refuses a timeline that forked before its replay LSN. A demoted cluster waits
        // for a new one.
        let timeout = SWITCH_TIMEOUT + 2 * follower.archive_interval;
        let is_stuck = progress.is_exhausted_for(timeout, at)
            || (state.sample.is_none() && progress.advanced_at.elapsed() > GAP_INTERVAL_MIN);
        let may_have_diverged = !state.is_on_timeline
            && !state.owner.is_empty()
            && state.fetch_error.is_none()
            && is_stuck;
        state.sample.is_some_and(|(sample, _)| !sample.in_recovery)
            || (is_promoted_here && progress.advanced_at.elapsed() > END_OF_WAL_TIMEOUT)
            || may_have_diverged
    }

    fn status(&self, state: &MonitorState, plan: &ReplayPlan, at: Instant) -> BackupStatus {
        let mut problems: Vec<_> = state.fetch_error.iter().map(|(text, _)| text.clone()).collect();
        problems.extend(state.upgrade_problem.clone());
        problems.extend(state.unreplayed.iter().map(|unreplayed| {
            format!(
                "{unreplayed}. Hint: run `hactl backup now` in the primary cluster, then stop this \
                 node, move the member's data directory away, and start the node"
            )
        }));
        let mut coverage = self.primary.coverage(&state.owner);
        // One failed sample does not take the member out of a load balancer.
        if let Some((sample, _)) = state.sample.filter(|(_, at)| at.elapsed() < 2 * REQUEST_TIMEOUT)
        {
            let quiet_period = 2 * self.follower.archive_interval + SAMPLE_INTERVAL;
            let is_exhausted = problems.is_empty()
                && (state.is_on_timeline || state.owner.is_empty())
                && state.progress.is_exhausted_for(quiet_period, at);
            let end = self.primary.archive_end();
            let (lag_bytes, lag_ms) =
                lag(&sample, end, is_exhausted, state.owner.is_empty(), now());
            coverage.until = coverage.until.max(sample.committed);
            coverage.streams = sample.source_end.is_some();
            coverage.following = Some(StandbyClusterMember {
                timeline: sample.source_timeline.max(Some(plan.timeline)),
                replayed: sample.replayed,
                lag_bytes,
                lag_ms,
                streaming: coverage.streams,
                serves_reads: sample.listens,
                hba: plan.spec.hba.clone(),
            });
        }
        // After a switchover, the new primary retains its WAL until it owns the repositories.
        let has_source = self.follower.state.has_source.load(Ordering::Relaxed);
        let log_wanted = has_source.then_some(self.primary.wal_range.to);
        BackupStatus { log_wanted, coverage, problems, ..BackupStatus::default() }
    }

    async fn watch_repository(&self, shared: &Mutex<MonitorState>, spool: &Path) -> ReplayEnd {
        let (repository, timeline) = (&self.primary.repository, self.primary.wal_range.timeline());
        let (mut gap_searched_at, mut gap_interval) = (Instant::now(), GAP_INTERVAL_MIN);
        let mut version = None;
        loop {
            sleep(SAMPLE_INTERVAL).await;
            if !shared.lock_unpoisoned().polling.take_metadata_turn(Instant::now()) {
                continue;
            }
            if let Ok(Some(owner)) = repository.repositories.owner().await {
                shared.lock_unpoisoned().owner = self.follower.leader(owner.control_plane);
            }
            if shared.lock_unpoisoned().owner == self.follower.member.control_plane {
                continue;
            }
            let system = repository.repositories.system();
            match self.follower.source_version(system, self.job.user).await {
                Ok(SourceVersion::Changed(_)) => return ReplayEnd::Inspect,
                Ok(SourceVersion::Linkable(upgrade)) => {
                    let state = &mut *shared.lock_unpoisoned();
                    let is_stalled = state.progress.advanced_at.elapsed() > 2 * WAL_INTERVAL_MAX;
                    if state.progress.replayed > upgrade.checkpoint || is_stalled {
                        return ReplayEnd::Inspect;
                    }
                    state.polling.expect_change(Instant::now());
                }
                Ok(SourceVersion::Same) => shared.lock_unpoisoned().upgrade_problem = None,
                Ok(SourceVersion::Blocked(problem)) => {
                    let state = &mut *shared.lock_unpoisoned();
                    state.upgrade_problem = Some(problem);
                    state.polling.expect_change(Instant::now());
                }
                Err(_) => {}
            }
            if timelines(&repository.repositories).await.ok().and_then(|mut all| all.pop_last())
                > Some(timeline)
            {
                return ReplayEnd::Reread;
            }
            // An unreachable repository may hide the newest version: never go back to an older one.
            let newest = configuration::names(&repository.repositories)
                .await
                .ok()
                .and_then(|mut all| all.pop());
            if let Some(name) = newest.filter(|name| Some(name) > version.as_ref())
                && let Ok(stored) =
                    configuration::read(&repository.repositories, &repository.cipher, &name).await
            {
                version = Some(name);
                shared.lock_unpoisoned().stored = Some(stored);
            }
            let progress = shared.lock_unpoisoned().progress;
            if progress.advanced_at.elapsed() > GAP_INTERVAL_MIN
                && gap_searched_at.elapsed() > gap_interval
            {
                (gap_searched_at, gap_interval) =
                    (Instant::now(), backoff::exponential(gap_interval, GAP_INTERVAL_MAX, 1));
                let Ok(Some(archived)) = repository.latest_wal_range().await else { continue };
                if progress.replayed.max(self.control.redo) < archived.from {
                    return ReplayEnd::Inspect;
                }
                if archived.timeline() == timeline {
                    self.find_invalid_record(shared, spool, archived.to).await;
                }
            }
        }
    }

    /// PostgreSQL waits at an invalid record as it does at the end of the WAL.
    async fn find_invalid_record(&self, shared: &Mutex<MonitorState>, spool: &Path, archived: Lsn) {
        let MonitorState { progress, is_on_timeline, .. } = *shared.lock_unpoisoned();
        let (at, spool) = (progress.replayed, spool.join("scan"));
        if !is_on_timeline
            || at >= archived
            || self.control.unsupported.is_some()
            || !progress.is_exhausted_for(GAP_INTERVAL_MIN, Instant::now())
        {
            return;
        }
        let next =
            read_next_record(self.job, &self.primary.repository, &spool, at..archived, false);
        if let Ok(next) = next.await {
            shared.lock_unpoisoned().unreplayed =
                (next == NextRecord::Invalid).then_some(UnreplayedWal { at, archived });
        }
    }
}

/// The end of the archived WAL when the server was started.
#[derive(Debug, Clone, Copy)]
pub(super) struct ArchiveEnd {
    pub(super) lsn: Lsn,
    pub(super) time: WallMillis,
    /// When the newest base backup ended.
    pub(super) backup_time: WallMillis,
}

/// Returns the standby cluster member's replay lag, in bytes and in milliseconds.
fn lag(
    sample: &ReplaySample,
    end: ArchiveEnd,
    is_exhausted: bool,
    is_demoted: bool,
    now: WallMillis,
) -> (u64, u64) {
    let bytes =
        end.lsn.max(sample.source_end.unwrap_or_default()).0.saturating_sub(sample.replayed.0);
    let as_of = match sample.replayed >= end.lsn {
        true => sample.committed.unwrap_or_default().max(end.time),
        false => sample.committed.unwrap_or(end.backup_time),
    };
    let age = Duration::from_millis(now.0.saturating_sub(as_of.0));
    // An idle primary still uploads occasionally. A longer gap means that it is down or cannot
    // upload.
    let is_idle =
        is_demoted || age < IDLE_UPLOAD_INTERVAL + WAL_INTERVAL_MAX + Duration::from_secs(60);
    match sample.source_end {
        Some(_) if bytes == 0 => (0, 0),
        None if is_exhausted && is_idle => (0, 0),
        _ => (bytes, millis(age)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_primary_has_no_lag_but_unreachable_one_does() {
        let end = ArchiveEnd { lsn: Lsn(100), time: WallMillis(5000), backup_time: WallMillis(0) };
        let at = |replayed, source_end: Option<u64>| ReplaySample {
            replayed: Lsn(replayed),
            source_end: source_end.map(Lsn),
            committed: Some(WallMillis(replayed * 50)),
            ..ReplaySample::default()
        };
        let (soon, late) = (WallMillis(60_000), WallMillis(3_600_000));
        assert_eq!(lag(&at(40, None), end, false, false, soon), (60, 58_000));
        assert_eq!(lag(&at(200, None), end, false, false, soon), (0, 50_000));
        assert_eq!(lag(&at(200, None), end, true, false, soon), (0, 0));
        assert_eq!(lag(&at(200, None), end, true, false, late), (0, 3_590_000));
        assert_eq!(lag(&at(200, None), end, true, true, late), (0, 0));
        assert_eq!(lag(&at(200, Some(200)), end, false, false, late), (0, 0));
        assert_eq!(lag(&at(200, Some(300)), end, true, false, soon), (100, 50_000));
    }
}

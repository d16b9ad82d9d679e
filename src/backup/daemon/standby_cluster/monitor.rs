//! Monitors the running server of a standby cluster member: reports its state, keeps its
//! configuration current, and returns when it must stop or restart.
//!
//! The server, the control plane and the repository are each polled in their own loop, so a slow
//! one does not delay the others.

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_domain::member::standby_cluster::StandbyClusterMember;
use quorate_domain::spec::StoredSpec;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::backup::{BackupCoverage, BackupStatus};
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt as _;
use quorate_types::{Lsn, WallMillis, backoff};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::upgrade::SourceVersion;
use super::{CONTROL_POLL_INTERVAL, PrimaryCluster, REQUEST_TIMEOUT, StandbyClusterTask};
use crate::daemon::polling::{PollSchedule, WAL_INTERVAL_MAX};
use crate::daemon::streaming::RemoteStreaming;
use crate::operations::configuration::CurrentSpec;
use crate::operations::hot_standby::HotStandby;
use crate::operations::promotion;
use crate::operations::recover::RecoveryProgress;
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

/// The two sources of a standby cluster's configuration: the backup repository and the local
/// control plane.
#[derive(Debug, Clone, Default)]
pub(super) struct SpecSources {
    pub(super) local: Option<CurrentSpec>,
    pub(super) stored: Option<StoredSpec>,
}

impl SpecSources {
    /// Returns the configuration that promoting this standby cluster would give it: the one in the
    /// backup repository merged with the local control plane's. `None` unless both are known,
    /// because the `pg_hba.conf` rules depend on both.
    pub(super) fn merged(&self) -> Option<ClusterSpec> {
        Some(self.stored.as_ref()?.merge_into(self.local.as_ref()?.destination()).spec)
    }
}

/// State shared by the loops that poll the standby server, the control plane and the backup
/// repository.
struct MonitorState {
    sources: SpecSources,
    /// The cluster configuration, merged from the backup repository and the local control plane.
    spec: Option<ClusterSpec>,
    /// Name of the control plane that is allowed to write to the backup repository.
    owner: String,
    polling: PollSchedule,
    progress: ReplayProgress,
    streaming: bool,
    stream_problem: Option<String>,
    /// Why the member cannot follow a major version upgrade of the primary cluster.
    upgrade_problem: Option<String>,
}

/// Monitors the PostgreSQL server of a standby cluster member from its start until it must stop.
pub(super) struct StandbyMonitor<'a> {
    pub(super) follower: &'a StandbyClusterTask,
    pub(super) primary: &'a PrimaryCluster,
    pub(super) server: &'a HotStandby<'a>,
    pub(super) recovery: &'a RecoveryProgress,
    pub(super) sources: &'a SpecSources,
    /// LSN at which replay started.
    pub(super) start: Lsn,
    /// Why the member could not follow a major version upgrade when it started.
    pub(super) upgrade_problem: Option<String>,
    /// Set once the server has responded to a query.
    pub(super) responded: &'a AtomicBool,
}

impl StandbyMonitor<'_> {
    pub(super) async fn run(&self, spool: PathBuf, stream: Option<RemoteStreaming<'_>>) {
        let shared = Mutex::new(MonitorState {
            sources: self.sources.clone(),
            spec: self.sources.merged(),
            owner: self.primary.owner.clone(),
            polling: PollSchedule::new(self.follower.archive_interval, Instant::now()),
            progress: ReplayProgress::new(Instant::now()),
            streaming: false,
            stream_problem: None,
            upgrade_problem: self.upgrade_problem.clone(),
        });
        tokio::select! {
            () = self.watch_server(&shared, spool.clone()) => {}
            () = self.watch_control_plane(&shared, spool, stream) => {}
            () = self.watch_repository(&shared) => {}
        }
        // Health checks fail before the server stops.
        let coverage = self.primary.coverage(&shared.lock_unpoisoned().owner);
        self.follower.write_status(BackupStatus { coverage, ..BackupStatus::default() }).await;
    }

    async fn watch_server(&self, shared: &Mutex<MonitorState>, spool: PathBuf) {
        let follower = self.follower;
        let mut session = SqlSession::new(self.server.target(spool.clone()), REQUEST_TIMEOUT);
        let (mut fetch_error, mut reload_due) = (None::<(String, Instant)>, false);
        let (mut last, initial) = (None::<(ReplaySample, Instant)>, self.sources.merged());
        while !promotion::is_requested(&follower.state_dir) {
            let sample = ReplaySample::take(&mut session).await.ok();
            let at = Instant::now();
            if let Some(sample) = sample {
                self.responded.store(true, Ordering::Relaxed);
                if !sample.in_recovery {
                    warn!(
                        member = follower.member.name,
                        "the standby was promoted outside Quorate; stopping it"
                    );
                }
                if sample.paused || !sample.in_recovery {
                    return;
                }
                let state = &mut *shared.lock_unpoisoned();
                let advanced = state.progress.record(&sample, at);
                state.streaming = sample.source_end.is_some();
                state.polling.record(advanced, state.streaming, at);
                fetch_error.take_if(|_| advanced);
                last = Some((sample, at));
            }
            let (spec, repository_owner, progress, interval, stream_problem) = {
                let state = shared.lock_unpoisoned();
                let interval = state.polling.wal_interval(at);
                (
                    state.spec.clone(),
                    state.owner.clone(),
                    state.progress,
                    interval,
                    state.stream_problem.clone(),
                )
            };
            // The next attempt reads the key file again, and reports a key that is too old.
            if self.primary.repository.keys.require_newest().is_err() {
                return;
            }
            let is_promoted_here = repository_owner == follower.member.control_plane;
            if is_promoted_here && progress.advanced_at.elapsed() > END_OF_WAL_TIMEOUT {
                return;
            }
            if !self.server.serves_reads()
                && follower.retries_reads(spec != initial, spec.is_some())
            {
                return;
            }
            fetch_error = self.recovery.take_error().map(|reason| (reason, at)).or(fetch_error);
            fetch_error.take_if(|(_, since)| since.elapsed() > interval + ERROR_GRACE);
            let mut problems: Vec<_> =
                fetch_error.iter().map(|(reason, _)| reason.clone()).collect();
            let upgrade_problem = shared.lock_unpoisoned().upgrade_problem.clone();
            let is_superseded = upgrade_problem.is_some();
            // The stream cannot work until the member has the other version.
            problems.extend(upgrade_problem.or(stream_problem));
            problems.extend(follower.reads_problem());

            let spec = spec.unwrap_or_else(|| ClusterSpec::new(Vec::new()));
            match self.server.write_files(&spool, &spec, interval) {
                Ok(changed) => reload_due |= changed,
                Err(error) => {
                    problems.push(format!("could not update the standby's configuration: {error}"))
                }
            }
            if reload_due && sample.is_some() {
                reload_due = session.reload().await.is_err();
            }

            let mut coverage = self.primary.coverage(&repository_owner);
            // One failed sample does not take the member out of a load balancer.
            if let Some((sample, _)) = last.filter(|(_, at)| at.elapsed() < 2 * REQUEST_TIMEOUT) {
                let quiet_period = 2 * follower.archive_interval + SAMPLE_INTERVAL;
                let is_exhausted = fetch_error.is_none()
                    && !is_superseded
                    && progress.is_exhausted_for(quiet_period, at);
                let (lag_bytes, lag_ms) = lag(
                    &sample,
                    self.primary.archive_end(),
                    is_exhausted,
                    repository_owner.is_empty(),
                    now(),
                );
                coverage.until = coverage.until.max(sample.committed);
                coverage.streams = sample.source_end.is_some();
                coverage = BackupCoverage {
                    following: Some(StandbyClusterMember {
                        timeline: Some(self.primary.wal_range.timeline()),
                        replayed: sample.replayed,
                        lag_bytes,
                        lag_ms,
                        streaming: coverage.streams,
                        serves_reads: self.server.serves_reads(),
                        hba: spec.hba,
                    }),
                    ..coverage
                };
            }
            follower
                .write_status(BackupStatus { coverage, problems, ..BackupStatus::default() })
                .await;
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn watch_control_plane(
        &self,
        shared: &Mutex<MonitorState>,
        spool: PathBuf,
        mut stream: Option<RemoteStreaming<'_>>,
    ) {
        let follower = self.follower;
        let mut session = SqlSession::new(self.server.target(spool), REQUEST_TIMEOUT);
        loop {
            sleep(CONTROL_POLL_INTERVAL).await;
            if !follower.is_awaiting_members().await {
                return;
            }
            let (repository_owner, streaming) = {
                let state = &mut *shared.lock_unpoisoned();
                state.sources.local = follower.local_configuration();
                state.spec = state.sources.merged();
                (state.owner.clone(), state.streaming)
            };
            if let Some(stream) = stream.as_mut().filter(|_| self.responded.load(Ordering::Relaxed))
            {
                // A data center that was declared lost may still be writing.
                let wanted = !repository_owner.is_empty()
                    && repository_owner != follower.member.control_plane;
                stream.reconcile(&mut session, wanted, streaming).await;
                shared.lock_unpoisoned().stream_problem = stream.problem();
            }
        }
    }

    async fn watch_repository(&self, shared: &Mutex<MonitorState>) {
        let (repository, timeline) = (&self.primary.repository, self.primary.wal_range.timeline());
        let (mut gap_searched_at, mut gap_interval) = (Instant::now(), GAP_INTERVAL_MIN);
        let mut version = None;
        loop {
            sleep(SAMPLE_INTERVAL).await;
            if !shared.lock_unpoisoned().polling.take_metadata_turn(Instant::now()) {
                continue;
            }
            if let Ok(Some(owner)) = repository.repositories.owner().await {
                shared.lock_unpoisoned().owner = owner.control_plane;
            }
            if shared.lock_unpoisoned().owner == self.follower.member.control_plane {
                continue;
            }
            let system = repository.repositories.system();
            match self.follower.source_version(system, self.server.user).await {
                Ok(SourceVersion::Changed(_)) => return,
                Ok(SourceVersion::Linkable(upgrade)) => {
                    let state = &mut *shared.lock_unpoisoned();
                    let is_stalled = state.progress.advanced_at.elapsed() > 2 * WAL_INTERVAL_MAX;
                    if state.progress.replayed > upgrade.checkpoint || is_stalled {
                        return;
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
                return;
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
                let state = &mut *shared.lock_unpoisoned();
                state.sources.stored = Some(stored);
                state.spec = state.sources.merged();
            }
            let progress = shared.lock_unpoisoned().progress;
            if progress.advanced_at.elapsed() > GAP_INTERVAL_MIN
                && gap_searched_at.elapsed() > gap_interval
            {
                (gap_searched_at, gap_interval) =
                    (Instant::now(), backoff::exponential(gap_interval, GAP_INTERVAL_MAX, 1));
                let wal_range = repository.latest_wal_range().await.ok().flatten();
                if wal_range
                    .is_some_and(|wal_range| progress.replayed.max(self.start) < wal_range.from)
                {
                    return;
                }
            }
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
        _ => (bytes, u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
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

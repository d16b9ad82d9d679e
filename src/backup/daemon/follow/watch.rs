//! Monitors the running server of a standby cluster member: reports its state, keeps its
//! configuration current, and returns when it must stop or restart.
//!
//! The server, the control plane and the repository are each polled in their own loop, so a slow
//! one does not delay the others.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_domain::backup::{Coverage, Note};
use quorate_domain::specification::StoredSpec;
use quorate_domain::standby::Following;
use quorate_domain::state::ClusterSpec;
use quorate_postgres::sql::Session;
use quorate_types::{Lsn, WallMillis};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{CONTROL_INTERVAL, Course, Follower, REQUEST_TIMEOUT};
use crate::configuration;
use crate::daemon::configuration::Current;
use crate::daemon::hot_standby::HotStandby;
use crate::daemon::polling::{Polling, WAL_INTERVAL_MAX};
use crate::daemon::promotion;
use crate::daemon::recover::Watched;
use crate::daemon::replay_state::{Progress, Sample};
use crate::daemon::stream::Stream;
use crate::log::{IDLE_UPLOAD_INTERVAL, now, timelines};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// After another member's promotion, replay that does not advance for this long is complete.
const END_OF_WAL: Duration = Duration::from_secs(4);
/// Bounds of the interval between searches for a WAL gap. Each search lists all archived WAL.
const GAP_INTERVAL_MIN: Duration = Duration::from_secs(60);
const GAP_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Time after the next poll for which a failed download is still reported. The poll retries for 30
/// s.
const ERROR_GRACE: Duration = Duration::from_secs(45);

/// The two sources of the configuration that the server runs with.
#[derive(Debug, Clone, Default)]
pub(super) struct Sources {
    pub(super) own: Option<Current>,
    pub(super) stored: Option<StoredSpec>,
}

impl Sources {
    /// The configuration that a promotion would give the cluster. Without both sources the hba rules are unknown.
    pub(super) fn merged(&self) -> Option<ClusterSpec> {
        Some(self.stored.as_ref()?.merge_into(self.own.as_ref()?.destination()).spec)
    }
}

/// The state that the loops share.
struct Shared {
    sources: Sources,
    /// The merged configuration.
    spec: Option<ClusterSpec>,
    /// The control plane that owns the repository.
    leader: String,
    polling: Polling,
    progress: Progress,
    streaming: bool,
    stream_problem: Option<String>,
}

/// Monitors one run of the server.
pub(super) struct Watch<'a> {
    pub(super) follower: &'a Follower,
    pub(super) course: &'a Course,
    pub(super) server: &'a HotStandby<'a>,
    pub(super) watched: &'a Watched,
    pub(super) sources: &'a Sources,
    /// LSN at which replay started.
    pub(super) start: Lsn,
    /// Set once the server has responded to a query.
    pub(super) answered: &'a AtomicBool,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Watch<'_> {
    pub(super) async fn run(&self, spool: PathBuf, stream: Option<Stream<'_>>) {
        let shared = Mutex::new(Shared {
            sources: self.sources.clone(),
            spec: self.sources.merged(),
            leader: self.course.leader.clone(),
            polling: Polling::new(self.follower.archive_interval, Instant::now()),
            progress: Progress::new(Instant::now()),
            streaming: false,
            stream_problem: None,
        });
        tokio::select! {
            () = self.watch_server(&shared, spool.clone()) => {}
            () = self.watch_control_plane(&shared, spool, stream) => {}
            () = self.watch_repository(&shared) => {}
        }
        // Health checks fail before the server stops.
        let coverage = self.course.coverage(&lock(&shared).leader);
        self.follower.say(Note { coverage, ..Note::default() }).await;
    }

    async fn watch_server(&self, shared: &Mutex<Shared>, spool: PathBuf) {
        let follower = self.follower;
        let mut session = Session::new(self.server.target(spool.clone()), REQUEST_TIMEOUT);
        let (mut fetch_error, mut reload_due) = (None::<(String, Instant)>, false);
        let (mut last, initial) = (None::<(Sample, Instant)>, self.sources.merged());
        while !promotion::is_requested(&follower.state_dir) {
            let sample = Sample::take(&mut session).await.ok();
            let at = Instant::now();
            if let Some(sample) = sample {
                self.answered.store(true, Ordering::Relaxed);
                if !sample.in_recovery {
                    warn!(
                        member = follower.member.name,
                        "the standby was promoted by hand: stopping it"
                    );
                }
                if sample.paused || !sample.in_recovery {
                    return;
                }
                let state = &mut *lock(shared);
                let advanced = state.progress.record(&sample, at);
                state.streaming = sample.source_end.is_some();
                state.polling.record(advanced, state.streaming, at);
                fetch_error.take_if(|_| advanced);
                last = Some((sample, at));
            }
            let (spec, leader, progress, interval, stream_problem) = {
                let state = lock(shared);
                let interval = state.polling.wal_interval(at);
                (
                    state.spec.clone(),
                    state.leader.clone(),
                    state.progress,
                    interval,
                    state.stream_problem.clone(),
                )
            };
            // The next attempt reads the key file again, and reports a key that is too old.
            if self.course.place.keys.require_newest().is_err() {
                return;
            }
            let is_promoted_here = leader == follower.member.control_plane;
            if is_promoted_here && progress.advanced_at.elapsed() > END_OF_WAL {
                return;
            }
            if !self.server.serves_reads()
                && follower.retries_reads(spec != initial, spec.is_some())
            {
                return;
            }
            fetch_error = self.watched.told().map(|why| (why, at)).or(fetch_error);
            fetch_error.take_if(|(_, since)| since.elapsed() > interval + ERROR_GRACE);
            let mut problems: Vec<_> = fetch_error.iter().map(|(why, _)| why.clone()).collect();
            problems.extend(stream_problem.into_iter().chain(follower.reads_problem()));

            let spec = spec.unwrap_or_else(|| ClusterSpec::of(Vec::new()));
            match self.server.write_files(&spool, &spec, interval) {
                Ok(changed) => reload_due |= changed,
                Err(error) => {
                    problems.push(format!("could not update the standby's configuration: {error}"))
                }
            }
            if reload_due && sample.is_some() {
                reload_due = session.reload().await.is_err();
            }

            let mut coverage = self.course.coverage(&leader);
            // One failed sample does not take the member out of a load balancer.
            if let Some((sample, _)) = last.filter(|(_, at)| at.elapsed() < 2 * REQUEST_TIMEOUT) {
                let settle = 2 * follower.archive_interval + SAMPLE_INTERVAL;
                let is_exhausted = fetch_error.is_none() && progress.is_exhausted_for(settle, at);
                let (lag_bytes, lag_ms) =
                    lag(&sample, self.course.end(), is_exhausted, leader.is_empty(), now());
                coverage.until = coverage.until.max(sample.committed);
                coverage.streams = sample.source_end.is_some();
                coverage = Coverage {
                    following: Some(Following {
                        timeline: Some(self.course.reach.timeline()),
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
            follower.say(Note { coverage, problems, ..Note::default() }).await;
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn watch_control_plane(
        &self,
        shared: &Mutex<Shared>,
        spool: PathBuf,
        mut stream: Option<Stream<'_>>,
    ) {
        let follower = self.follower;
        let mut session = Session::new(self.server.target(spool), REQUEST_TIMEOUT);
        loop {
            sleep(CONTROL_INTERVAL).await;
            if !follower.awaits().await {
                return;
            }
            let (leader, streaming) = {
                let state = &mut *lock(shared);
                state.sources.own = follower.own_configuration();
                state.spec = state.sources.merged();
                (state.leader.clone(), state.streaming)
            };
            if let Some(stream) = stream.as_mut().filter(|_| self.answered.load(Ordering::Relaxed))
            {
                // A data center that was declared lost may still be writing.
                let wanted = !leader.is_empty() && leader != follower.member.control_plane;
                stream.keep(&mut session, wanted, streaming).await;
                lock(shared).stream_problem = stream.problem();
            }
        }
    }

    async fn watch_repository(&self, shared: &Mutex<Shared>) {
        let (place, timeline) = (&self.course.place, self.course.reach.timeline());
        let (mut gap_searched_at, mut gap_interval) = (Instant::now(), GAP_INTERVAL_MIN);
        let mut version = None;
        loop {
            sleep(SAMPLE_INTERVAL).await;
            if !lock(shared).polling.take_metadata_turn(Instant::now()) {
                continue;
            }
            if let Ok(Some(owner)) = place.sites.owner().await {
                lock(shared).leader = owner.control_plane;
            }
            if lock(shared).leader == self.follower.member.control_plane {
                continue;
            }
            if timelines(&place.sites).await.ok().and_then(|mut all| all.pop_last())
                > Some(timeline)
            {
                return;
            }
            // An unreachable repository may hide the newest version: never go back to an older one.
            let newest =
                configuration::names(&place.sites).await.ok().and_then(|mut all| all.pop());
            if let Some(name) = newest.filter(|name| Some(name) > version.as_ref())
                && let Ok(stored) = configuration::read(&place.sites, &place.seal, &name).await
            {
                version = Some(name);
                let state = &mut *lock(shared);
                state.sources.stored = Some(stored);
                state.spec = state.sources.merged();
            }
            let progress = lock(shared).progress;
            if progress.advanced_at.elapsed() > GAP_INTERVAL_MIN
                && gap_searched_at.elapsed() > gap_interval
            {
                (gap_searched_at, gap_interval) =
                    (Instant::now(), (gap_interval * 2).min(GAP_INTERVAL_MAX));
                let reach = place.reach().await.ok().flatten();
                if reach.is_some_and(|reach| progress.replayed.max(self.start) < reach.from) {
                    return;
                }
            }
        }
    }
}

/// The end of the archived WAL when the server was started.
#[derive(Debug, Clone, Copy)]
pub(super) struct KnownEnd {
    pub(super) lsn: Lsn,
    pub(super) time: WallMillis,
    /// When the newest base backup ended.
    pub(super) backup_time: WallMillis,
}

/// The lag in bytes and in milliseconds.
fn lag(
    sample: &Sample,
    end: KnownEnd,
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
    fn an_idle_primary_is_no_lag_and_a_silent_one_is() {
        let end = KnownEnd { lsn: Lsn(100), time: WallMillis(5000), backup_time: WallMillis(0) };
        let at = |replayed, source_end: Option<u64>| Sample {
            replayed: Lsn(replayed),
            source_end: source_end.map(Lsn),
            committed: Some(WallMillis(replayed * 50)),
            ..Sample::default()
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

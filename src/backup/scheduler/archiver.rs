//! Decides when the primary uploads WAL: every interval while clients write, and rarely while the
//! cluster is idle.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_types::{Lsn, Timeline, WallMillis};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::Intervals;
use crate::wal::{IdleScanner, SLICE_BYTES, TimelineLsn, WalSource, WalUploader, durable_end};

/// Time for which `pg_wal` is still checked for WAL to archive after PostgreSQL stops responding. A
/// shutdown checkpoint can take minutes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of flush LSNs whose time is remembered during a backlog.
const SAMPLES_MAX: usize = 4096;

/// The primary's flush LSN, as sampled in one iteration of the backup scheduler.
#[derive(Debug, Clone, Copy)]
pub(super) struct FlushPoint {
    pub(super) lsn: Lsn,
    /// The next transaction ID, read after `lsn`.
    pub(super) next_xid: u32,
    /// Start time of the scheduler tick that read the flush LSN.
    pub(super) at: Instant,
}

/// Archives the WAL of one timeline.
pub(super) struct Archiver {
    uploader: WalUploader,
    source: WalSource,
    timeline: Timeline,
    intervals: Intervals,
    latest: FlushPoint,
    /// Scans new WAL for client activity; `None` before the first upload.
    scanner: Option<IdleScanner>,
    /// When the last upload completed, and whether it contained client activity.
    last_upload: Option<(Instant, bool)>,
    /// The end of the WAL that is being uploaded, and whether it contains client activity.
    target: Option<(FlushPoint, bool)>,
    /// Unarchived flush LSNs with their times, oldest first.
    samples: VecDeque<(Lsn, WallMillis)>,
    complete_until: Option<WallMillis>,
    failure: Option<String>,
    requested: bool,
    draining_since: Option<Instant>,
}

impl Archiver {
    pub(super) fn new(
        uploader: WalUploader,
        source: WalSource,
        timeline: Timeline,
        intervals: Intervals,
        latest: FlushPoint,
    ) -> Self {
        Self {
            uploader,
            source,
            timeline,
            intervals,
            latest,
            scanner: None,
            last_upload: None,
            target: None,
            samples: VecDeque::new(),
            complete_until: None,
            failure: None,
            requested: false,
            draining_since: None,
        }
    }

    /// End of the archived WAL.
    pub(super) fn archived(&self) -> TimelineLsn {
        (self.timeline, self.uploader.archived_lsn())
    }

    /// Number of WAL ranges that could not be archived because they were already removed.
    pub(super) fn gap_count(&self) -> usize {
        self.uploader.gaps().len()
    }

    /// Makes the next scheduler tick upload any pending WAL, even if the cluster is idle.
    pub(super) fn request_upload(&mut self) {
        self.requested = true;
    }

    /// Returns the time up to which all client commits are archived, if it has advanced.
    pub(super) fn take_complete_until(&mut self) -> Option<WallMillis> {
        self.complete_until.take()
    }

    /// The error of the last upload, until a retry succeeds.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Decides whether the WAL up to `flush`, which was read at the time `at`, is due for upload.
    pub(super) async fn plan(&mut self, flush: FlushPoint, at: WallMillis, may_defer: bool) {
        self.latest = flush;
        let is_archived = self.uploader.archived_lsn() >= flush.lsn;
        let is_idle = is_archived || self.is_idle(flush.lsn).await;
        if is_idle {
            self.samples.clear();
            self.complete_until = Some(at);
        } else {
            if self.samples.len() >= SAMPLES_MAX {
                self.samples = self.samples.iter().step_by(2).copied().collect();
            }
            self.samples.push_back((flush.lsn, at));
        }
        if is_archived {
            self.scanner.get_or_insert_with(|| IdleScanner::new(flush.lsn, flush.next_xid));
            return;
        }
        let is_due = match self.target {
            // If every tick moved the target, uploads to a slow store would never pause.
            Some((target, _)) => flush.lsn.0 / SLICE_BYTES > target.lsn.0 / SLICE_BYTES,
            None => self.failure.is_some() || self.is_due(flush, is_idle, may_defer),
        };
        if is_due {
            (self.target, self.requested) = (Some((flush, !is_idle)), false);
        }
    }

    /// Waits until one more chunk of the planned WAL is archived, or until `deadline`. Returns
    /// whether uploads are still running. After a failure, the next tick plans them again.
    pub(super) async fn advance(&mut self, deadline: Instant) -> bool {
        let Some((target, is_active)) = self.target else { return false };
        let before = self.uploader.archived_lsn();
        if let Err(error) = self.uploader.upload_next_until(target.lsn, sleep_until(deadline)).await
        {
            (self.target, self.failure) = (None, Some(error.to_string()));
            return false;
        }
        let archived = self.uploader.archived_lsn();
        if archived > before {
            self.failure = None;
        }
        while let Some(&(lsn, at)) = self.samples.front()
            && lsn <= archived
        {
            self.complete_until = Some(at);
            self.samples.pop_front();
        }
        if archived >= target.lsn {
            self.scanner = Some(IdleScanner::new(target.lsn, target.next_xid));
            (self.last_upload, self.target) = (Some((target.at, is_active)), None);
        }
        self.target.is_some()
    }

    fn is_due(&self, flush: FlushPoint, is_idle: bool, may_defer: bool) -> bool {
        let Some((uploaded_at, was_active)) = self.last_upload else { return true };
        let wait = match (is_idle && may_defer, was_active) {
            (false, _) => self.intervals.archive,
            // This upload dates the repository after the last commit, for restores to a time
            // without the cluster.
            (true, true) => self.intervals.settle.max(self.intervals.archive),
            (true, false) => self.intervals.idle,
        };
        // A full slice costs one request whenever it is sent.
        let has_full_slice =
            flush.lsn.0 / SLICE_BYTES > self.uploader.archived_lsn().0 / SLICE_BYTES;
        // The first commit after idle WAL does not wait for an interval that an idle upload began.
        let resumes = !is_idle && !was_active;
        // Ticks jitter, so the nearest one counts.
        let elapsed = flush.at.duration_since(uploaded_at) + self.intervals.tick() / 2;
        self.requested || has_full_slice || resumes || elapsed >= wait
    }

    async fn is_idle(&mut self, flushed: Lsn) -> bool {
        let Some(mut scanner) = self.scanner.take() else { return false };
        let (source, timeline) = (self.source.clone(), self.timeline);
        let scan = move || (scanner.is_idle(&source, timeline, flushed), scanner);
        let Ok((is_idle, scanner)) = spawn_blocking(scan).await else { return false };
        self.scanner = Some(scanner);
        is_idle
    }

    /// Plans the upload of all valid WAL in `pg_wal` without asking the server, which has stopped
    /// or is stopping. Returns whether another call may find more.
    pub(super) async fn plan_drain(&mut self) -> bool {
        let is_first = self.draining_since.is_none();
        let since = *self.draining_since.get_or_insert_with(Instant::now);
        if since.elapsed() > DRAIN_TIMEOUT {
            return false;
        }
        let (source, timeline) = (self.source.clone(), self.timeline);
        let archived = self.uploader.archived_lsn();
        let flushed = self.latest.lsn.max(archived);
        let find_end = move || {
            let end_after = |lsn| durable_end(&source, timeline, lsn).filter(|end| *end > lsn);
            // Later the files may have been rewound or replaced, so a retry trusts them only as far
            // as they have valid records.
            end_after(flushed).or(is_first.then_some(flushed)).or_else(|| end_after(archived))
        };
        let end = spawn_blocking(find_end).await.ok().flatten();
        self.target = end.map(|lsn| (FlushPoint { lsn, ..self.latest }, true));
        self.failure = None;
        true
    }
}

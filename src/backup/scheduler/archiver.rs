//! Decides when the primary uploads WAL: every interval while clients write, and rarely while the
//! cluster is idle.

use std::time::Duration;

use quorate_types::{Lsn, Timeline};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::Intervals;
use crate::Error;
use crate::wal::{IdleScanner, SLICE_BYTES, TimelineLsn, WalSource, WalUploader, durable_end};

/// Time for which `pg_wal` is still checked for WAL to archive after PostgreSQL stops responding. A
/// shutdown checkpoint can take minutes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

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

    /// Uploads the pending WAL if that is due. Returns whether every client commit up to `flush` is
    /// archived, and the error of a failed upload, which the next tick retries.
    pub(super) async fn tick(
        &mut self,
        flush: FlushPoint,
        may_defer: bool,
    ) -> (bool, Option<Error>) {
        self.latest = flush;
        if self.uploader.archived_lsn() >= flush.lsn {
            self.scanner.get_or_insert_with(|| IdleScanner::new(flush.lsn, flush.next_xid));
            return (true, None);
        }
        let is_idle = self.is_idle(flush.lsn).await;
        if !self.is_due(flush, is_idle, may_defer) {
            return (is_idle, None);
        }
        if let Err(error) = self.upload(flush.lsn).await {
            return (is_idle, Some(error));
        }
        self.scanner = Some(IdleScanner::new(flush.lsn, flush.next_xid));
        (self.last_upload, self.requested) = (Some((flush.at, !is_idle)), false);
        (true, None)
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

    async fn upload(&mut self, end: Lsn) -> Result<(), Error> {
        while self.uploader.archived_lsn() < end {
            self.uploader.upload_next(end).await?;
        }
        Ok(())
    }

    /// Uploads all valid WAL in `pg_wal` without asking the server, which has stopped or is
    /// stopping. Returns whether another call may find more.
    pub(super) async fn drain(&mut self) -> Result<bool, Error> {
        let is_first = self.draining_since.is_none();
        let since = *self.draining_since.get_or_insert_with(Instant::now);
        if since.elapsed() > DRAIN_TIMEOUT {
            return Ok(false);
        }
        let (source, timeline) = (self.source.clone(), self.timeline);
        let flushed = self.latest.lsn.max(self.uploader.archived_lsn());
        let end = spawn_blocking(move || durable_end(&source, timeline, flushed)).await;
        // Later the files may have been rewound or replaced, so they are trusted only if a further
        // valid record follows.
        if let Some(end) = end.ok().flatten().filter(|end| *end > flushed) {
            self.upload(end).await?;
        } else if is_first {
            self.upload(flushed).await?;
        }
        Ok(true)
    }
}

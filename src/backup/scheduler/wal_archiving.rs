//! The scheduler's WAL archiving steps: the primary uploads WAL, and a standby fills gaps and
//! releases the WAL that is archived. The upload itself is in [`crate::wal`].

use quorate_types::{Timeline, WallMillis};
use tokio::time::Instant;
use tracing::warn;

use super::archiver::{Archiver, FlushPoint};
use super::intervals::TICK;
use super::{BackupScheduler, OpenRepository};
use crate::Error;
use crate::wal::{self, TimelineLsn, WalSource, WalUploader};

impl BackupScheduler {
    /// On the primary: archives the WAL of `timeline` that was flushed at `at`, if that is due.
    /// Returns whether some of it was already removed, which leaves a gap.
    pub(super) async fn archive_wal(
        &mut self,
        repository: &OpenRepository,
        source: &WalSource,
        timeline: Timeline,
        flush: FlushPoint,
        at: WallMillis,
        may_defer: bool,
    ) -> Result<bool, Error> {
        if self.archiver.as_ref().is_none_or(|archiver| archiver.archived().0 != timeline) {
            self.start_archiver(repository, source, timeline, flush).await?;
        }
        Ok(self.tick_archiver(flush, at, may_defer).await)
    }

    /// Starts archiving a timeline's WAL, after uploading any WAL of earlier timelines that the
    /// repositories lack.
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

    /// Archives for one tick at most, so that a backlog delays no other step. Returns whether the
    /// archive has a new gap.
    async fn tick_archiver(&mut self, flush: FlushPoint, at: WallMillis, may_defer: bool) -> bool {
        let Some(archiver) = &mut self.archiver else { return false };
        let (gaps, deadline) = (archiver.gap_count(), Instant::now() + TICK);
        archiver.plan(flush, at, may_defer).await;
        let has_new_gap = |archiver: &Archiver| archiver.gap_count() > gaps;
        while self.advance_archiver(deadline).await
            && Instant::now() < deadline
            && !self.archiver.as_ref().is_some_and(has_new_gap)
        {
            self.write_progress().await;
        }
        if let Some(failure) = self.archiver.as_ref().and_then(Archiver::failure).map(str::to_owned)
        {
            self.report_problem(&failure);
        }
        self.archiver.as_ref().is_some_and(has_new_gap)
    }

    /// Waits for the next chunk, and records the end of the archived WAL in the status. Returns
    /// whether uploads are still running.
    async fn advance_archiver(&mut self, deadline: Instant) -> bool {
        let Some(archiver) = &mut self.archiver else { return false };
        let (is_running, archived) = (archiver.advance(deadline).await, archiver.archived());
        self.status.coverage.until = archiver.take_complete_until().or(self.status.coverage.until);
        self.set_archived(archived);
        is_running
    }

    /// Writes the status file in the middle of a tick, whose problems are not all collected yet.
    async fn write_progress(&mut self) {
        let written = self.written_status.as_ref().unwrap_or(&self.status).problems.clone();
        let collected = std::mem::replace(&mut self.status.problems, written);
        self.write_status().await;
        self.status.problems = collected;
    }

    /// Archives the WAL of a primary that has stopped or is stopping.
    pub(super) async fn drain(&mut self) {
        let Some(archiver) = &mut self.archiver else { return };
        if !archiver.plan_drain().await {
            self.archiver = None;
            return;
        }
        while self.advance_archiver(Instant::now() + TICK).await {
            self.write_progress().await;
        }
        if let Some(error) = self.archiver.as_ref().and_then(Archiver::failure) {
            warn!(error, "could not archive the last WAL of a stopped primary");
        }
        self.write_progress().await;
    }

    /// On a standby: fills gaps in the WAL archive from local WAL, then lets PostgreSQL remove the
    /// WAL that is archived.
    pub(super) async fn release_wal(
        &mut self,
        repository: &OpenRepository,
        source: &WalSource,
        local_end: Option<TimelineLsn>,
    ) -> Result<(), Error> {
        let to = (&repository.repositories, &repository.cipher);
        let Some(archive_end) = wal::archived_end(to, source).await? else { return Ok(()) };
        if wal::backfill_wal(to, source, local_end, self.status.log_until, archive_end).await? {
            self.set_archived(archive_end);
        }
        Ok(())
    }

    fn set_archived(&mut self, archived: TimelineLsn) {
        (self.status.log_wanted, self.status.log_until) = (Some(archived.1), Some(archived));
    }
}

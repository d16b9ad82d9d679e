//! Replays archived WAL in a clone while it is downloaded, so that restartpoints remove it again.
//!
//! A private server does this before the clone becomes the member's data. The member itself never
//! has a `restore_command`, because it must receive no WAL while it is sealed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_postgres::data_dir::standalone::SavedConfig;
use quorate_postgres::scratch_space::ScratchSpace;
use quorate_types::Lsn;
use tokio::time::{Instant, sleep};

use super::{Error, PROGRESS_INTERVAL, host_error, unusable};
use crate::base::{BackupSummary, Progress};
use crate::operations::recover::{RecoveryJob, RecoveryProgress, recover_and_truncate};
use crate::repositories::OpenRepository;
use crate::restore::RecoveryTarget;
use crate::wal::WalRange;

/// Number of segments that the member replays itself. Starting a server for them is not worth it.
const TAIL_SEGMENTS: u64 = 6;
/// Distance of the recovery target from the end of the archive. A complete record must follow the
/// target, and the end of a segment can be unused.
const MARGIN_SEGMENTS: u64 = 2;
/// Maximum time without a request for WAL. It covers the server's start and last restartpoint.
const STALL_TIMEOUT: Duration = Duration::from_secs(900);

/// Replays WAL until little is left in the archive. Returns an LSN in the first segment that the
/// clone still needs, and the archived range.
pub(super) async fn catch_up(
    mut job: RecoveryJob<'_>,
    repository: &OpenRepository,
    backup: &BackupSummary,
    progress: &Progress,
) -> Result<(Lsn, WalRange), Error> {
    let (mut needed_from, mut previous_backlog) = (backup.start, u64::MAX);
    loop {
        let Some(range) = repository.wal_range_of(job.timeline).await? else {
            return unusable("the WAL of the primary's timeline is no longer in the repositories");
        };
        let backlog = range.to.0.saturating_sub(needed_from.0);
        let target =
            Lsn(range.to.0.saturating_sub(MARGIN_SEGMENTS * job.segment_bytes)).max(backup.stop);
        // Each round starts at a restartpoint, so a busy primary always stays somewhat ahead.
        if backlog <= TAIL_SEGMENTS * job.segment_bytes
            || backlog >= previous_backlog
            || target >= range.to
        {
            return Ok((needed_from, range));
        }
        job.target = RecoveryTarget::Lsn(target);
        let config = SavedConfig::read(job.data, job.user).map_err(host_error)?;
        let replay = RecoveryProgress::default();
        let (data, wal) =
            (ScratchSpace::urgent(job.data), ScratchSpace::urgent(job.data.join("pg_wal")));
        let end = tokio::select! {
            end = recover_and_truncate(&job, repository, &replay) => end?,
            () = await_stall(&replay, progress) => return unusable("WAL replay has stalled"),
            full = data.exhausted() => return Err(host_error(full)),
            full = wal.exhausted() => return Err(host_error(full)),
        };
        config.restore(job.data, job.user).map_err(host_error)?;
        (needed_from, previous_backlog) = (Lsn(end.0.saturating_sub(1)), backlog);
    }
}

/// Reports the replay as progress of the clone, and completes once it has stalled.
async fn await_stall(replay: &RecoveryProgress, progress: &Progress) {
    let (mut segments, mut since) = (0, Instant::now());
    while since.elapsed() < STALL_TIMEOUT {
        progress.step();
        sleep(PROGRESS_INTERVAL).await;
        let now = replay.segments.load(Ordering::Relaxed);
        if now != segments {
            (segments, since) = (now, Instant::now());
        }
    }
}

//! Reads each WAL segment before a recovering server does, and further ahead while a drop is open,
//! so that replay never enters a drop that contains its target. See [`crate::wal::drops`].

use std::io;

use quorate_host::fs::{self, File};
use quorate_postgres::wal::Segment;
use tokio::task::spawn_blocking;

use super::fetch::open_fetched;
use super::recover::{RecoveryJob, RecoveryProgress};
use crate::wal::WalFetcher;
use crate::wal::drops::reader::DropReader;
use crate::wal::drops::{DropSearch, EarlyStop};

/// The scan of one run of a recovering server.
#[derive(Default)]
pub(super) struct DropScan(Option<DropReader>);

impl DropScan {
    /// Scans `file`, the segment that the server has requested. Returns where replay must stop if
    /// the server must not receive it with its present target.
    pub(super) async fn check(
        &mut self,
        job: &RecoveryJob<'_>,
        progress: &RecoveryProgress,
        fetcher: &mut WalFetcher,
        segment: Segment,
        file: &File,
    ) -> io::Result<Option<EarlyStop>> {
        let Some(from) = progress.drop_scan_start else { return Ok(None) };
        let (bytes, major) = (job.segment_bytes, job.binaries.major());
        let mut reader = self.0.take().unwrap_or_else(|| {
            // A server that was restarted has replayed the earlier segments.
            let from = from.max(segment.start(bytes));
            DropReader::new(from, DropSearch::new(job.target.clone(), job.inclusive))
        });
        while !reader.is_at_end && !reader.search.is_finished() {
            let number = reader.position().0 / bytes;
            let next = if number == segment.number {
                Some(file.try_clone()?)
            } else if number < segment.number || reader.search.is_undecided() {
                fetch_segment(fetcher, number, bytes).await?
            } else {
                break;
            };
            match next {
                Some(next) => {
                    reader = spawn_blocking(move || reader.read(&next, bytes, major)).await??
                }
                None => reader.is_at_end = true,
            }
        }
        let ends_early = reader.is_at_end && !reader.search.has_reached_target();
        if ends_early && job.cut.is_none() && !progress.is_damaged() {
            reader.search.observe_end(reader.position());
        }
        let stop = reader.search.early_stop();
        // The last segment may have grown when the server requests it again.
        self.0 = (!ends_early).then_some(reader);
        Ok(stop)
    }
}

pub(super) async fn fetch_segment(
    fetcher: &mut WalFetcher,
    number: u64,
    bytes: u64,
) -> io::Result<Option<File>> {
    let name = Segment { timeline: fetcher.timeline_of(number), number }.file_name(bytes);
    let Some(path) = fetcher.get(&name).await.map_err(io::Error::other)? else { return Ok(None) };
    let file = open_fetched(&path)?;
    fs::nonblocking::remove_file(&path).await?;
    Ok(Some(file))
}

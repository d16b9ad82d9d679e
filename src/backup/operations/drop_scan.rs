//! Reads each WAL segment before a recovering server does, and further ahead while a drop is open,
//! so that replay never enters a drop that contains its target. See [`crate::wal::drops`].

use std::io;
use std::os::unix::fs::FileExt as _;

use quorate_host::fs::{self, File};
use quorate_postgres::wal::Segment;
use quorate_postgres::wal::decoder::WalDecoder;
use quorate_postgres::wal::layout::{PAGE_BYTES, page_start};
use quorate_types::Lsn;
use tokio::task::spawn_blocking;

use super::fetch::open_fetched;
use super::recover::{RecoveryJob, RecoveryProgress};
use crate::wal::WalFetcher;
use crate::wal::drops::{DropSearch, EarlyStop};

/// Enough of a record for its main data after a full-page image of any block size.
const KEPT_BYTES: usize = 33 << 10;

/// The scan of one run of a recovering server.
#[derive(Default)]
pub(super) struct DropScan(Option<Cursor>);

struct Cursor {
    from: Lsn,
    decoder: WalDecoder,
    search: DropSearch,
    is_at_end: bool,
}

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
        let mut cursor = self.0.take().unwrap_or_else(|| Cursor {
            from,
            // A server that was restarted has replayed the earlier segments.
            decoder: WalDecoder::at_page_of(from.max(segment.start(bytes)), KEPT_BYTES),
            search: DropSearch::new(job.target.clone(), job.inclusive),
            is_at_end: false,
        });
        while !cursor.is_at_end && !cursor.search.is_finished() {
            let number = cursor.decoder.position().0 / bytes;
            let next = if number == segment.number {
                Some(file.try_clone()?)
            } else if number < segment.number || cursor.search.is_undecided() {
                fetch_segment(fetcher, number, bytes).await?
            } else {
                break;
            };
            match next {
                Some(next) => {
                    cursor = spawn_blocking(move || cursor.read(&next, bytes, major)).await??
                }
                None => cursor.is_at_end = true,
            }
        }
        let ends_early = cursor.is_at_end && !cursor.search.has_reached_target();
        if ends_early && job.cut.is_none() && !progress.is_damaged() {
            cursor.search.observe_end(cursor.decoder.position());
        }
        let stop = cursor.search.early_stop();
        // The last segment may have grown when the server requests it again.
        self.0 = (!ends_early).then_some(cursor);
        Ok(stop)
    }
}

async fn fetch_segment(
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

impl Cursor {
    /// Reads the rest of the current segment from `file`. Blocks.
    fn read(mut self, file: &File, segment_bytes: u64, major: u32) -> io::Result<Self> {
        let end = Lsn((self.decoder.position().0 + 1).next_multiple_of(segment_bytes));
        let (mut page, mut loaded) = (vec![0; PAGE_BYTES as usize], None);
        while self.decoder.position() < end && !self.is_at_end && !self.search.is_finished() {
            let address = page_start(self.decoder.position().0);
            if loaded.replace(address) != Some(address) {
                file.read_exact_at(&mut page, address % segment_bytes)?;
            }
            let decoded = self.decoder.decode(Lsn(address), &page);
            self.is_at_end = decoded.is_err();
            let Ok(Some(record)) = decoded else { continue };
            if record.lsn >= self.from {
                self.search.observe(&record, major);
            }
            if record.is_segment_switch() {
                self.decoder = WalDecoder::at_record(end, KEPT_BYTES);
            }
        }
        Ok(self)
    }
}

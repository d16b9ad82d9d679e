//! Finds the LSN at which a standby without a WAL source stops replaying, from its files alone.

use std::path::Path;

use quorate_types::{Lsn, Timeline};

use super::Segment;
use super::decoder::{InvalidWal, WalDecoder};
use super::layout::{PAGE_BYTES, PageHeader, page_start};
use super::reader::{Error, WalReader, open_segment};
use super::timeline_history::TimelineHistory;

/// The WAL that a standby replays.
pub struct LocalWal<'a> {
    pub dir: &'a Path,
    pub segment_bytes: u64,
    /// The start of the checkpoint record in `pg_control`, and its timeline.
    pub checkpoint: (Lsn, Timeline),
    /// The history of the newest timeline.
    pub history: Option<&'a TimelineHistory>,
}

impl LocalWal<'_> {
    /// Returns the end of the last record, or `None` if replay is still before its segment.
    /// `reached` is the segment that replay has last opened. Blocks on disk I/O.
    pub fn find_end(&self, reached: u64) -> Result<Option<Lsn>, Error> {
        let segment_start = |number: u64| Lsn(number * self.segment_bytes);
        // Gigabytes can follow the checkpoint. Any record before that segment has been replayed.
        let recent = segment_start(reached.saturating_sub(1));
        let first = self.reader(WalDecoder::at_page_of(recent, 0)).next_record().ok();
        let first = first.map(|record| record.lsn).filter(|lsn| *lsn < segment_start(reached));
        let start = self.checkpoint.0.max(first.unwrap_or_default());

        let mut reader = self.reader(WalDecoder::at_record(start, 0));
        let mut end = reader.next_record()?.end;
        while end <= segment_start(reached + 1) {
            match reader.next_record() {
                Ok(record) => end = record.end,
                Err(Error::Invalid(_)) => return self.check_pages(start, end).map(|()| Some(end)),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn reader(&self, decoder: WalDecoder) -> WalReader<'_> {
        WalReader::new(decoder, self.segment_bytes, |number| {
            let of_history =
                |history: &TimelineHistory| history.timeline_of_segment(number, self.segment_bytes);
            let timeline = self.history.map_or(self.checkpoint.1, of_history);
            let name = Segment { timeline, number }.file_name(self.segment_bytes);
            match open_segment(&self.dir.join(name)) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
                opened => opened.map(Some),
            }
        })
    }

    /// Recovery also stops at a damaged page header, which no checksum covers.
    fn check_pages(&self, start: Lsn, end: Lsn) -> Result<(), Error> {
        let mut reader = self.reader(WalDecoder::at_record(start, 0));
        let newest = self.history.map_or(self.checkpoint.1, |history| history.timeline);
        let mut previous = reader.page(page_start(start.0))?.to_vec();
        for address in (page_start(start.0)..end.0).step_by(PAGE_BYTES as usize) {
            let page = reader.page(address)?;
            let (header, before) = (PageHeader(page), PageHeader(&previous));
            // The padding after a segment switch.
            if header.address() != Some(address) {
                continue;
            }
            if header.magic() != before.magic()
                || !header.has_valid_flags()
                || !(before.timeline()..=Some(newest.0)).contains(&header.timeline())
            {
                return Err(InvalidWal(Lsn(address)).into());
            }
            previous.copy_from_slice(page);
        }
        Ok(())
    }
}

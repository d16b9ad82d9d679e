//! Finds the LSN at which a standby without a WAL source stops replaying, from its files alone.

use std::cell::Cell;
use std::path::Path;

use quorate_types::{Lsn, SystemId, Timeline};

use super::Segment;
use super::decoder::WalDecoder;
use super::layout::{PAGE_BYTES, PageHeader};
use super::reader::{Error, WalReader, open_segment};
use super::timeline_history::TimelineHistory;

/// The WAL that a standby replays.
pub struct LocalWal<'a> {
    pub dir: &'a Path,
    pub system_id: SystemId,
    pub segment_bytes: u64,
    /// The start of the checkpoint record in `pg_control`, and its timeline.
    pub checkpoint: (Lsn, Timeline),
    /// The history of the newest timeline.
    pub history: Option<&'a TimelineHistory>,
}

/// Where replay stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalEnd {
    /// The end of the last record.
    pub lsn: Lsn,
    /// The page whose damaged header keeps replay from a complete record.
    pub damaged_page: Option<Lsn>,
}

impl LocalWal<'_> {
    /// Returns `None` if replay is still before the segment of the last record.
    /// `reached` is the segment that replay has last opened. Blocks on disk I/O.
    pub fn find_end(&self, reached: u64) -> Result<Option<LocalEnd>, Error> {
        let segment_start = |number: u64| Lsn(number * self.segment_bytes);
        // Gigabytes can follow the checkpoint. Any record before that segment has been replayed.
        let recent = segment_start(reached.saturating_sub(1));
        let first = self.reader(WalDecoder::at_page_of(recent, 0)).next_record().ok();
        let first = first.map(|record| record.lsn).filter(|lsn| *lsn < segment_start(reached));
        let start = self.checkpoint.0.max(first.unwrap_or_default());

        let (rejected, mut is_valid) = (Cell::new(None), self.header_check());
        let inspect = |address: u64, page: &[u8]| {
            if rejected.get().is_none() && !is_valid(address, PageHeader(page)) {
                rejected.set(Some(Lsn(address)));
            }
        };
        let mut reader = self.reader(WalDecoder::at_record(start, 0)).inspect_pages(inspect);
        let mut end = start;
        while end <= segment_start(reached + 1) {
            match (reader.next_record(), rejected.get()) {
                (Ok(record), None) => end = record.end,
                (Ok(_), damaged_page) => return Ok(Some(LocalEnd { lsn: end, damaged_page })),
                // Without a complete record, a rejected page is a leftover in a recycled segment.
                (Err(Error::Invalid(_)), _) if end > start => {
                    return Ok(Some(LocalEnd { lsn: end, damaged_page: None }));
                }
                (Err(error), _) => return Err(error),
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

    /// Returns the checks that recovery applies to consecutive page headers, which no checksum covers.
    fn header_check(&self) -> impl FnMut(u64, PageHeader<'_>) -> bool {
        let is_known = |timeline: u32| match self.history {
            Some(history) => {
                history.timeline.0 == timeline
                    || history.entries.iter().any(|entry| entry.timeline.0 == timeline)
            }
            None => timeline <= self.checkpoint.1.0,
        };
        let sizes = (Some(self.system_id.0), Some(self.segment_bytes), Some(PAGE_BYTES));
        // The first page has been replayed, so it has the server's magic number.
        let (mut magic, mut timeline) = (None, None);
        move |address: u64, header: PageHeader<'_>| {
            let is_first = address.is_multiple_of(self.segment_bytes);
            let found = (header.system_id(), header.segment_bytes(), header.page_bytes());
            let previous = std::mem::replace(&mut timeline, header.timeline());
            header.magic() == *magic.get_or_insert(header.magic())
                && header.has_valid_flags()
                && previous <= timeline
                && timeline.is_some_and(is_known)
                && found == if is_first { sizes } else { (None, None, None) }
        }
    }
}

//! Finds the LSN at which a standby without a WAL source stops replaying, from its files alone.

use std::path::Path;

use quorate_types::{Lsn, SystemId, Timeline};

use super::Segment;
use super::decoder::WalDecoder;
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

        let decoder = WalDecoder::at_record(start, 0);
        let decoder =
            decoder.checking_headers(self.system_id, self.segment_bytes, self.timelines());
        let mut reader = self.reader(decoder);
        let mut end = start;
        while end <= segment_start(reached + 1) {
            match (reader.next_record(), reader.decoder().rejected_page()) {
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

    /// Returns the timelines that a page header may name.
    fn timelines(&self) -> Vec<Timeline> {
        let Some(history) = self.history else {
            return (1..=self.checkpoint.1.0).map(Timeline).collect();
        };
        history.entries.iter().map(|entry| entry.timeline).chain([history.timeline]).collect()
    }
}

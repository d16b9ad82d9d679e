//! Decodes the few WAL records that say when something happened: commits and timeline switches.

use quorate_postgres::wal::decoder::{InvalidWal, WalDecoder};
use quorate_postgres::wal::layout::{PageHeader, RM_XACT, RM_XLOG, field};
use quorate_postgres::wal::record::{
    Record, XLOG_XACT_COMMIT, XLOG_XACT_COMMIT_PREPARED, XLOG_XACT_OPMASK,
};
use quorate_types::{Lsn, Timeline};

use crate::restore::WallMicros;

/// Number of leading bytes kept of each WAL record: enough for its headers and the fields that are
/// decoded.
const PREFIX_BYTES: usize = 64;

pub(crate) const XLOG_CHECKPOINT_SHUTDOWN: u8 = 0x00;
pub(crate) const XLOG_END_OF_RECOVERY: u8 = 0x90;
/// PostgreSQL's timestamp epoch, 2000-01-01, in microseconds since 1970.
const POSTGRES_EPOCH_MICROS: u64 = 946_684_800_000_000;

/// A commit or timeline switch decoded from a WAL record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WalEvent {
    Commit(WallMicros),
    /// A timeline switch at the end of a recovery. Only a fast promotion records its time.
    Switch {
        from: Timeline,
        to: Timeline,
        at: Option<WallMicros>,
    },
}

/// Finds commits and timeline switches in consecutive WAL pages.
#[derive(Debug, Default)]
pub(super) struct EventDecoder {
    decoder: Option<WalDecoder>,
    /// Whether a page had content that could not be decoded, so that events may be missing.
    pub(super) has_skipped: bool,
}

impl EventDecoder {
    /// Decodes the commit and timeline switch records that end on a WAL page, each with the end LSN
    /// of the record before it. Only the last page of the WAL may be incomplete.
    pub(super) fn decode_page(&mut self, lsn: Lsn, page: &[u8]) -> Vec<(Lsn, WalEvent)> {
        let mut events = Vec::new();
        let is_continued = self.decoder.is_some();
        let decoder = self.decoder.get_or_insert_with(|| WalDecoder::at_page_of(lsn, PREFIX_BYTES));
        let invalid = loop {
            match decoder.decode(lsn, page) {
                Ok(Some(record)) => {
                    events.extend(decode_event(&record).map(|event| (record.previous_end, event)));
                }
                Ok(None) => return events,
                Err(InvalidWal(at)) => break at,
            }
        };
        // Zeros follow a segment switch, and an abandoned record can precede a valid page.
        let mut rest = page.iter().skip(invalid.0.saturating_sub(lsn.0) as usize);
        self.has_skipped |= invalid != lsn && rest.any(|byte| *byte != 0);
        self.decoder = None;
        if is_continued && events.is_empty() { self.decode_page(lsn, page) } else { events }
    }
}

/// Returns the timestamp at the start of a record's main data.
pub(crate) fn leading_time(data: &[u8]) -> Option<WallMicros> {
    let since_2000 = i64::from_ne_bytes(field(data, 0)?);
    POSTGRES_EPOCH_MICROS.checked_add_signed(since_2000).map(WallMicros)
}

fn decode_event(record: &Record) -> Option<WalEvent> {
    let (manager, info, data) = (record.resource_manager, record.info, record.main_data()?);
    let time = || leading_time(data);
    let timeline = |at| field(data, at).map(u32::from_ne_bytes).map(Timeline);
    match (manager, info) {
        (RM_XACT, _) => match info & XLOG_XACT_OPMASK {
            XLOG_XACT_COMMIT | XLOG_XACT_COMMIT_PREPARED => time().map(WalEvent::Commit),
            _ => None,
        },
        (RM_XLOG, XLOG_END_OF_RECOVERY | XLOG_CHECKPOINT_SHUTDOWN) => {
            let (to, from) = (timeline(8)?, timeline(12)?);
            let at = time().filter(|_| info == XLOG_END_OF_RECOVERY);
            (from != to).then_some(WalEvent::Switch { from, to, at })
        }
        _ => None,
    }
}

/// The WAL segment size, if a segment begins in `wal`, which starts at `from`.
pub(crate) fn segment_bytes(from: Lsn, wal: &[u8]) -> Option<u64> {
    const SEGMENT_BYTES_MIN: u64 = 1 << 20;
    let first = from.0.next_multiple_of(SEGMENT_BYTES_MIN);
    (first..from.0 + wal.len() as u64).step_by(SEGMENT_BYTES_MIN as usize).find_map(|lsn| {
        let header = PageHeader(wal.get(usize::try_from(lsn - from.0).ok()?..)?);
        header.segment_bytes().filter(|bytes| quorate_postgres::wal::is_segment_size(*bytes))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_postgres::wal::layout::{self, PAGE_HEADER_BYTES, RECORD_HEADER_BYTES};

    use super::*;

    const PAGE_BYTES: usize = layout::PAGE_BYTES as usize;

    /// Builds test WAL, from the start of a page, with one commit record for each data length in
    /// `lengths`.
    fn commits(lengths: &[usize]) -> Vec<u8> {
        let (mut wal, mut previous) = (Vec::new(), 0_u64);
        for (time, length) in (0_i64..).zip(lengths) {
            let mut record = vec![0; RECORD_HEADER_BYTES + 5 + 8 + length];
            let total = record.len();
            record[..4].copy_from_slice(&(total as u32).to_ne_bytes());
            record[8..16].copy_from_slice(&previous.to_ne_bytes());
            // XLR_BLOCK_ID_DATA_LONG, and the length of the data.
            record[24] = 254;
            record[25..29].copy_from_slice(&(8 + *length as u32).to_ne_bytes());
            record[29..37].copy_from_slice(&time.to_ne_bytes());
            layout::set_record_type(&mut record, (RM_XACT, XLOG_XACT_COMMIT)).unwrap();
            for (done, byte) in record.into_iter().enumerate() {
                if wal.len() % PAGE_BYTES == 0 {
                    let mut header = [0; PAGE_HEADER_BYTES as usize];
                    header[8..16].copy_from_slice(&(wal.len() as u64).to_ne_bytes());
                    header[2..4].copy_from_slice(&u16::from(done > 0).to_ne_bytes());
                    header[16..20].copy_from_slice(&((total - done) as u32).to_ne_bytes());
                    wal.extend(header);
                }
                if done == 0 {
                    previous = wal.len() as u64;
                }
                wal.push(byte);
            }
            wal.resize(wal.len().next_multiple_of(8), 0);
        }
        wal
    }

    fn decode(wal: &[u8], first_page: usize) -> Vec<(Lsn, WalEvent)> {
        let mut decoder = EventDecoder::default();
        let pages = wal.chunks(PAGE_BYTES).enumerate().skip(first_page);
        pages
            .flat_map(|(n, page)| decoder.decode_page(Lsn((n * PAGE_BYTES) as u64), page))
            .collect()
    }

    #[test]
    fn page_after_an_abandoned_record_is_decoded() {
        let mut wal = commits(&[9000]);
        wal.splice(PAGE_BYTES.., commits(&[0]));
        wal[PAGE_BYTES + 8..][..8].copy_from_slice(&layout::PAGE_BYTES.to_ne_bytes());
        assert_eq!(decode(&wal, 0).len(), 1);
    }

    #[test]
    fn undecodable_record_is_not_taken_for_padding() {
        let mut page = commits(&[0]);
        page.resize(PAGE_BYTES, 0);
        let mut decoder = EventDecoder::default();
        assert_eq!((decoder.decode_page(Lsn(0), &page).len(), decoder.has_skipped), (1, false));
        page[55] ^= 1;
        assert_eq!((decoder.decode_page(Lsn(0), &page).len(), decoder.has_skipped), (0, true));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn commits_are_found_from_any_page(
            lengths in prop::collection::vec(prop_oneof![0..64_usize, 8000..17_000_usize], 1..12),
            first_page in 0..6_usize,
        ) {
            let wal = commits(&lengths);
            let mut all = decode(&wal, 0);
            let times = (POSTGRES_EPOCH_MICROS..).take(lengths.len());
            let expected: Vec<_> = times.map(|at| WalEvent::Commit(WallMicros(at))).collect();
            prop_assert_eq!(all.iter().map(|(_, event)| *event).collect::<Vec<_>>(), expected);
            all.retain(|(lsn, _)| lsn.0 >= (first_page * PAGE_BYTES) as u64);
            prop_assert_eq!(decode(&wal, first_page), all);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(wal in prop::collection::vec(any::<u8>(), 0..9000)) {
            decode(&wal, 0);
            segment_bytes(Lsn(0), &wal);
        }
    }
}

//! Decodes the few WAL records that say when something happened: commits and timeline switches.
//!
//! Objects are authenticated before they get here, so record checksums are not verified again.

use quorate_types::{Lsn, Timeline};

use crate::restore::WallMicros;
use crate::wal::layout::{
    LONG_PAGE_HEADER_BYTES, PageHeader, RECORD_ALIGNMENT, RECORD_HEADER_BYTES, RM_XACT, RM_XLOG,
    RecordHeader, SHORT_PAGE_HEADER_BYTES, XLP_FIRST_IS_CONTRECORD, XLP_LONG_HEADER, field,
};

/// Number of leading bytes kept of each WAL record: enough for its headers and the fields that are
/// decoded.
const PREFIX_BYTES: usize = 64;

const XLOG_CHECKPOINT_SHUTDOWN: u8 = 0x00;
const XLOG_END_OF_RECOVERY: u8 = 0x90;
const XLOG_XACT_OPMASK: u8 = 0x70;
const XLOG_XACT_COMMIT: u8 = 0x00;
const XLOG_XACT_COMMIT_PREPARED: u8 = 0x30;
const XLR_BLOCK_ID_DATA_SHORT: u8 = 255;
const XLR_BLOCK_ID_DATA_LONG: u8 = 254;
const XLR_BLOCK_ID_ORIGIN: u8 = 253;
const XLR_BLOCK_ID_TOPLEVEL_XID: u8 = 252;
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

/// A partly decoded WAL record that continues on the next page.
#[derive(Debug)]
struct PartialRecord {
    remaining: usize,
    prefix: Vec<u8>,
}

/// Finds commits and timeline switches in consecutive WAL pages.
#[derive(Debug, Default)]
pub(super) struct EventDecoder {
    partial: Option<PartialRecord>,
    /// End LSN of the previous WAL record. A timeline history file identifies a switch point by
    /// this LSN.
    previous_end: Lsn,
}

impl EventDecoder {
    /// Decodes the commit and timeline switch records that end on a WAL page, each with the end LSN
    /// of the record before it. Only the last page of the WAL may be incomplete.
    pub(super) fn decode_page(&mut self, lsn: Lsn, page: &[u8]) -> Vec<(Lsn, WalEvent)> {
        let mut events = Vec::new();
        let header = PageHeader(page);
        let (Some(flags), Some(continued)) = (header.flags(), header.continued_bytes()) else {
            return events;
        };
        let mut at = if flags & XLP_LONG_HEADER == 0 {
            SHORT_PAGE_HEADER_BYTES
        } else {
            LONG_PAGE_HEADER_BYTES
        };
        if flags & XLP_FIRST_IS_CONTRECORD == 0 {
            (self.partial, self.previous_end) = (None, lsn);
        } else if self.partial.is_none() {
            at = (at + continued as usize).next_multiple_of(RECORD_ALIGNMENT);
            self.previous_end = Lsn(lsn.0 + at as u64);
        }
        while at < page.len() {
            let length = RecordHeader(&page[at..]).total_bytes().unwrap_or(0) as usize;
            let mut record = match self.partial.take() {
                Some(record) => record,
                // Zeros follow a segment switch.
                None if length < RECORD_HEADER_BYTES => break,
                None => PartialRecord { remaining: length, prefix: Vec::new() },
            };
            let bytes = &page[at..page.len().min(at + record.remaining)];
            record.prefix.extend(bytes.iter().take(PREFIX_BYTES - record.prefix.len()));
            record.remaining -= bytes.len();
            if record.remaining > 0 {
                self.partial = Some(record);
                break;
            }
            at = (at + bytes.len()).next_multiple_of(RECORD_ALIGNMENT);
            events.extend(decode_event(&record.prefix).map(|event| (self.previous_end, event)));
            self.previous_end = Lsn(lsn.0 + at as u64);
        }
        events
    }
}

fn decode_event(record: &[u8]) -> Option<WalEvent> {
    let header = RecordHeader(record);
    let (info, manager) = (header.info()?, header.resource_manager()?);
    let mut at = RECORD_HEADER_BYTES;
    let data = loop {
        match *record.get(at)? {
            XLR_BLOCK_ID_DATA_SHORT => break record.get(at + 2..)?,
            XLR_BLOCK_ID_DATA_LONG => break record.get(at + 5..)?,
            XLR_BLOCK_ID_ORIGIN => at += 3,
            XLR_BLOCK_ID_TOPLEVEL_XID => at += 5,
            // The records of interest refer to no block.
            _ => return None,
        }
    };
    let time = || {
        let since_2000 = i64::from_ne_bytes(field(data, 0)?);
        POSTGRES_EPOCH_MICROS.checked_add_signed(since_2000).map(WallMicros)
    };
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
        let is_long = header.flags()? & XLP_LONG_HEADER != 0;
        let bytes = u64::from(header.segment_bytes()?);
        (is_long && quorate_postgres::wal::is_segment_size(bytes)).then_some(bytes)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wal::layout::PAGE_BYTES;

    /// Builds test WAL, from the start of a page, with one commit record for each data length in
    /// `lengths`.
    fn commits(lengths: &[usize]) -> Vec<u8> {
        let mut wal = Vec::new();
        for (time, length) in (0_i64..).zip(lengths) {
            let mut record = vec![0; RECORD_HEADER_BYTES + 5 + 8 + length];
            let total = record.len();
            record[..4].copy_from_slice(&(total as u32).to_ne_bytes());
            (record[17], record[24]) = (RM_XACT, XLR_BLOCK_ID_DATA_LONG);
            record[29..37].copy_from_slice(&time.to_ne_bytes());
            for (done, byte) in record.into_iter().enumerate() {
                if wal.len() % PAGE_BYTES == 0 {
                    let mut header = [0; SHORT_PAGE_HEADER_BYTES];
                    header[2..4].copy_from_slice(&u16::from(done > 0).to_ne_bytes());
                    header[16..20].copy_from_slice(&((total - done) as u32).to_ne_bytes());
                    wal.extend(header);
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

//! Reads the WAL records of one timeline from `pg_wal`.

use quorate_postgres::wal::Segment;
use quorate_postgres::wal::decoder::WalDecoder;
use quorate_postgres::wal::reader::WalReader;
use quorate_types::{Lsn, Timeline};

use super::WalSource;

/// Number of leading bytes kept of a WAL record: more than the agent's write probe has.
const KEPT_BYTES: usize = 128;
/// Maximum amount of WAL that [`durable_end`] reads in one call.
const TAIL_BYTES_MAX: u64 = 256 << 20;

/// Returns a reader that starts at the first record that begins on the page of `lsn` or later.
pub(super) fn reader_at_page_of(source: &WalSource, timeline: Timeline, lsn: Lsn) -> WalReader<'_> {
    let open = move |number| source.open(Segment { timeline, number });
    WalReader::new(WalDecoder::at_page_of(lsn, KEPT_BYTES), source.segment_bytes, open)
}

/// Returns the end LSN of the valid WAL after `flushed` by reading `pg_wal`, for a PostgreSQL
/// server that can no longer be queried. It blocks on file I/O.
///
/// The result is final: the last segment is synced here, and PostgreSQL synced the earlier ones
/// when it completed them, so crash recovery would replay the same records.
pub(crate) fn durable_end(source: &WalSource, timeline: Timeline, flushed: Lsn) -> Option<Lsn> {
    let mut reader = reader_at_page_of(source, timeline, flushed);
    let mut end = flushed;
    while end.0 - flushed.0 < TAIL_BYTES_MAX
        && let Ok(record) = reader.next_record()
    {
        // The padding after a switch is known to be written only once a record follows.
        if !record.is_segment_switch() {
            end = end.max(record.end);
        }
    }
    if end > flushed {
        let last = Segment::containing(timeline, Lsn(end.0 - 1), source.segment_bytes);
        source.open(last).ok()??.sync_data().ok()?;
    }
    Some(end)
}

//! Feeds WAL segment files to a search for drops.

use std::io;
use std::os::unix::fs::FileExt as _;

use quorate_host::fs::File;
use quorate_postgres::wal::decoder::WalDecoder;
use quorate_postgres::wal::layout::{PAGE_BYTES, page_start};
use quorate_types::Lsn;

use super::DropSearch;

/// Enough for the commit of a prepared transaction with millions of invalidation messages.
const KEPT_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(crate) struct DropReader {
    from: Lsn,
    decoder: WalDecoder,
    pub(crate) search: DropSearch,
    pub(crate) is_at_end: bool,
}

impl DropReader {
    pub(crate) fn new(from: Lsn, search: DropSearch) -> Self {
        Self { from, decoder: WalDecoder::at_page_of(from, KEPT_BYTES), search, is_at_end: false }
    }

    /// Returns the LSN of the next byte that is needed.
    pub(crate) fn position(&self) -> Lsn {
        self.decoder.position()
    }

    /// Reads the rest of the current segment from `file`. Blocks.
    pub(crate) fn read(mut self, file: &File, segment_bytes: u64, major: u32) -> io::Result<Self> {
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

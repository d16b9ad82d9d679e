//! Reads WAL records in order from segment files.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::source::ReplayedRecord;
use quorate_host::fs::{self, File};
use quorate_types::Lsn;

use super::Segment;
use super::decoder::{InvalidWal, WalDecoder};
use super::layout::{PAGE_BYTES, RECORD_HEADER_BYTES, field, page_offset, page_start};
use super::record::Record;
use crate::files;

/// Errors from reading WAL.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Invalid(#[from] InvalidWal),
    #[error("could not read the WAL at {0}: {1}")]
    Read(Lsn, io::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Checks whether the record that ends at `end` is a shutdown checkpoint. Unreadable WAL counts as no.
pub fn ends_with_shutdown(wal_dir: &Path, segment_bytes: u64, end: Lsn) -> bool {
    // With `archive_mode`, the record begins a segment, and the page before it is padding.
    [1, 1 + PAGE_BYTES].into_iter().any(|distance| {
        let decoder = WalDecoder::at_page_of(Lsn(end.0.saturating_sub(distance)), 0);
        let Ok(mut reader) = WalReader::in_dir(decoder, segment_bytes, wal_dir) else {
            return false;
        };
        let last = std::iter::from_fn(|| reader.next_before(end).ok()?).last();
        last.is_some_and(|record| record.end == end && record.is_shutdown_checkpoint())
    })
}

/// Returns an intact record shortly before `replayed`, whose header lies within one page.
pub fn replayed_record(
    wal_dir: &Path,
    segment_bytes: u64,
    replayed: DurableLsn,
) -> Option<ReplayedRecord> {
    let open = |number: u64| {
        let segment = Segment { timeline: replayed.epoch.timeline(), number };
        open_segment(&wal_dir.join(segment.file_name(segment_bytes))).map(Some)
    };
    // A standby can replay a segment switch before the primary has flushed up to its `end`.
    let is_comparable = |record: &Record| {
        !record.is_segment_switch()
            && page_offset(record.lsn.0) + RECORD_HEADER_BYTES <= PAGE_BYTES as usize
    };
    let record = [1, 1 + PAGE_BYTES, 1 + 8 * PAGE_BYTES].into_iter().find_map(|distance| {
        let decoder = WalDecoder::at_page_of(Lsn(replayed.lsn.0.saturating_sub(distance)), 0);
        let mut reader = WalReader::new(decoder, segment_bytes, open);
        std::iter::from_fn(|| reader.next_before(replayed.lsn).ok()?).filter(is_comparable).last()
    })?;
    let end = DurableLsn { lsn: record.end, ..replayed };
    Some(ReplayedRecord { start: record.lsn, end, header: field(&record.bytes, 0)? })
}

pub(super) fn open_segment(path: &Path) -> io::Result<File> {
    // PostgreSQL's user controls the path, and could make it a FIFO.
    fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)
}

/// Opens a segment by its number. Returns `None` if there is no such file.
type OpenSegment<'a> = Box<dyn Fn(u64) -> io::Result<Option<File>> + 'a>;

/// Feeds a decoder from segment files. It blocks on disk I/O, and reads each page only once.
pub struct WalReader<'a> {
    decoder: WalDecoder,
    segment_bytes: u64,
    open: OpenSegment<'a>,
    segment: Option<(u64, File)>,
    page: Vec<u8>,
    page_address: Option<u64>,
}

impl<'a> WalReader<'a> {
    /// Reads the files that `open` returns for each segment number.
    pub fn new(
        decoder: WalDecoder,
        segment_bytes: u64,
        open: impl Fn(u64) -> io::Result<Option<File>> + 'a,
    ) -> Self {
        let (open, page) = (Box::new(open), vec![0; PAGE_BYTES as usize]);
        Self { decoder, segment_bytes, open, segment: None, page, page_address: None }
    }

    pub(super) fn decoder(&self) -> &WalDecoder {
        &self.decoder
    }

    /// Reads the newest timeline in `wal_dir` and its ancestors.
    pub fn in_dir(decoder: WalDecoder, segment_bytes: u64, wal_dir: &Path) -> Result<Self, Error> {
        let segments = super::segments(wal_dir, segment_bytes)?;
        // The first segment of a timeline repeats the WAL before the switch, so the newest wins.
        let paths: BTreeMap<_, _> =
            segments.iter().map(|s| (s.number, wal_dir.join(s.file_name(segment_bytes)))).collect();
        Ok(Self::new(decoder, segment_bytes, move |number| {
            paths.get(&number).map(|path| open_segment(path)).transpose()
        }))
    }

    /// Returns the next record. The end of WAL is an error, after which the reader must not be used.
    pub fn next_record(&mut self) -> Result<Record, Error> {
        Ok(self.next_before(Lsn(u64::MAX))?.ok_or(InvalidWal(self.decoder.position()))?)
    }

    /// Returns the next record, or `None` if it does not end at or before `until`. The `end` of a
    /// segment switch is the end of its segment.
    pub fn next_before(&mut self, until: Lsn) -> Result<Option<Record>, Error> {
        while self.decoder.position() < until {
            let address = page_start(self.decoder.position().0);
            self.load_page(address)?;
            let length = (until.0 - address).min(PAGE_BYTES);
            match self.decoder.decode(Lsn(address), &self.page[..length as usize])? {
                Some(record) if record.is_segment_switch() => {
                    self.decoder.skip_to_next_segment(self.segment_bytes);
                    return Ok(Some(Record { end: self.decoder.position(), ..record }));
                }
                None if length == PAGE_BYTES => {}
                found => return Ok(found),
            }
        }
        Ok(None)
    }

    fn load_page(&mut self, address: u64) -> Result<(), Error> {
        if self.page_address == Some(address) {
            return Ok(());
        }
        let number = address / self.segment_bytes;
        let failed = |error| Error::Read(Lsn(address), error);
        let file = match self.segment.take() {
            Some((open, file)) if open == number => file,
            _ => (self.open)(number).map_err(failed)?.ok_or(InvalidWal(Lsn(address)))?,
        };
        file.read_exact_at(&mut self.page, address % self.segment_bytes).map_err(failed)?;
        (self.segment, self.page_address) = (Some((number, file)), Some(address));
        Ok(())
    }
}

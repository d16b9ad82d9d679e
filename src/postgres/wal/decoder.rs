//! Assembles WAL records from consecutive pages, wherever those come from.
//!
//! Like recovery, it checks page addresses, continuation lengths, `xl_prev` and checksums, and
//! drops a record whose continuation was overwritten after a crash. The caller decides whether
//! invalid WAL is an error or the end. [`super::reader`] supplies the pages from segment files.

use quorate_types::{Lsn, SystemId, Timeline};

use super::layout::{
    PAGE_BYTES, PageHeader, RECORD_ALIGNMENT, RECORD_HEADER_BYTES, RecordHeader, page_offset,
    page_start,
};
use super::record::Record;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the WAL at {0} is missing or invalid")]
pub struct InvalidWal(pub Lsn);

/// A record whose last byte has not been seen yet.
#[derive(Debug, Clone, Default)]
struct PartialRecord {
    /// `None` if the record began before the first page. It is then skipped.
    start: Option<u64>,
    seen: usize,
    remaining: usize,
    body_crc: u32,
    bytes: Vec<u8>,
}

/// The checks that recovery applies to consecutive page headers, which no checksum covers.
#[derive(Debug, Clone)]
struct HeaderCheck {
    system_id: SystemId,
    segment_bytes: u64,
    timelines: Vec<Timeline>,
    /// Taken from the first page, which the server has replayed.
    magic: Option<u16>,
    last_timeline: Option<u32>,
    rejected: Option<Lsn>,
}

/// The state of decoding between two calls of [`WalDecoder::decode`].
#[derive(Debug, Clone)]
pub struct WalDecoder {
    position: u64,
    /// Whether `position` may be in the middle of a record that was not seen.
    is_searching: bool,
    previous_start: Option<u64>,
    previous_end: u64,
    partial: Option<PartialRecord>,
    kept_bytes: usize,
    header_check: Option<Box<HeaderCheck>>,
}

impl WalDecoder {
    /// Starts at `lsn`, which is the start or the end of a record. Keeps the first `kept_bytes` of
    /// each record, which can have up to 1 GB.
    pub fn at_record(lsn: Lsn, kept_bytes: usize) -> Self {
        Self {
            position: lsn.0,
            is_searching: false,
            previous_start: None,
            previous_end: lsn.0,
            partial: None,
            kept_bytes: kept_bytes.max(RECORD_HEADER_BYTES),
            header_check: None,
        }
    }

    /// Starts at the first record that begins on the page of `lsn` or later.
    pub fn at_page_of(lsn: Lsn, kept_bytes: usize) -> Self {
        Self { is_searching: true, ..Self::at_record(Lsn(page_start(lsn.0)), kept_bytes) }
    }

    /// Also checks the other fields of each page header. Decoding continues after a rejected one,
    /// because only a complete record tells damage from a leftover in a recycled segment.
    pub(super) fn checking_headers(
        self,
        system_id: SystemId,
        segment_bytes: u64,
        timelines: Vec<Timeline>,
    ) -> Self {
        let (magic, last_timeline, rejected) = (None, None, None);
        let check =
            HeaderCheck { system_id, segment_bytes, timelines, magic, last_timeline, rejected };
        Self { header_check: Some(Box::new(check)), ..self }
    }

    /// Returns the first page whose header [`Self::checking_headers`] has rejected.
    pub(super) fn rejected_page(&self) -> Option<Lsn> {
        self.header_check.as_ref()?.rejected
    }

    /// Returns the LSN of the next byte that is needed.
    pub fn position(&self) -> Lsn {
        Lsn(self.position)
    }

    /// Skips the padding after a segment switch, which would otherwise count as invalid WAL.
    pub(super) fn skip_to_next_segment(&mut self, segment_bytes: u64) {
        self.position = self.position.next_multiple_of(segment_bytes);
        self.previous_end = self.position;
    }

    /// Returns the next record that ends in `page`, which begins at `address` and may be cut short.
    /// After `None`, pass the next page. After an error, the decoder must not be used.
    pub fn decode(&mut self, address: Lsn, page: &[u8]) -> Result<Option<Record>, InvalidWal> {
        let header = PageHeader(page);
        if (page.len() as u64) < header.size() {
            return Ok(None);
        }
        if header.address() != Some(address.0) || self.position < address.0 {
            return Err(InvalidWal(address));
        }
        if let Some(check) = &mut self.header_check
            && !check.accepts(address, header)
        {
            check.rejected.get_or_insert(address);
        }
        if self.position == address.0 {
            self.enter_page(header)?;
        }
        while self.position < address.0 + page.len() as u64 {
            let rest = &page[page_offset(self.position)..];
            let mut partial = match (self.partial.take(), RecordHeader(rest).total_bytes()) {
                (Some(partial), _) => partial,
                (None, _) if !self.position.is_multiple_of(RECORD_ALIGNMENT) => {
                    return Err(InvalidWal(self.position()));
                }
                (None, None) => break,
                (None, Some(length)) if length < RECORD_HEADER_BYTES as u64 => {
                    return Err(InvalidWal(self.position()));
                }
                (None, Some(length)) => PartialRecord {
                    start: Some(self.position),
                    remaining: length as usize,
                    ..PartialRecord::default()
                },
            };
            self.position += partial.append(rest, self.kept_bytes) as u64;
            if partial.remaining > 0 {
                self.partial = Some(partial);
                break;
            }
            self.position = self.position.next_multiple_of(RECORD_ALIGNMENT);
            let Some(start) = partial.start else {
                self.previous_end = self.position;
                continue;
            };
            let record = self.verify(start, partial).ok_or(InvalidWal(Lsn(start)))?;
            (self.previous_start, self.previous_end) = (Some(start), self.position);
            return Ok(Some(record));
        }
        Ok(None)
    }

    fn enter_page(&mut self, header: PageHeader<'_>) -> Result<(), InvalidWal> {
        let remaining = header.continued_bytes() as usize;
        if std::mem::take(&mut self.is_searching) && remaining > 0 {
            self.partial = Some(PartialRecord { remaining, ..PartialRecord::default() });
        }
        if header.overwrites_record() {
            (self.partial, self.previous_end) = (None, self.position);
        }
        if remaining != self.partial.as_ref().map_or(0, |partial| partial.remaining) {
            return Err(InvalidWal(self.position()));
        }
        self.position += header.size();
        Ok(())
    }

    fn verify(&self, start: u64, whole: PartialRecord) -> Option<Record> {
        let header = RecordHeader(&whole.bytes);
        // A torn page of a recycled segment can hold an old record with a correct checksum.
        let previous = header.previous()?;
        let is_chained = self.previous_start.map_or(previous < start, |lsn| lsn == previous);
        let (resource_manager, info) = header.record_type()?;
        (is_chained && header.matches_body(whole.body_crc)).then_some(Record {
            lsn: Lsn(start),
            end: self.position(),
            previous_end: Lsn(self.previous_end),
            xid: header.xid()?,
            resource_manager,
            info,
            length: whole.seen,
            bytes: whole.bytes,
        })
    }
}

impl HeaderCheck {
    fn accepts(&mut self, address: Lsn, header: PageHeader<'_>) -> bool {
        // Only the first page of a segment has a long header.
        let expected = match address.0.is_multiple_of(self.segment_bytes) {
            true => (Some(self.system_id.0), Some(self.segment_bytes), Some(PAGE_BYTES)),
            false => (None, None, None),
        };
        let timeline = header.timeline();
        let previous = std::mem::replace(&mut self.last_timeline, timeline);
        self.magic = self.magic.or(header.magic());
        let is_known = |id| previous == timeline || self.timelines.contains(&Timeline(id));
        header.magic() == self.magic
            && header.has_valid_flags()
            && previous <= timeline
            && timeline.is_some_and(is_known)
            && (header.system_id(), header.segment_bytes(), header.page_bytes()) == expected
    }
}

impl PartialRecord {
    /// Takes the record's next bytes from `input`, and returns their number.
    fn append(&mut self, input: &[u8], kept_bytes: usize) -> usize {
        let part = &input[..input.len().min(self.remaining)];
        if self.start.is_some() {
            let body = part.get(RECORD_HEADER_BYTES.saturating_sub(self.seen)..);
            self.body_crc = crc32c::crc32c_append(self.body_crc, body.unwrap_or_default());
            self.bytes.extend_from_slice(&part[..part.len().min(kept_bytes - self.bytes.len())]);
        }
        self.seen += part.len();
        self.remaining -= part.len();
        part.len()
    }
}

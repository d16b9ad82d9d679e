//! Detects damaged WAL after the end of replay, as opposed to an incomplete last record.
//!
//! PostgreSQL treats both as the end of WAL. An incomplete record is normal after a crash and holds
//! no acknowledged commit. Damage (a corrupt byte, a missing or truncated segment) can hide commits
//! that this server has acknowledged.
//!
//! The check reads a few pages, however large the last record is, because it runs during every
//! failover.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_domain::protocol::flushed::record_end;
use quorate_host::fs;
use quorate_types::{Lsn, Timeline};

use crate::files;
use crate::wal;
use crate::wal::layout::{
    PAGE_BYTES_MIN, PageHeader, RECORD_HEADER_BYTES, RecordHeader, WalSizes, empty_page,
    is_intact_record,
};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;
/// Number of consecutive unwritten pages after which the search for intact WAL records moves to the
/// next segment.
const UNWRITTEN_PAGES_MAX: u32 = 8;
/// Number of consecutive unwritten segment files after which the search for intact WAL records
/// stops.
const UNWRITTEN_SEGMENTS_MAX: u32 = 4;
/// Number of pages that are searched for the start of an incomplete record.
const INCOMPLETE_PAGES_MAX: usize = 4096;

/// Evidence that complete WAL records follow the end of replay.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WalDamage {
    /// The WAL receiver has flushed at least one complete record beyond the end of replay.
    #[error("WAL was flushed up to {0}")]
    Flushed(Lsn),
    /// An intact WAL record follows the unreadable one at which replay stopped.
    #[error("an intact record follows at {0}")]
    LaterRecord(Lsn),
    /// The WAL record after the end of replay is complete but fails its checksum.
    #[error("the record at {0} has an incorrect checksum")]
    Checksum(Lsn),
    /// A WAL segment file is shorter than the segment size.
    #[error("{} is truncated", .0.display())]
    Truncated(PathBuf),
}

/// End-of-WAL state of a standby that has stopped replaying and receives no WAL.
#[derive(Debug, Clone, Copy)]
pub struct WalTail {
    /// Timeline of the last replayed record.
    pub timeline: Timeline,
    /// End of the last replayed record.
    pub replayed: Lsn,
    /// LSN up to which the WAL receiver has flushed, from `pg_last_wal_receive_lsn()`.
    pub received: Option<Lsn>,
    /// Whether this server wrote the timeline as primary. A primary writes whole pages, so its last
    /// page can contain records that were still being inserted.
    pub written_here: bool,
    /// When the machine booted. A WAL file from before the boot may have been through a power loss,
    /// which can tear its unflushed part.
    pub booted: SystemTime,
}

/// When this machine booted; the Unix epoch if that is unknown.
pub fn boot_time() -> SystemTime {
    let text = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds = text.split('.').next().and_then(|seconds| seconds.parse().ok());
    let booted = seconds.and_then(|s| SystemTime::now().checked_sub(Duration::from_secs(s)));
    booted.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Looks for complete WAL records after the end of replay.
///
/// # Errors
/// `wal_dir` cannot be listed, or a segment cannot be read.
pub fn find_damage(
    wal_dir: &Path,
    segment_bytes: u64,
    tail: &WalTail,
) -> Result<Option<WalDamage>, files::Error> {
    let reader = TailReader::new(wal_dir, segment_bytes, tail.timeline, tail.replayed)?;
    let sizes = reader.sizes;
    let start = sizes.skip_page_header(tail.replayed.0);
    let page = reader.page(sizes.page_start(start))?.unwrap_or_default();
    let bytes = page.get(sizes.page_offset(start)..).unwrap_or_default();
    let length = RecordHeader(bytes).total_bytes().unwrap_or(0);

    if let Some(received) = tail.received.filter(|received| received.0 > start) {
        let is_cut = record_end(received).is_none() || sizes.page_offset(received.0) == 0;
        let is_incomplete = is_cut && length > reader.payload_between(start, received.0);
        if !is_incomplete {
            return Ok(Some(WalDamage::Flushed(received)));
        }
    }
    if let Some(path) = reader.truncated(start / segment_bytes) {
        return Ok(Some(WalDamage::Truncated(path)));
    }
    // Leftovers in a recycled segment point to a record that is at least one segment older.
    let has_header = length >= RECORD_HEADER_BYTES as u64
        && RecordHeader(bytes)
            .previous()
            .is_some_and(|prev| prev < start && start - prev < segment_bytes);
    let end = start + if has_header { length } else { 0 };
    let may_be_torn = |found: u64| {
        let lost_sector = found / SECTOR_BYTES - start / SECTOR_BYTES > u64::from(has_header);
        // PostgreSQL flushes a segment before it writes to the next one.
        lost_sector
            && found / segment_bytes <= end / segment_bytes
            && reader.is_older_than(found / segment_bytes, tail.booted)
    };
    let from =
        if tail.written_here { sizes.page_start(start) + sizes.page_bytes } else { start + 8 };
    if let Some(found) = reader.find_record(start, from, may_be_torn)? {
        return Ok(Some(WalDamage::LaterRecord(Lsn(found))));
    }
    let is_atomic = has_header && (end - 1) / SECTOR_BYTES == start / SECTOR_BYTES;
    let is_damaged = is_atomic && !tail.written_here && !is_intact_record(bytes);
    Ok(is_damaged.then_some(WalDamage::Checksum(Lsn(start))))
}

/// Returns the LSN at which replay will end: `received`, or the start of the record that is
/// incomplete there. In any doubt it is `received`, because too low an LSN could hide a commit.
///
/// # Errors
/// `wal_dir` cannot be listed, or a segment cannot be read.
pub fn last_record_end(
    wal_dir: &Path,
    segment_bytes: u64,
    timeline: Timeline,
    replayed: Lsn,
    received: Lsn,
) -> Result<Lsn, files::Error> {
    // A failover waits for this, and finding the page size lists all segments.
    if !received.0.is_multiple_of(PAGE_BYTES_MIN.into()) {
        return Ok(received);
    }
    let reader = TailReader::new(wal_dir, segment_bytes, timeline, replayed)?;
    let sizes = reader.sizes;
    if sizes.page_offset(received.0) != 0 {
        return Ok(received);
    }
    let pages = (replayed.0 / sizes.page_bytes..received.0 / sizes.page_bytes).rev();
    for address in pages.take(INCOMPLETE_PAGES_MAX).map(|number| number * sizes.page_bytes) {
        let Some(page) = reader.page(address)? else { break };
        let first = sizes.header_len(address);
        let mut at = (first + PageHeader(&page).continued_bytes()).next_multiple_of(8);
        if at > sizes.page_bytes {
            continue;
        }
        while let Some(length) = page.get(at as usize..).and_then(|b| RecordHeader(b).total_bytes())
        {
            if length > reader.payload_between(address + at, received.0) {
                // A damaged length looks the same, but intact records follow it.
                let start = address + at;
                // So does encryption that begins in this page, but it also garbles `xl_prev`.
                let previous = RecordHeader(&page[at as usize..]).previous();
                if previous.is_some_and(|previous| previous >= start)
                    || reader.find_record(start, start + 8, |_| false)?.is_some()
                {
                    break;
                }
                return Ok(Lsn(if at == first { address } else { start }).max(replayed));
            }
            if !page.get(at as usize..).is_some_and(is_intact_record) {
                break;
            }
            at = (at + length).next_multiple_of(8);
        }
        break;
    }
    Ok(received)
}

/// Checks whether the files of `timeline` have a record at or after `fork`. One that was not
/// received to its last page holds no commit, and does not count.
///
/// # Errors
/// `wal_dir` cannot be listed, or a segment cannot be read.
pub fn has_record_after(
    wal_dir: &Path,
    segment_bytes: u64,
    timeline: Timeline,
    fork: Lsn,
) -> Result<bool, files::Error> {
    let reader = TailReader::for_timeline(wal_dir, segment_bytes, timeline, fork)?;
    let sizes = reader.sizes;
    let start = sizes.skip_page_header(fork.0);
    let page = reader.page(sizes.page_start(start))?.unwrap_or_default();
    let header = RecordHeader(page.get(sizes.page_offset(start)..).unwrap_or_default());
    let length = header.total_bytes().unwrap_or(0);
    // Leftovers in a recycled segment point to a record that is at least one segment older. So does
    // the successor of a record that long.
    let is_linked = match header.previous() {
        // The header continues in the next page.
        None => true,
        Some(previous) if !(1..start).contains(&previous) => false,
        Some(previous) if start - previous < segment_bytes => true,
        Some(previous) => {
            let earlier = TailReader::new(wal_dir, segment_bytes, Timeline(0), Lsn(previous))?;
            let page = earlier.page(sizes.page_start(previous))?.unwrap_or_default();
            let header = RecordHeader(page.get(sizes.page_offset(previous)..).unwrap_or_default());
            header.total_bytes().map(|length| length.next_multiple_of(8))
                == Some(reader.payload_between(previous, start))
        }
    };
    let has_header =
        length >= RECORD_HEADER_BYTES as u64 && is_linked && reader.has_last_page(start, length)?;
    Ok(has_header || reader.find_record(start, start + 8, |_| false)?.is_some())
}

/// Finds the end of the last complete record that a stopped standby has received after `replayed`, on
/// `timeline` or a later one. It searches backward, so the size of the backlog does not matter.
///
/// # Errors
/// `wal_dir` cannot be listed, or a segment cannot be read.
pub fn received_end(
    wal_dir: &Path,
    segment_bytes: u64,
    timeline: Timeline,
    replayed: Lsn,
) -> Result<Option<(Timeline, Lsn)>, files::Error> {
    let segments = wal::segments(wal_dir, segment_bytes)?;
    let timelines: BTreeSet<_> = segments.iter().map(|segment| segment.timeline).collect();
    for &timeline in timelines.range(timeline..).rev() {
        let reader = TailReader::for_timeline(wal_dir, segment_bytes, timeline, replayed)?;
        if let Some(end) = reader.last_end()?.filter(|end| *end > replayed.0) {
            return Ok(Some((timeline, Lsn(end))));
        }
    }
    Ok(None)
}

/// Finds the first missing page of an incomplete record at `fork` that fills the rest of its segment.
/// Returns its address, and an empty page for that address.
pub(super) fn awaited_page(
    wal_dir: &Path,
    segment_bytes: u64,
    timeline: Timeline,
    fork: Lsn,
) -> Result<Option<(Lsn, Vec<u8>)>, files::Error> {
    let reader = TailReader::for_timeline(wal_dir, segment_bytes, timeline, fork)?;
    let sizes = reader.sizes;
    let start = sizes.skip_page_header(fork.0);
    let boundary = start.next_multiple_of(segment_bytes);
    let page = reader.page(sizes.page_start(start))?.unwrap_or_default();
    let header = RecordHeader(page.get(sizes.page_offset(start)..).unwrap_or_default());
    let length = header.total_bytes().unwrap_or(0);
    if length <= reader.payload_between(start, boundary)
        || header.previous().is_some_and(|previous| !(1..start).contains(&previous))
        || reader.page(boundary - sizes.page_bytes)?.is_none()
    {
        return Ok(None);
    }
    // A damaged length looks the same, but intact records follow it.
    if reader.has_last_page(start, length)?
        || reader.find_record(start, start + 8, |_| false)?.is_some()
    {
        return Ok(None);
    }
    let mut address = boundary;
    while let Some(page) = reader.page(address)? {
        if PageHeader(&page).continued_bytes() == 0 {
            return Ok(None);
        }
        address += sizes.page_bytes;
    }
    let first_page = reader.page(boundary - segment_bytes)?;
    Ok(first_page.map(|first| (Lsn(address), empty_page(sizes, &first, timeline.0, address))))
}

/// Reads WAL segments from the end of replay on, to look for damage.
struct TailReader {
    sizes: WalSizes,
    /// WAL segment files by segment number, oldest timeline first.
    segments: BTreeMap<u64, Vec<PathBuf>>,
    /// The timeline that had begun by `from`.
    timeline: Timeline,
    from: Lsn,
}

impl TailReader {
    fn new(
        wal_dir: &Path,
        segment_bytes: u64,
        timeline: Timeline,
        from: Lsn,
    ) -> Result<Self, files::Error> {
        let mut segments: BTreeMap<u64, Vec<PathBuf>> = BTreeMap::new();
        for segment in wal::segments(wal_dir, segment_bytes)? {
            if segment.timeline >= timeline && segment.number >= from.0 / segment_bytes {
                let path = wal_dir.join(segment.file_name(segment_bytes));
                segments.entry(segment.number).or_default().push(path);
            }
        }
        let page_bytes = wal::page_bytes(segments.values().flatten());
        Ok(Self { sizes: WalSizes { page_bytes, segment_bytes }, segments, timeline, from })
    }

    /// Like [`Self::new`], without the files of later timelines.
    fn for_timeline(
        wal_dir: &Path,
        segment_bytes: u64,
        timeline: Timeline,
        from: Lsn,
    ) -> Result<Self, files::Error> {
        let mut reader = Self::new(wal_dir, segment_bytes, timeline, from)?;
        reader.segments.retain(|&number, paths| {
            let name = wal::Segment { timeline, number }.file_name(segment_bytes);
            paths.retain(|path| path.ends_with(&name));
            !paths.is_empty()
        });
        Ok(reader)
    }

    /// Number of WAL bytes in a range, without page headers.
    fn payload_between(&self, from: u64, to: u64) -> u64 {
        self.sizes.payload_before(to) - self.sizes.payload_before(from)
    }

    /// Returns the page in which a record of `length` bytes at `start` ends.
    fn last_page(&self, start: u64, length: u64) -> u64 {
        let mut page = self.sizes.page_start(start + length - 1);
        while self.payload_between(start, page + self.sizes.page_bytes) < length {
            page += self.sizes.page_bytes;
        }
        page
    }

    /// Checks whether a record of `length` bytes at `start` was written up to its last page.
    fn has_last_page(&self, start: u64, length: u64) -> Result<bool, files::Error> {
        let last = self.last_page(start, length);
        let page = self.page(last)?;
        Ok(page.is_some_and(|page| last <= start || PageHeader(&page).continued_bytes() > 0))
    }

    /// Returns the end of the last complete record in the pages from `from` on.
    fn last_end(&self) -> Result<Option<u64>, files::Error> {
        let WalSizes { page_bytes, segment_bytes } = self.sizes;
        for number in self.segments.keys().rev() {
            let start = number * segment_bytes;
            // A recycled segment that is not in use yet. The first one of a timeline begins with
            // pages of its parent.
            let is_unused = start > self.from.0
                && self.page(start)?.is_none()
                && self.segments.keys().next() != Some(number);
            if is_unused {
                continue;
            }
            let pages = start.max(self.from.0) / page_bytes..(start + segment_bytes) / page_bytes;
            for address in pages.rev().map(|page| page * page_bytes) {
                let end = self.page(address)?.and_then(|page| self.last_end_in(&page, address));
                if end.is_some() {
                    return Ok(end);
                }
            }
        }
        Ok(None)
    }

    /// Returns the end of the last record that ends in `page`. A WAL sender splits records only
    /// between pages, so one that continues into this page is complete if it ends here.
    fn last_end_in(&self, page: &[u8], address: u64) -> Option<u64> {
        let first = self.sizes.header_len(address);
        let mut at = (first + PageHeader(page).continued_bytes()).next_multiple_of(8);
        while let Some(bytes) = page.get(at as usize..).filter(|bytes| is_intact_record(bytes)) {
            let (header, start) = (RecordHeader(bytes), address + at);
            // Leftovers in a recycled segment point to a record that is over one segment older.
            let linked = start.saturating_sub(self.sizes.segment_bytes)..start;
            if !linked.contains(&header.previous()?) {
                break;
            }
            at = (at + header.total_bytes()?).next_multiple_of(8);
        }
        (at > first && at <= self.sizes.page_bytes).then_some(address + at)
    }

    /// Reads the WAL page at `address`, unless it is missing, unwritten or left over in a recycled
    /// segment.
    fn page(&self, address: u64) -> Result<Option<Vec<u8>>, files::Error> {
        let paths = self.segments.get(&(address / self.sizes.segment_bytes));
        let mut page = vec![0; self.sizes.page_bytes as usize];
        for path in paths.into_iter().flatten().rev() {
            let at = address % self.sizes.segment_bytes;
            match fs::open(path).and_then(|file| file.read_exact_at(&mut page, at)) {
                Ok(()) if self.is_current(PageHeader(&page), address) => {
                    return Ok(Some(page));
                }
                Err(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
                    return Err(files::Error::new("read", path, e));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// A timeline switch can recycle a file under the same segment number, so that the pages of the
    /// parent timeline keep valid addresses. PostgreSQL rejects them too.
    fn is_current(&self, page: PageHeader<'_>, address: u64) -> bool {
        let is_older = page.timeline().is_some_and(|found| (1..self.timeline.0).contains(&found));
        page.address() == Some(address) && !(is_older && address >= self.from.0)
    }

    /// Returns a WAL file that is shorter than the segment size, if segment `number` or the next
    /// one has such a file. The last record may extend into the next segment.
    fn truncated(&self, number: u64) -> Option<PathBuf> {
        let is_short =
            |path: &&PathBuf| path.metadata().is_ok_and(|m| m.len() < self.sizes.segment_bytes);
        let mut newest =
            self.segments.range(number..=number + 1).filter_map(|(_, paths)| paths.last());
        newest.find(is_short).cloned()
    }

    fn is_older_than(&self, number: u64, time: SystemTime) -> bool {
        let is_older =
            |path: &PathBuf| path.metadata().and_then(|m| m.modified()).is_ok_and(|at| at < time);
        self.segments.get(&number).is_some_and(|paths| paths.iter().all(is_older))
    }

    /// Finds the first intact record at or after `from` that was written after the one at `start`.
    /// A record for which `skip` holds ends the search in its segment.
    fn find_record(
        &self,
        start: u64,
        from: u64,
        skip: impl Fn(u64) -> bool,
    ) -> Result<Option<u64>, files::Error> {
        let (mut address, mut unwritten_segments) = (self.sizes.page_start(from), 0);
        for number in self.segments.keys() {
            let segment_end = (number + 1) * self.sizes.segment_bytes;
            address = address.max(number * self.sizes.segment_bytes);
            if address >= segment_end {
                continue;
            }
            let mut unwritten_pages = 0;
            unwritten_segments += 1;
            while address < segment_end && unwritten_pages < UNWRITTEN_PAGES_MAX {
                let Some(page) = self.page(address)? else {
                    unwritten_pages += 1;
                    address += self.sizes.page_bytes;
                    continue;
                };
                (unwritten_pages, unwritten_segments) = (0, 0);
                let continued = PageHeader(&page).continued_bytes();
                let first = (self.sizes.skip_page_header(address) + continued).max(from);
                let is_record = |at: &u64| {
                    let bytes = page.get(self.sizes.page_offset(*at)..).unwrap_or_default();
                    RecordHeader(bytes).previous().is_some_and(|prev| (start..*at).contains(&prev))
                        && is_intact_record(bytes)
                };
                match (first.next_multiple_of(8)..address + self.sizes.page_bytes)
                    .step_by(8)
                    .find(is_record)
                {
                    Some(found) if skip(found) => break,
                    Some(found) => return Ok(Some(found)),
                    // The next segment may be of a newer timeline, in which this record does not
                    // continue.
                    None => {
                        address = segment_end.min(
                            address + self.sizes.page_start(continued).max(self.sizes.page_bytes),
                        )
                    }
                }
            }
            if unwritten_segments >= UNWRITTEN_SEGMENTS_MAX {
                break;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;

//! WAL segment file names, and the timeline on which an LSN was written.
//!
//! File names follow the PostgreSQL manual, section 30.6. The timeline lookup uses the files in
//! `pg_wal` to find the timeline that wrote a standby's last WAL (its *last WAL epoch*), once the
//! standby has stopped receiving WAL.

pub mod abandoned_record;
pub mod archive_status;
pub mod database_copy;
pub mod decoder;
pub mod last_commit;
pub mod layout;
pub mod local_end;
pub mod logical_changes;
pub mod preallocated;
pub mod reader;
pub mod record;
pub mod replay_progress;
pub mod restore_command;
pub mod segment_repair;
pub mod tail;
pub mod timeline_history;
pub mod wal_truncate;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_types::{Lsn, Timeline};

use crate::files;
use layout::{FIRST_HEADER_BYTES, PAGE_BYTES, PAGE_HEADER_BYTES, PageHeader};

/// Error from determining the timeline of an LSN.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no WAL segment in {} contains the WAL before LSN {lsn}", wal_dir.display())]
    NoSegment { wal_dir: PathBuf, lsn: Lsn },
    #[error("found WAL of timeline {timeline}, but no history file for it")]
    NoHistory { timeline: Timeline },
    #[error("the WAL page at LSN {lsn} in {} is encrypted, damaged or in an unknown format", path.display())]
    UnknownFormat { path: PathBuf, lsn: Lsn },
    #[error(transparent)]
    History(#[from] timeline_history::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Checks whether `bytes` is a valid WAL segment size: a power of two from 1 MiB to 1 GiB.
pub fn is_segment_size(bytes: u64) -> bool {
    bytes.is_power_of_two() && (1 << 20..=1 << 30).contains(&bytes)
}

/// One WAL segment of one timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    pub timeline: Timeline,
    /// Segment number: the LSN of the first byte divided by the segment size.
    pub number: u64,
}

impl Segment {
    /// Returns the segment of `timeline` that contains `lsn`. `segment_bytes` must satisfy
    /// [`is_segment_size`].
    pub fn containing(timeline: Timeline, lsn: Lsn, segment_bytes: u64) -> Self {
        Self { timeline, number: lsn.0 / segment_bytes.max(1) }
    }

    /// Returns the LSN of the segment's first byte.
    pub fn start(self, segment_bytes: u64) -> Lsn {
        Lsn(self.number.saturating_mul(segment_bytes))
    }

    /// Returns the file name: 8 hex digits each for the timeline, the upper 32 bits of the LSN, and
    /// the segment's index within that range.
    pub fn file_name(self, segment_bytes: u64) -> String {
        let per_file = segments_per_xlog_id(segment_bytes);
        let (high, low) = (self.number / per_file, self.number % per_file);
        format!("{:08X}{high:08X}{low:08X}", self.timeline.0)
    }

    /// Parses the name of a whole segment; `None` for any other file.
    pub fn parse(name: &str, segment_bytes: u64) -> Option<Self> {
        let upper = name.bytes().all(|b| matches!(b, b'0'..=b'9' | b'A'..=b'F'));
        if name.len() != 24 || !upper {
            return None;
        }
        let part = |range| u32::from_str_radix(name.get(range)?, 16).ok();
        let (timeline, high, low) = (part(0..8)?, part(8..16)?, part(16..24)?);
        let per_file = segments_per_xlog_id(segment_bytes);
        if u64::from(low) >= per_file {
            return None;
        }
        let number = u64::from(high) * per_file + u64::from(low);
        Some(Self { timeline: Timeline(timeline), number })
    }
}

fn segments_per_xlog_id(segment_bytes: u64) -> u64 {
    ((1 << 32) / segment_bytes.max(1)).max(1)
}

/// Lists the segments in `pg_wal`.
pub fn segments(wal_dir: &Path, segment_bytes: u64) -> Result<BTreeSet<Segment>, files::Error> {
    let names = files::list_names(wal_dir)?;
    Ok(names.iter().filter_map(|name| Segment::parse(name, segment_bytes)).collect())
}

/// Returns the WAL page size from the first of these segment files that has a valid header.
fn page_bytes(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> u64 {
    let stated = paths.into_iter().find_map(|path| {
        let mut header = [0; FIRST_HEADER_BYTES as usize];
        fs::open(path.as_ref()).ok()?.read_exact_at(&mut header, 0).ok()?;
        PageHeader(&header).page_bytes()
    });
    stated.unwrap_or(PAGE_BYTES)
}

/// Returns the timeline that wrote the last byte before `lsn`, on a server that has replayed
/// exactly to `lsn` and receives no more WAL.
///
/// This is the highest timeline that began before `lsn` and has a segment with that byte. A
/// timeline that began at or after `lsn` wrote nothing below it: following a timeline switch does
/// not count until a later record is present. A segment counts only if it really contains the page,
/// because the file may be a recycled one.
pub fn newest_timeline_at(wal_dir: &Path, lsn: Lsn, segment_bytes: u64) -> Result<Timeline, Error> {
    let no_segment = || Error::NoSegment { wal_dir: wal_dir.to_owned(), lsn };
    // Replay can stop just past a segment boundary, after the first page header and before any
    // record. In that case the previous segment counts, and the next one need not exist.
    let segment_offset = lsn.0 % segment_bytes.max(1);
    let lsn = if segment_offset <= FIRST_HEADER_BYTES { Lsn(lsn.0 - segment_offset) } else { lsn };
    let Some(last) = lsn.0.checked_sub(1) else { return Err(no_segment()) };
    let wanted = Segment::containing(Timeline(0), Lsn(last), segment_bytes).number;
    let found = segments(wal_dir, segment_bytes)?.into_iter().filter(|s| s.number == wanted);
    let found: BTreeMap<_, _> =
        found.map(|s| (s.timeline, wal_dir.join(s.file_name(segment_bytes)))).collect();
    for (timeline, path) in found.iter().rev() {
        let start = match timeline_history::read(wal_dir, *timeline)? {
            Some(history) => history.start(),
            // A cluster's first timeline has no history file, and an adopted cluster may have lost
            // old ones.
            None if found.keys().next() == Some(timeline) => Lsn(0),
            None => return Err(Error::NoHistory { timeline: *timeline }),
        };
        if start >= lsn {
            continue;
        }
        let held = contains_page(path, Lsn(last), segment_bytes)?
            || (lsn.0 % segment_bytes.max(1) == 0
                && ends_with_wal_switch(path, start, Lsn(last), segment_bytes)?);
        if held {
            return Ok(*timeline);
        }
    }
    Err(no_segment())
}

/// Checks whether the segment whose final byte is at `last` ends with WAL switch padding. After a
/// switch record, PostgreSQL 11 and later write pages without a header.
///
/// A timeline that began at `start` within this segment must have its own record there, because its
/// file starts as a copy of the parent's and is empty after that.
fn ends_with_wal_switch(
    path: &Path,
    start: Lsn,
    last: Lsn,
    segment_bytes: u64,
) -> Result<bool, Error> {
    let first = last.0 - last.0 % segment_bytes.max(1);
    let file = fs::open(path).map_err(|e| files::Error::new("open", path, e))?;
    let read = |at: u64, into: &mut [u8]| match file.read_exact_at(into, at - first) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
        Err(e) => Err(files::Error::new("read", path, e)),
    };
    if start.0 >= first {
        let mut record = [0; 64];
        let available = (last.0 + 1 - start.0).min(record.len() as u64) as usize;
        let own = read(start.0, record.get_mut(..available).unwrap_or_default())?;
        if !own || record.iter().all(|byte| *byte == 0) {
            return Ok(false);
        }
    }
    let page_bytes = page_bytes([path]);
    let mut page = last.0 - last.0 % page_bytes;
    loop {
        let mut header = [0; PAGE_HEADER_BYTES as usize];
        if !read(page, &mut header)? {
            return Ok(false);
        }
        match PageHeader(&header).address() {
            Some(0) if page > first => page -= page_bytes,
            found => return Ok(found == Some(page)),
        }
    }
}

/// Checks whether the segment file contains the page for `lsn`, and not a recycled one.
fn contains_page(path: &Path, lsn: Lsn, segment_bytes: u64) -> Result<bool, Error> {
    let page = lsn.0 - lsn.0 % page_bytes([path]);
    let mut header = [0; PAGE_HEADER_BYTES as usize];
    let file = fs::open(path).map_err(|e| files::Error::new("open", path, e))?;
    match file.read_exact_at(&mut header, page % segment_bytes.max(1)) {
        Ok(()) => match PageHeader(&header).address() {
            // An unwritten page has zeros, or the address of the same page of an older segment.
            Some(found) if found != 0 && !found.abs_diff(page).is_multiple_of(segment_bytes) => {
                Err(Error::UnknownFormat { path: path.to_owned(), lsn: Lsn(page) })
            }
            found => Ok(found == Some(page)),
        },
        Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
        Err(e) => Err(files::Error::new("read", path, e).into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use proptest::prelude::*;

    const MIB: u64 = 1 << 20;

    /// Creates a 1 MiB segment whose pages are written up to `until`.
    fn write_segment(dir: &Path, timeline: u32, number: u64, until: Lsn) {
        let segment = Segment { timeline: Timeline(timeline), number };
        let file = File::create(dir.join(segment.file_name(MIB))).unwrap();
        file.set_len(MIB).unwrap();
        let mut page = segment.start(MIB).0;
        while page < until.0 && page < (number + 1) * MIB {
            file.write_at(&page.to_ne_bytes(), page % MIB + 8).unwrap();
            page += PAGE_BYTES;
        }
    }

    #[test]
    fn finds_timeline_of_lsn() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let switch = Lsn(3 * MIB + 0x9000);
        write_segment(dir, 1, 3, Lsn(4 * MIB));
        std::fs::write(dir.join("00000005.history"), format!("1\t{switch}\tx\n")).unwrap();
        // Only the timeline switch was seen: the new timeline has the segment, but no WAL of its
        // own.
        write_segment(dir, 5, 3, switch);
        assert_eq!(newest_timeline_at(dir, switch, MIB).unwrap(), Timeline(1));
        // The new timeline has a record.
        let record = Lsn(switch.0 + 0x100);
        assert_eq!(newest_timeline_at(dir, record, MIB).unwrap(), Timeline(5));
        // A recycled file does not contain the page that its name suggests.
        let later = Lsn(3 * MIB + 0x20_000);
        assert_eq!(newest_timeline_at(dir, later, MIB).unwrap(), Timeline(1));
        assert!(matches!(newest_timeline_at(dir, Lsn(9 * MIB), MIB), Err(Error::NoSegment { .. })));
        // At a segment boundary, the preceding byte counts.
        assert_eq!(newest_timeline_at(dir, Lsn(4 * MIB), MIB).unwrap(), Timeline(1));
        // An unreadable page is not taken for an unwritten one.
        std::fs::write(dir.join("000000050000000000000003"), vec![0xA7; MIB as usize]).unwrap();
        assert!(matches!(newest_timeline_at(dir, record, MIB), Err(Error::UnknownFormat { .. })));
        std::fs::remove_file(dir.join("00000005.history")).unwrap();
        assert!(matches!(
            newest_timeline_at(dir, record, MIB),
            Err(Error::NoHistory { timeline: Timeline(5) })
        ));
    }

    #[test]
    fn finds_timeline_after_wal_switch() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        write_segment(dir, 1, 3, Lsn(3 * MIB + 0x5000));
        for lsn in [4 * MIB, 4 * MIB + FIRST_HEADER_BYTES] {
            assert_eq!(newest_timeline_at(dir, Lsn(lsn), MIB).unwrap(), Timeline(1), "{lsn:x}");
        }
        // A timeline that began in this segment and has no record of its own does not count.
        let start = Lsn(3 * MIB + 0x2000);
        std::fs::write(dir.join("00000005.history"), format!("1\t{start}\tx\n")).unwrap();
        write_segment(dir, 5, 3, start);
        assert_eq!(newest_timeline_at(dir, Lsn(4 * MIB), MIB).unwrap(), Timeline(1));
        write_segment(dir, 5, 3, Lsn(start.0 + 0x3000));
        assert_eq!(newest_timeline_at(dir, Lsn(4 * MIB), MIB).unwrap(), Timeline(5));
    }

    #[test]
    fn segment_names_match_postgresql() {
        let segment = Segment::containing(Timeline(2), Lsn(0x1_0300_0148), 16 << 20);
        assert_eq!(segment.file_name(16 << 20), "000000020000000100000003");
        for bad in ["", "000000020000000100000003.partial", "00000002000000010000010", "x"] {
            assert_eq!(Segment::parse(bad, 16 << 20), None);
        }
        assert_eq!(Segment::parse("000000020000000100000100", 16 << 20), None);
    }

    proptest! {
        #[test]
        fn names_round_trip(timeline: u32, lsn: u64, size in 20_u32..31) {
            let bytes = 1 << size;
            let segment = Segment::containing(Timeline(timeline), Lsn(lsn), bytes);
            prop_assert_eq!(Segment::parse(&segment.file_name(bytes), bytes), Some(segment));
            prop_assert!(segment.start(bytes).0 <= lsn);
        }
    }
}

//! Repairs the half-written first WAL segment of a timeline that a standby was switching to when it
//! stopped.
//!
//! A timeline starts in the middle of a segment, and its file repeats the parent's WAL up to that
//! point. A standby receives that file from its first byte, and PostgreSQL prefers it to the
//! parent's as soon as it exists. While it is half-written, it hides WAL that the standby has and
//! has acknowledged: the server fails to start, or starts with less WAL.
//!
//! The repair loses nothing. A file is removed only if all of its bytes are also in an older one,
//! and only zeros are overwritten.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_host::fs::{File, OpenOptions};
use quorate_types::Timeline;
use tracing::info;

use crate::files::{self, Error};
use crate::wal::layout::{PAGE_BYTES, PageHeader};
use crate::wal::{self, Segment, timeline_history};

type Page = [u8; PAGE_BYTES as usize];

/// Repairs the first segments of timelines after `own`, the newest timeline from which the server
/// is known to have replayed WAL. The server must be stopped.
pub fn repair_first_segments(
    wal_dir: &Path,
    own: Timeline,
    segment_bytes: u64,
) -> Result<(), Error> {
    let mut segments = wal::segments(wal_dir, segment_bytes)?;
    let later: Vec<Segment> = segments.iter().copied().filter(|s| s.timeline > own).collect();
    let open = |segment: Segment| SegmentFile::open(wal_dir.join(segment.file_name(segment_bytes)));
    let mut previous_timeline = own;
    for segment in later {
        if std::mem::replace(&mut previous_timeline, segment.timeline) == segment.timeline {
            continue;
        }
        // A promotion creates the segment before the history file. An unreadable history file is
        // reported elsewhere.
        let history = timeline_history::read(wal_dir, segment.timeline).ok().flatten();
        let is_ancestor = |older: &Segment| {
            history.as_ref().is_none_or(|h| h.entries.iter().any(|e| e.timeline == older.timeline))
        };
        let mut older = segments.range(..segment).rev().copied();
        let older = older.find(|s| s.number == segment.number && is_ancestor(s));
        let (file, parent) = (open(segment)?, older.map(open).transpose()?);
        if file.is_contained_in(parent.as_ref(), segment_bytes)? {
            // Removal needs no disk space, and lets the standby follow another timeline instead of
            // that one.
            files::remove_if_exists(&file.path)?;
            files::sync_dir(wal_dir)?;
            segments.remove(&segment);
            info!(
                file = %file.path.display(),
                "removed a WAL segment that has no records of its timeline"
            );
        } else if let (Some(history), Some(older), Some(parent)) = (&history, older, &parent) {
            let start = segment.start(segment_bytes).0;
            let shared =
                history.shared_until(older.timeline, history.start()).0.saturating_sub(start);
            file.fill_holes(parent, start, shared.min(segment_bytes))?;
        }
    }
    Ok(())
}

struct SegmentFile {
    file: File,
    path: PathBuf,
}

impl SegmentFile {
    fn open(path: PathBuf) -> Result<Self, Error> {
        // The directory belongs to a less privileged user.
        let mut options = OpenOptions::new();
        match options.read(true).write(true).custom_flags(libc::O_NOFOLLOW).open(&path) {
            Ok(file) => Ok(Self { file, path }),
            Err(e) => Err(Error::new("open", &path, e)),
        }
    }

    /// Reads the page at a byte offset. Bytes past the end of the file read as zeros.
    fn read_page(&self, offset: u64) -> Result<Page, Error> {
        let mut page = [0; _];
        match self.file.read_exact_at(&mut page, offset) {
            Err(e) if e.kind() != io::ErrorKind::UnexpectedEof => {
                Err(Error::new("read", &self.path, e))
            }
            _ => Ok(page),
        }
    }

    /// Checks whether everything written to this WAL segment is also in the parent timeline's
    /// segment, `parent`.
    fn is_contained_in(&self, parent: Option<&Self>, bytes: u64) -> Result<bool, Error> {
        for offset in (0..bytes).step_by(PAGE_BYTES as usize) {
            let page = self.read_page(offset)?;
            let within = match parent {
                _ if page == [0; _] => true,
                Some(parent) => equals_except_holes(&page, &parent.read_page(offset)?),
                None => false,
            };
            if !within {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fills holes in the first `shared` bytes from `parent`. A power failure leaves holes if pages
    /// reached the disk out of order. `start` is the LSN at which the segment begins.
    fn fill_holes(&self, parent: &Self, start: u64, shared: u64) -> Result<(), Error> {
        let failed = |e| Error::new("write", &self.path, e);
        let (mut filled, page_bytes) = (false, wal::page_bytes([&parent.path]));
        for offset in (0..shared).step_by(PAGE_BYTES as usize) {
            let (own, whole) = (self.read_page(offset)?, parent.read_page(offset)?);
            // Segments are recycled, so stale WAL follows the parent's valid pages.
            if offset.is_multiple_of(page_bytes)
                && PageHeader(&whole).address() != Some(start + offset)
            {
                break;
            }
            let length = (shared - offset).min(PAGE_BYTES) as usize;
            let (own, whole) = (&own[..length], &whole[..length]);
            if own != whole && equals_except_holes(own, whole) {
                self.file.write_all_at(whole, offset).map_err(failed)?;
                filled = true;
            }
        }
        if filled {
            self.file.sync_all().map_err(failed)?;
            info!(
                file = %self.path.display(),
                "filled gaps in a WAL segment from its parent timeline"
            );
        }
        Ok(())
    }
}

/// Checks whether the WAL bytes in `part` equal those in `whole` wherever they are not zero. A
/// timeline's first segment is never a recycled file, so unwritten bytes are zero.
fn equals_except_holes(part: &[u8], whole: &[u8]) -> bool {
    part == whole || part.iter().zip(whole).all(|(a, b)| *a == 0 || a == b)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    /// Offset in segment 3 at which timeline 2 starts.
    const SWITCH: usize = 0x8_0100;

    /// Builds segment 3, with WAL of timeline 1 up to the switch, and of `timeline` from there to
    /// `end`.
    fn segment_content(timeline: u8, end: usize) -> Vec<u8> {
        let mut bytes = vec![1; SWITCH];
        bytes.resize(MIB, timeline);
        for offset in (0..MIB).step_by(PAGE_BYTES as usize) {
            bytes[offset + 8..offset + 16]
                .copy_from_slice(&((3 * MIB + offset) as u64).to_ne_bytes());
        }
        bytes[end..].fill(0);
        bytes
    }

    /// Repairs the first WAL segment of timeline 2 and returns its content, or `None` if the repair
    /// removed it.
    fn repaired(parent: Option<&[u8]>, file: &[u8], own: u32, history: bool) -> Option<Vec<u8>> {
        let dir = tempfile::tempdir().unwrap();
        let path = |timeline| dir.path().join(format!("0000000{timeline}0000000000000003"));
        parent.inspect(|parent| std::fs::write(path(1), parent).unwrap());
        std::fs::write(path(2), file).unwrap();
        if history {
            std::fs::write(dir.path().join("00000002.history"), "1\t0/380100\tx\n").unwrap();
        }
        repair_first_segments(dir.path(), Timeline(own), MIB as u64).unwrap();
        assert!(
            std::fs::read(path(1)).ok().as_deref() == parent,
            "the parent timeline's segment is unchanged"
        );
        std::fs::read(path(2)).ok()
    }

    #[test]
    fn segment_without_own_wal_is_removed() {
        let parent = segment_content(1, SWITCH + 500);
        for (end, history) in [(0, true), (0x2_1000, true), (SWITCH, true), (SWITCH, false)] {
            assert!(
                repaired(Some(&parent), &segment_content(2, end), 1, history).is_none(),
                "{end:x}"
            );
        }
        assert!(repaired(None, &segment_content(2, 0), 1, true).is_none());
    }

    #[test]
    fn segment_with_unique_wal_is_kept() {
        let (parent, short) = (segment_content(1, SWITCH + 500), segment_content(1, 0x4000));
        for (parent, file, own) in [
            (Some(&parent), segment_content(2, SWITCH + 1), 1),
            (Some(&short), segment_content(2, SWITCH), 1),
            (None, segment_content(2, SWITCH), 1),
            (Some(&parent), segment_content(2, SWITCH), 2),
        ] {
            assert!(repaired(parent.map(Vec::as_slice), &file, own, true) == Some(file));
        }
    }

    #[test]
    fn holes_are_filled_from_shared_wal() {
        let whole = segment_content(2, SWITCH + 50);
        let mut torn = whole.clone();
        torn[0x3000..0x9000].fill(0);
        // The parent continued past the switch, but that WAL is not part of this timeline.
        assert!(repaired(Some(&segment_content(1, MIB)), &torn, 1, true) == Some(whole));
        // Neither is the stale content of a recycled segment.
        let mut old = segment_content(1, MIB);
        old[0x2000..].fill(9);
        assert!(repaired(Some(&old), &torn, 1, true) == Some(torn));
    }
}

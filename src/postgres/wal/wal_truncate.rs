//! Truncates a stopped server's WAL at a given LSN.
//!
//! A data directory whose recovery stopped at a target must replay nothing further when it starts
//! as a standby. After truncation, its WAL ends there as if no more had been received.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_host::fs::{File, OpenOptions};
use quorate_types::Lsn;

use crate::files::{self, Error};
use crate::wal::layout::FIRST_HEADER_BYTES;
use crate::wal::timeline_history::TimelineHistory;
use crate::wal::{Segment, segments};

/// Size in bytes of each write when zeroing the truncated part of a WAL segment.
const ZERO_BUFFER_BYTES: usize = 1 << 20;

/// Durably truncates the WAL in `wal_dir` at `end`. `history` is the history of the timeline along
/// which the server replayed to that LSN.
pub fn truncate_wal(
    wal_dir: &Path,
    history: &TimelineHistory,
    end: Lsn,
    segment_bytes: u64,
) -> Result<(), Error> {
    // A segment starts with a page header, so an LSN within it is equivalent to the segment
    // boundary.
    let offset = end.0 % segment_bytes.max(1);
    let end = if offset <= FIRST_HEADER_BYTES { Lsn(end.0 - offset) } else { end };
    let last = Lsn(end.0.saturating_sub(1));
    let last = Segment::containing(history.timeline_of(last), last, segment_bytes);
    let mut newest: Option<(Segment, PathBuf)> = None;
    for segment in segments(wal_dir, segment_bytes)? {
        let path = wal_dir.join(segment.file_name(segment_bytes));
        if segment.number > last.number {
            files::remove_if_exists(&path)?;
        } else if segment.number == last.number
            && let Some((_, older)) = newest.replace((segment, path))
        {
            files::remove_if_exists(&older)?;
        }
    }
    // A segment is read from the file of the newest timeline that starts in it, even for earlier
    // WAL. That timeline may start after `end`.
    let path = wal_dir.join(last.file_name(segment_bytes));
    match newest {
        Some((found, at)) if found != last => files::rename(&at, &path)?,
        _ => {}
    }
    let from = end.0 - last.start(segment_bytes).0;
    zero_range(&path, from, segment_bytes).map_err(|e| Error::new("cut", &path, e))?;
    files::sync_dir(wal_dir)
}

/// Truncates each ancestor timeline of `history` at its switch point. A standby that cannot get a
/// timeline's first segment reads the parent's instead, and would replay WAL written by a deposed
/// primary.
pub fn truncate_ancestors(
    wal_dir: &Path,
    history: &TimelineHistory,
    segment_bytes: u64,
) -> Result<(), Error> {
    for segment in segments(wal_dir, segment_bytes)? {
        if history.entries.iter().all(|e| e.timeline != segment.timeline) {
            continue;
        }
        let switch_lsn = history.shared_until(segment.timeline, Lsn(0));
        let path = wal_dir.join(segment.file_name(segment_bytes));
        match switch_lsn.0.saturating_sub(segment.start(segment_bytes).0) {
            0 => _ = files::remove_if_exists(&path)?,
            kept if kept >= segment_bytes => {}
            kept => {
                zero_range(&path, kept, segment_bytes).map_err(|e| Error::new("cut", &path, e))?
            }
        }
    }
    files::sync_dir(wal_dir)
}

/// Zeroes the byte range from `from` to `to`, and syncs the file.
fn zero_range(path: &Path, from: u64, to: u64) -> std::io::Result<()> {
    let file: File = OpenOptions::new().write(true).open(path)?;
    let zeros = vec![0; ZERO_BUFFER_BYTES];
    let mut at = from;
    while at < to {
        let length = usize::try_from(to - at).unwrap_or(ZERO_BUFFER_BYTES).min(ZERO_BUFFER_BYTES);
        file.write_all_at(&zeros[..length], at)?;
        at += length as u64;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_types::Timeline;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn deposed_primary_wal_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [(1, 2), (1, 3), (1, 4), (2, 3)].map(|(timeline, number)| {
            dir.path().join(Segment { timeline: Timeline(timeline), number }.file_name(MIB))
        });
        paths.iter().for_each(|path| std::fs::write(path, vec![7; MIB as usize]).unwrap());
        truncate_ancestors(
            dir.path(),
            &TimelineHistory::parse(Timeline(2), "1\t0/380000\tx\n").unwrap(),
            MIB,
        )
        .unwrap();
        let kept = paths
            .map(|path| Some(std::fs::read(path).ok()?.iter().rposition(|b| *b == 7)? as u64 + 1));
        assert_eq!(kept, [Some(MIB), Some(MIB / 2), None, Some(MIB)]);
    }

    #[test]
    fn wal_ends_at_truncation_lsn() {
        // Timeline 2 begins in the middle of segment 3.
        let history = TimelineHistory::parse(Timeline(2), "1\t0/380000\tx\n").unwrap();
        let all = [(1, 1), (1, 2), (2, 3), (2, 4)];
        type Case = (u64, &'static [(u32, u64)], u64);
        let cases: [Case; 5] = [
            (4 * MIB + 500, &[(1, 1), (1, 2), (2, 3), (2, 4)], 500),
            (4 * MIB, &[(1, 1), (1, 2), (2, 3)], MIB),
            (4 * MIB + 40, &[(1, 1), (1, 2), (2, 3)], MIB),
            // Truncating before timeline 2 starts discards that timeline.
            (3 * MIB + 700, &[(1, 1), (1, 2), (1, 3)], 700),
            (3 * MIB, &[(1, 1), (1, 2)], MIB),
        ];
        for (end, left, used) in cases {
            let dir = tempfile::tempdir().unwrap();
            for (timeline, number) in all {
                let name = Segment { timeline: Timeline(timeline), number }.file_name(MIB);
                std::fs::write(dir.path().join(name), vec![7; MIB as usize]).unwrap();
            }
            std::fs::write(dir.path().join("00000002.history"), "").unwrap();
            truncate_wal(dir.path(), &history, Lsn(end), MIB).unwrap();
            let names = std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name());
            let found: BTreeSet<_> =
                names.filter_map(|name| Segment::parse(name.to_str()?, MIB)).collect();
            let wanted = left.iter().map(|(t, n)| Segment { timeline: Timeline(*t), number: *n });
            assert_eq!(found, wanted.clone().collect(), "{end:x}");
            let last = dir.path().join(wanted.max_by_key(|s| s.number).unwrap().file_name(MIB));
            let content = std::fs::read(last).unwrap();
            assert_eq!(content.len() as u64, MIB);
            let (kept, cleared) = content.split_at(used as usize);
            assert!(kept.iter().all(|b| *b == 7) && cleared.iter().all(|b| *b == 0), "{end:x}");
        }
    }
}

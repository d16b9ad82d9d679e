//! Takes preallocated WAL segments out of a promotion's way.
//!
//! A promotion recycles ten of the segments after the end of WAL, and removes each of the others
//! with a sync. A busy standby can have a thousand. Renaming them beforehand needs no sync, and
//! leaves the slow release of their space for later.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_types::{Lsn, Timeline};

use crate::files;
use crate::wal::{Error, contains_page, segments};

/// Number of segments that `RemoveNonParentXlogFiles` recycles.
const RECYCLED_SEGMENTS: usize = 10;
/// PostgreSQL ignores these files, and `pg_rewind` does not copy them.
pub(super) const DISCARDED_PREFIX: &str = "pgsql_tmp.quorate.";

/// Renames the segments that a promotion to `timeline` would remove, and returns their number.
/// The server has received WAL up to `end`, and receives no more.
pub fn discard_surplus(
    wal_dir: &Path,
    timeline: Timeline,
    end: Lsn,
    segment_bytes: u64,
) -> Result<usize, Error> {
    let mut future = Vec::from_iter(segments(wal_dir, segment_bytes)?);
    future.retain(|s| s.timeline < timeline && s.start(segment_bytes) > end);
    if future.len() <= RECYCLED_SEGMENTS {
        return Ok(0);
    }
    future.sort_by_key(|segment| segment.number);
    let (mut unwritten, mut discarded) = (0, 0);
    for segment in future {
        let name = segment.file_name(segment_bytes);
        let path = wal_dir.join(&name);
        // Replay cannot cross unwritten segments, so the files behind them need not be read.
        if unwritten < RECYCLED_SEGMENTS {
            let is_written = contains_page(&path, segment.start(segment_bytes), segment_bytes)?;
            unwritten = if is_written { 0 } else { unwritten + 1 };
        } else {
            fs::rename(&path, wal_dir.join(format!("{DISCARDED_PREFIX}{name}")))
                .map_err(|e| files::Error::new("rename", &path, e))?;
            discarded += 1;
        }
    }
    Ok(discarded)
}

/// Lists the files that [`discard_surplus`] has renamed.
pub fn list_discarded(wal_dir: &Path) -> Result<Vec<PathBuf>, files::Error> {
    let mut names = files::list_names(wal_dir)?;
    names.retain(|name| name.starts_with(DISCARDED_PREFIX));
    Ok(names.iter().map(|name| wal_dir.join(name)).collect())
}

/// Removes a result of [`list_discarded`], without a sync.
pub fn remove_discarded(path: &Path) -> Result<(), files::Error> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(files::Error::new("remove", path, e)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::wal::Segment;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_unreachable_segments_of_older_timelines_are_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let segment = |timeline, number| Segment { timeline: Timeline(timeline), number };
        let create = |segment: Segment, is_written: bool| {
            let file = std::fs::File::create(dir.path().join(segment.file_name(MIB))).unwrap();
            file.set_len(MIB).unwrap();
            let address = if is_written { segment.start(MIB).0 } else { MIB };
            file.write_all_at(&address.to_ne_bytes(), 8).unwrap();
        };
        // An incomplete record reaches from segment 3 to 20, and one page of it is torn.
        (2..=40).for_each(|number| create(segment(1, number), number <= 20 && number != 5));
        create(segment(2, 39), false);

        assert_eq!(discard_surplus(dir.path(), Timeline(2), Lsn(3 * MIB + 64), MIB).unwrap(), 10);
        let kept = (2..=30).map(|number| segment(1, number)).chain([segment(2, 39)]);
        assert_eq!(segments(dir.path(), MIB).unwrap(), kept.collect());
        for path in list_discarded(dir.path()).unwrap() {
            remove_discarded(&path).unwrap();
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 30);
    }
}

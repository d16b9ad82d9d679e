//! Keeps the WAL that a rewound member has to replay, from the last common checkpoint to the divergence.
//!
//! `pg_rewind` removes the segments that its source lacks. Some versions spare those from the
//! checkpoint's record on, but replay starts at its redo LSN, which under load is gigabytes earlier.
//! It would remove a hard link in `pg_wal` too, and no other directory need be on that file system.
//! So the files are held open, and written back.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use quorate_host::fs::{self, File};
use quorate_types::{Lsn, Timeline};

use crate::data_dir::backup_label;
use crate::data_dir::layout::Layout;
use crate::files::{self, Error};
use crate::process::os_user::OsUser;
use crate::wal::archive_status::{ArchiveDir, ArchiveStatus, set_status};
use crate::wal::{self, Segment, timeline_history};

/// Open segments that the rewind may remove.
pub(super) struct CommonWal {
    segments: Vec<(Segment, File)>,
    /// The archive statuses, which the rewind removes too.
    statuses: ArchiveDir,
    segment_bytes: u64,
}

impl CommonWal {
    /// Opens segments of the timelines in `lineage`. Those just before `diverged_at` come first. After a
    /// manual promotion, that is only a lower bound.
    pub(super) fn open(
        wal_dir: &Path,
        lineage: &BTreeSet<Timeline>,
        diverged_at: Option<Lsn>,
        segment_bytes: u64,
    ) -> Result<Self, Error> {
        let statuses = ArchiveDir::scan(wal_dir, segment_bytes)?;
        let mut wanted = Vec::from_iter(statuses.segments());
        wanted.retain(|segment| lineage.contains(&segment.timeline));
        let fork = diverged_at.map_or(u64::MAX, |lsn| lsn.0 / segment_bytes);
        wanted.sort_by_key(|segment| (segment.number >= fork, segment.number.abs_diff(fork)));
        let open = |segment: Segment| {
            let path = wal_dir.join(segment.file_name(segment_bytes));
            Ok((segment, fs::open(&path).map_err(|e| Error::new("open", &path, e))?))
        };
        let segments = wanted.into_iter().take(open_files_max()).map(open);
        let segments = segments.collect::<Result<_, Error>>()?;
        Ok(Self { segments, statuses, segment_bytes })
    }

    /// Restores the removed segments that replay needs. Returns the LSN of the first one that neither
    /// side has, if any: the server would wait for it forever.
    pub(super) fn restore(
        self,
        layout: &Layout,
        user: &OsUser,
        diverged_at: Lsn,
    ) -> Result<Option<Lsn>, Error> {
        let (wal_dir, bytes) = (layout.wal_dir(), self.segment_bytes);
        // The last segment must come from the source. This member's has the diverged records.
        let (first, last) = (replay_start(layout)?.0 / bytes, diverged_at.0 / bytes);
        let mut present = wal::segments(&wal_dir, bytes)?;
        // Closing the others first frees their space.
        let mut needed = self.segments;
        needed.retain(|(segment, file)| {
            // `pg_rewind` truncates a file before it finds that the source has just removed it.
            let is_whole = file.metadata().is_ok_and(|meta| meta.len() == bytes);
            is_whole && (first..last).contains(&segment.number) && present.insert(*segment)
        });
        for (segment, mut file) in needed {
            let name = segment.file_name(bytes);
            // Without a status, a later promotion would queue it for the archive a second time.
            let status = self.statuses.status_of(&name).flatten();
            set_status(&wal_dir, &name, status.or(Some(ArchiveStatus::Done)), user)?;
            let path = wal_dir.join(name);
            let mut copy = files::create_new(&path, 0o600, user)?;
            let copied = io::copy(&mut file, &mut copy).and_then(|_| copy.sync_all());
            copied.map_err(|e| Error::new("write", &path, e))?;
        }
        files::sync_dir(&wal_dir)?;
        if let Ok(Some(history)) = timeline_history::newest(&wal_dir) {
            present.retain(|s| s.timeline == history.timeline_of_segment(s.number, bytes));
        }
        let numbers = BTreeSet::from_iter(present.iter().map(|segment| segment.number));
        // An idle source has not created the segment that begins at the divergence.
        let has_later = numbers.last().is_some_and(|newest| *newest > last);
        let end = if has_later { last + 1 } else { diverged_at.0.div_ceil(bytes) };
        Ok((first..end).find(|number| !numbers.contains(number)).map(|n| Lsn(n * bytes)))
    }
}

/// Leaves three quarters of the limit to the rest of the daemon.
fn open_files_max() -> usize {
    let limits = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE);
    limits.map_or(0, |(soft, _)| usize::try_from(soft / 4).unwrap_or(usize::MAX))
}

/// Reads the redo LSN from the `backup_label` that `pg_rewind` has written.
fn replay_start(layout: &Layout) -> Result<Lsn, Error> {
    let path = layout.pgdata.join("backup_label");
    let label = files::read_if_exists(&path)?.unwrap_or_default();
    let start = backup_label::start_lsn(&String::from_utf8_lossy(&label));
    start.ok_or_else(|| Error::new("read", &path, io::ErrorKind::InvalidData.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn restores_only_common_segments_and_reports_a_gap() {
        // Replay starts in the first number's segment. The timelines diverge in segment 5.
        for (start, offset, (timeline, copied), missing) in [
            (3, 80, (2, 5), None),
            (1, 80, (2, 5), Some(Lsn(MIB))),
            (3, 80, (1, 5), Some(Lsn(5 * MIB))),
            (3, 0, (1, 5), None),
            (3, 0, (2, 7), Some(Lsn(5 * MIB))),
        ] {
            let root = tempfile::tempdir().unwrap();
            let dir = |name| root.path().join(name);
            let layout = Layout::new(dir("data"), dir("r"), dir("r"), dir("l")).unwrap();
            let wal_dir = layout.wal_dir();
            let path = |timeline, number| {
                wal_dir.join(Segment { timeline: Timeline(timeline), number }.file_name(MIB))
            };
            std::fs::create_dir_all(wal_dir.join("archive_status")).unwrap();
            (2..=6).for_each(|n| std::fs::write(path(1, n), vec![n as u8; MIB as usize]).unwrap());
            let status = |number: u64| {
                let suffix = if number == 4 { "ready" } else { "done" };
                wal_dir.join(format!("archive_status/{:08X}{number:016X}.{suffix}", 1))
            };
            std::fs::write(status(4), "").unwrap();
            let lineage = BTreeSet::from([Timeline(1), Timeline(2)]);
            let common = CommonWal::open(&wal_dir, &lineage, None, MIB).unwrap();

            (2..=6).for_each(|n| std::fs::remove_file(path(1, n)).unwrap());
            std::fs::remove_file(status(4)).unwrap();
            std::fs::write(path(timeline, copied), "source").unwrap();
            let label = format!("START WAL LOCATION: {} (file x)\n", Lsn(start * MIB + 40));
            std::fs::write(layout.pgdata.join("backup_label"), label).unwrap();
            let (user, fork) = (OsUser::resolve(None).unwrap(), Lsn(5 * MIB + offset));
            std::fs::write(wal_dir.join("00000002.history"), format!("1\t{fork}\tx\n")).unwrap();
            assert_eq!(common.restore(&layout, &user, fork).unwrap(), missing);
            for number in [2, 3, 4, 6] {
                let expected =
                    (start..5).contains(&number).then(|| vec![number as u8; MIB as usize]);
                assert!(std::fs::read(path(1, number)).ok() == expected, "{start} {number}");
                assert_eq!(status(number).exists(), expected.is_some(), "{start} {number}");
            }
        }
    }
}

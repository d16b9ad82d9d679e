//! Makes a standby stop waiting for the rest of a WAL record that a failover has cut.
//!
//! If the record has crossed a segment boundary, the startup process keeps retrying the missing page,
//! and never rereads the record's start. It would stream the new timeline from that page's segment,
//! and acknowledge all WAL since the fork without having it.
//!
//! An empty page in that place shows that the record does not continue. PostgreSQL then streams from
//! the record's start, as after any other incomplete record. No received WAL is changed.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_domain::protocol::lineage::Lineage;
use quorate_host::fs::OpenOptions;
use quorate_types::Timeline;

use crate::files::{self, Error};
use crate::process::os_user::OsUser;
use crate::wal::preallocated::DISCARDED_PREFIX;
use crate::wal::{Segment, segments, tail};

/// An incomplete record at which a later timeline forks. It holds no commit.
#[derive(Debug)]
pub struct AbandonedRecord {
    pub timeline: Timeline,
    /// The segment file of the first missing page, which may not exist.
    path: PathBuf,
    offset: u64,
    empty_page: Vec<u8>,
    segment_bytes: u64,
}

impl AbandonedRecord {
    /// Finds a record that `lineage` has abandoned, unless it was terminated. The server may be running.
    pub fn find(
        wal_dir: &Path,
        lineage: &Lineage,
        segment_bytes: u64,
    ) -> Result<Option<Self>, Error> {
        let mut newest = BTreeMap::new();
        for segment in segments(wal_dir, segment_bytes)? {
            let timeline = newest.entry(segment.number).or_insert(segment.timeline);
            *timeline = segment.timeline.max(*timeline);
        }
        for (parent, child) in lineage.0.iter().zip(lineage.0.iter().skip(1)) {
            let timeline = parent.epoch.timeline();
            let segment = Segment::containing(timeline, child.start, segment_bytes);
            if newest.get(&segment.number) == Some(&timeline)
                && let Some((address, empty_page)) =
                    tail::awaited_page(wal_dir, segment_bytes, timeline, child.start)?
            {
                let segment = Segment::containing(timeline, address, segment_bytes);
                let path = wal_dir.join(segment.file_name(segment_bytes));
                let offset = address.0 % segment_bytes;
                return Ok(Some(Self { timeline, path, offset, empty_page, segment_bytes }));
            }
        }
        Ok(None)
    }

    /// Writes the empty page. No WAL receiver may have run since the record was found.
    pub fn terminate(&self, user: &OsUser) -> Result<(), Error> {
        let failed = |e: io::Error| Error::new("write", &self.path, e);
        // The directory belongs to a less privileged user.
        match OpenOptions::new().write(true).custom_flags(libc::O_NOFOLLOW).open(&self.path) {
            Ok(file) => file.write_all_at(&self.empty_page, self.offset).map_err(failed),
            Err(e) if e.kind() == ErrorKind::NotFound => {
                // A short segment would count as damage, so it gets its name last.
                let temp = self.path.with_file_name(format!("{DISCARDED_PREFIX}segment"));
                files::remove_if_exists(&temp)?;
                let file = files::create_new(&temp, 0o600, user)?;
                file.set_len(self.segment_bytes).map_err(failed)?;
                file.write_all_at(&self.empty_page, self.offset).map_err(failed)?;
                file.sync_all().map_err(failed)?;
                files::rename(&temp, &self.path)
            }
            Err(e) => Err(failed(e)),
        }
    }
}

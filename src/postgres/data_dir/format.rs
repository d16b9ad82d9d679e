//! Recognizes data of PostgreSQL builds whose files Quorate cannot read.
//!
//! Failover, backups and upgrades read WAL and pages themselves. With another format, they would
//! take acknowledged commits for the end of WAL.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use quorate_host::fs;
use quorate_types::Lsn;

use super::adopt::end_of_checkpoint;
use crate::tools::controldata::ControlData;
use crate::wal::decoder::WalDecoder;
use crate::wal::layout::{PAGE_BYTES, PageHeader, RECORD_ALIGNMENT, RM_XLOG, page_start};
use crate::wal::segments;

/// Compile-time options, by their label in the output of `pg_controldata`, the most serious first.
const REQUIRED_OPTIONS: [(&str, u64); 3] = [
    (ALIGNMENT_LABEL, RECORD_ALIGNMENT),
    ("WAL block size", PAGE_BYTES),
    ("Database block size", 8192),
];
const ALIGNMENT_LABEL: &str = "Maximum data alignment";
/// Labels that forks with transparent data encryption add.
const ENCRYPTION_LABELS: [&str; 2] = ["Data encryption", "Data encryption version"];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this build of PostgreSQL is not supported: {0}; use a standard build, and move existing data \
     with pg_dump or logical replication"
)]
pub struct UnsupportedBuild(pub FormatDifference);

impl UnsupportedBuild {
    /// Whether not even an existing member may start. A failover works with any page size.
    pub fn prevents_failover(&self) -> bool {
        !matches!(self.0, FormatDifference::BuildOption { label, .. } if label != ALIGNMENT_LABEL)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatDifference {
    #[error("{label:?} is {found}, not {required}")]
    BuildOption { label: &'static str, found: u64, required: u64 },
    #[error("its data and WAL are encrypted")]
    Encrypted,
    #[error("its WAL has the magic number {found:04X}, which is not that of PostgreSQL {major}")]
    Magic { found: u16, major: u32 },
    #[error("its WAL at the checkpoint {0} is encrypted, damaged or in an unknown format")]
    Undecodable(Lsn),
}

/// Looks for an unsupported option, given the values in the output of `pg_controldata`.
pub(crate) fn find_in_control_data<'a>(
    value: impl Fn(&str) -> Option<&'a str>,
) -> Option<UnsupportedBuild> {
    let is_on = |label: &&str| value(label).is_some_and(|value| !matches!(value, "0" | "off"));
    if ENCRYPTION_LABELS.iter().any(is_on) {
        return Some(UnsupportedBuild(FormatDifference::Encrypted));
    }
    REQUIRED_OPTIONS.into_iter().find_map(|(label, required)| {
        let found = value(label)?.parse().ok().filter(|found| *found != required)?;
        Some(UnsupportedBuild(FormatDifference::BuildOption { label, found, required }))
    })
}

/// Checks data that enters a cluster: its build options, and the WAL of its checkpoint. Missing WAL
/// says nothing about the build, and is left to PostgreSQL. Blocks on disk I/O.
pub fn check(pgdata: &Path, control: &ControlData, major: u32) -> Result<(), UnsupportedBuild> {
    control.unsupported.clone().map_or(Ok(()), Err)?;
    let (wal_dir, size) = (pgdata.join("pg_wal"), control.segment_bytes);
    let address = page_start(control.checkpoint.0);
    let (mut page, mut result) = (vec![0; PAGE_BYTES as usize], Ok(()));
    // At a timeline switch, any of the segment's files may be the complete one.
    for segment in segments(&wal_dir, size).unwrap_or_default() {
        let is_read = segment.number == address / size
            && fs::open(wal_dir.join(segment.file_name(size)))
                .and_then(|file| file.read_exact_at(&mut page, address % size))
                .is_ok();
        if is_read && page.iter().any(|byte| *byte != 0) {
            result = check_page(&page, control, major);
            if result.is_ok() {
                break;
            }
        }
    }
    result.map_err(UnsupportedBuild)
}

fn check_page(page: &[u8], control: &ControlData, major: u32) -> Result<(), FormatDifference> {
    let checkpoint = control.checkpoint;
    let (header, address) = (PageHeader(page), page_start(checkpoint.0));
    let found = header.magic().unwrap_or_default();
    if header.address() == Some(address) && !is_magic_of(major, found) {
        return Err(FormatDifference::Magic { found, major });
    }
    // Adoption and backups compute where this record ends, also for untested versions and forks.
    let end = end_of_checkpoint(checkpoint, control.segment_bytes, major);
    match WalDecoder::at_record(checkpoint, 0).decode(Lsn(address), page) {
        Ok(Some(record)) if (record.resource_manager, record.end) == (RM_XLOG, end) => Ok(()),
        Ok(None) if end.0 > address + PAGE_BYTES => Ok(()),
        _ => Err(FormatDifference::Undecodable(checkpoint)),
    }
}

/// Compares with `XLOG_PAGE_MAGIC`. For the untested version 19, the range covers its prereleases.
fn is_magic_of(major: u32, magic: u16) -> bool {
    matches!(
        (major, magic),
        (13, 0xD106)
            | (14, 0xD10D)
            | (15, 0xD110)
            | (16, 0xD113)
            | (17, 0xD116)
            | (18, 0xD118)
            | (19, 0xD119..=0xD13F)
    )
}

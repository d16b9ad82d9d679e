//! Writes the `pg_control` and `backup_label` of a resumed clone. They have the form of a base backup
//! from a standby, which is consistent at its minimum recovery point.

use quorate_types::{Lsn, Timeline};

use super::source::{Source, Start};
use super::{Error, Resume};
use crate::data_dir::backup_files::CONTROL_FILE;
use crate::files;
use crate::tools::basebackup::APPLICATION_NAME;
use crate::tools::controldata::{self, DbState};
use crate::wal::Segment;
use crate::wal::layout::{FIRST_HEADER_BYTES, PAGE_BYTES, PAGE_HEADER_BYTES};

/// Offsets in `ControlFileData`. `pg_controldata` confirms the result of using them.
const STATE_OFFSET: usize = 16;
const MIN_RECOVERY_OFFSET: usize = 136;
const MIN_RECOVERY_TIMELINE_OFFSET: usize = 144;
/// Range in which the CRC follows the fields, whose number depends on the version.
const CRC_OFFSETS: std::ops::Range<usize> = 256..512;
const DB_IN_ARCHIVE_RECOVERY: u32 = 5;
/// Number of reads of a control file, which the source may be writing.
const READ_ATTEMPTS: u32 = 5;

const UNKNOWN_FORMAT: Error = Error::Unsupported("the format of pg_control is unknown");

/// Returns the source's control file and the offset of its CRC.
async fn read_control(source: &Source) -> Result<(Vec<u8>, usize), Error> {
    for _ in 0..READ_ATTEMPTS {
        let content: Vec<u8> =
            source.value(&format!("SELECT pg_read_binary_file('{CONTROL_FILE}')")).await?;
        let is_crc = |at: &usize| {
            let parts = content.split_at_checked(*at);
            parts.is_some_and(|(fields, rest)| {
                rest.starts_with(&crc32c::crc32c(fields).to_ne_bytes())
            })
        };
        if let Some(at) = CRC_OFFSETS.step_by(4).find(is_crc) {
            return Ok((content, at));
        }
    }
    Err(UNKNOWN_FORMAT)
}

fn set_recovery_end(content: &mut [u8], crc_at: usize, end: Lsn, timeline: Timeline) -> Option<()> {
    let (fields, crc) = content.split_at_mut_checked(crc_at)?;
    *fields.get_mut(STATE_OFFSET..)?.first_chunk_mut()? = DB_IN_ARCHIVE_RECOVERY.to_ne_bytes();
    *fields.get_mut(MIN_RECOVERY_OFFSET..)?.first_chunk_mut()? = end.0.to_ne_bytes();
    *fields.get_mut(MIN_RECOVERY_TIMELINE_OFFSET..)?.first_chunk_mut()? = timeline.0.to_ne_bytes();
    *crc.first_chunk_mut()? = crc32c::crc32c(fields).to_ne_bytes();
    Some(())
}

/// Returns the end of the last record that a primary has inserted, and makes it flush that record.
async fn primary_wal_end(source: &Source) -> Result<Lsn, Error> {
    let next: String = source.value("SELECT pg_current_wal_insert_lsn()::text").await?;
    let Ok(Lsn(next)) = next.parse() else { return Err(Error::Unsupported("invalid LSN")) };
    // Any later commit has the same effect, so a failure only costs time.
    let _ = source.value::<i64>("SELECT txid_current()").await;
    // The insert LSN skips the header of an empty page.
    Ok(Lsn(match (next % source.start.wal_segment_bytes, next % PAGE_BYTES) {
        (FIRST_HEADER_BYTES, _) => next - FIRST_HEADER_BYTES,
        (_, PAGE_HEADER_BYTES) => next - PAGE_HEADER_BYTES,
        _ => next,
    }))
}

impl Resume {
    /// Ends the backup, after all files have been read. Returns the LSN at which it is consistent.
    pub(super) async fn write_control(&self, source: &Source) -> Result<Lsn, Error> {
        let Start { checkpoint, redo, timeline, is_standby, wal_segment_bytes, .. } = source.start;
        let (mut content, crc_at) = read_control(source).await?;
        let mut end = None;
        if !is_standby {
            let end = *end.insert(primary_wal_end(source).await?);
            set_recovery_end(&mut content, crc_at, end, timeline).ok_or(UNKNOWN_FORMAT)?;
        }
        let first =
            Segment::containing(timeline, redo, wal_segment_bytes).file_name(wal_segment_bytes);
        let label = format!(
            "START WAL LOCATION: {redo} (file {first})\nCHECKPOINT LOCATION: {checkpoint}\n\
             BACKUP METHOD: streamed\nBACKUP FROM: standby\nLABEL: {APPLICATION_NAME}\n\
             START TIMELINE: {timeline}\n"
        );
        files::as_user(&self.user, &self.dir, || {
            files::write_atomic(
                &self.dir.join("backup_label"),
                label.as_bytes(),
                0o600,
                &self.user,
            )?;
            files::write_atomic(&self.dir.join(CONTROL_FILE), &content, 0o600, &self.user)
        })?;
        let control = controldata::read(&self.binaries, &self.user, &self.dir).await;
        let control = control.map_err(|_| UNKNOWN_FORMAT)?;
        if end.is_some_and(|end| end != control.min_recovery) {
            return Err(UNKNOWN_FORMAT);
        }
        if source.value::<bool>("SELECT pg_is_in_recovery()").await? != is_standby
            || control.state != DbState::InArchiveRecovery
            || control.min_recovery_timeline != timeline
        {
            return Err(Error::Interrupted("the source has changed its timeline"));
        }
        Ok(control.min_recovery.max(Lsn(checkpoint.0 + 1)))
    }
}

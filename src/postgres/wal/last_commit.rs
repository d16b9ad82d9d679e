//! Finds the last commit in the WAL of a primary that has exited.

use std::path::Path;

use quorate_types::Lsn;

use super::decoder::WalDecoder;
use super::reader::{Error, WalReader};

/// Returns the end of the last commit after the record at `checkpoint`, or `checkpoint` if there is
/// none. Blocks on disk I/O.
pub fn last_commit_end(wal_dir: &Path, segment_bytes: u64, checkpoint: Lsn) -> Result<Lsn, Error> {
    let decoder = WalDecoder::at_record(checkpoint, 0);
    let mut reader = WalReader::in_dir(decoder, segment_bytes, wal_dir)?;
    // An unreadable checkpoint is not the end of WAL.
    reader.next_record()?;
    let mut end = checkpoint;
    loop {
        match reader.next_record() {
            Ok(record) if record.is_acknowledged_to_client() => end = record.end,
            Ok(_) => {}
            Err(Error::Invalid(_)) => return Ok(end),
            Err(error) => return Err(error),
        }
    }
}

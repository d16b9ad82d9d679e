//! Finds the last commit in the WAL of a primary that has exited.

use std::path::Path;

use quorate_types::Lsn;

use super::decoder::WalDecoder;
use super::reader::{Error, WalReader};

/// Returns the end of the last commit after `from`, or `from` if there is none. Blocks on disk I/O.
pub fn last_commit_end(wal_dir: &Path, segment_bytes: u64, from: Lsn) -> Result<Lsn, Error> {
    let mut reader = WalReader::in_dir(WalDecoder::at_page_of(from, 0), segment_bytes, wal_dir)?;
    let mut end = from;
    loop {
        match reader.next_record() {
            Ok(record) if record.is_acknowledged_to_client() => end = end.max(record.end),
            Ok(_) => {}
            Err(Error::Invalid(_)) => return Ok(end),
            Err(error) => return Err(error),
        }
    }
}

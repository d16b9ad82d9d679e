//! Checks RocksDB's WAL before RocksDB reads it, to distinguish torn writes from corruption.
//!
//! RocksDB silently drops a last record that extends past the end of the file, assuming that a
//! crash truncated it. A flipped bit in a length looks the same, and would drop acknowledged
//! entries. Conversely, RocksDB reports a last record with missing pages as corrupt, although a
//! power failure leaves exactly that, because pages are written in any order.
//!
//! Our writer syncs every group. Each is one record, possibly in several fragments, and the next
//! starts only after it is durable. So no valid record starts after a torn write, and its missing
//! parts are zeros. Such a write is truncated; everything else is corruption.
//!
//! The format is defined in RocksDB's `db/log_format.h`.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_raft::storage::kv::Error;

const BLOCK_BYTES: usize = 32 << 10;
/// Size of a record header in RocksDB's WAL: checksum (4 bytes), length (2), type (1).
const HEADER_BYTES: usize = 7;
/// Smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// Minimum run of zero bytes at a sector boundary that indicates an unwritten part of a RocksDB WAL
/// record. Record content has no such run: keys end in a number of only 8 bytes.
const ZEROS_MIN: usize = 16;
/// Fragment types of RocksDB WAL records. `MIDDLE` and `LAST` do not start a record.
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const FIRST: u8 = 2;

/// Checks every WAL file in `dir` and truncates a torn write. A missing directory is not an error.
pub fn check_dir(dir: &Path) -> Result<(), Error> {
    let failed = |path: &Path, e: io::Error| Error::Open {
        path: path.display().to_string(),
        reason: e.to_string(),
    };
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(failed(dir, e)),
    };
    let mut logs: Vec<PathBuf> = Vec::new();
    for entry in entries {
        let path = entry.map_err(|e| failed(dir, e))?.path();
        if path.extension() == Some(OsStr::new("log")) {
            logs.push(path);
        }
    }
    // File names are fixed-width numbers. Check the newest first, because a write can be torn only
    // if nothing was written after it.
    logs.sort();
    let mut written_after = false;
    for path in logs.iter().rev() {
        let bytes = fs::read(path).map_err(|e| failed(path, e))?;
        let corrupt = |reason| Error::Corrupt { what: path.display().to_string(), reason };
        match check(&bytes).map_err(corrupt)? {
            Some(torn) if written_after => {
                return Err(corrupt(format!("the record at byte {torn} is invalid")));
            }
            Some(torn) => {
                truncate(path, torn).map_err(|e| failed(path, e))?;
                tracing::warn!(
                    file = %path.display(), at = torn, dropped_bytes = bytes.len() - torn,
                    "discarded a torn write at the end of the Raft store, as left by a power \
                     failure; it was never acknowledged"
                );
            }
            None => {}
        }
        written_after |= parse_fragment(&bytes).is_some();
    }
    Ok(())
}

fn truncate(path: &Path, at: usize) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(at as u64)?;
    file.sync_all()
}

/// Returns the total size of the record at the start of `rest`, if it is valid with this payload
/// length.
fn valid_record(rest: &[u8], length: usize) -> Option<usize> {
    let (head, body) = rest.split_at_checked(HEADER_BYTES)?;
    let payload = body.get(..length)?;
    let stored = u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
    if !matches!(head[6], 1..=4 | 9 | 10 | 130) {
        return None;
    }
    let crc = crc32c::crc32c_append(crc32c::crc32c(&head[6..7]), payload);
    let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    (stored == masked).then_some(HEADER_BYTES + length)
}

fn payload_length(rest: &[u8]) -> Option<usize> {
    Some(usize::from(u16::from_le_bytes([*rest.get(4)?, *rest.get(5)?])))
}

/// Returns the size and type of the record at the start of `rest`, if it is valid.
fn parse_fragment(rest: &[u8]) -> Option<(usize, u8)> {
    Some((valid_record(rest, payload_length(rest)?)?, rest[6]))
}

/// Checks the contents of one WAL file. Returns the offset of a torn write that RocksDB would
/// report as corruption.
pub fn check(file: &[u8]) -> Result<Option<usize>, String> {
    // Offset of the record whose last fragment is still outstanding.
    let mut record_start = None;
    for (number, block) in file.chunks(BLOCK_BYTES).enumerate() {
        let start = number * BLOCK_BYTES;
        let mut at = 0;
        while block.len() - at >= HEADER_BYTES {
            let rest = &block[at..];
            let Some((size, kind)) = parse_fragment(rest) else {
                return classify_invalid(file, start + at, rest, record_start);
            };
            record_start = match kind {
                FIRST => Some(start + at),
                MIDDLE => record_start,
                _ => None,
            };
            at += size;
        }
    }
    Ok(None)
}

/// Decides whether the invalid RocksDB WAL record at byte `at` is a torn write or corruption.
/// `rest` is the remainder of its block.
fn classify_invalid(
    file: &[u8],
    at: usize,
    rest: &[u8],
    record_start: Option<usize>,
) -> Result<Option<usize>, String> {
    let nonzero_len = file[at..].iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
    if nonzero_len == 0 {
        // Preallocated and never written. RocksDB reports corruption if a record should continue
        // here.
        return Ok(record_start);
    }
    let length = payload_length(rest).unwrap_or_default();
    // If only the length is wrong, the record is complete. Its payload may end in zeros.
    let ends = (nonzero_len..=nonzero_len + ZEROS_MIN).chain([rest.len()]);
    let mut lengths = ends.filter_map(|end| end.checked_sub(HEADER_BYTES));
    if lengths.any(|length| valid_record(rest, length).is_some()) {
        return Err(format!("the record at byte {at} has an incorrect length"));
    }
    if let Some(next) = next_record_start(file, at) {
        return Err(format!("the record at byte {at} is invalid, but one at byte {next} is valid"));
    }
    // Only a record that extends past the end of the file can have been truncated. No fragment
    // extends past the end of a block.
    let end = at + rest.len();
    let open_end = end == file.len() && !end.is_multiple_of(BLOCK_BYTES);
    if open_end && HEADER_BYTES + length > rest.len() {
        return Ok(None);
    }
    if has_unwritten_sector(rest, at, length) {
        return Ok(Some(record_start.unwrap_or(at)));
    }
    Err(format!("the record at byte {at} is invalid"))
}

/// Checks whether a part of the record was never written, that is, one of its sectors is all zeros.
fn has_unwritten_sector(rest: &[u8], at: usize, length: usize) -> bool {
    let to_sector = SECTOR_BYTES - at % SECTOR_BYTES;
    // If the first sector is missing, the length is unknown.
    let end = (HEADER_BYTES + length).max(to_sector).min(rest.len());
    let (first, others) = rest[..end].split_at(to_sector.min(end));
    let zeros = |part: &[u8]| part.len() >= ZEROS_MIN && part.iter().all(|b| *b == 0);
    zeros(first) || others.chunks(SECTOR_BYTES).any(zeros)
}

/// Returns the offset of the first valid record that starts after byte `at`. Tries every offset,
/// because record boundaries are unknown.
fn next_record_start(file: &[u8], at: usize) -> Option<usize> {
    let mut from = at + 1;
    while from < file.len() {
        let end = (from / BLOCK_BYTES + 1) * BLOCK_BYTES;
        match parse_fragment(&file[from..end.min(file.len())]) {
            Some((size, MIDDLE | LAST)) => from += size,
            Some(_) => return Some(from),
            None => from += 1,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 4096;

    fn fragment(kind: u8, payload: &[u8]) -> Vec<u8> {
        let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload);
        let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
        let mut bytes = masked.to_le_bytes().to_vec();
        bytes.extend_from_slice(&u16::try_from(payload.len()).unwrap().to_le_bytes());
        bytes.push(kind);
        bytes.extend_from_slice(payload);
        bytes
    }

    /// Appends a record as RocksDB does, split into fragments at block boundaries.
    fn append(file: &mut Vec<u8>, mut payload: &[u8]) {
        let mut first = true;
        loop {
            let left = BLOCK_BYTES - file.len() % BLOCK_BYTES;
            if left < HEADER_BYTES {
                file.resize(file.len() + left, 0);
                continue;
            }
            let (now, then) = payload.split_at(payload.len().min(left - HEADER_BYTES));
            let kind = match (first, then.is_empty()) {
                (true, true) => 1,
                (true, false) => FIRST,
                (false, false) => MIDDLE,
                (false, true) => LAST,
            };
            file.extend(fragment(kind, now));
            if then.is_empty() {
                return;
            }
            (payload, first) = (then, false);
        }
    }

    fn log(payloads: &[&[u8]]) -> Vec<u8> {
        let mut file = Vec::new();
        payloads.iter().for_each(|payload| append(&mut file, payload));
        file
    }

    #[test]
    fn accepts_truncated_tail_and_rejects_corruption() {
        let good = log(&[b"first", b"second entry", b"third"]);
        for length in 0..=good.len() {
            assert_eq!(check(&good[..length]), Ok(None), "{length}");
        }
        let padded = [good.clone(), vec![0; PAGE]].concat();
        assert_eq!(check(&padded), Ok(None));
        for bit in 0..good.len() * 8 {
            for file in [&good, &padded] {
                let mut bad = file.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(check(&bad).is_err(), "bit {bit} of {}", file.len());
            }
        }
        let hole = [log(&[b"first"]), vec![0; 64], log(&[b"third"])].concat();
        assert!(check(&hole).is_err());
    }

    #[test]
    fn missing_pages_are_a_torn_write_only_in_the_last_record() {
        let large = b"{\"an\":\"entry\"}".repeat(6000);
        for length in [300, 9_000, 60_000, large.len()] {
            let before = log(&[b"first", &large[..20_000]]);
            let mut whole = before.clone();
            append(&mut whole, &large[..length]);
            let mut followed = whole.clone();
            append(&mut followed, b"what was written after it");
            let pages = before.len() / PAGE..whole.len().div_ceil(PAGE);
            let lost = pages.clone().map(|page| page..page + 1);
            for lost in lost.chain(pages.clone().map(|page| page..pages.end)) {
                let range = (lost.start * PAGE).max(before.len())..lost.end * PAGE;
                let lose = |file: &[u8]| {
                    let mut torn = file.to_vec();
                    let range = range.start.min(whole.len())..range.end.min(whole.len());
                    // Skip gaps so short that valid content could have as many zeros.
                    let detectable = range.len() >= ZEROS_MIN;
                    torn[range].fill(0);
                    detectable.then_some(torn)
                };
                let Some(torn) = lose(&whole) else { continue };
                let found = check(&torn);
                assert!(matches!(found, Ok(None | Some(_))), "{length} {range:?}: {found:?}");
                if let Ok(Some(at)) = found {
                    assert_eq!(at, before.len(), "{length} {range:?}");
                }
                let damaged = lose(&followed).unwrap();
                assert!(
                    check(&damaged).is_err(),
                    "{length} {range:?}: the damaged record was acknowledged"
                );
            }
        }
    }
}

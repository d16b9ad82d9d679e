//! A check of RocksDB's write-ahead log before RocksDB reads it.
//!
//! RocksDB takes a last record that runs past the end of the file for one that a crash cut short,
//! and drops it in silence. A flipped bit in a length looks the same, and would drop entries that
//! were acknowledged. And it takes a last record of which some pages never reached the disk for
//! damage, though a power cut leaves just that: pages are written in any order. This check tells
//! them apart. Our writer syncs every group: one is written at a time, as one record in several
//! fragments, and the next one begins after it is on disk. So a write that was torn has nothing valid behind it that begins a
//! record, and a part of it that never came is zeros. It is cut off. Everything else is damage.
//! The format: file `db/log_format.h` of RocksDB.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_raft::kv::Error;

const BLOCK_BYTES: usize = 32 << 10;
/// Checksum (4), length (2), type (1).
const HEADER_BYTES: usize = 7;
/// What a disk writes at once at least.
const SECTOR_BYTES: usize = 512;
/// So many zeros at an end of a sector are no content of a record: keys end in a number of 8 bytes.
const ZEROS_MIN: usize = 16;
/// Types of fragments that do not begin a record.
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const FIRST: u8 = 2;

/// Checks every log file in `dir`, and cuts a torn write off. A directory that does not exist is
/// fine.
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
    // Their names are numbers of one length. The newest is looked at first: a write is torn only
    // where nothing was written after it.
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
                cut(path, torn).map_err(|e| failed(path, e))?;
                tracing::warn!(
                    file = %path.display(), at = torn, dropped_bytes = bytes.len() - torn,
                    "the last write of the Raft store was torn, as a power cut leaves it: it was \
                     never acknowledged, and is dropped"
                );
            }
            None => {}
        }
        written_after |= valid(&bytes).is_some();
    }
    Ok(())
}

fn cut(path: &Path, at: usize) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(at as u64)?;
    file.sync_all()
}

/// One record at the head of `rest`: its whole length where it is valid.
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

fn length_of(rest: &[u8]) -> Option<usize> {
    Some(usize::from(u16::from_le_bytes([*rest.get(4)?, *rest.get(5)?])))
}

/// The valid record at the head of `rest`: its length and its type.
fn valid(rest: &[u8]) -> Option<(usize, u8)> {
    Some((valid_record(rest, length_of(rest)?)?, rest[6]))
}

/// Checks the content of one log file. Gives where a torn write begins that RocksDB would take for
/// damage.
pub fn check(file: &[u8]) -> Result<Option<usize>, String> {
    // Where a record began whose last fragment has not come yet.
    let mut begun = None;
    for (number, block) in file.chunks(BLOCK_BYTES).enumerate() {
        let start = number * BLOCK_BYTES;
        let mut at = 0;
        while block.len() - at >= HEADER_BYTES {
            let rest = &block[at..];
            let Some((size, kind)) = valid(rest) else {
                return invalid(file, start + at, rest, begun);
            };
            begun = match kind {
                FIRST => Some(start + at),
                MIDDLE => begun,
                _ => None,
            };
            at += size;
        }
    }
    Ok(None)
}

/// Judges the invalid record at byte `at`; `rest` is its block from there on.
fn invalid(
    file: &[u8],
    at: usize,
    rest: &[u8],
    begun: Option<usize>,
) -> Result<Option<usize>, String> {
    let behind = file[at..].iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
    if behind == 0 {
        // Preallocated, never written; RocksDB takes it for damage where a record goes on there.
        return Ok(begun);
    }
    let length = length_of(rest).unwrap_or_default();
    // A record whose length alone is wrong is whole. It may end in zeros itself.
    let ends = (behind..=behind + ZEROS_MIN).chain([rest.len()]);
    let mut lengths = ends.filter_map(|end| end.checked_sub(HEADER_BYTES));
    if lengths.any(|length| valid_record(rest, length).is_some()) {
        return Err(format!("the record at byte {at} has a wrong length"));
    }
    if let Some(next) = begins_after(file, at) {
        return Err(format!("the record at byte {at} is invalid, but one at byte {next} is valid"));
    }
    // Only a record that runs past the end of the file may have been cut short. None runs past the
    // end of a block.
    let end = at + rest.len();
    let open_end = end == file.len() && !end.is_multiple_of(BLOCK_BYTES);
    if open_end && HEADER_BYTES + length > rest.len() {
        return Ok(None);
    }
    if lacks_a_part(rest, at, length) {
        return Ok(Some(begun.unwrap_or(at)));
    }
    Err(format!("the record at byte {at} is invalid"))
}

/// Whether a part of the record never came: a sector of it has nothing but zeros.
fn lacks_a_part(rest: &[u8], at: usize, length: usize) -> bool {
    let to_sector = SECTOR_BYTES - at % SECTOR_BYTES;
    // Without its first sector nothing is known of its length.
    let end = (HEADER_BYTES + length).max(to_sector).min(rest.len());
    let (first, others) = rest[..end].split_at(to_sector.min(end));
    let zeros = |part: &[u8]| part.len() >= ZEROS_MIN && part.iter().all(|b| *b == 0);
    zeros(first) || others.chunks(SECTOR_BYTES).any(zeros)
}

/// Where a valid record begins after byte `at`, tried at every offset: nothing tells where one does.
fn begins_after(file: &[u8], at: usize) -> Option<usize> {
    let mut from = at + 1;
    while from < file.len() {
        let end = (from / BLOCK_BYTES + 1) * BLOCK_BYTES;
        match valid(&file[from..end.min(file.len())]) {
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

    /// Appends a record as RocksDB does: in fragments that end with their block.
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
    fn a_short_tail_is_fine_and_damage_is_not() {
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
    fn pages_that_never_came_are_a_torn_write_and_nothing_else_is() {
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
                    // What is not there at all is less than what any content has.
                    let seen = range.len() >= ZEROS_MIN;
                    torn[range].fill(0);
                    seen.then_some(torn)
                };
                let Some(torn) = lose(&whole) else { continue };
                let found = check(&torn);
                assert!(matches!(found, Ok(None | Some(_))), "{length} {range:?}: {found:?}");
                if let Ok(Some(at)) = found {
                    assert_eq!(at, before.len(), "{length} {range:?}");
                }
                let damaged = lose(&followed).unwrap();
                assert!(check(&damaged).is_err(), "{length} {range:?}: it was acknowledged");
            }
        }
    }
}

//! Reads file parts and verifies page checksums while PostgreSQL writes to the files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use quorate_types::Lsn;

use super::page;
use super::part::{BLOCK_BYTES, PART_BYTES};

/// Delays before rereading a page with a wrong checksum, which may be in the middle of a write.
const RETRY_DELAYS_MS: [u64; 4] = [1, 10, 100, 500];

/// A page whose checksum is wrong.
#[derive(Debug, PartialEq, Eq)]
pub struct ChecksumFailure {
    /// Number of the damaged page within its file.
    pub page: u64,
    /// LSN of the page's last change. If the backup's WAL contains it, replay repairs the page.
    pub lsn: Lsn,
}

/// Parameters for verifying the pages of a file.
#[derive(Debug, Clone, Copy)]
pub struct PageCheck {
    /// Block number of the file's first page in the relation.
    pub first: u32,
    /// Whether to reread a page whose checksum is wrong, in case it was being written.
    pub retry: bool,
}

/// Reads the file part that starts at `offset`, until the buffer is full or the file ends. Returns
/// the number of bytes read.
pub fn part(file: &File, offset: u64, into: &mut [u8; PART_BYTES]) -> io::Result<usize> {
    let mut done = 0;
    while done < PART_BYTES {
        match file.read_at(&mut into[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// Allocates a buffer for one file part, the unit in which a backup reads files.
pub fn part_buffer() -> Box<[u8; PART_BYTES]> {
    vec![0; PART_BYTES].into_boxed_slice().try_into().expect("the buffer has PART_BYTES bytes")
}

/// Verifies the checksums of the pages in `content`, which was read at `offset`. Torn pages are
/// read again.
pub fn verify_pages(
    file: &File,
    offset: u64,
    content: &mut [u8],
    check: PageCheck,
) -> Vec<ChecksumFailure> {
    let mut failures = Vec::new();
    for (nth, page) in content.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().enumerate() {
        let (at, in_file) =
            (offset + (nth * BLOCK_BYTES) as u64, offset / BLOCK_BYTES as u64 + nth as u64);
        let number = check.first.wrapping_add(in_file as u32);
        let mut delays = RETRY_DELAYS_MS.iter().filter(|_| check.retry);
        while !page::is_valid(page, number) {
            let Some(delay) = delays.next() else {
                failures.push(ChecksumFailure { page: in_file, lsn: page::lsn(page) });
                break;
            };
            std::thread::sleep(Duration::from_millis(*delay));
            let mut again = [0; BLOCK_BYTES];
            // A page that was truncated away is not needed.
            if file.read_exact_at(&mut again, at).is_err() {
                break;
            }
            *page = again;
        }
    }
    failures
}

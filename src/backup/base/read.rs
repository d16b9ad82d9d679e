//! Reads file parts and verifies page checksums while PostgreSQL writes to the files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use quorate_types::Lsn;

use super::page;
use super::part::{BLOCK, PART};

/// Delays before rereading a page with a wrong checksum, which may be in the middle of a write.
const PAUSES_MS: [u64; 4] = [1, 10, 100, 500];

/// A page whose checksum is wrong.
#[derive(Debug, PartialEq, Eq)]
pub struct Doubt {
    /// Page number in the file.
    pub page: u64,
    /// LSN of the page's last change. If the backup's WAL contains it, replay repairs the page.
    pub lsn: Lsn,
}

/// Parameters for verifying the pages of a file.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    /// Block number of the file's first page in the relation.
    pub first: u32,
    /// Whether to reread a page that fails.
    pub patient: bool,
}

/// Reads the part at `offset`, up to the end of the file or the part. Returns the number of bytes
/// read.
pub fn part(file: &File, offset: u64, into: &mut [u8; PART]) -> io::Result<usize> {
    let mut done = 0;
    while done < PART {
        match file.read_at(&mut into[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// Allocates a buffer for one part.
pub fn room() -> Box<[u8; PART]> {
    vec![0; PART].into_boxed_slice().try_into().expect("it has this length")
}

/// Verifies the pages in `content`, which was read at `offset`. Torn pages are read again.
pub fn check(file: &File, offset: u64, content: &mut [u8], check: Check) -> Vec<Doubt> {
    let mut doubts = Vec::new();
    for (nth, page) in content.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
        let (at, in_file) = (offset + (nth * BLOCK) as u64, offset / BLOCK as u64 + nth as u64);
        let number = check.first.wrapping_add(in_file as u32);
        let mut pauses = PAUSES_MS.iter().filter(|_| check.patient);
        while !page::is_good(page, number) {
            let Some(pause) = pauses.next() else {
                doubts.push(Doubt { page: in_file, lsn: page::lsn(page) });
                break;
            };
            std::thread::sleep(Duration::from_millis(*pause));
            let mut again = [0; BLOCK];
            // A page that was truncated away is not needed.
            if file.read_exact_at(&mut again, at).is_err() {
                break;
            }
            *page = again;
        }
    }
    doubts
}

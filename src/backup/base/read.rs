//! Parts of files as they are on the disk, while PostgreSQL writes to them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use quorate_types::Lsn;

use super::page;
use super::part::{BLOCK, PART};

/// How long a page whose checksum is wrong is given until it is read again. Somebody may just be writing it.
const PAUSES_MS: [u64; 4] = [1, 10, 100, 500];

/// A page whose checksum is wrong.
#[derive(Debug, PartialEq, Eq)]
pub struct Doubt {
    /// Its number in its file.
    pub page: u64,
    /// The record that changed it last. Where the backup's log has that one it repairs the page.
    pub lsn: Lsn,
}

/// How the pages of a file are checked.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    /// The number of its first page in the relation.
    pub first: u32,
    /// Whether to give a page time.
    pub patient: bool,
}

/// Reads the part at `offset`, up to the end of the file or of the part; says how many bytes there were.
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

/// Room for a part.
pub fn room() -> Box<[u8; PART]> {
    vec![0; PART].into_boxed_slice().try_into().expect("it has this length")
}

/// Checks the pages in `content`, which was read at `offset`. One that was being written is read again.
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
            // A page that the file has no more is not needed either.
            if file.read_exact_at(&mut again, at).is_err() {
                break;
            }
            *page = again;
        }
    }
    doubts
}

//! Releases the shared memory left by a killed server.
//!
//! PostgreSQL cleans up after its predecessor in the same data directory. If the directory is
//! replaced instead, nothing does, and `/dev/shm` is small in containers. Only segments that the
//! dead server itself listed are removed: its lock file names a System V segment, which names the
//! control segment that lists all others (PostgreSQL's `storage/pg_shmem.h` and
//! `storage/ipc/dsm.c`).

use std::path::{Path, PathBuf};

use quorate_host::fs;
use tracing::debug;

use crate::files;
use crate::process::os_user::OsUser;

const SHM_DIR: &str = "/dev/shm";
/// Zero-based line of `postmaster.pid` with the System V segment's key and ID.
const SEGMENT_LINE: usize = 6;
/// `PGShmemMagic`, and the offset of the control segment's handle in the System V segment.
const SEGMENT_MAGIC: u32 = 679_834_894;
const SEGMENT_BYTES_MIN: usize = 28;
const HANDLE_OFFSET: usize = 24;
/// Magic number of PostgreSQL's dynamic shared memory control segment
/// (`PG_DYNSHMEM_CONTROL_MAGIC`).
const CONTROL_MAGIC: u32 = 0x9a50_3d32;
const CONTROL_HEADER_BYTES: usize = 16;
/// Size in bytes of an entry in PostgreSQL's dynamic shared memory control segment. Its first two
/// fields are the handle and the reference count.
const CONTROL_ENTRY_BYTES: usize = 40;

/// Releases the shared memory of the dead server on `pgdata`. Call it only after verifying that all
/// of the server's processes have exited, and before `postmaster.pid` is removed. Anything
/// unreadable is left alone.
pub fn release(pgdata: &Path, user: &OsUser) {
    let Ok(Some(lock)) = files::read_if_exists(&pgdata.join("postmaster.pid")) else { return };
    let text = String::from_utf8_lossy(&lock);
    let id = text.lines().nth(SEGMENT_LINE).and_then(|line| line.split_whitespace().nth(1));
    let Some(segment) = id.and_then(|id| SysvSegment::open_if_abandoned(id.parse().ok()?)) else {
        return;
    };
    let list = segment_path(segment.handle);
    let listed = fs::read(&list).map(|bytes| parse_handles(&bytes)).unwrap_or_default();
    let paths: Vec<PathBuf> = listed.into_iter().map(segment_path).chain([list]).collect();
    let removed = user.run_as(|| paths.iter().filter(|path| fs::remove_file(path).is_ok()).count());
    debug!(?removed, "released the shared memory of an exited server");
    segment.remove();
}

fn segment_path(handle: u32) -> PathBuf {
    Path::new(SHM_DIR).join(format!("PostgreSQL.{handle}"))
}

/// Parses the handles in use from PostgreSQL's dynamic shared memory control segment. Returns none
/// for invalid input.
fn parse_handles(list: &[u8]) -> Vec<u32> {
    let number = |at: usize| {
        let bytes = list.get(at..at.checked_add(4)?)?;
        Some(u32::from_ne_bytes(bytes.try_into().ok()?))
    };
    if number(0) != Some(CONTROL_MAGIC) {
        return Vec::new();
    }
    let count = number(4).and_then(|n| usize::try_from(n).ok()).unwrap_or(0);
    let entries = list
        .get(CONTROL_HEADER_BYTES..)
        .unwrap_or_default()
        .chunks_exact(CONTROL_ENTRY_BYTES)
        .take(count);
    let used = entries.enumerate().filter_map(|(i, _)| {
        let at = CONTROL_HEADER_BYTES + i * CONTROL_ENTRY_BYTES;
        number(at + 4).filter(|references| *references != 0)?;
        number(at)
    });
    used.collect()
}

/// A System V segment with no attached process.
struct SysvSegment {
    id: libc::c_int,
    /// Handle of PostgreSQL's dynamic shared memory control segment.
    handle: u32,
}

impl SysvSegment {
    fn open_if_abandoned(id: libc::c_int) -> Option<Self> {
        // SAFETY: a zeroed shmid_ds is valid, and the pointer lives for the call.
        let mut info: libc::shmid_ds = unsafe { std::mem::zeroed() };
        // SAFETY: see above.
        let exists = unsafe { libc::shmctl(id, libc::IPC_STAT, &raw mut info) } == 0;
        if !exists || info.shm_nattch != 0 || info.shm_segsz < SEGMENT_BYTES_MIN {
            return None;
        }
        // SAFETY: attached for reading at an address of the kernel's choice.
        let at = unsafe { libc::shmat(id, std::ptr::null(), libc::SHM_RDONLY) };
        if at as isize == -1 {
            return None;
        }
        // SAFETY: the segment has at least this many bytes, and stays attached until they are
        // copied.
        let bytes: [u8; SEGMENT_BYTES_MIN] = unsafe { std::ptr::read_unaligned(at.cast()) };
        // SAFETY: it was attached above, and nothing refers to it anymore.
        unsafe { libc::shmdt(at) };
        let number = |at: usize| {
            let [a, b, c, d] = [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];
            u32::from_ne_bytes([a, b, c, d])
        };
        let ours = number(0) == SEGMENT_MAGIC;
        ours.then(|| Self { id, handle: number(HANDLE_OFFSET) })
    }

    fn remove(self) {
        // SAFETY: plain system call; it needs no buffer.
        unsafe { libc::shmctl(self.id, libc::IPC_RMID, std::ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_referenced_handles_are_listed() {
        let mut list = Vec::new();
        for number in [CONTROL_MAGIC, 3, 64, 0] {
            list.extend(number.to_ne_bytes());
        }
        for (handle, references) in [(11_u32, 2_u32), (12, 0), (14, 1), (15, 1)] {
            list.extend(handle.to_ne_bytes());
            list.extend(references.to_ne_bytes());
            list.extend([0; CONTROL_ENTRY_BYTES - 8]);
        }
        assert_eq!(parse_handles(&list), [11, 14], "the fourth handle is past the end of the list");
        for cut in 0..list.len() {
            assert!(parse_handles(&list[..cut]).len() <= 2);
        }
        list[0] ^= 1;
        assert!(parse_handles(&list).is_empty());
    }

    #[test]
    fn missing_or_invalid_lock_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let user = OsUser::current().unwrap();
        release(dir.path(), &user);
        fs::write(dir.path().join("postmaster.pid"), "1\n\n\n\n\n\n 5 -3\n").unwrap();
        release(dir.path(), &user);
    }
}

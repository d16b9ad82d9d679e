//! Syncs many small files while clients wait.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use crate::files;

/// Number of concurrent `fsync` calls. They share journal commits and cache flushes. `syncfs` would
/// also wait for unrelated writes to the file system.
const SYNC_THREADS: usize = 16;

/// Starts to write a file's dirty pages, so that a later sync waits less.
pub(super) fn start_writeback(file: &File) {
    // SAFETY: the descriptor is open for the whole call. The later sync reports any error.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Syncs files and directories.
pub(super) fn sync_all(paths: &[PathBuf]) -> Result<(), files::Error> {
    let sync = |paths: &[PathBuf]| paths.iter().try_for_each(|path| files::sync_file(path));
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for chunk in paths.chunks(paths.len().div_ceil(SYNC_THREADS).max(1)) {
            match std::thread::Builder::new().spawn_scoped(scope, move || sync(chunk)) {
                Ok(thread) => threads.push(thread),
                Err(_) => sync(chunk)?,
            }
        }
        threads.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}

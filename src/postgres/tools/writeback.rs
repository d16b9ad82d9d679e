//! Syncs a running clone now and then, so that a power failure loses little of it. `pg_basebackup`
//! syncs only at the end.

use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use quorate_host::fs::OpenOptions;
use tokio::task::{JoinHandle, spawn_blocking};

use super::basebackup::CopyProgress;
use crate::data_dir::partial_copy::RESUME_BYTES_MIN;

/// Number of syncs during a whole clone.
const SYNCS: u64 = 50;

pub(super) struct Writeback {
    dirs: Vec<PathBuf>,
    due_at_bytes: u64,
    running: Option<JoinHandle<()>>,
}

impl Writeback {
    pub(super) fn new(dirs: Vec<PathBuf>) -> Self {
        Self { dirs, due_at_bytes: RESUME_BYTES_MIN, running: None }
    }

    /// Starts a sync in the background if one is due.
    pub(super) fn advance(&mut self, progress: CopyProgress) {
        let is_idle = self.running.as_ref().is_none_or(JoinHandle::is_finished);
        if !is_idle || progress.bytes_done < self.due_at_bytes {
            return;
        }
        self.due_at_bytes =
            progress.bytes_done + progress.bytes_total.max(RESUME_BYTES_MIN) / SYNCS;
        let dirs = self.dirs.clone();
        self.running = Some(spawn_blocking(move || {
            for dir in dirs {
                if let Ok(dir) =
                    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(dir)
                {
                    // SAFETY: the descriptor is open. The final sync of each file reports errors.
                    unsafe { libc::syncfs(dir.as_raw_fd()) };
                }
            }
        }));
    }
}

//! Keeps this controller's contact round across restarts.
//!
//! See `quorate_domain::protocol::flushed::doubted_voters`. The file is outside the Raft store, so
//! that a full disk does not fail the store of an idle controller.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs::nonblocking;
use quorate_host::{atomic_file, watch};
use tracing::warn;

const FILE: &str = "contact-round";
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the saved round. Without one, this controller counts as having missed all rounds.
pub(super) async fn load(data_dir: &Path) -> u64 {
    let read = nonblocking::run(data_dir.join(FILE), |path| {
        let text = atomic_file::read(&path)?;
        text.map(|text| text.trim().parse().map_err(io::Error::other)).transpose()
    });
    let saved = tokio::time::timeout(READ_TIMEOUT, read).await.unwrap_or_else(|e| Err(e.into()));
    let saved = saved.unwrap_or_else(|error| {
        warn!(%error, file = FILE, "could not read the controller's contact round");
        None
    });
    saved.unwrap_or(0)
}

/// Saves each new round. A disk that hangs holds up only this task.
pub(super) async fn save_changes(mut rounds: watch::Receiver<Option<u64>>, data_dir: PathBuf) {
    let mut is_failing = false;
    while rounds.changed().await.is_ok() {
        let Some(round) = rounds.get() else { continue };
        let write = move |path: PathBuf| atomic_file::write(&path, &format!("{round}\n"), 0o644);
        let result = nonblocking::run(data_dir.join(FILE), write).await;
        if let (false, Err(error)) = (std::mem::replace(&mut is_failing, result.is_err()), result) {
            warn!(
                %error,
                file = FILE,
                "could not save the controller's contact round; after a restart, it will look reverted"
            );
        }
    }
}

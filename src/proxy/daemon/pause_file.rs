//! Keeps the paused databases of a node's proxy in `run_dir`, for a process that starts after a
//! crash or a stop and has no other process to learn them from.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::atomic_file;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

use crate::StatsHandle;

pub(super) const PAUSE_FILE: &str = "proxy.paused.json";
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the cluster and the name of each paused database.
pub(super) async fn load(path: &Path) -> Vec<(String, String)> {
    let file = path.to_owned();
    let read = async {
        let text =
            timeout(READ_TIMEOUT, spawn_blocking(move || atomic_file::read(&file))).await???;
        std::io::Result::Ok(serde_json::from_str(text.as_deref().unwrap_or("[]"))?)
    };
    read.await.unwrap_or_else(|error| {
        warn!(%error, file = %path.display(), "could not read the paused databases");
        Vec::new()
    })
}

/// Saves the paused databases whenever they differ from `saved`, until this process is replaced.
pub(super) async fn keep_current(
    path: PathBuf,
    mut saved: Vec<(String, String)>,
    stats: StatsHandle,
) {
    let mut paused = stats.pools.watch_paused();
    while paused.wait_for(|now| !now.iter().eq(&saved)).await.is_ok()
        && !stats.processes.is_replaced()
    {
        saved = paused.borrow().iter().cloned().collect();
        let (file, text) = (path.clone(), serde_json::json!(saved).to_string());
        if let Ok(Err(error)) =
            spawn_blocking(move || atomic_file::write(&file, &text, 0o600)).await
        {
            warn!(%error, file = %path.display(), "could not save the paused databases");
        }
    }
}

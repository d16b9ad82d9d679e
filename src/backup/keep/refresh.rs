//! Refresh requests: how members learn of changes in the repositories without polling them.
//!
//! A command creates a file next to the member's status file. The member's backup process removes it and changes its
//! refresh token, which the control plane relays to the other members. The primary then uploads its pending WAL, and every
//! member surveys the repositories.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::Place;
use crate::log::now;
use crate::restore::Target;

/// Longest wait for WAL up to a restore target.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// A request that is still pending after this time has no backup process to handle it.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Inputs from the process that runs [`keep`](super::keep).
#[derive(Debug, Clone)]
pub struct Signals {
    /// The cluster's combined refresh token. `None` while the control plane is unreachable or a member's version has no
    /// token: then all WAL is uploaded and the repositories are polled.
    pub refresh_token: watch::Receiver<Option<u64>>,
    /// Becomes true when the process is about to exit.
    pub stopping: watch::Receiver<bool>,
}

fn request_file(note: &Path) -> PathBuf {
    note.with_extension("refresh")
}

/// Asks the primary to archive its pending WAL, and all members to read the repositories again. `note` is the status file
/// of a member on this node. A request that is lost only delays both.
pub async fn request_refresh(note: &Path) {
    let file = request_file(note);
    if let Err(error) = tokio::fs::write(&file, "").await {
        debug!(%error, file = %file.display(), "could not request a refresh of the backup status");
    }
}

/// Removes a pending request, and returns whether there was one.
pub(super) async fn take_request(note: &Path) -> bool {
    let file = request_file(note);
    match tokio::fs::remove_file(&file).await {
        Ok(()) => true,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
        Err(error) => {
            warn!(%error, file = %file.display(), "could not remove a refresh request");
            false
        }
    }
}

/// Asks an idle primary to archive its WAL up to a time or LSN target, and waits briefly for that.
/// The caller checks whether the target can be reached.
pub async fn archive_target(note: &Path, place: &Place, target: &Target) {
    let is_pending = async || {
        let reach = async || place.available().reach().await.ok().flatten();
        match target {
            Target::Time(at) if *at <= now() => reach().await.is_some_and(|r| r.until < *at),
            Target::Lsn(lsn) => reach().await.is_some_and(|reach| reach.to < *lsn),
            _ => false,
        }
    };
    if !is_pending().await {
        return;
    }
    request_refresh(note).await;
    let (started, file) = (Instant::now(), request_file(note));
    while started.elapsed() < ARCHIVE_TIMEOUT && is_pending().await {
        if started.elapsed() > ACCEPT_TIMEOUT && tokio::fs::try_exists(&file).await.unwrap_or(true)
        {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

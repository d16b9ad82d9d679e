//! Refresh requests: how members learn of changes in the repositories without polling them.
//!
//! A command creates a file next to the member's status file. The member's backup process removes
//! it and changes its refresh token, which the control plane relays to the other members. The
//! primary then uploads its pending WAL, and every member surveys the repositories.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::{BackupScheduler, OpenRepository};
use crate::restore::RecoveryTarget;
use crate::wal::now;

/// Longest wait for WAL up to a restore target.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a still pending refresh request shows that no backup process is running to
/// handle it.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Inputs from the process that runs [`run_scheduler`](super::run_scheduler).
#[derive(Debug, Clone)]
pub struct SchedulerSignals {
    /// A value combined from all members, which changes when one of them asks the others to reread
    /// the repositories. `None` while the control plane is unreachable or a member's version does
    /// not support it: then all WAL is uploaded and the repositories are polled.
    pub refresh_token: watch::Receiver<Option<u64>>,
    /// Becomes true when the process is about to exit.
    pub stopping: watch::Receiver<bool>,
}

fn request_file(status_file: &Path) -> PathBuf {
    status_file.with_extension("refresh")
}

/// Asks the primary to archive its pending WAL, and all members to read the repositories again.
/// `status_file` is the status file of a member on this node. A request that is lost only delays
/// both.
pub async fn request_refresh(status_file: &Path) {
    let file = request_file(status_file);
    if let Err(error) = fs::nonblocking::run(&file, fs::create).await {
        debug!(%error, file = %file.display(), "could not request a refresh of the backup status");
    }
}

/// Removes the file that asks this member to reread the repositories, and returns whether it
/// existed.
async fn take_request(status_file: &Path) -> bool {
    let file = request_file(status_file);
    match fs::nonblocking::remove_file(&file).await {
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
pub async fn archive_target(
    status_file: &Path,
    repository: &OpenRepository,
    target: &RecoveryTarget,
) {
    let is_pending = async || {
        let wal_range =
            async || repository.skip_unreachable().latest_wal_range().await.ok().flatten();
        match target {
            RecoveryTarget::Time(at) if *at <= now() => {
                wal_range().await.is_some_and(|r| r.until < *at)
            }
            RecoveryTarget::Lsn(lsn) => {
                wal_range().await.is_some_and(|wal_range| wal_range.to < *lsn)
            }
            _ => false,
        }
    };
    if !is_pending().await {
        return;
    }
    request_refresh(status_file).await;
    let (started, file) = (Instant::now(), request_file(status_file));
    while started.elapsed() < ARCHIVE_TIMEOUT && is_pending().await {
        if started.elapsed() > ACCEPT_TIMEOUT
            && fs::nonblocking::exists(&file).await.unwrap_or(true)
        {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl BackupScheduler {
    /// Acts on requests from this node and from other members to reread the repositories. Returns
    /// whether all members notify the others of their repository changes, which makes polling
    /// unnecessary.
    pub(super) async fn receive_refresh(&mut self) -> bool {
        if take_request(&self.member.status_file).await {
            self.announce_change();
        }
        let token = *self.signals.refresh_token.borrow();
        if token.is_some() && token != self.cluster_token {
            self.cluster_token = token;
            self.refresh();
        }
        token.is_some()
    }

    /// Makes all members, including this one, read the backup repositories again.
    pub(super) fn announce_change(&mut self) {
        let token = self.status.coverage.refresh_token.get_or_insert(0);
        *token = now().0.max(token.wrapping_add(1));
        self.refresh();
    }

    fn refresh(&mut self) {
        self.survey.request();
        if let Some(archiver) = &mut self.archiver {
            archiver.request_upload();
        }
    }
}

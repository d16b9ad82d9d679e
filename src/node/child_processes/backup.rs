//! Supervises the backup process for this node's members.

use quorate_backup::daemon::signals::DRAIN_TIMEOUT;
use quorate_backup::daemon::test_restore;
use quorate_config::Config;
use quorate_host::fs;
use tokio::task::{JoinHandle, spawn_blocking};
use tracing::warn;

use crate::alarms::NodeAlarms;
use crate::child_processes::supervisor;

/// The supervisor of `hanode backup`. The process outlives the members, so that it can archive the
/// WAL of their shutdown.
pub(crate) struct BackupProcess {
    stop: quorate_host::watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl BackupProcess {
    pub(crate) fn start(config: Config, alarms: NodeAlarms) -> Self {
        let (stop, stopping) = quorate_host::watch::channel(false);
        Self { stop, task: tokio::spawn(run_or_clean_up(config, alarms, stopping)) }
    }

    /// Asks the backup process to archive the remaining WAL and exit, and waits until it has
    /// exited.
    pub(crate) async fn stop(self) {
        self.stop.send_replace(true);
        drop(tokio::time::timeout(DRAIN_TIMEOUT, self.task).await);
    }
}

/// Keeps the backup process running if a repository is configured. Otherwise removes its status
/// files, so that WAL is no longer retained for backups.
async fn run_or_clean_up(
    config: Config,
    alarms: NodeAlarms,
    stopping: quorate_host::watch::Receiver<bool>,
) {
    if config.members.is_empty() {
        return;
    }
    if config.backup.is_some() {
        return supervisor::supervise("backup", &config.file, &alarms, stopping).await;
    }
    let members = config.members.clone();
    let remove_status_files = move || {
        let status_files =
            |member| [config.backup_status_path(member), config.command_status_path(member)];
        for path in config.members.iter().flat_map(status_files) {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    warn!(%error, file = %path.display(), "could not remove the backup status file; WAL is retained although \
                         backups are disabled");
                }
                _ => {}
            }
        }
    };
    drop(spawn_blocking(remove_status_files).await);
    for member in &members {
        test_restore::remove_leftovers(member).await;
    }
}

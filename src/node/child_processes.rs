//! Starts and stops the proxy and backup processes.

mod backup;
pub(crate) mod exit_error;
mod proxy;
pub(crate) mod proxy_processes;
mod supervisor;

use quorate_config::Config;
use quorate_host::watch::Receiver;
use quorate_net::NodeIdentity;
use tokio::task::JoinHandle;

use crate::alarms::NodeAlarms;
use crate::child_processes::backup::BackupProcess;
use crate::lifecycle::shutdown::SHUTDOWN_TIMEOUT;

/// The supervisors of the node's child processes. Dropping this value leaves the processes running.
pub(super) struct ChildProcesses {
    backup: BackupProcess,
    proxy: JoinHandle<()>,
}

impl ChildProcesses {
    /// Starts the proxy and backup processes, as far as the configuration enables them. The proxy
    /// stops once `stopping` is set.
    pub(super) fn start(
        config: &Config,
        identity: NodeIdentity,
        alarms: &NodeAlarms,
        stopping: Receiver<bool>,
    ) -> Self {
        let proxy = tokio::spawn(proxy::run(config.clone(), identity, alarms.clone(), stopping));
        Self { backup: BackupProcess::start(config.clone(), alarms.clone()), proxy }
    }

    /// Gives the proxy time to notify its clients, then stops the backup process.
    pub(super) async fn stop(self) {
        drop(tokio::time::timeout(SHUTDOWN_TIMEOUT, self.proxy).await);
        self.backup.stop().await;
    }
}

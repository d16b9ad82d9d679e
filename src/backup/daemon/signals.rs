//! Tells the backup schedulers when to read the repositories again (the control plane relays a
//! changed refresh token) and when the process shuts down.

use std::time::Duration;

use quorate_client::Client;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::member::BackupMember;
use crate::member::upgrades::KnownUpgrades;
use crate::scheduler::SchedulerSignals;
use crate::upgrade::UpgradeRecord;

const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which the last refresh token (a value whose change tells members to reread the backup
/// repositories) stays valid while the control plane does not respond, so that a Raft election does
/// not trigger polling of the repositories.
const TOKEN_TTL: Duration = Duration::from_secs(30);
const PARENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for the last WAL to be archived before the process exits.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The backup schedulers of this node's members.
#[derive(Default)]
pub(super) struct BackupSchedulers {
    pub(super) tasks: JoinSet<()>,
    stopping: watch::Sender<bool>,
}

impl BackupSchedulers {
    /// Returns the refresh and shutdown signals for the backup scheduler of a member.
    pub(super) fn signals(
        &self,
        member: &BackupMember,
        endpoints: Vec<String>,
    ) -> SchedulerSignals {
        let (token, refresh_token) = watch::channel(None);
        tokio::spawn(relay_status(member.clone(), endpoints, token));
        SchedulerSignals { refresh_token, stopping: self.stopping.subscribe() }
    }

    /// Runs until the parent daemon exits or signals this backup process, then lets the node's
    /// primaries archive their last WAL.
    pub(super) async fn run(self) {
        let parent = nix::unistd::getppid();
        let orphaned = async {
            while nix::unistd::getppid() == parent {
                sleep(PARENT_POLL_INTERVAL).await;
            }
        };
        let is_signaled = tokio::select! {
            () = orphaned => false,
            () = wait_for_signal(SignalKind::interrupt()) => true,
            () = wait_for_signal(SignalKind::terminate()) => true,
        };
        self.stopping.send_replace(true);
        let mut tasks = self.tasks;
        let drained = async { while tasks.join_next().await.is_some() {} };
        if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            warn!("the last WAL was not archived in time; the next primary will archive it");
        }
        if is_signaled {
            // Dropping the runtime would wait for the threads of a backup or a restore.
            std::process::exit(0);
        }
    }
}

/// Runs a member's scheduler except while its cluster is a standby cluster, which must not write to
/// the repositories. A demoted primary first archives its last WAL.
pub(super) async fn run_unless_standby<F: Future<Output = ()>>(
    signals: SchedulerSignals,
    mut is_standby: watch::Receiver<bool>,
    run: impl Fn(SchedulerSignals) -> F,
) {
    let SchedulerSignals { refresh_token, stopping: mut exiting } = signals;
    loop {
        tokio::select! {
            biased;
            _ = exiting.wait_for(|exiting| *exiting) => return,
            _ = is_standby.wait_for(|is_standby| !is_standby) => {}
        }
        let (stop, stopping) = watch::channel(false);
        let stopper = async {
            tokio::select! {
                _ = exiting.wait_for(|exiting| *exiting) => {}
                Ok(_) = is_standby.wait_for(|is_standby| *is_standby) => {}
            }
            stop.send_replace(true);
        };
        let signals = SchedulerSignals { refresh_token: refresh_token.clone(), stopping };
        tokio::join!(run(signals), stopper);
    }
}

async fn wait_for_signal(kind: SignalKind) {
    match signal(kind) {
        Ok(mut signal) => signal.recv().await.unwrap_or_default(),
        Err(_) => std::future::pending().await,
    }
}

/// Passes the refresh token to the scheduler, and records the cluster's upgrades for it.
async fn relay_status(
    member: BackupMember,
    endpoints: Vec<String>,
    token: watch::Sender<Option<u64>>,
) {
    let mut client = match Client::new(&endpoints, STATUS_TIMEOUT) {
        Ok(client) => client,
        Err(error) => {
            return warn!(%error, "could not create a control plane client; polling the repositories instead");
        }
    };
    let mut last_response = Instant::now();
    loop {
        let status = client.status(&member.cluster).await.ok();
        let cluster = status.and_then(|status| status.clusters.into_iter().next());
        if let Some(cluster) = &cluster {
            let (system, since) = (cluster.system_id.clone(), cluster.primary_since_timeline);
            let last = cluster.upgrade.as_ref().map(UpgradeRecord::from);
            let reuses = cluster.upgrade.as_ref().is_some_and(|upgrade| upgrade.reuses_backups);
            let update = move |member: &BackupMember| {
                if reuses {
                    KnownUpgrades::allow_reuse(member)?;
                }
                KnownUpgrades::update(member, &system, last, since)
            };
            if let Ok(Err(error)) = member.blocking(update).await {
                warn!(%error, "could not record the system identifier of the cluster");
            }
        }
        // A new leader knows nothing of backups until members have reported.
        match cluster.and_then(|cluster| cluster.backups) {
            Some(backups) => {
                last_response = Instant::now();
                token.send_replace(backups.refresh_token);
            }
            None if last_response.elapsed() > TOKEN_TTL => {
                token.send_replace(None);
            }
            None => {}
        }
        sleep(STATUS_INTERVAL).await;
    }
}

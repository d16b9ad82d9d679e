//! Waits for a reason to shut down, and stops the agent and the controller.

use std::time::Duration;

use quorate_host::runtime::Boxed;
use quorate_host::systemd::ServiceManager;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{error, info};

use crate::Error;

/// Timeout for a clean shutdown of the controller, and likewise of the proxy.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);
/// Time that systemd must allow for the handover and the shutdown checkpoints, which can exceed
/// `TimeoutStopSec` of `quorate.service`. `quorate-members.service` waits as long.
const STOP_ALL_TIMEOUT: Duration = Duration::from_secs(170);

/// The requested kind of shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownMode {
    /// Stop only the daemon, for an upgrade or a restart. PostgreSQL keeps running under its guard.
    LeaveRunning,
    /// Hand the primaries over to other nodes, then stop PostgreSQL as well as the daemon.
    StopAll,
}

/// Waits for a shutdown signal, for the controller or the agent to exit, or until another machine
/// has `replaced` this one.
pub(crate) async fn supervise(
    controller: &mut Option<JoinHandle<Result<(), Error>>>,
    mut agent: Option<JoinHandle<()>>,
    handover: Option<Boxed<'static, ()>>,
    stop: quorate_host::watch::Sender<bool>,
    manager: &ServiceManager,
    mut signals: std::io::Result<(Signal, Signal)>,
    replaced: impl Future<Output = String>,
) -> Result<(), Error> {
    let agent_exit = async {
        match &mut agent {
            Some(handle) => drop(handle.await),
            None => std::future::pending().await,
        }
    };
    let controller_exit = async {
        match controller {
            Some(handle) => match handle.await {
                Ok(result) => result,
                Err(_) => Err(Error::Core(quorate_raft::FatalReason::Panicked)),
            },
            None => std::future::pending().await,
        }
    };
    let (mode, outcome) = tokio::select! {
        biased;
        mode = wait_for_signal(&mut signals) => (mode, Ok(())),
        reason = replaced => (ShutdownMode::StopAll, Err(Error::Replaced(reason))),
        result = controller_exit => return result,
        () = agent_exit => return Err(Error::Agent),
    };
    info!(ending = ?mode, "shutting down");
    manager.stopping(match mode {
        ShutdownMode::StopAll => "stopping this node's members",
        ShutdownMode::LeaveRunning => "leaving this node's members running under their guards",
    });
    if mode == ShutdownMode::StopAll {
        manager.extend_timeout(STOP_ALL_TIMEOUT);
        if let (Some(handover), Ok((interrupt, _)), Ok(())) = (handover, &mut signals, &outcome) {
            tokio::select! {
                biased;
                _ = interrupt.recv() => info!("interrupted again; stopping without a handover"),
                () = handover => {}
            }
        }
        stop.send_replace(true);
        // The controller keeps running meanwhile, so that the members' stops are recorded.
        if let Some(handle) = agent
            && handle.await.is_err()
        {
            return Err(Error::Agent);
        }
    }
    outcome
}

async fn wait_for_signal(signals: &mut std::io::Result<(Signal, Signal)>) -> ShutdownMode {
    let Ok((interrupt, term)) = signals else {
        error!("could not install signal handlers");
        return std::future::pending().await;
    };
    tokio::select! {
        biased;
        _ = interrupt.recv() => ShutdownMode::StopAll,
        _ = term.recv() => ShutdownMode::LeaveRunning,
    }
}

/// Waits for the controller to shut down: to transfer Raft leadership if it is the leader, and to
/// flush its store.
pub(crate) async fn wait_for_controller(controller: Option<JoinHandle<Result<(), Error>>>) {
    if let Some(controller) = controller
        && !controller.is_finished()
    {
        drop(tokio::time::timeout(SHUTDOWN_TIMEOUT, controller).await);
    }
}

/// Completes when the node starts shutting down.
pub(crate) async fn wait_for_shutdown(mut shutting_down: watch::Receiver<bool>) {
    drop(shutting_down.wait_for(|is_shutting_down| *is_shutting_down).await);
}

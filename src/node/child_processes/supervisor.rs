//! Supervises the node's child processes and restarts them when they exit. They run outside the
//! daemon, so that a flood of clients or memory exhaustion in one of them cannot affect a lease.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_types::backoff::exponential;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

/// Initial delay before restarting a child process that has exited. It doubles after each early
/// exit.
pub(crate) const RESTART_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Once a child process has run this long, its restart backoff is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(60);

/// Keeps `hanode TASK --config CONFIG` running until the whole node is stopped.
pub(crate) async fn supervise(
    task: &str,
    config: &Path,
    mut stopping: quorate_host::watch::Receiver<bool>,
) {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => {
            return error!(%error, task, "could not start the child process: hanode's executable was not found");
        }
    };
    let mut retries: u32 = 0;
    loop {
        let started = Instant::now();
        let exit = match spawn_child(&program, task, config) {
            Ok(mut child) => tokio::select! {
                exit = child.wait() => exit.map(|status| status.to_string()),
                // A closed channel is not a request to stop.
                Ok(_) = stopping.wait_for(|stop| *stop) => return stop_child(child).await,
            },
            Err(error) => Err(error),
        };
        if started.elapsed() > BACKOFF_RESET_UPTIME {
            retries = 0;
        }
        let backoff = exponential(RESTART_BACKOFF_MIN, RESTART_BACKOFF_MAX, retries);
        let why = exit.unwrap_or_else(|error| error.to_string());
        warn!(task, why, again_in_s = backoff.as_secs(), "child process exited; restarting it");
        tokio::select! {
            () = sleep(backoff) => {}
            Ok(_) = stopping.wait_for(|stop| *stop) => return,
        }
        retries = retries.saturating_add(1);
    }
}

fn spawn_child(program: &Path, task: &str, config: &Path) -> std::io::Result<Child> {
    let mut command = Command::new(program);
    command.args([task, "--config"]).arg(config);
    // The child must not share the daemon's terminal signals or its priority.
    // SAFETY: the closure makes a single system call.
    unsafe { command.pre_exec(quorate_host::priority::leave_session) };
    command.stdin(Stdio::null()).spawn()
}

/// Sends SIGINT, so that the child can notify its clients, and waits for it to exit.
async fn stop_child(mut child: Child) {
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGINT);
    }
    let _ = child.wait().await;
}

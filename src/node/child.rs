//! Supervises the node's child processes and restarts them when they exit. They run outside the
//! daemon, so that a flood of clients or memory exhaustion in one of them cannot affect a lease.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

/// Initial delay before a restart. It doubles after each early exit.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A child that has run this long resets the backoff.
const WORKED: Duration = Duration::from_secs(60);

/// Keeps `hanode TASK --config CONFIG` running until the whole node is stopped.
pub(super) async fn keep(
    task: &str,
    config: &Path,
    mut stopping: quorate_host::watch::Receiver<bool>,
) {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => {
            return error!(%error, task, "cannot be started: its program is not found");
        }
    };
    let mut pause = PAUSE_MIN;
    loop {
        let begun = Instant::now();
        let ended = match start(&program, task, config) {
            Ok(mut child) => tokio::select! {
                ended = child.wait() => ended.map(|status| status.to_string()),
                // A closed channel is not a request to stop.
                Ok(_) = stopping.wait_for(|stop| *stop) => return end(child).await,
            },
            Err(error) => Err(error),
        };
        if begun.elapsed() > WORKED {
            pause = PAUSE_MIN;
        }
        let why = ended.unwrap_or_else(|error| error.to_string());
        warn!(task, why, again_in_s = pause.as_secs(), "a process of this node has ended");
        tokio::select! {
            () = sleep(pause) => {}
            Ok(_) = stopping.wait_for(|stop| *stop) => return,
        }
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

fn start(program: &Path, task: &str, config: &Path) -> std::io::Result<Child> {
    let mut command = Command::new(program);
    command.args([task, "--config"]).arg(config);
    // The child must not share the daemon's terminal signals or its priority.
    // SAFETY: the closure makes a single system call.
    unsafe { command.pre_exec(quorate_host::priority::leave_session) };
    command.stdin(Stdio::null()).spawn()
}

/// Sends SIGINT, so that the child can notify its clients, and waits for it to exit.
async fn end(mut child: Child) {
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGINT);
    }
    let _ = child.wait().await;
}

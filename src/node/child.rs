//! Processes of the node besides the daemon: neither a flood of clients nor a want of memory in one of them touches a
//! lease. Each is started again when it ends.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

/// Pause before it is started again; it doubles with every end that comes soon.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// After this time it counts as having worked.
const WORKED: Duration = Duration::from_secs(60);

/// Keeps `hanode TASK --config CONFIG` running until everything on this node is to stop.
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
                // Without anybody who could ask for it nothing is to stop.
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
    // A signal from a terminal is the daemon's, and so is its priority.
    // SAFETY: it is one system call.
    unsafe { command.pre_exec(quorate_host::priority::leave_session) };
    command.stdin(Stdio::null()).spawn()
}

/// Whoever it serves is told that it ends.
async fn end(mut child: Child) {
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGINT);
    }
    let _ = child.wait().await;
}

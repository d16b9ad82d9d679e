//! Reload on SIGHUP for a standalone proxy: it starts a new process, which rereads the
//! configuration and takes over the ports. If that process fails to start, nothing changes.

use std::path::PathBuf;

use nix::sys::signal::{self, kill};
use nix::unistd::getppid;
use quorate_host::systemd::ServiceManager;
use tokio::process::{Child, Command};
use tokio::signal::unix::Signal;
use tracing::{info, warn};

/// Environment variable with the PID of the proxy that started this process as its successor.
const PREDECESSOR_ENV: &str = "HANODE_PROXY_FOLLOWS";

/// Checks whether the parent process is a proxy that this one is to replace.
pub(super) fn is_successor() -> bool {
    std::env::var(PREDECESSOR_ENV).is_ok_and(|pid| pid == getppid().to_string())
}

/// Tells the previous proxy, if any, to stop accepting clients now that this process has the ports.
pub(super) fn take_over() {
    // Must come first, or the service manager would take the predecessor's exit for the end of the
    // service.
    ServiceManager::from_env().become_main();
    let predecessor = getppid();
    if is_successor() {
        let _ = kill(predecessor, signal::SIGTERM);
    }
}

/// Starts a new proxy process on each SIGHUP to replace this one. `program` was resolved before an
/// upgrade could replace the executable.
pub(super) async fn reload_on_hangup(
    hangup: &mut Signal,
    program: PathBuf,
    successor: &mut Option<Child>,
) {
    while hangup.recv().await.is_some() {
        if std::process::id() == 1 {
            warn!(
                "cannot reload while running as PID 1: exiting would also terminate the new \
                 process; restart the container instead"
            );
            continue;
        }
        info!(program = %program.display(), "reloading: starting a new process to take over the ports");
        let mut command = Command::new(&program);
        command
            .args(std::env::args_os().skip(1))
            .env(PREDECESSOR_ENV, std::process::id().to_string());
        let exit = async { successor.insert(command.spawn()?).wait().await };
        let reason = exit.await.map_or_else(|e| e.to_string(), |end| end.to_string());
        warn!(reason, "reload failed; continuing with the previous configuration");
    }
}

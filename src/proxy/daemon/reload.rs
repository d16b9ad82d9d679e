//! SIGHUP on a host without a node: the proxy starts the program anew, which reads the file and takes the ports over.
//! One that does not start changes nothing.

use std::path::PathBuf;

use nix::sys::signal::{self, kill};
use nix::unistd::getppid;
use quorate_host::service_manager::ServiceManager;
use tokio::process::{Child, Command};
use tokio::signal::unix::Signal;
use tracing::{info, warn};

/// Has the number of the process that this one was started by, to follow it.
const FOLLOWS: &str = "HANODE_PROXY_FOLLOWS";

/// Whether the parent of this process is a proxy that it is to follow.
pub(super) fn follows() -> bool {
    std::env::var(FOLLOWS).is_ok_and(|pid| pid == getppid().to_string())
}

/// This process has the ports: the one before, if there is one, takes no more clients.
pub(super) fn take_over() {
    // First, or the end of the one before would be that of the service.
    ServiceManager::from_env().become_main();
    let before = getppid();
    if follows() {
        let _ = kill(before, signal::SIGTERM);
    }
}

/// Starts a successor for each signal. `program` was found before an upgrade could replace it.
pub(super) async fn on(hangup: &mut Signal, program: PathBuf, successor: &mut Option<Child>) {
    while hangup.recv().await.is_some() {
        if std::process::id() == 1 {
            warn!(
                "no reload: as the first process of a container it would take its successor along"
            );
            continue;
        }
        info!(program = %program.display(), "reloading: another process takes the ports over");
        let mut command = Command::new(&program);
        command.args(std::env::args_os().skip(1)).env(FOLLOWS, std::process::id().to_string());
        let ended = async { successor.insert(command.spawn()?).wait().await };
        let why = ended.await.map_or_else(|e| e.to_string(), |end| end.to_string());
        warn!(why, "the reload has failed: this proxy goes on as it was");
    }
}

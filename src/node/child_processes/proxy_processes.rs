//! Finds and stops all proxy processes of a node.
//!
//! A replaced process has released the PID file, and may have other ports and an older version. Its
//! command line still names the node's configuration file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::stat;
use nix::unistd::Pid;
use quorate_host::fs;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for a process to finish its transactions and notify its clients. Then it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Stops the proxy processes that run with this configuration file, and waits for them to exit.
pub(crate) async fn stop_all(config: &Path) {
    let (config, (done, finished)) = (config.to_owned(), oneshot::channel());
    // Reading the command line of a stuck process blocks, and a runtime would wait for its own
    // threads at exit.
    let _ = std::thread::Builder::new().spawn(move || {
        signal_until_gone(&config);
        done.send(())
    });
    let _ = timeout(EXIT_TIMEOUT + Duration::from_secs(1), finished).await;
}

fn signal_until_gone(config: &Path) {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids: Vec<i32> = entries.filter_map(|e| e.file_name().to_str()?.parse().ok()).collect();
    // Unlike its command line, the name of an unrelated stuck process can be read.
    let name = |pid: i32| fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    let own = name(Pid::this().as_raw());
    let is_hanode = |name: Vec<u8>| name == own || name.starts_with(b"hanode");
    pids.retain(|pid| is_hanode(name(*pid)));
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        let signal = if Instant::now() < deadline { Signal::SIGINT } else { Signal::SIGKILL };
        // The signal is repeated, because a starting process may still ignore it.
        pids.retain(|pid| is_proxy_of(*pid, config) && kill(Pid::from_raw(*pid), signal).is_ok());
        if pids.is_empty() || signal == Signal::SIGKILL {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_proxy_of(pid: i32, config: &Path) -> bool {
    let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let arguments: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
    let [_, b"proxy", b"--config", file, b""] = arguments[..] else { return false };
    let file = Path::new(OsStr::from_bytes(file));
    // In a container, the same path is another node's file.
    let seen = match file.strip_prefix("/") {
        Ok(relative) => Path::new(&format!("/proc/{pid}/root")).join(relative),
        Err(_) => Path::new(&format!("/proc/{pid}/cwd")).join(file),
    };
    let identity = |path: &Path| stat(path).ok().map(|file| (file.st_dev, file.st_ino));
    // The file may have been deleted under the running daemon.
    let pairs = config.ancestors().zip(seen.ancestors());
    let mut pairs = pairs.take(if file == config { 2 } else { 1 });
    pairs.find_map(|(own, seen)| Some(Some(identity(own)?) == identity(seen))) == Some(true)
}

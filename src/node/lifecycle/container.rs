//! The main process of a container, which does for the daemon what systemd does on a host.
//!
//! When a container's main process exits, the kernel kills PostgreSQL. The daemon therefore runs as
//! a child that can be restarted, and a request to stop includes the members.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, setsid};
use quorate_config::{Config, LogFormat};
use quorate_host::clock::boot_now;
use quorate_host::fs;
use tracing::{error, warn};

/// If the first daemon fails sooner than this, the container exits, so that its status shows it.
const UPTIME_MIN: Duration = Duration::from_secs(3);
/// Minimum interval between starts of a failing daemon.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a starting daemon to install its signal handler.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Restart,
    Stop,
}

/// Runs the daemon until the node has stopped. The caller must not have started any thread.
///
/// # Errors
/// The daemon cannot be started.
pub fn run(config: &Path) -> io::Result<ExitCode> {
    let signals =
        SigSet::from_iter([Signal::SIGCHLD, Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    // The daemon reports an invalid file.
    crate::telemetry::start(Config::load(config).map_or(LogFormat::Text, |c| c.node.log_format));
    let first_started = boot_now();
    loop {
        let started = boot_now();
        let (status, request) = wait_for_exit(spawn_daemon(config)?, &signals, config)?;
        match (status, request) {
            (_, Some(Request::Restart)) => {}
            (WaitStatus::Exited(_, 0), _) => return Ok(ExitCode::SUCCESS),
            (_, None) if boot_now().since(first_started) >= UPTIME_MIN => {
                warn!(?status, "the daemon failed; restarting it");
                std::thread::sleep(started.plus(RESTART_INTERVAL).since(boot_now()));
            }
            _ => return Ok(ExitCode::FAILURE),
        }
    }
}

fn spawn_daemon(config: &Path) -> io::Result<Pid> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["run", "--config"]).arg(config);
    if !quorate_host::container::is_inside() {
        command.env(quorate_host::container::VARIABLE, "oci");
    }
    // In our session, it would get Ctrl-C twice, and the second SIGINT skips the switchover.
    let detach = || Ok(setsid().and_then(|_| SigSet::empty().thread_set_mask())?);
    // SAFETY: the closure makes two system calls.
    unsafe { command.pre_exec(detach) };
    Ok(Pid::from_raw(command.spawn()?.id().cast_signed()))
}

/// Translates signals for the daemon and reaps orphans, such as guards, until the daemon exits.
fn wait_for_exit(
    daemon: Pid,
    signals: &SigSet,
    config: &Path,
) -> io::Result<(WaitStatus, Option<Request>)> {
    let mut request = None;
    loop {
        // During a restart, other signals stay pending for the next daemon.
        let is_restarting = request == Some(Request::Restart);
        let awaited = if is_restarting { Signal::SIGCHLD.into() } else { *signals };
        match (awaited.wait()?, request) {
            (Signal::SIGINT, _) | (Signal::SIGTERM, None) => {
                request = Some(Request::Stop);
                await_interrupt_handler(daemon);
                kill(daemon, Signal::SIGINT)?;
            }
            (Signal::SIGHUP, None) => match validate(config) {
                Ok(()) => {
                    request = Some(Request::Restart);
                    kill(daemon, Signal::SIGTERM)?;
                }
                Err(error) => error!(%error, "the daemon was not restarted"),
            },
            _ => {}
        }
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG))
            && let Some(pid) = status.pid()
        {
            if pid == daemon {
                return Ok((status, request));
            }
        }
    }
}

/// Waits until SIGINT no longer kills a daemon that has only just started.
fn await_interrupt_handler(daemon: Pid) {
    let caught_signals = || {
        let status = fs::read_to_string(format!("/proc/{daemon}/status")).ok()?;
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
        u64::from_str_radix(mask.trim(), 16).ok()
    };
    let (interrupt, deadline) =
        (1 << (Signal::SIGINT as u32 - 1), boot_now().plus(HANDLER_TIMEOUT));
    while caught_signals().is_some_and(|mask| mask & interrupt == 0) && boot_now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn validate(file: &Path) -> Result<(), quorate_config::Error> {
    let problems = quorate_config::check_machine(&Config::load(file)?);
    match problems.is_empty() {
        true => Ok(()),
        false => Err(quorate_config::Error::Invalid { file: file.to_owned(), problems }),
    }
}

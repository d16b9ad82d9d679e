//! Supervises the node's child processes and restarts them when they exit. They run outside the
//! daemon, so that a flood of clients or memory exhaustion in one of them cannot affect a lease.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_types::backoff::exponential;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use crate::alarms::NodeAlarms;
use crate::child_processes::exit_error::ExitErrorReceiver;

/// Initial delay before restarting a child process that has exited. It doubles after each early
/// exit.
pub(crate) const RESTART_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Once a child process has run this long, its restart backoff is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(60);
/// The alarm is cleared once a child process has run this much longer than at its last attempt.
const RECOVERY_UPTIME: Duration = Duration::from_secs(5);
/// Number of restarts after which a child that exits without an error, as in a crash, is an alarm.
const CRASH_RETRIES: u32 = 2;

/// Keeps `hanode TASK --config CONFIG` running until the whole node is stopped. Raises an alarm
/// while it cannot start.
pub(crate) async fn supervise(
    task: &str,
    config: &Path,
    alarms: &NodeAlarms,
    mut stopping: quorate_host::watch::Receiver<bool>,
) {
    let set_alarm = |why: Option<&str>| {
        let text = why.map(|why| format!("the {task} process cannot start: {why}"));
        let alarm = text.map(|text| Alarm::with_subject(AlarmCode::ChildProcess, task, text));
        alarms.set_about(AlarmCode::ChildProcess, task, alarm);
    };
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => {
            set_alarm(Some(&format!("hanode's executable was not found: {error}")));
            return error!(%error, task, "could not start the child process: hanode's executable was not found");
        }
    };
    let (mut retries, mut uptime) = (0_u32, Duration::ZERO);
    loop {
        let started = Instant::now();
        let clear_alarm = async move {
            sleep(uptime + RECOVERY_UPTIME).await;
            set_alarm(None);
            std::future::pending().await
        };
        let exit = match spawn_child(&program, task, config) {
            Ok((mut child, error)) => tokio::select! {
                biased;
                // A closed channel is not a request to stop.
                Ok(_) = stopping.wait_for(|stop| *stop) => return stop_child(child).await,
                exit = child.wait() => error.read().map_or(exit.map_err(|e| e.to_string()), Err),
                never = clear_alarm => never,
            },
            Err(error) => Err(error.to_string()),
        };
        uptime = started.elapsed();
        if uptime > BACKOFF_RESET_UPTIME {
            (retries, uptime) = (0, Duration::ZERO);
        }
        let backoff = exponential(RESTART_BACKOFF_MIN, RESTART_BACKOFF_MAX, retries);
        let is_failing = exit.is_err() || retries >= CRASH_RETRIES;
        let why = exit.map_or_else(|error| error, |status| status.to_string());
        if is_failing {
            set_alarm(Some(&why));
        }
        warn!(task, why, again_in_s = backoff.as_secs(), "child process exited; restarting it");
        tokio::select! {
            () = sleep(backoff) => {}
            Ok(_) = stopping.wait_for(|stop| *stop) => return,
        }
        retries = retries.saturating_add(1);
    }
}

fn spawn_child(
    program: &Path,
    task: &str,
    config: &Path,
) -> std::io::Result<(Child, ExitErrorReceiver)> {
    let mut command = Command::new(program);
    command.args([task, "--config"]).arg(config);
    // The child must not share the daemon's terminal signals or its priority.
    // SAFETY: the closure makes a single system call.
    unsafe { command.pre_exec(quorate_host::priority::leave_session) };
    let error = ExitErrorReceiver::attach(&mut command)?;
    Ok((command.spawn()?, error))
}

/// Sends SIGINT, so that the child can notify its clients, and waits for it to exit.
async fn stop_child(mut child: Child) {
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGINT);
    }
    let _ = child.wait().await;
}

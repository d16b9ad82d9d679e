//! Finds and signals the processes of real servers, by their working directory.

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A process. Its start time distinguishes it from a later one with the same PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Proc {
    pid: i32,
    start: u64,
}

impl Proc {
    /// Returns the process with this PID, if any.
    pub fn find(pid: i32) -> Option<Self> {
        Some(Self { pid, start: stat(pid)?.1 })
    }

    /// Returns the state letter (proc_pid_stat(5)), or `None` once the process is gone.
    pub fn state(self) -> Option<char> {
        stat(self.pid).filter(|s| s.1 == self.start).map(|s| s.0)
    }

    /// Returns the number of bytes read so far (proc_pid_io(5)).
    pub fn bytes_read(self) -> u64 {
        let text = fs::read_to_string(format!("/proc/{}/io", self.pid)).unwrap_or_default();
        let line = text.lines().find_map(|l| l.strip_prefix("rchar: "));
        line.and_then(|l| l.parse().ok()).unwrap_or_else(|| panic!("no rchar in {text:?}"))
    }

    /// Checks whether the process exists and is not a zombie.
    pub fn is_alive(self) -> bool {
        self.state().is_some_and(|s| !matches!(s, 'Z' | 'X'))
    }

    /// Sends a signal if the process still exists.
    pub fn signal(self, signal: Signal) {
        if self.is_alive() {
            // It may exit between the check and the signal, which is harmless.
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }
}

/// Returns the state and start time of a process: fields 3 and 22 of proc_pid_stat(5). The second
/// field, the name, may contain any character.
fn stat(pid: i32) -> Option<(char, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = text.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    Some((fields.first()?.chars().next()?, fields.get(19)?.parse().ok()?))
}

/// Returns all live processes whose working directory is `dir` or below it, in PID order. All
/// processes of a server run in its data directory.
pub fn processes_in(dir: &Path) -> Vec<Proc> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let mut pids: Vec<i32> =
        entries.filter_map(|e| e.ok()?.file_name().to_str()?.parse().ok()).collect();
    pids.sort_unstable();
    pids.into_iter()
        .filter(|pid| fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|d| d.starts_with(dir)))
        .filter_map(Proc::find)
        .filter(|p| p.is_alive())
        .collect()
}

/// Kills the processes running in `dir` by PID, until none is left.
pub fn kill_processes_in(dir: &Path) {
    for _ in 0..2000 {
        let left = processes_in(dir);
        if left.is_empty() {
            return;
        }
        for process in left {
            process.signal(Signal::SIGKILL);
        }
        super::poll_sleep();
    }
    // A second panic would abort a test that is already failing.
    assert!(std::thread::panicking(), "processes are still running in {}", dir.display());
}

//! Inspects and signals processes, each identified by its PID and start time.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::{STEP_TIMEOUT, poll_until};

/// A process. The start time distinguishes it from a later process with the same PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Proc {
    pid: i32,
    start: u64,
}

impl Proc {
    /// Returns the process with this PID, if it exists.
    pub fn find(pid: i32) -> Option<Proc> {
        Some(Proc { pid, start: stat(pid)?.start })
    }

    /// Creates a handle from a recorded PID and start time.
    pub fn from_record(pid: i32, start: u64) -> Proc {
        Proc { pid, start }
    }

    /// Returns the PID as seen from outside the guards' PID namespaces.
    pub fn pid(self) -> i32 {
        self.pid
    }

    /// Returns the state letter, or `None` if the process is gone.
    pub fn state(self) -> Option<char> {
        stat(self.pid).filter(|s| s.start == self.start).map(|s| s.state)
    }

    /// Checks whether the process exists and is not a zombie.
    pub fn is_alive(self) -> bool {
        self.state().is_some_and(|s| s != 'Z' && s != 'X')
    }

    /// Returns the parent's PID.
    pub fn parent(self) -> Option<i32> {
        stat(self.pid).filter(|s| s.start == self.start).map(|s| s.parent)
    }

    /// Returns the command line, or the process title if one was set.
    pub fn title(self) -> String {
        let bytes = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\0', " ").trim().to_owned()
    }

    /// Returns the PID inside the process's own namespace.
    pub fn inner_pid(self) -> Option<i32> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let line = status.lines().find_map(|l| l.strip_prefix("NSpid:"))?;
        line.split_ascii_whitespace().last()?.parse().ok()
    }

    pub fn pid_namespace(self) -> Option<PathBuf> {
        fs::read_link(format!("/proc/{}/ns/pid", self.pid)).ok()
    }

    /// Sends a signal if the process still exists.
    pub fn signal(self, signal: i32) {
        if self.state().is_some() {
            // SAFETY: `kill` takes only integers.
            unsafe { libc::kill(self.pid, signal) };
            crate::disturbance::record();
        }
    }

    /// Sends SIGKILL and waits until the process is dead.
    pub async fn kill(self) {
        self.signal(libc::SIGKILL);
        let what = format!("process {} exits", self.pid);
        poll_until(&what, STEP_TIMEOUT, || (!self.is_alive()).then_some(())).await;
    }

    /// Sends SIGSTOP and waits until the process is stopped.
    pub async fn freeze(self) {
        self.signal(libc::SIGSTOP);
        let what = format!("process {} is suspended", self.pid);
        let stopped = || matches!(self.state(), None | Some('T' | 'Z')).then_some(());
        poll_until(&what, STEP_TIMEOUT, stopped).await;
    }

    /// Resumes the process with SIGCONT.
    pub fn thaw(self) {
        self.signal(libc::SIGCONT);
    }
}

struct Stat {
    state: char,
    parent: i32,
    start: u64,
}

/// Reads fields 3, 4 and 22 of proc_pid_stat(5). Field 2, the name, may contain any character.
fn stat(pid: i32) -> Option<Stat> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = text.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let parent = fields.next()?.parse().ok()?;
    let start = fields.nth(17)?.parse().ok()?;
    Some(Stat { state, parent, start })
}

/// Lists all processes in `/proc`.
pub fn all() -> Vec<Proc> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let pid = |e: std::io::Result<fs::DirEntry>| e.ok()?.file_name().to_str()?.parse().ok();
    entries.filter_map(pid).filter_map(Proc::find).collect()
}

/// Lists the processes that run in `dir` or name it in their command line.
pub fn in_directory(dir: &Path) -> Vec<Proc> {
    let named = dir.to_string_lossy();
    let is_ours = |p: &Proc| {
        // The reaper names the directory too, but is stopped separately.
        let title = p.title();
        let cwd = fs::read_link(format!("/proc/{}/cwd", p.pid)).unwrap_or_default();
        p.is_alive()
            && (cwd.starts_with(dir) || title.contains(&*named))
            && !title.contains(crate::reaper::MARK)
    };
    let ours = std::process::id() as i32;
    all().into_iter().filter(|p| p.pid != ours).filter(is_ours).collect()
}

/// Kills the processes found by [`in_directory`] until none is left. It blocks, for callers that
/// cannot await. Returns the survivors after about ten seconds.
pub fn kill_directory(dir: &Path) -> Vec<Proc> {
    let mut left = in_directory(dir);
    for _ in 0..400 {
        if left.is_empty() {
            break;
        }
        for process in &left {
            process.signal(libc::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(25));
        left = in_directory(dir);
    }
    left
}

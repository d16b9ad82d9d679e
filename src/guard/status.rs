//! Status types of the guard and of the PostgreSQL processes under it.

use std::fmt;

use quorate_types::{BootTime, GuardId};
use serde::{Deserialize, Serialize};

/// The fencing method: how all PostgreSQL processes are killed when their supervisor, the guard,
/// dies. Listed strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FencingKind {
    /// Fencing with a PID namespace. The namespace's init process dies with the guard and the
    /// kernel then kills every process in the namespace. No Quorate code has to run.
    PidNamespace,
    /// Best-effort fencing: only the postmaster is guaranteed to die with its supervisor, the
    /// guard. Orphaned backends may keep running, and after the guard's death their exit cannot be
    /// verified.
    BestEffort,
}

impl FencingKind {
    /// Checks whether this fencing method is strong enough for a primary's lease to rely on it
    /// without the operator's consent.
    pub fn is_fence(self) -> bool {
        self != FencingKind::BestEffort
    }
}

impl fmt::Display for FencingKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            FencingKind::PidNamespace => "pid-namespace",
            FencingKind::BestEffort => "best-effort",
        })
    }
}

/// The exit status of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessExit {
    /// The process exited with this code. The postmaster exits with 0 after a clean shutdown.
    Code(i32),
    /// The process was killed by this signal.
    Signal(i32),
}

impl ProcessExit {
    /// Converts a `waitpid(2)` status. Returns `None` if the process has not terminated.
    pub fn from_wait_status(status: i32) -> Option<ProcessExit> {
        if libc::WIFEXITED(status) {
            Some(ProcessExit::Code(libc::WEXITSTATUS(status)))
        } else if libc::WIFSIGNALED(status) {
            Some(ProcessExit::Signal(libc::WTERMSIG(status)))
        } else {
            None
        }
    }
}

impl fmt::Display for ProcessExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProcessExit::Code(code) => write!(f, "exit code {code}"),
            ProcessExit::Signal(signal) => write!(f, "signal {signal}"),
        }
    }
}

/// Lifecycle state of the one PostgreSQL process tree that a guard runs. It only moves forward
/// through this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TreeState {
    /// PostgreSQL has not been started yet.
    Idle,
    /// PostgreSQL is starting: the postmaster's parent process exists, but the postmaster has not
    /// been executed yet.
    Starting,
    /// The postmaster is running.
    Running,
    /// The postmaster has exited. Other processes of the tree may remain for a few milliseconds.
    PostmasterExited(ProcessExit),
    /// All PostgreSQL processes have exited. Holds the postmaster's exit status, or `None` if it
    /// never ran or was killed together with its parent before it was reaped.
    Empty(Option<ProcessExit>),
    /// The client's connection to the guard closed, so the process tree's state is unknown and it
    /// may be alive. The guard never sends this state.
    Lost,
}

/// The status of the guard and its PostgreSQL process tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardStatus {
    pub guard_id: GuardId,
    pub guard_pid: i32,
    /// PID of the init process (the postmaster's parent) as seen from outside its PID namespace. It
    /// is kept after the init exits, and is `None` before PostgreSQL is started.
    pub init_pid: Option<i32>,
    /// PID of the postmaster in the guard's namespace. It differs from `postmaster.pid`, which
    /// holds the PID inside the tree's namespace.
    pub postmaster_pid: Option<i32>,
    pub tree: TreeState,
    /// Fencing deadline, at which the kernel will kill the guard process and with it PostgreSQL.
    /// `None` if the timer was never armed or all PostgreSQL processes have exited.
    pub deadline: Option<BootTime>,
    /// Method used to fence PostgreSQL. `None` until a process tree is started.
    pub fencing: Option<FencingKind>,
}

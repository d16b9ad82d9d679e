//! The guard: a small process that fences PostgreSQL.
//!
//! ```text
//!   hanode (agent) --unix socket--> guard --clone(NEWPID)--> init (pid 1) --> postmaster (pid 2)
//!                                     |                        ^                 |
//!                       kernel timer: SIGKILL to itself        |             backends ...
//!                                     +-- PR_SET_PDEATHSIG ----+
//! ```
//!
//! The agent extends the guard's kernel timer at each lease renewal. If it does not, the kernel
//! kills the guard, the guard's death kills the init, and the init's death kills every process in
//! its PID namespace. No Quorate code has to run for this, so it works even if the agent, guard and
//! init are busy, stopped or dead. The guard outlives the agent, so a restarted `hanode` can
//! reattach to the running PostgreSQL.
//!
//! This crate contains the guard process ([`main`]), its protocol, its client ([`GuardClient`]) and
//! the proof that a process tree has exited ([`prove_empty`]). Only the client uses `tokio`. The
//! guard itself has no async runtime.

mod client;
mod daemon;
mod exec_args;
mod exit_proof;
mod init;
mod process_tree;
pub mod protocol;
mod record;
mod refusal;
mod server;
mod socket;
mod spec;
pub mod status;
mod sys;
mod timer;

/// File that selects which memory a process's core dumps include (see core(5)). `0` excludes all of
/// it.
pub const DUMP_FILTER: &str = "/proc/self/coredump_filter";
/// The kernel's default core dump filter.
const DEFAULT_DUMP_FILTER: &str = "0x33";

pub use client::{Error, GuardClient, prove_empty};
pub use daemon::main;
pub use exit_proof::{ProofError, TreeExitProof};
pub use refusal::{GuardRefusal, StartStage};
pub use spec::{Credentials, StartSpec};
pub use status::{FencingKind, GuardStatus, ProcessExit, TreeState};

/// Name of the guard's socket in its run directory.
pub const SOCKET_FILE: &str = "guard.sock";
/// Name of the file in the run directory that identifies the guard and the postmaster's parent
/// process.
pub const RECORD_FILE: &str = "guard.json";
/// Name of the lock file that is held while the guard or the postmaster's parent process is alive.
pub const LOCK_FILE: &str = "guard.lock";
/// Name of the guard's log file in its run directory. A guard writes only a few lines.
pub const LOG_FILE: &str = "guard.log";

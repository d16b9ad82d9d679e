//! Process control and fencing: the postmaster, the guard process that kills it when its lease
//! expires, and the operator's hook programs.

use std::future::Future;
use std::sync::Arc;

use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::observation::Fencing;
use quorate_host::watch;
use quorate_types::{BootTime, Epoch, GuardId};

use super::{Result, RunState};
use crate::hooks::{Hooks, NoHooks};

/// How to start PostgreSQL. It never starts as a primary.
// The size does not matter: one value is created per start, and none is stored.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq)]
pub enum StartMode {
    /// Start PostgreSQL as a sealed standby, which receives no WAL from any source.
    Sealed {
        /// The epoch below which this standby has promised to accept no more WAL.
        promise: Epoch,
    },
    /// Start PostgreSQL as a standby that follows a primary.
    Following(StandbyDuty),
}

/// State of PostgreSQL's process tree, as reported by the guard process that supervises it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessTree {
    /// No PostgreSQL process tree exists.
    None,
    /// The postmaster runs.
    Running,
    /// The postmaster, or the guard process that supervises it, has exited, but other PostgreSQL
    /// processes may remain.
    Exiting {
        /// Description of how the postmaster or its supervising guard process exited, for display.
        how: String,
    },
}

/// Strength of the evidence that all processes of a tree have exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitProof {
    /// The kernel confirmed that all PostgreSQL processes have exited. Sufficient for reporting to
    /// the control plane that a primary has stopped for good.
    Proven,
    /// The exit of all PostgreSQL processes is very likely but unprovable: fencing was best-effort,
    /// or they ran in a PID namespace that is gone. Sufficient only for restarting on this host.
    Assumed,
}

/// A PostgreSQL process tree that outlived its agent, and to which a restarted agent has
/// reattached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachedTree {
    /// The guard process instance that supervises the PostgreSQL process tree.
    pub guard: GuardId,
    /// Fencing mechanism that kills the PostgreSQL process tree if its lease expires.
    pub fencing: Fencing,
    /// Time at which the kernel kills the PostgreSQL process tree, if the timer was armed with a
    /// lease.
    pub kill_at: Option<BootTime>,
    /// The role and readiness of the running PostgreSQL as the previous agent saved them, if it
    /// did.
    pub run: Option<RunState>,
}

/// A newly started PostgreSQL process tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartedTree {
    /// The guard process instance that supervises the PostgreSQL process tree.
    pub guard: GuardId,
    /// Fencing mechanism that kills the PostgreSQL process tree if its lease expires.
    pub fencing: Fencing,
}

/// Starts, fences and stops PostgreSQL's process tree, and explains why it exited.
pub trait ProcessControl: Send + Sync + 'static {
    /// Reattaches to a process tree that outlived its agent. If only leftovers remain, kills them
    /// and returns the evidence that they have exited.
    fn reattach(
        &self,
    ) -> impl Future<Output = Result<std::result::Result<AttachedTree, ExitProof>>> + Send;

    /// Starts PostgreSQL under a new guard process, which supervises and fences it. Returns once
    /// the postmaster runs, which may be before it accepts connections.
    fn start(
        &self,
        mode: &StartMode,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<StartedTree>> + Send;

    /// Subscribes to the state of PostgreSQL's process tree.
    fn tree(&self) -> watch::Receiver<ProcessTree>;

    /// Postpones the time at which the kernel kills PostgreSQL's process tree, if the tree runs
    /// under the guard process instance `guard`. A lease never applies to another instance. Every
    /// lease renewal calls this, so it waits for nothing but the guard.
    fn arm(&self, guard: &GuardId, kill_at: BootTime) -> impl Future<Output = Result<()>> + Send;

    /// Kills the process tree at once. Does nothing if none is running.
    fn kill(&self) -> impl Future<Output = Result<()>> + Send;

    /// Shuts down a running standby cleanly, and kills the tree on timeout. Returns once the
    /// postmaster has exited. Does nothing if none is running.
    fn stop(&self) -> impl Future<Output = Result<()>> + Send;

    /// Returns once all PostgreSQL processes have exited and the guard process that supervised them
    /// is dismissed.
    fn prove_empty(&self) -> impl Future<Output = Result<ExitProof>> + Send;

    /// Returns the PID of a live server on the data directory, when Quorate runs no process tree
    /// there.
    fn foreign_postmaster_pid(&self) -> impl Future<Output = Result<Option<i32>>> + Send {
        async { Ok(None) }
    }

    /// Returns the operator's hook programs.
    fn hooks(&self) -> Arc<dyn Hooks> {
        Arc::new(NoHooks)
    }

    /// Checks whether PostgreSQL has logged a disk-full error since its last start.
    fn logged_disk_full(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Checks whether the data is proven to have caused a failed start. Nothing else justifies
    /// discarding data: not settings, not files missing elsewhere, and not an unknown cause. Call
    /// this after all processes have exited.
    fn is_data_corrupt(&self) -> impl Future<Output = Result<bool>> + Send {
        std::future::ready(Ok(true))
    }

    /// Returns PostgreSQL's fatal error since its last start, if it logged one, for display.
    fn last_fatal_error(&self) -> impl Future<Output = Result<Option<String>>> + Send {
        std::future::ready(Ok(None))
    }
}

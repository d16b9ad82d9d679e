//! The standby role: sealing, following a primary, rewind and re-cloning.

use std::future::Future;
use std::sync::Arc;

use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::ClusterSpec;
use quorate_types::{Epoch, Lsn, SystemId, WallMillis};

use super::{Error, Result, StartedTree};

/// Requests of the backup process and `hactl` to a standby cluster's member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayTask {
    /// The system identifier and the newest epoch in the backup repositories, once they are known.
    pub target: Option<(SystemId, Epoch)>,
    /// Whether the archived WAL is known to continue from the stopped data.
    pub may_start: bool,
    /// Whether another process needs the data directory.
    pub must_stop: bool,
    /// Whether PostgreSQL runs with the cluster's parameters, which a promotion requires.
    pub has_parameters: bool,
    pub problems: Vec<String>,
}

/// The final end of WAL of a standby that has stopped receiving WAL for a failover (is sealed).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedWalEnd {
    /// Epoch of the last WAL record.
    pub wal_epoch: Epoch,
    /// End LSN of the WAL.
    pub lsn: Lsn,
    /// Start LSN of each epoch in the standby's timeline history.
    pub lineage: Lineage,
    /// Evidence that the standby has unreadable WAL, if its end of replay, `lsn`, is followed by
    /// complete records that it cannot replay.
    pub unreadable: Option<String>,
    /// Whether the standby has received WAL beyond `lsn`, such as the start of a record.
    pub has_tail: bool,
    /// Time of the last commit or checkpoint that the standby has replayed, by its primary's clock.
    pub wal_time: Option<WallMillis>,
}

/// Outcome of a rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RewindOutcome {
    /// The rewind succeeded: the data directory is now in the primary's timeline history.
    Done,
    /// `pg_rewind` changed nothing in the data directory, so it can be retried.
    Untouched { reason: String },
    /// A rewind is impossible, so the member must be re-cloned.
    Impossible { reason: String },
}

/// Receives a clone's progress in bytes: done, and the total if known.
pub type ProgressCallback = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// Disk space needed and available for a clone of the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopySpace {
    /// Size of the clone, plus the space that must stay free.
    pub needed_bytes: u64,
    /// Disk space available for the clone, in bytes.
    pub free_bytes: u64,
    /// Path at which the clone of the primary is to be stored.
    pub path: String,
    /// Replaced data directories that were removed to free space, within their retention limits.
    pub removed: Vec<String>,
}

/// Operations on a standby, including those that let a member rejoin as one.
pub trait StandbyRole: Send + Sync + 'static {
    /// Seals the running standby: it receives no more WAL, and its end LSN is final.
    fn seal(
        &self,
        promise: Epoch,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<SealedWalEnd>> + Send;

    /// Stops the WAL reception of a standby with a replay backlog, and returns the end of its flushed
    /// WAL without waiting for replay. Returns `None` if only [`Self::seal`] can determine it.
    fn seal_early(
        &self,
        _promise: Epoch,
        _spec: &ClusterSpec,
    ) -> impl Future<Output = Result<Option<SealedWalEnd>>> + Send {
        async { Ok(None) }
    }

    /// Resumes paused replay, or terminates the open transactions if one of them holds it up.
    fn unblock_replay(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Makes a sealed standby whose end LSN is known poll for WAL less often. It can still be
    /// switched to any role.
    fn idle_sealed(
        &self,
        promise: Epoch,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (promise, spec);
        async { Ok(()) }
    }

    /// Checks that `standby` is a valid source of WAL or of a clone for this member. It must be a
    /// standby of the cluster that follows the epoch in `duty` and has promised to reject WAL of
    /// older epochs, is streaming, and lags no more than a synchronous standby may. The error gives
    /// the reason if not.
    fn check_standby(
        &self,
        duty: &StandbyDuty,
        standby: &Upstream,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (duty, standby, spec);
        async { Err(Error::NotReady("querying a standby is not supported".to_owned())) }
    }

    /// Makes the running standby stream from its assigned cascading upstream, which the caller has
    /// checked, or else from the primary.
    fn follow(
        &self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Resolves these `host:port` addresses in the background, in case DNS fails later.
    fn prefetch_addresses(&self, _others: &[String]) {}

    /// Queries the primary for its current epoch and end of WAL.
    fn primary_lsn(&self, duty: &StandbyDuty) -> impl Future<Output = Result<(Epoch, Lsn)>> + Send;

    /// Checks that a rewind can start: the primary is reachable, is in its epoch, and has completed
    /// a checkpoint in it. Changes nothing.
    fn may_rewind(&self, duty: &StandbyDuty) -> impl Future<Output = Result<()>> + Send;

    /// Performs the steps of a rewind that do not change the data. This may take long and can be
    /// canceled at any time. Returns a reason if only a re-clone can help. An error says nothing
    /// about the data.
    fn prepare_rewind(
        &self,
        duty: &StandbyDuty,
    ) -> impl Future<Output = Result<Option<String>>> + Send {
        let _ = duty;
        async { Ok(None) }
    }

    /// Rewinds the stopped data directory onto the primary's timeline history, with `pg_rewind`.
    fn rewind(
        &self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<RewindOutcome>> + Send;

    /// Sets the old data directory aside and takes a base backup from the first standby assigned as
    /// a clone source, which the caller has checked, or else from the primary.
    fn clone_from(
        &self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
        progress: ProgressCallback,
    ) -> impl Future<Output = Result<SystemId>> + Send;

    /// Checks whether a clone of the primary fits next to the existing data. If not, removes
    /// replaced data directories as far as their retention limits allow. Changes nothing else.
    fn space_for_copy(&self, duty: &StandbyDuty) -> impl Future<Output = Result<CopySpace>> + Send;

    /// Returns the current task of a standby cluster's member.
    fn replay_task(&self) -> impl Future<Output = Result<ReplayTask>> + Send {
        async { Ok(ReplayTask::default()) }
    }

    /// Starts a standby that replays WAL from the backup repositories, and streams from `source`.
    fn start_replay(
        &self,
        _source: Option<&StandbyDuty>,
    ) -> impl Future<Output = Result<StartedTree>> + Send {
        async { Err(Error::Host("standby clusters are not supported".to_owned())) }
    }

    /// Keeps the settings of such a standby current. During a cutover it only streams, so that its
    /// seal waits for no repository. Returns why the server must restart, if so.
    fn configure_replay(
        &self,
        _source: Option<&StandbyDuty>,
        _is_cutover: bool,
    ) -> impl Future<Output = Result<Option<String>>> + Send {
        async { Ok(None) }
    }

    /// Whether only a restart can turn the running server's `restore_command` on or off as `wanted`.
    fn needs_restart_for_replay(&self, _wanted: bool) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(false) }
    }
}

//! The primary role: promotion, synchronous replication and shutdown for a switchover.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::plan::ReplayQuorum;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::source::UncopiedData;
use quorate_host::watch;
use quorate_types::{Epoch, Lsn, MemberName};

use super::Result;

/// Work that a clean shutdown is waiting for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingShutdown {
    /// Description of the work that the shutdown is waiting for, for display.
    pub description: String,
    /// Whether the work that delays the shutdown was seen to make progress.
    pub is_progressing: bool,
}

/// Checks whether an action is still requested, according to the agent's latest state.
pub type StillRequested = Arc<dyn Fn() -> bool + Send + Sync>;

/// The warming of a switchover target's cache.
pub struct PrewarmJob {
    pub target: MemberName,
    /// Address of the target's agent.
    pub address: String,
    pub timeout: Duration,
    pub still_requested: StillRequested,
}

/// Operations on a primary, from its promotion to its shutdown.
pub trait PrimaryRole: Send + Sync + 'static {
    /// Promotes the running standby, which has stopped receiving WAL (is sealed), to the timeline
    /// of `epoch`. The synchronous replication configuration `sync` and a block on client writes
    /// take effect before the promotion. Returns the start LSN of each epoch. The call can be
    /// repeated after any error.
    fn promote(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<Lineage>> + Send;

    /// Checks whether the promotion may restore unlogged tables, whose rows a kill would lose. The
    /// call has its own timeout, and returns true if it cannot tell.
    fn restores_unlogged(&self) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Sets, before a promotion, the last epoch whose WAL may come from adopted or restored data.
    /// Such WAL does not tell what became of a commit that a client sent in that epoch.
    fn set_imported_epoch(&self, _epoch: Option<Epoch>) {}

    /// Sets, before a switchover, whether the proxies have clients with `LISTEN` channels.
    fn set_has_listeners(&self, _has_listeners: bool) {}

    /// Applies the synchronous configuration `sync` and waits for its barrier. Returns the
    /// postmaster's start time, in microseconds since 1970.
    fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<i64>> + Send;

    /// Checks whether commits can be seen to wait for standbys.
    fn commits_wait(&self) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(false) }
    }

    /// Opens the primary for writes. If it does not run with the synchronous configuration `sync`,
    /// fails with [`Error::Unconfirmed`](super::Error::Unconfirmed) and changes nothing.
    fn open_writes(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Sets `default_transaction_read_only` on a primary that was opened for writes, and changes no
    /// other setting. Returns once new sessions have the value.
    fn set_read_only(&self, _read_only: bool) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Sets the members that another server is impersonating on a replication connection. A primary
    /// terminates the walsenders of those connections.
    fn set_impersonated(&self, _members: BTreeSet<MemberName>) {}

    /// Writes a WAL record, and returns the standbys that keep `quorum` from replaying it promptly.
    fn await_replay(
        &self,
        _quorum: &ReplayQuorum,
    ) -> impl Future<Output = Result<Vec<MemberName>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Starts to have the target of a switchover read the blocks that this primary has cached.
    /// Returns a flag that is set when that has ended, or `None` if there is nothing to wait for.
    fn start_prewarm(
        &self,
        _job: PrewarmJob,
    ) -> impl Future<Output = Option<watch::Receiver<bool>>> + Send {
        async { None }
    }

    /// Starts background work that shortens a clean shutdown, also of a standby. After a brief wait,
    /// returns what is still pending, or `None` once the server can be stopped. Call it repeatedly
    /// until then.
    fn prepare_shutdown(&self) -> impl Future<Output = Result<Option<PendingShutdown>>> + Send {
        async { Ok(None) }
    }

    /// Returns whether PostgreSQL is shutting down cleanly and making progress.
    fn is_stopping(&self) -> bool {
        false
    }

    /// Performs a fast shutdown so that `target` receives all WAL. Returns once the postmaster has
    /// exited. Kills the tree if a standby blocks the shutdown or progress stops. If no session can
    /// be opened, the final check of the standbys is skipped. The consumers of `resumable_slots` are
    /// disconnected first.
    ///
    /// `still_requested` is checked again just before the shutdown. If it is no longer requested,
    /// nothing is stopped and the error is [`Error::NotReady`](super::Error::NotReady).
    fn stop_for_switchover(
        &self,
        target: &MemberName,
        resumable_slots: &BTreeSet<String>,
        still_requested: &StillRequested,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Lists the usable logical slots of the running primary's clients.
    fn list_logical_slots(&self) -> impl Future<Output = Result<BTreeSet<String>>> + Send {
        async { Ok(BTreeSet::new()) }
    }

    /// Checks whether the stopped server is known to have written its shutdown checkpoint. The call
    /// has its own deadline.
    fn has_stopped_cleanly(&self) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Returns an LSN up to which the WAL of the stopped primary has all its commits.
    fn last_commit_end(&self) -> impl Future<Output = Result<Lsn>> + Send {
        async { Ok(Lsn(0)) }
    }

    /// Returns which of the `wanted` kinds the stopped data directory has.
    fn uncopied_data(
        &self,
        _wanted: UncopiedData,
    ) -> impl Future<Output = Result<UncopiedData>> + Send {
        async { Ok(UncopiedData::NONE) }
    }
}

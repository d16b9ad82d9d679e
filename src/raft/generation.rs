//! Stops this controller permanently once a recovered control plane has replaced its Raft group.
//!
//! Each recovery from a lost majority gives the control plane a higher generation number.
//! [`GenerationTracker`] is checked against every message. After a higher generation has been seen,
//! the node answers, proposes and acknowledges nothing. That fact is written to disk before the
//! Raft core is shut down.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{Either, select};
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use quorate_domain::state::generation::Generation;
use quorate_host::watch;

use crate::storage::identity::{EndOfService, IdentityManager};
use crate::transport::service::RaftCore;
use crate::transport::wire::PeerRefusal;

#[derive(Debug)]
struct GenerationState {
    own: AtomicU64,
    highest_seen: watch::Sender<Generation>,
}

/// A controller's own control plane generation, and the highest one it has seen. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct GenerationTracker(Arc<GenerationState>);

impl GenerationTracker {
    pub(super) fn new(own: Generation) -> Self {
        let seen = watch::Sender::new(Generation::NONE);
        Self(Arc::new(GenerationState { own: AtomicU64::new(own.0), highest_seen: seen }))
    }

    /// Returns this controller's generation; [`Generation::NONE`] before it has created or joined a
    /// group.
    pub(super) fn own(&self) -> Generation {
        Generation(self.0.own.load(Ordering::Acquire))
    }

    /// Sets this controller's control plane generation in memory, after it has created or joined a
    /// Raft group. The value is already on disk.
    pub(super) fn set_own(&self, generation: Generation) {
        self.0.own.store(generation.0, Ordering::Release);
    }

    /// Returns the higher generation of a recovered control plane that has replaced this
    /// controller's Raft group, if one has been seen.
    pub(super) fn superseded(&self) -> Option<Generation> {
        let seen = self.0.highest_seen.get();
        let own = self.own();
        (own != Generation::NONE && seen > own).then_some(seen)
    }

    /// Records the control plane generation that another node reports. A higher one means that a
    /// recovered control plane has replaced this Raft group, so this controller stops.
    pub(super) fn observe(&self, generation: Generation) {
        if self.own() == Generation::NONE || generation <= self.own() {
            return;
        }
        let is_new = self.0.highest_seen.send_if_modified(|seen| {
            let higher = generation > *seen;
            *seen = generation.max(*seen);
            higher
        });
        if is_new {
            tracing::error!(
                own = %self.own(), heard = %generation,
                "a newer generation of the control plane exists; stopping this controller \
                 permanently"
            );
        }
    }

    /// Checks that a message's control plane generation matches this controller's, so that Raft
    /// groups from before and after a recovery do not mix.
    pub(super) fn check(&self, theirs: Generation) -> Result<(), PeerRefusal> {
        let own = self.own();
        if own == Generation::NONE || (theirs == own && self.superseded().is_none()) {
            return Ok(());
        }
        self.observe(theirs);
        Err(PeerRefusal::Generation { own: self.superseded().unwrap_or(own), got: theirs })
    }
}

/// Waits until a recovered control plane with a higher generation is seen, records that durably,
/// and shuts the Raft core down. Also returns when the core stops.
pub(super) async fn stop_when_superseded<RT: AsyncRuntime>(
    tracker: GenerationTracker,
    identity: Arc<IdentityManager>,
    core: RaftCore<RT>,
) {
    let mut metrics = core.metrics();
    let mut seen = tracker.0.highest_seen.subscribe();
    // Only a higher generation is ever stored in this channel.
    let core_stopped = Box::pin(async move { while metrics.changed().await.is_ok() {} });
    let superseded = Box::pin(async move {
        drop(seen.wait_for(|seen| *seen != Generation::NONE).await);
    });
    if let Either::Left(_) = select(core_stopped, superseded).await {
        return;
    }
    let by = tracker.superseded().unwrap_or_default();
    if let Err(error) = identity.end_service::<RT>(EndOfService::Superseded { by }).await {
        // The node stops anyway, and learns of the generation again after a restart.
        tracing::error!(%error, "could not record that a newer generation exists");
    }
    drop(identity);
    if let Err(error) = core.shutdown().await {
        tracing::warn!(%error, "the Raft core did not shut down cleanly");
    }
}

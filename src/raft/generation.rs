//! Tracks this controller's control plane generation, and stops it permanently once a higher one
//! exists.
//!
//! [`Standing`] is checked against every message. After a higher generation has been seen, the node
//! answers, proposes and acknowledges nothing. That fact is written to disk before the Raft core is
//! shut down.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{Either, select};
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use quorate_domain::generation::Generation;
use quorate_host::watch;

use crate::identity::{Ended, Keeper};
use crate::service::Core;
use crate::wire::Refusal;

#[derive(Debug)]
struct Inner {
    own: AtomicU64,
    heard: watch::Sender<Generation>,
}

/// A controller's own generation and the highest one it has seen. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Standing(Arc<Inner>);

impl Standing {
    pub(super) fn new(own: Generation) -> Self {
        let heard = watch::Sender::new(Generation::NONE);
        Self(Arc::new(Inner { own: AtomicU64::new(own.0), heard }))
    }

    /// Returns this controller's generation; [`Generation::NONE`] before it has created or joined a
    /// group.
    pub(super) fn own(&self) -> Generation {
        Generation(self.0.own.load(Ordering::Acquire))
    }

    /// Sets the generation after the group was created or joined. It is already on disk.
    pub(super) fn settle(&self, generation: Generation) {
        self.0.own.store(generation.0, Ordering::Release);
    }

    /// Returns the higher generation that was seen, if any.
    pub(super) fn superseded(&self) -> Option<Generation> {
        let heard = self.0.heard.get();
        let own = self.own();
        (own != Generation::NONE && heard > own).then_some(heard)
    }

    /// Records another node's generation. A higher one stops this controller.
    pub(super) fn hear(&self, generation: Generation) {
        if self.own() == Generation::NONE || generation <= self.own() {
            return;
        }
        let news = self.0.heard.send_if_modified(|heard| {
            let higher = generation > *heard;
            *heard = generation.max(*heard);
            higher
        });
        if news {
            tracing::error!(
                own = %self.own(), heard = %generation,
                "a higher generation of the control plane exists: this controller ends for good"
            );
        }
    }

    /// Checks that a message of this generation belongs to this group.
    pub(super) fn check(&self, theirs: Generation) -> Result<(), Refusal> {
        let own = self.own();
        if own == Generation::NONE || (theirs == own && self.superseded().is_none()) {
            return Ok(());
        }
        self.hear(theirs);
        Err(Refusal::Generation { own: self.superseded().unwrap_or(own), got: theirs })
    }
}

/// Waits for a higher generation, records it durably, and shuts the core down. Also returns when
/// the core stops.
pub(super) async fn end_when_superseded<RT: AsyncRuntime>(
    standing: Standing,
    identity: Arc<Keeper>,
    core: Core<RT>,
) {
    let mut metrics = core.metrics();
    let mut heard = standing.0.heard.subscribe();
    // Only a higher generation is ever stored in this channel.
    let core_ends = Box::pin(async move { while metrics.changed().await.is_ok() {} });
    let superseded = Box::pin(async move {
        drop(heard.wait_for(|heard| *heard != Generation::NONE).await);
    });
    if let Either::Left(_) = select(core_ends, superseded).await {
        return;
    }
    let by = standing.superseded().unwrap_or_default();
    if let Err(error) = identity.end::<RT>(Ended::Superseded { by }).await {
        // The node stops anyway, and learns of the generation again after a restart.
        tracing::error!(%error, "that a higher generation exists could not be written down");
    }
    drop(identity);
    if let Err(error) = core.shutdown().await {
        tracing::warn!(%error, "the Raft core did not end in order");
    }
}

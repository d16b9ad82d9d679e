//! Bounds the API calls whose cost grows with the number of clusters, so that a flood of them cannot
//! delay lease renewals or Raft.

use std::sync::Arc;
use std::time::Duration;

use quorate_types::ClusterName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;
use crate::source::NodeSource;
use crate::timer::{spawn_blocking, with_timeout};

/// Maximum number of calls in one queue, including the one that runs.
pub const QUEUED_CALLS_MAX: usize = 128;
/// Maximum time that a call waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Up to this number of clusters, the work costs less than passing it to another thread.
const INLINE_CLUSTERS_MAX: usize = 16;

/// Separate queues, so that a flood of one kind of call does not starve the others.
pub(crate) struct WorkQueues {
    one_cluster: WorkQueue,
    all_clusters: WorkQueue,
    watches: WorkQueue,
}

impl WorkQueues {
    pub(crate) fn new(source: &Arc<dyn NodeSource>) -> Self {
        let queue = || WorkQueue {
            source: source.clone(),
            slots: Arc::new(Semaphore::new(QUEUED_CALLS_MAX)),
            turn: Arc::new(Semaphore::new(1)),
        };
        Self { one_cluster: queue(), all_clusters: queue(), watches: queue() }
    }

    /// Admits a call about one cluster or all, or refuses it at once.
    pub(crate) fn admit(&self, cluster: Option<&ClusterName>) -> Result<AdmittedCall, Error> {
        let queue = if cluster.is_some() { &self.one_cluster } else { &self.all_clusters };
        let slot = queue.slots.clone().try_acquire_owned().map_err(|_| Error::Busy)?;
        Ok(AdmittedCall { queue: queue.clone(), _slot: slot })
    }

    /// Returns the queue for a status watch. The limit on watches bounds its length.
    pub(crate) fn for_watch(&self, cluster: Option<&ClusterName>) -> WorkQueue {
        if cluster.is_some() { self.one_cluster.clone() } else { self.watches.clone() }
    }
}

/// Runs one piece of work at a time, outside the runtime's worker threads.
#[derive(Clone)]
pub(crate) struct WorkQueue {
    source: Arc<dyn NodeSource>,
    slots: Arc<Semaphore>,
    turn: Arc<Semaphore>,
}

impl WorkQueue {
    /// Runs `work` when it is its turn.
    ///
    /// # Errors
    /// [`Error::Busy`] if that takes too long, or the error of `work`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn NodeSource) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if self.source.view().state.clusters.len() <= INLINE_CLUSTERS_MAX {
            return work(&*self.source);
        }
        let turn = with_timeout(QUEUE_TIMEOUT, self.turn.clone().acquire_owned()).await;
        let (turn, source) = (turn.and_then(Result::ok).ok_or(Error::Busy)?, self.source.clone());
        // The thread keeps the turn, because it continues if the caller disconnects.
        let result = spawn_blocking(move || {
            let _turn = turn;
            work(&*source)
        });
        result.await.unwrap_or(Err(Error::ShuttingDown))
    }
}

/// A call's place in a queue. It is taken before the read barrier, which costs a round of Raft.
pub(crate) struct AdmittedCall {
    pub(crate) queue: WorkQueue,
    _slot: OwnedSemaphorePermit,
}

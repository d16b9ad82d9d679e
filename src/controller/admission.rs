//! Admission control for the calls of agents.
//!
//! Lease renewals are never queued. Other calls take turns, so that however many arrive, only a
//! few run between two renewals or Raft messages. A call that cannot get its turn in time is
//! refused before it is decoded.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_host::runtime::Runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A bounded first-in, first-out queue for a limited number of turns.
pub(super) struct CallQueue {
    turns: Arc<Semaphore>,
    waiting: AtomicUsize,
    waiting_max: usize,
}

/// Permission to serve one call. The next call gets its turn when this is dropped.
pub struct Admission(
    #[allow(dead_code, reason = "held until dropped")] Option<OwnedSemaphorePermit>,
);

impl Admission {
    pub(super) const IMMEDIATE: Self = Self(None);
}

struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl CallQueue {
    pub(super) fn new(turns: usize, waiting_max: usize) -> Self {
        let turns = Arc::new(Semaphore::new(turns));
        Self { turns, waiting: AtomicUsize::new(0), waiting_max }
    }

    /// Waits for a turn. Returns `None` if the queue is full or the wait exceeds `wait_max`.
    pub(super) async fn enter<RT: Runtime>(&self, wait_max: Duration) -> Option<Admission> {
        if let Ok(turn) = self.turns.clone().try_acquire_owned() {
            return Some(Admission(Some(turn)));
        }
        let ahead = self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting);
        if ahead >= self.waiting_max {
            return None;
        }
        let turn = RT::timeout(wait_max, self.turns.clone().acquire_owned()).await;
        Some(Admission(Some(turn.ok()?.ok()?)))
    }

    /// Waits for a turn however long that takes. The caller must bound the number of such waits.
    pub(super) async fn enter_without_refusal(&self) -> Option<Admission> {
        Some(Admission(Some(self.turns.clone().acquire_owned().await.ok()?)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use quorate_host::runtime::BootRuntime;

    use super::*;

    #[tokio::test]
    async fn full_queue_refuses_at_once_and_waiting_calls_keep_their_order() {
        let queue = CallQueue::new(1, 2);
        let enter = || Box::pin(queue.enter::<BootRuntime>(Duration::from_secs(3600)));
        let running = enter().await.unwrap();
        let (mut first, mut second) = (enter(), enter());
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert!(enter().now_or_never().expect("no wait").is_none());
        drop(running);
        assert!((&mut second).now_or_never().is_none());
        drop(first.await.unwrap());
        assert!(second.await.is_some());
        assert_eq!(queue.waiting.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn call_that_waits_too_long_is_refused() {
        let (queue, wait_max) = (CallQueue::new(1, 2), Duration::from_millis(1));
        let _running = queue.enter::<BootRuntime>(wait_max).await.unwrap();
        assert!(queue.enter::<BootRuntime>(wait_max).await.is_none());
    }
}

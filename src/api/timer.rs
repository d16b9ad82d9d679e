//! Task, sleep, timeout and polling helpers.
//!
//! The API may use tokio's timers, because tonic runs only on tokio and the API makes no decisions.
//! All such uses are in this module.

#![allow(clippy::disallowed_methods)]

use std::time::Duration;

/// Measures the time since its start.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stopwatch(tokio::time::Instant);

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self(tokio::time::Instant::now())
    }

    pub(super) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}

pub(super) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task);
}

/// Runs `work` on a blocking thread. Returns `None` if the runtime shuts down first.
pub(super) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => Some(result),
        Err(error) => error.try_into_panic().ok().map(|panic| std::panic::resume_unwind(panic)),
    }
}

pub(super) fn sleep(d: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(d)
}

/// Polls the closure at the given interval until it returns a value. Returns `None` after `limit`.
pub(super) async fn poll_until<T>(
    interval: Duration,
    limit: Duration,
    mut poll: impl FnMut() -> Option<T>,
) -> Option<T> {
    let found = async {
        loop {
            match poll() {
                Some(found) => return found,
                None => sleep(interval).await,
            }
        }
    };
    with_timeout(limit, found).await
}

/// Returns the result of `future`, or `None` if it takes longer than `limit`.
pub(super) async fn with_timeout<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    tokio::time::timeout(limit, future).await.ok()
}

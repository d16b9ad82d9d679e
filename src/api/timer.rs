//! Sleep, timeout and polling helpers.
//!
//! The API may use tokio's timers, because tonic runs only on tokio and the API makes no decisions.
//! All such uses are in this module.

#![allow(clippy::disallowed_methods)]

use std::time::Duration;

pub(super) fn sleep(d: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(d)
}

/// Polls the closure at the given interval until it returns a value. Returns `None` after `limit`.
pub(super) async fn found<T>(
    pause: Duration,
    limit: Duration,
    look: impl Fn() -> Option<T>,
) -> Option<T> {
    let found = async {
        loop {
            match look() {
                Some(found) => return found,
                None => sleep(pause).await,
            }
        }
    };
    within(limit, found).await
}

/// Returns the result of `future`, or `None` if it takes longer than `limit`.
pub(super) async fn within<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    tokio::time::timeout(limit, future).await.ok()
}

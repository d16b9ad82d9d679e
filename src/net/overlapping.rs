//! Overlapping connection attempts.
//!
//! The kernel repeats a lost SYN only after a second, which is a third of a lease. An attempt that
//! is abandoned sooner never succeeds on a link with a longer round trip. So further attempts start
//! while the earlier ones stay open.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

/// Starts an attempt every `interval` until one completes, and returns its outcome. The caller is
/// responsible for the timeout.
pub(crate) async fn first_outcome<F: Future>(
    interval: Duration,
    mut attempt: impl FnMut() -> F,
) -> F::Output {
    let mut open = FuturesUnordered::new();
    loop {
        open.push(attempt());
        if let Ok(Some(outcome)) = timeout(interval, open.next()).await {
            return outcome;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    /// Only attempt number `answered` completes, and only once three have started.
    async fn outcome_of(answered: u32) -> u32 {
        let started = watch::Sender::new(0);
        let attempt = || {
            started.send_modify(|count| *count += 1);
            let (number, mut count) = (*started.borrow(), started.subscribe());
            assert!(number < 100, "no attempt has completed");
            async move {
                count.wait_for(|count| *count >= 3 && number == answered).await.unwrap();
                number
            }
        };
        first_outcome(Duration::from_millis(1), attempt).await
    }

    #[tokio::test]
    async fn slow_attempt_stays_open() {
        assert_eq!(outcome_of(1).await, 1);
    }

    #[tokio::test]
    async fn lost_attempt_is_repeated() {
        assert_eq!(outcome_of(3).await, 3);
    }
}

//! Spreads out a pool's first logins at a new primary.
//!
//! After a failover, every pool is empty and has waiting clients. Backends that all start at once
//! share the server's CPUs, so that none of them is ready until nearly all are.

use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

/// How long logins take turns. A pool that replaces connections all the time needs parallel logins.
const DURATION: Duration = Duration::from_secs(1);
/// Time after which the next login starts anyway: this one may only be waiting for the network.
const TURN_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct SlowStart {
    turn: Semaphore,
    /// The epoch of the latest login, and the time of that epoch's first one.
    began: Mutex<Option<(u64, Instant)>>,
}

impl Default for SlowStart {
    fn default() -> Self {
        Self { turn: Semaphore::new(1), began: Mutex::default() }
    }
}

impl SlowStart {
    /// Runs a login at the primary of `epoch` in its turn, but starts it by `deadline`.
    pub(super) async fn run<T>(
        &self,
        epoch: u64,
        deadline: Instant,
        login: impl Future<Output = T>,
    ) -> T {
        let (mut login, until) = (pin!(login), self.end(epoch).min(deadline));
        if Instant::now() < until
            && let Ok(Ok(_turn)) = timeout_at(until, self.turn.acquire()).await
            && let Ok(result) = timeout(TURN_TIMEOUT, &mut login).await
        {
            return result;
        }
        login.await
    }

    fn end(&self, epoch: u64) -> Instant {
        let mut began = self.began.lock_unpoisoned();
        began.take_if(|(latest, _)| *latest != epoch);
        began.get_or_insert_with(|| (epoch, Instant::now())).1 + DURATION
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Requests logins of `ms` each at once, and returns after how many milliseconds each starts.
    async fn starts(pool: &SlowStart, epoch: u64, count: usize, ms: u64, wait: u64) -> Vec<u128> {
        let now = Instant::now();
        let login = || async {
            let start = now.elapsed().as_millis();
            sleep(Duration::from_millis(ms)).await;
            start
        };
        let deadline = now + Duration::from_millis(wait);
        join_all((0..count).map(|_| pool.run(epoch, deadline, login()))).await
    }

    #[tokio::test(start_paused = true)]
    async fn logins_take_turns_only_at_the_start_of_an_epoch() {
        let pool = SlowStart::default();
        assert_eq!(starts(&pool, 2, 3, 10, 30_000).await, [0, 10, 20]);
        sleep(DURATION).await;
        assert_eq!(starts(&pool, 2, 3, 10, 30_000).await, [0, 0, 0]);
        assert_eq!(starts(&pool, 3, 3, 10, 30_000).await, [0, 10, 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_logins_delay_the_others_for_a_bounded_time() {
        let pool = SlowStart::default();
        let all = starts(&pool, 2, 100, 5_000, 30_000).await;
        assert_eq!((&all[..3], all.iter().max()), (&[0, 50, 100][..], Some(&1_000)));
        assert_eq!(starts(&pool, 3, 4, 5_000, 70).await, [0, 50, 70, 70]);
    }
}

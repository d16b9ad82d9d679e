//! How renewals share read barriers.
//!
//! A barrier asks all controllers, whether it serves one lease or a thousand. Renewals that come one after the
//! other would each begin the next one as soon as the last is passed. So where they come so close, a few
//! milliseconds of them go together. It delays the question alone: the lease counts from before it was sent.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_types::BootTime;

/// How far apart barriers for renewals begin.
const APART: Duration = Duration::from_millis(10);

/// When the newest of them begins, or has begun.
#[derive(Debug, Default)]
pub(super) struct Pace(Mutex<BootTime>);

impl Pace {
    /// How long a renewal that has arrived `now` waits for the others. The first after a while does not.
    pub(super) fn wait(&self, now: BootTime) -> Duration {
        let mut begins = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if *begins <= now {
            *begins = begins.plus(APART).max(now);
        }
        begins.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_that_come_close_go_together() {
        let pace = Pace::default();
        let ms = |ms: u64| BootTime::from_nanos(ms * 1_000_000);
        let waits: Vec<u128> = [100, 101, 105, 110, 111, 119, 200, 500]
            .map(|at| pace.wait(ms(at)).as_millis())
            .to_vec();
        // At 110 the second has begun, and who comes then is one of the third.
        assert_eq!(waits, [0, 9, 5, 10, 9, 1, 0, 0]);
    }
}

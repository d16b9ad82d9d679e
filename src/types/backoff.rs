//! Delays between retries.

use std::time::Duration;

/// Returns `first` doubled `retries` times, but at most `max`.
pub fn exponential(first: Duration, max: Duration, retries: u32) -> Duration {
    // After this many doublings even one nanosecond has saturated.
    const DOUBLINGS_MAX: u32 = 94;
    (0..retries.min(DOUBLINGS_MAX)).fold(first, |delay, _| delay.saturating_mul(2)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let (first, max) = (Duration::from_secs(1), Duration::from_secs(5));
        let delays = [0, 1, 2, 3, u32::MAX].map(|n| exponential(first, max, n).as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5]);
        assert_eq!(exponential(max, first, 0), first);
    }

    #[test]
    fn delay_saturates() {
        assert_eq!(exponential(Duration::from_nanos(1), Duration::MAX, u32::MAX), Duration::MAX);
        assert_eq!(exponential(Duration::ZERO, Duration::MAX, u32::MAX), Duration::ZERO);
    }
}

//! Estimates a standby's replay lag as the time since the primary was at the standby's replay LSN.

use std::collections::VecDeque;

/// Maximum number of samples of the primary's LSN. Above that, every second sample is dropped.
const SAMPLES_MAX: usize = 256;

/// Samples of the primary's LSN, each with the time at which it was last observed.
#[derive(Debug, Default)]
pub struct LagEstimator {
    samples: VecDeque<(u64, u64)>,
}

impl LagEstimator {
    /// Records that the primary had written WAL up to `lsn` at `now_ms`, on any monotonic clock.
    pub fn record(&mut self, now_ms: u64, lsn: u64) {
        match self.samples.back_mut() {
            Some((at, last)) if *last == lsn => {
                *at = now_ms;
                return;
            }
            // A new primary, whose WAL continues from an earlier LSN.
            Some((_, last)) if *last > lsn => self.samples.clear(),
            _ => {}
        }
        self.samples.push_back((now_ms, lsn));
        if self.samples.len() > SAMPLES_MAX {
            let mut keep = false;
            self.samples.retain(|_| {
                keep = !keep;
                keep
            });
        }
    }

    /// Returns an upper estimate, in milliseconds, of the lag at `now_ms` of a standby that has
    /// replayed up to `lsn`. `None` until the primary has been sampled.
    pub fn lag_ms(&self, now_ms: u64, lsn: u64) -> Option<u64> {
        // The first LSN that the standby lacks was written after the previous sample was last
        // observed.
        let first_missing = self.samples.iter().position(|(_, p)| *p > lsn);
        match first_missing {
            None => self.samples.back().map(|_| 0),
            Some(i) => {
                let (at, _) = self.samples.get(i.saturating_sub(1))?;
                Some(now_ms.saturating_sub(*at))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_age_of_the_last_replayed_sample() {
        let mut lag = LagEstimator::default();
        assert_eq!(lag.lag_ms(5, 100), None);
        lag.record(1000, 100);
        lag.record(2000, 200);
        lag.record(3000, 200);
        lag.record(4000, 300);
        assert_eq!(lag.lag_ms(5000, 300), Some(0));
        assert_eq!(lag.lag_ms(5000, 250), Some(2000));
        assert_eq!(lag.lag_ms(5000, 200), Some(2000));
        assert_eq!(lag.lag_ms(5000, 150), Some(4000));
        assert_eq!(lag.lag_ms(5000, 1), Some(4000));
        // After a failover, WAL may continue from an earlier LSN.
        lag.record(6000, 250);
        assert_eq!(lag.lag_ms(6000, 250), Some(0));
    }

    #[test]
    fn sample_count_is_bounded() {
        let mut lag = LagEstimator::default();
        (0..10_000).for_each(|i| lag.record(i, i));
        assert!(lag.samples.len() <= SAMPLES_MAX);
        assert_eq!(lag.lag_ms(10_000, 9_999), Some(0));
        assert!(lag.lag_ms(10_000, 5_000).is_some_and(|ms| ms >= 5_000));
    }
}

//! Estimates a standby's replay lag as the time since the primary was at the standby's replay LSN.

use std::collections::VecDeque;

/// Maximum number of samples of the primary's LSN. Above that, every second sample is dropped.
const SEEN_MAX: usize = 256;

/// Samples of the primary's LSN, each with the time at which it was last observed.
#[derive(Debug, Default)]
pub struct Lag {
    seen: VecDeque<(u64, u64)>,
}

impl Lag {
    /// Records that the primary had written WAL up to `lsn` at `now_ms`, on any monotonic clock.
    pub fn note(&mut self, now_ms: u64, position: u64) {
        match self.seen.back_mut() {
            Some((at, last)) if *last == position => {
                *at = now_ms;
                return;
            }
            // A new primary, whose WAL continues from an earlier LSN.
            Some((_, last)) if *last > position => self.seen.clear(),
            _ => {}
        }
        self.seen.push_back((now_ms, position));
        if self.seen.len() > SEEN_MAX {
            let mut keep = false;
            self.seen.retain(|_| {
                keep = !keep;
                keep
            });
        }
    }

    /// Returns an upper estimate, in milliseconds, of the lag at `now_ms` of a standby that has
    /// replayed up to `lsn`. `None` until the primary has been sampled.
    pub fn of(&self, now_ms: u64, position: u64) -> Option<u64> {
        // The first LSN that the standby lacks was written after the previous sample was last
        // observed.
        let lacks = self.seen.iter().position(|(_, p)| *p > position);
        match lacks {
            None => self.seen.back().map(|_| 0),
            Some(i) => {
                let (at, _) = self.seen.get(i.saturating_sub(1))?;
                Some(now_ms.saturating_sub(*at))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_as_old_as_the_last_position_that_it_has() {
        let mut lag = Lag::default();
        assert_eq!(lag.of(5, 100), None);
        lag.note(1000, 100);
        lag.note(2000, 200);
        lag.note(3000, 200);
        lag.note(4000, 300);
        assert_eq!(lag.of(5000, 300), Some(0));
        assert_eq!(lag.of(5000, 250), Some(2000));
        assert_eq!(lag.of(5000, 200), Some(2000));
        assert_eq!(lag.of(5000, 150), Some(4000));
        assert_eq!(lag.of(5000, 1), Some(4000));
        // After a failover, WAL may continue from an earlier LSN.
        lag.note(6000, 250);
        assert_eq!(lag.of(6000, 250), Some(0));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut lag = Lag::default();
        (0..10_000).for_each(|i| lag.note(i, i));
        assert!(lag.seen.len() <= SEEN_MAX);
        assert_eq!(lag.of(10_000, 9_999), Some(0));
        assert!(lag.of(10_000, 5_000).is_some_and(|ms| ms >= 5_000));
    }
}

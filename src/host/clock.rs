//! The `Clock` trait and the system clock.
//!
//! Only this module reads a clock. Decision logic takes a [`BootTime`] as a parameter instead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_types::{BootTime, WallMillis};

/// Minimum delay until a tick, so that a timer that fires early does not run its task twice.
const TICK_DELAY_MIN: Duration = Duration::from_millis(5);

/// A time source. Production uses the kernel's clocks, and the simulator has its own.
pub trait Clock: Send + Sync + 'static {
    /// Returns `CLOCK_BOOTTIME`, which is monotonic and includes suspend.
    fn now(&self) -> BootTime;

    /// Returns the wall-clock time, for display and history only. No decision depends on it.
    fn wall(&self) -> WallMillis;

    /// Returns the time until the next multiple of `interval`. Periodic tasks sleep for this long
    /// instead of for `interval`, so that they all run in the same wake-up of the process.
    fn until_tick(&self, interval: Duration) -> Duration {
        let now = self.now();
        next_tick(now, interval).since(now)
    }
}

/// The clock of this machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> BootTime {
        boot_now()
    }

    #[allow(clippy::disallowed_methods)] // the place that owns wall-clock time
    fn wall(&self) -> WallMillis {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        WallMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Returns the kernel's boot ID, which tells the [`BootTime`]s of different boots apart.
pub fn boot_id() -> std::io::Result<String> {
    Ok(crate::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns the next multiple of `interval` after `now`.
pub fn next_tick(now: BootTime, interval: Duration) -> BootTime {
    let earliest = now.plus(TICK_DELAY_MIN.min(interval / 2)).as_nanos();
    let interval = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX).max(1);
    BootTime::from_nanos((earliest / interval).saturating_add(1).saturating_mul(interval))
}

/// Reads CLOCK_BOOTTIME.
pub fn boot_now() -> BootTime {
    let mut ts = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `ts` is a valid timespec; CLOCK_BOOTTIME exists on every Linux since 2.6.39.
    let rc = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut ts) };
    assert_eq!(rc, 0, "CLOCK_BOOTTIME cannot be read: this kernel is not supported");
    BootTime::from_nanos(ts.tv_sec as u64 * 1_000_000_000 + ts.tv_nsec as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_tick_is_a_later_multiple_of_the_interval() {
        let at = |ms: u64| BootTime::from_nanos(ms * 1_000_000);
        for (now, tick) in [(0, 500), (1, 500), (490, 500), (499, 1000), (500, 1000), (730, 1000)] {
            assert_eq!(next_tick(at(now), Duration::from_millis(500)), at(tick), "{now}");
        }
    }
}

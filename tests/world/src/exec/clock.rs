//! Clock arithmetic of a simulated machine.
//!
//! Maps true time to the machine's CLOCK_BOOTTIME, CLOCK_MONOTONIC and wall clock, and maps the
//! first two back to true time. Times are in nanoseconds.

use std::time::Duration;

/// Nanoseconds of true time since the start of the run.
pub type Nanos = u64;

/// Base of rates in parts per million, also used to split products to avoid overflow.
const MILLION: u64 = 1_000_000;

/// Fixed wall-clock time at which every run starts, in milliseconds since 1970.
const WALL_START_MS: i64 = 1_800_000_000_000;

/// CLOCK_BOOTTIME at which the first process runs after a boot, allowing for kernel startup.
const KERNEL_BOOT_NANOS: u64 = 2_000_000_000;

/// Converts a duration to nanoseconds, saturating at the maximum.
pub(crate) fn nanos(d: Duration) -> Nanos {
    u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)
}

/// The clocks of one machine. They are linear since their last change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Clocks {
    /// The true time at which `boot` and `mono` were sampled.
    at: Nanos,
    boot: u64,
    mono: u64,
    /// Rate offset of both clocks from true time, in parts per million.
    ppm: i64,
    /// While set, CLOCK_MONOTONIC stops and CLOCK_BOOTTIME continues.
    suspended: bool,
    /// Offset of the wall clock from true time.
    wall_offset_ms: i64,
    boot_count: u64,
}

impl Clocks {
    /// Creates the clocks of a machine that booted `uptime` before true time `now`.
    pub(crate) fn new(now: Nanos, uptime: u64) -> Self {
        let (boot, mono) = (uptime, uptime);
        Self { at: now, boot, mono, ppm: 0, suspended: false, wall_offset_ms: 0, boot_count: 1 }
    }

    fn passed(&self, now: Nanos) -> u64 {
        scale(now.saturating_sub(self.at), self.ppm)
    }

    /// Returns CLOCK_BOOTTIME at a true time, which must not precede the last change.
    pub(crate) fn boot(&self, now: Nanos) -> u64 {
        self.boot.saturating_add(self.passed(now))
    }

    /// Returns CLOCK_MONOTONIC: boot time excluding time spent suspended.
    pub(crate) fn monotonic(&self, now: Nanos) -> u64 {
        if self.suspended { self.mono } else { self.mono.saturating_add(self.passed(now)) }
    }

    /// Returns the earliest true time at which CLOCK_BOOTTIME reaches `boot`, assuming no further
    /// changes.
    pub(crate) fn true_time_of_boot(&self, boot: u64) -> Nanos {
        self.at.saturating_add(unscale(boot.saturating_sub(self.boot), self.ppm))
    }

    /// Returns the earliest true time at which CLOCK_MONOTONIC reaches `mono`, assuming no further
    /// changes. Returns the maximum time while the machine is suspended.
    pub(crate) fn true_time_of_monotonic(&self, mono: u64) -> Nanos {
        let left = mono.saturating_sub(self.mono);
        if self.suspended && left > 0 {
            return Nanos::MAX;
        }
        self.at.saturating_add(unscale(left, self.ppm))
    }

    /// Returns the wall clock in milliseconds since 1970. It does not drift, as if synchronized,
    /// and deviates only by explicit steps.
    pub(crate) fn wall_ms(&self, now: Nanos) -> u64 {
        let true_time = i64::try_from(now / MILLION).unwrap_or(i64::MAX);
        u64::try_from(WALL_START_MS.saturating_add(true_time).saturating_add(self.wall_offset_ms))
            .unwrap_or(0)
    }

    fn rebase(&mut self, now: Nanos) {
        (self.boot, self.mono, self.at) = (self.boot(now), self.monotonic(now), now);
    }

    /// Sets the clock rate from now on.
    pub(crate) fn set_rate(&mut self, now: Nanos, ppm: i64) {
        assert!(
            ppm > -(MILLION as i64),
            "clock rate error of {ppm} ppm would stop or reverse the clock"
        );
        self.rebase(now);
        self.ppm = ppm;
    }

    /// Advances boot time instantly, as after a suspend.
    pub(crate) fn jump(&mut self, now: Nanos, by: u64) {
        self.rebase(now);
        self.boot = self.boot.saturating_add(by);
    }

    /// Suspends or resumes the machine.
    pub(crate) fn suspend(&mut self, now: Nanos, suspended: bool) {
        self.rebase(now);
        self.suspended = suspended;
    }

    /// Steps the wall clock.
    pub(crate) fn step_wall(&mut self, by_ms: i64) {
        self.wall_offset_ms = self.wall_offset_ms.saturating_add(by_ms);
    }

    /// Restarts boot time. The clock rate is preserved.
    pub(crate) fn reboot(&mut self, now: Nanos) {
        let (ppm, wall_offset_ms, boot_count) =
            (self.ppm, self.wall_offset_ms, self.boot_count + 1);
        *self = Self { ppm, wall_offset_ms, boot_count, ..Self::new(now, KERNEL_BOOT_NANOS) };
    }

    /// Returns the number of boots.
    pub(crate) fn boot_count(&self) -> u64 {
        self.boot_count
    }
}

/// `passed * (1 + ppm / 1e6)`, rounded down, exactly, and without a wide division.
fn scale(passed: u64, ppm: i64) -> u64 {
    if ppm == 0 {
        return passed;
    }
    let (millions, rest) = (passed / MILLION, passed % MILLION);
    // A million nanoseconds drift by exactly `ppm` nanoseconds.
    let drift =
        (millions as i64).saturating_mul(ppm) + (rest as i64 * ppm).div_euclid(MILLION as i64);
    passed.saturating_add_signed(drift)
}

/// The shortest span whose [`scale`] is at least `shown`.
fn unscale(shown: u64, ppm: i64) -> u64 {
    if ppm == 0 {
        return shown;
    }
    let rate = (MILLION as i64 + ppm) as u128;
    u64::try_from((u128::from(shown) * u128::from(MILLION)).div_ceil(rate)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inverse_returns_earliest_true_time() {
        for ppm in [-900_000, -400_000, -250, -1, 0, 1, 333, 250_000, 3_000_000] {
            let mut clocks = Clocks::new(0, 5_000);
            clocks.set_rate(77, ppm);
            for boot in [5_077, 5_078, 6_001, 1_000_000_007, 86_400_000_000_000] {
                let true_time = clocks.true_time_of_boot(boot);
                assert_eq!(true_time, clocks.true_time_of_monotonic(boot));
                assert!(clocks.boot(true_time) >= boot, "{ppm} {boot}");
                assert!(true_time <= 77 || clocks.boot(true_time - 1) < boot, "{ppm} {boot}");
            }
        }
    }

    #[test]
    fn rate_applies_from_when_it_is_set() {
        let mut clocks = Clocks::new(0, 5_000_000);
        clocks.set_rate(10_000_000, 100_000);
        assert_eq!(clocks.boot(10_000_000), 15_000_000);
        assert_eq!(clocks.boot(20_000_000), 26_000_000);
        // A value already reached maps to the time of the last change, never earlier.
        assert_eq!(clocks.true_time_of_boot(1), 10_000_000);
    }

    #[test]
    fn monotonic_clock_stops_during_suspend() {
        let mut clocks = Clocks::new(0, 0);
        clocks.suspend(100, true);
        assert_eq!((clocks.boot(150), clocks.monotonic(150)), (150, 100));
        assert_eq!(clocks.true_time_of_monotonic(101), Nanos::MAX);
        clocks.suspend(200, false);
        assert_eq!((clocks.boot(250), clocks.monotonic(250)), (250, 150));
        assert_eq!(clocks.true_time_of_monotonic(151), 251);
        clocks.jump(250, 1_000);
        assert_eq!((clocks.boot(250), clocks.monotonic(250)), (1_250, 150));
        clocks.suspend(260, true);
        clocks.reboot(300);
        assert_eq!((clocks.boot(300), clocks.boot_count()), (2_000_000_000, 2));
        assert_eq!(clocks.monotonic(310), 2_000_000_010);
    }

    #[test]
    fn wall_clock_step_survives_reboot() {
        let mut clocks = Clocks::new(0, 77);
        clocks.step_wall(-5_000);
        clocks.reboot(2_000_000);
        assert_eq!(clocks.wall_ms(3_000_000), WALL_START_MS as u64 + 3 - 5_000);
    }
}

//! The fencing deadline: a kernel timer that kills the guard process, and with it PostgreSQL.

use std::time::Duration;

use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::time::TimeSpec;
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use quorate_types::BootTime;

use crate::refusal::GuardRefusal;

/// A fencing deadline further ahead than this is rejected as a likely unit error.
const DEADLINE_AHEAD_MAX: Duration = Duration::from_secs(3600);

/// The current fencing deadline and its kernel timer. The kernel sends SIGKILL on expiry, so
/// PostgreSQL's supervisor, the guard, dies even if it is stopped or stuck.
pub struct FenceTimer {
    timer: Timer,
    in_force: Option<BootTime>,
}

impl FenceTimer {
    /// Creates an unarmed timer. Forked children do not inherit it.
    pub fn new() -> nix::Result<FenceTimer> {
        let event =
            SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
        Ok(FenceTimer { timer: Timer::new(ClockId::CLOCK_BOOTTIME, event)?, in_force: None })
    }

    /// Returns the fencing deadline, at which the kernel kills this process and with it PostgreSQL.
    pub fn in_force(&self) -> Option<BootTime> {
        self.in_force
    }

    /// Extends the fencing deadline to `deadline`. It never moves back, so a delayed request cannot
    /// shorten a lease that was already promised.
    pub fn arm(&mut self, deadline: BootTime, now: BootTime) -> Result<BootTime, GuardRefusal> {
        if deadline <= now {
            return Err(GuardRefusal::DeadlinePassed);
        }
        if deadline.since(now) > DEADLINE_AHEAD_MAX {
            return Err(GuardRefusal::DeadlineTooFar);
        }
        if let Some(in_force) = self.in_force.filter(|in_force| deadline < *in_force) {
            return Err(GuardRefusal::DeadlineBackwards { in_force });
        }
        self.set(Duration::from_nanos(deadline.as_nanos()))
            .map_err(|e| GuardRefusal::System { errno: e as i32 })?;
        self.in_force = Some(deadline);
        Ok(deadline)
    }

    /// Cancels the fencing timer, once all PostgreSQL processes have exited and there is nothing
    /// left to fence.
    pub fn disarm(&mut self) {
        // Ignoring a failure is safe: the guard then dies at its deadline.
        let _ = self.set(Duration::ZERO);
        self.in_force = None;
    }

    /// Sets an absolute expiry time. Zero disarms the timer, see timer_settime(2).
    fn set(&mut self, at: Duration) -> nix::Result<()> {
        let at = Expiration::OneShot(TimeSpec::from_duration(at));
        self.timer.set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME)
    }
}

#[cfg(test)]
mod tests {
    use quorate_host::clock::boot_now;

    use super::*;

    #[test]
    fn deadline_only_extends_and_is_bounded() {
        let mut deadline = FenceTimer::new().unwrap();
        let now = boot_now();
        let far = now.plus(Duration::from_secs(600));
        assert_eq!(deadline.arm(now, now), Err(GuardRefusal::DeadlinePassed));
        let too_far = now.plus(Duration::from_secs(3601));
        assert_eq!(deadline.arm(too_far, now), Err(GuardRefusal::DeadlineTooFar));
        assert_eq!(deadline.in_force(), None);
        assert_eq!(deadline.arm(far, now), Ok(far));
        assert_eq!(deadline.arm(far, now), Ok(far));
        let earlier = now.plus(Duration::from_secs(599));
        assert_eq!(
            deadline.arm(earlier, now),
            Err(GuardRefusal::DeadlineBackwards { in_force: far })
        );
        assert_eq!(deadline.in_force(), Some(far));
        deadline.disarm();
        assert_eq!(deadline.in_force(), None);
    }
}

//! Scheduler options of a world.

use std::time::Duration;

/// Scheduler options. The default picks the next task at random and adds no delays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Runs tasks in FIFO order instead of picking one at random.
    pub fifo: bool,
    /// One poll in this many is moved behind the other runnable tasks. 0 disables it.
    pub yield_one_in: u32,
    /// One poll in this many is delayed by up to `stall_max` of true time, as on a busy machine. 0
    /// disables it.
    pub stall_one_in: u32,
    /// Maximum delay of a stalled poll.
    pub stall_max: Duration,
    /// Maximum lateness of machine timers. tokio rounds up to a millisecond.
    pub timer_slack: Duration,
    /// Runs the runtime's timers on CLOCK_MONOTONIC, as tokio does on a real machine. A sleep
    /// interrupted by a suspend then continues afterward, and a deadline that passed meanwhile is
    /// noticed that much later. Otherwise timers fire as soon as boot time reaches them.
    pub timers_stop_in_suspend: bool,
    /// Maximum number of polls at one instant of true time. More indicates a busy loop: the scope
    /// is killed and a panic is recorded for it.
    pub polls_per_instant_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            fifo: false,
            yield_one_in: 0,
            stall_one_in: 0,
            stall_max: Duration::from_millis(2),
            timer_slack: Duration::ZERO,
            timers_stop_in_suspend: false,
            polls_per_instant_max: 1_000_000,
        }
    }
}

//! Sleep and timeout futures on simulated clocks.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use pin_project_lite::pin_project;

use super::MachineId;
use super::clock::nanos;
use super::core::{self, Core};
use super::timers::{ClockKind, TimerAction, TimerKey};

/// Sleeps until a machine's CLOCK_BOOTTIME reaches a value, even if that clock changes meanwhile.
/// The clock of [`MachineId::WORLD`] is true time.
#[derive(Debug)]
pub struct Sleep {
    machine: MachineId,
    deadline: u64,
    /// The clock that the timer runs on.
    clock: ClockKind,
    /// The registered timer: its world, key and waker.
    timer: Option<(u16, TimerKey, Waker)>,
}

impl Sleep {
    /// Sleeps like a kernel timer on CLOCK_BOOTTIME, which also expires during a suspend.
    pub(super) fn until(machine: MachineId, deadline: u64) -> Self {
        Self { machine, deadline, clock: ClockKind::Boot, timer: None }
    }

    /// Sleeps like the production runtime. See [`super::Options::timers_stop_in_suspend`].
    pub(super) fn for_runtime(core: &Core, deadline: u64) -> Self {
        let clock =
            if core.options.timers_stop_in_suspend { ClockKind::Mono } else { ClockKind::Boot };
        Self { machine: core.current_machine(), deadline, clock, timer: None }
    }

    fn clear(&mut self) {
        if let Some((world, key, _)) = self.timer.take()
            && let Some(core) = core::find(world)
        {
            core.clear_timer(self.machine, self.clock, key);
        }
    }

    /// Returns a random timer slack. The world's own timers have none.
    fn lateness(&self, core: &Core) -> u64 {
        let slack = nanos(core.options.timer_slack);
        if slack == 0 || self.machine == MachineId::WORLD {
            return 0;
        }
        core.machines.borrow_mut()[self.machine.index()].lateness.below(slack)
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let core = Core::current();
        let (boot, reading) = {
            let machines = core.machines.borrow();
            let clocks = &machines[self.machine.index()].clocks;
            let (now, boot) = (core.now.get(), clocks.boot(core.now.get()));
            let reading = if self.clock == ClockKind::Boot { boot } else { clocks.monotonic(now) };
            (boot, reading)
        };
        let left = self.deadline.saturating_sub(boot);
        if left == 0 {
            self.clear();
            return Poll::Ready(());
        }
        // Keep a timer that has not fired, because most polls of a sleep have another cause.
        let mut running = None;
        if let Some((world, (at, _), waker)) = &self.timer
            && *world == core.serial
            && *at > reading
        {
            if waker.will_wake(cx.waker()) {
                return Poll::Pending;
            }
            running = Some(*at);
        }
        self.clear();
        let at = running.unwrap_or_else(|| {
            let late = self.lateness(&core);
            reading.saturating_add(left).saturating_add(late)
        });
        let action = TimerAction::Wake(cx.waker().clone());
        let key = core.set_timer(self.machine, self.clock, at, action);
        self.timer = Some((core.serial, key, cx.waker().clone()));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.clear();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("deadline has elapsed")]
pub struct Elapsed;

pin_project! {
    /// A future with a deadline. If both are ready at once, the future's value wins.
    #[derive(Debug)]
    pub struct Timeout<F> {
        #[pin]
        pub(super) future: F,
        #[pin]
        pub(super) sleep: Sleep,
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(value) = this.future.poll(cx) {
            return Poll::Ready(Ok(value));
        }
        this.sleep.poll(cx).map(|()| Err(Elapsed))
    }
}

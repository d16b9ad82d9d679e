//! The daemon's timers, on one timerfd.
//!
//! tokio's timer wheel wakes the process once for each level through which a timer passes, even if
//! the timer is canceled later. That doubles the wake-ups of an idle node. This queue wakes it only
//! at a deadline. It runs on CLOCK_BOOTTIME, so timers also fire immediately after a suspend.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, TimerFd, TimerFlags};
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::clock::boot_now;

/// Deadlines are rounded up to a multiple of this, so that nearly equal ones share a wake-up.
const RESOLUTION_NANOS: u64 = 500_000;

thread_local! {
    static CURRENT: RefCell<Option<Arc<TimerQueue>>> = const { RefCell::new(None) };
}

/// A timer's rounded deadline and its sequence number.
type Key = (BootTime, u64);

/// The pending timers of one runtime.
pub(crate) struct TimerQueue {
    timerfd: TimerFd,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    wakers: BTreeMap<Key, Waker>,
    sequence: u64,
    /// The expiry of the timerfd, which is never after the first deadline.
    armed: Option<BootTime>,
}

impl TimerQueue {
    pub(crate) fn new() -> io::Result<Arc<Self>> {
        let flags = TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK;
        let timerfd = TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)?;
        Ok(Arc::new(Self { timerfd, pending: Mutex::default() }))
    }

    /// Fires the timers from the I/O driver of the current runtime, until that shuts down.
    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        let timerfd = self.timerfd.as_fd().try_clone_to_owned()?;
        // SAFETY: an `OwnedFd` holds one descriptor, which stays open for its whole lifetime.
        let timerfd = unsafe { AsyncFd::register_with_interest(timerfd, Interest::READABLE) }?;
        Arc::new(Dispatcher { queue: self.clone(), timerfd }).wake();
        Ok(())
    }

    /// Selects the queue for the timers that this thread creates.
    pub(crate) fn set_current(queue: Option<Arc<Self>>) {
        CURRENT.set(queue);
    }

    /// Cancels the wake-up for timers that were dropped. Doing this only before a worker sleeps
    /// saves a system call for most timeouts.
    pub(crate) fn skip_canceled(&self) {
        let pending = &mut *self.pending.lock_unpoisoned();
        if pending.armed != pending.first_deadline() {
            self.arm(pending);
        }
    }

    fn arm(&self, pending: &mut Pending) {
        pending.armed = pending.first_deadline();
        // Zero disarms the timer.
        let at = Duration::from_nanos(pending.armed.map_or(0, |at| at.as_nanos().max(1)));
        let [it_interval, it_value] =
            [Duration::ZERO, at].map(|time| *TimeSpec::from_duration(time).as_ref());
        let expiration = libc::itimerspec { it_interval, it_value };
        // Not the C library's function: libfaketime would shift this time with the wall clock.
        // SAFETY: the descriptor is open, and `expiration` outlives the call.
        let result = unsafe {
            libc::syscall(
                libc::SYS_timerfd_settime,
                self.timerfd.as_fd().as_raw_fd(),
                libc::TFD_TIMER_ABSTIME,
                &raw const expiration,
                std::ptr::null_mut::<libc::itimerspec>(),
            )
        };
        assert_eq!(result, 0, "timerfd_settime(2) fails only for invalid arguments");
    }

    fn fire(&self) {
        let due = {
            let pending = &mut *self.pending.lock_unpoisoned();
            let later = pending.wakers.split_off(&(boot_now(), u64::MAX));
            let due = std::mem::replace(&mut pending.wakers, later);
            self.arm(pending);
            due
        };
        due.into_values().for_each(Waker::wake);
    }
}

impl Pending {
    fn first_deadline(&self) -> Option<BootTime> {
        self.wakers.first_key_value().map(|((deadline, _), _)| *deadline)
    }
}

/// The waker of the timerfd. A task in its place could be queued on a blocked worker, which would
/// stop all timers.
struct Dispatcher {
    queue: Arc<TimerQueue>,
    timerfd: AsyncFd<OwnedFd>,
}

impl Wake for Dispatcher {
    fn wake(self: Arc<Self>) {
        let waker = Waker::from(self.clone());
        let mut dispatch = tokio::task::coop::unconstrained(std::future::poll_fn(|cx| {
            // An error means that the runtime has shut down.
            while let Poll::Ready(Ok(mut ready)) = self.timerfd.poll_read_ready(cx) {
                ready.clear_ready();
                self.queue.fire();
            }
            Poll::Ready(())
        }));
        let _ = std::pin::Pin::new(&mut dispatch).poll(&mut Context::from_waker(&waker));
    }
}

/// One timer in a [`TimerQueue`]. Dropping it cancels it.
pub(crate) struct Timer {
    queue: Arc<TimerQueue>,
    key: Option<Key>,
}

impl Timer {
    /// Returns `None` if this thread has no queue.
    pub(crate) fn in_current_queue() -> Option<Self> {
        Some(Self { queue: CURRENT.with_borrow(Option::clone)?, key: None })
    }

    /// Wakes `waker` at or after `deadline`, which must be the same in every call.
    pub(crate) fn wake_at(&mut self, deadline: BootTime, waker: &Waker) {
        let mut pending = self.queue.pending.lock_unpoisoned();
        let key = *self.key.get_or_insert_with(|| {
            let rounded = deadline.as_nanos().checked_next_multiple_of(RESOLUTION_NANOS);
            pending.sequence += 1;
            (rounded.map_or(deadline, BootTime::from_nanos), pending.sequence)
        });
        let replaced = pending.wakers.insert(key, waker.clone());
        if pending.armed.is_none_or(|armed| key.0 < armed) {
            self.queue.arm(&mut pending);
        }
        // Dropping a waker can drop a task and its timers, which need the lock.
        drop(pending);
        drop(replaced);
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // The closure releases the lock before the waker is dropped.
        drop(self.key.and_then(|key| self.queue.pending.lock_unpoisoned().wakers.remove(&key)));
    }
}

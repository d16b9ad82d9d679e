//! The daemon's worker threads: one while it keeps up, and all of them once it does not.
//!
//! tokio wakes another worker whenever two tasks are ready, so on an idle node each event costs
//! several context switches. [`WorkerPool`] holds all workers but one in reserve. The active worker
//! arms a kernel timer when it wakes and disarms it when it sleeps. If a blocking call or a backlog
//! of tasks keeps it awake until the timer expires, the spare workers start and take over its
//! queue, timers and sockets.
//!
//! The spare workers then stay in service. A worker that has run tasks cannot be held again,
//! because it may own tasks that no other worker can steal.

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError, mpsc};
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use quorate_types::lock::MutexExt;
use tokio::runtime::{Builder, Runtime};

use crate::priority;
use crate::timers::TimerQueue;

const WORKERS: usize = 4;
/// Time for which the only active worker may stay awake before the spare workers start. It is well
/// below every timeout of Raft, leases and probes.
const BUSY_MAX: Duration = Duration::from_millis(100);

/// A multi-threaded tokio runtime that uses one worker until more are needed.
pub struct WorkerPool {
    runtime: Runtime,
    reserve: Arc<Reserve>,
    timers: Arc<TimerQueue>,
}

impl WorkerPool {
    /// Starts the runtime.
    ///
    /// # Errors
    /// Fails if the runtime or the timer cannot be created.
    pub fn start() -> io::Result<Self> {
        Self::with_busy_limit(BUSY_MAX)
    }

    fn with_busy_limit(limit: Duration) -> io::Result<Self> {
        let reserve = Arc::new(Reserve {
            timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?,
            phase: Mutex::new(Phase::Starting),
            released: Condvar::new(),
        });
        let (waking, parking) = (reserve.clone(), reserve.clone());
        let timers = TimerQueue::new()?;
        let (thread_timers, parked_timers) = (timers.clone(), timers.clone());
        let runtime = Builder::new_multi_thread()
            .worker_threads(WORKERS)
            .on_thread_start(move || {
                priority::raise_daemon_thread();
                TimerQueue::set_current(Some(thread_timers.clone()));
            })
            .on_thread_unpark(move || waking.set_timer(limit))
            .on_thread_park(move || {
                parking.set_timer(Duration::ZERO);
                parked_timers.skip_canceled();
            })
            .enable_all()
            .build()?;
        runtime.block_on(async { timers.start() })?;
        // Each task but the last occupies its worker. They start one at a time, so that none is
        // queued behind another. The last one wakes the remaining worker, which then takes over the
        // timers and sockets.
        for index in 0..WORKERS {
            let (reserve, (started, has_started)) = (reserve.clone(), mpsc::channel::<()>());
            runtime.spawn(async move {
                if index == WORKERS - 1 {
                    reserve.begin_holding(limit);
                }
                drop(started);
                if index == 0 {
                    reserve.watch_timer();
                } else if index < WORKERS - 1 {
                    reserve.wait_for_release();
                }
            });
            let _ = has_started.recv();
        }
        Ok(Self { runtime, reserve, timers })
    }

    /// Runs `future` on the calling thread.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        TimerQueue::set_current(Some(self.timers.clone()));
        let output = self.runtime.block_on(future);
        TimerQueue::set_current(None);
        output
    }

    /// Stops the runtime, and waits up to `timeout` for its threads.
    pub fn shutdown(self, timeout: Duration) {
        self.reserve.release();
        self.runtime.shutdown_timeout(timeout);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Holding,
    Released,
}

/// State that the active worker shares with the spare workers.
struct Reserve {
    timer: TimerFd,
    phase: Mutex<Phase>,
    released: Condvar,
}

impl Reserve {
    /// Called by the active worker. It is awake, and may run a task that blocks before it first
    /// sleeps, so the timer must start now.
    fn begin_holding(&self, limit: Duration) {
        *self.phase.lock_unpoisoned() = Phase::Holding;
        self.set_timer(limit);
    }

    /// Sets the timer while the spare workers are held. Zero disarms it.
    fn set_timer(&self, delay: Duration) {
        let phase = self.phase.lock_unpoisoned();
        if *phase == Phase::Holding {
            self.expire_in(delay);
        }
    }

    fn expire_in(&self, delay: Duration) {
        let expiration = Expiration::OneShot(TimeSpec::from_duration(delay));
        // timerfd_settime(2) fails only for invalid arguments.
        let _ = self.timer.set(expiration, TimerSetTimeFlags::empty());
    }

    fn watch_timer(&self) {
        // After an error, running all workers is the safe choice too.
        let _ = self.timer.wait();
        if self.release() == Phase::Holding {
            tracing::debug!("one worker thread is not enough; starting the others");
        }
    }

    fn wait_for_release(&self) {
        let phase = self.phase.lock_unpoisoned();
        let phase = self.released.wait_while(phase, |phase| *phase != Phase::Released);
        drop(phase.unwrap_or_else(PoisonError::into_inner));
    }

    /// Releases all spare workers, including the one that waits for the timer. Returns the previous
    /// phase.
    fn release(&self) -> Phase {
        let previous = std::mem::replace(&mut *self.phase.lock_unpoisoned(), Phase::Released);
        self.expire_in(Duration::from_nanos(1));
        self.released.notify_all();
        previous
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::runtime::{BootRuntime, Runtime as _};

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn one_worker_runs_all_tasks_while_it_keeps_up() {
        let pool = WorkerPool::with_busy_limit(TIMEOUT).unwrap();
        let task = || async {
            BootRuntime::sleep(Duration::from_millis(1)).await;
            thread::current().id()
        };
        let tasks: Vec<_> = (0..1000).map(|_| pool.runtime.spawn(task())).collect();
        let mut threads: Vec<_> = tasks.into_iter().map(|t| pool.block_on(t).unwrap()).collect();
        pool.shutdown(TIMEOUT);
        threads.dedup();
        assert_eq!(threads.len(), 1);
    }

    #[test]
    fn worker_wakes_once_per_timer_and_never_for_a_canceled_one() {
        const ROUNDS: u64 = 10;
        let pool = WorkerPool::with_busy_limit(TIMEOUT).unwrap();
        let metrics = pool.runtime.metrics();
        let parks = move || (0..WORKERS).map(|i| metrics.worker_park_count(i)).sum::<u64>();
        let task = pool.runtime.spawn(async move {
            let before = parks();
            for _ in 0..ROUNDS {
                let canceled = BootRuntime::sleep(Duration::from_millis(30));
                _ = BootRuntime::timeout(Duration::ZERO, canceled).await;
                BootRuntime::sleep(Duration::from_millis(100)).await;
            }
            parks() - before
        });
        let parks = pool.block_on(task).unwrap();
        pool.shutdown(TIMEOUT);
        assert!(parks <= ROUNDS + 2, "{parks} wake-ups");
    }

    #[test]
    fn no_timer_is_lost_while_all_workers_set_and_cancel_them() {
        let pool = WorkerPool::start().unwrap();
        pool.reserve.release();
        let (done, is_done) = mpsc::channel();
        for task in 0..200_u64 {
            let done = done.clone();
            pool.runtime.spawn(async move {
                for round in 0..200 {
                    let sleep = BootRuntime::sleep(Duration::from_micros(task * round % 2000));
                    BootRuntime::timeout(Duration::MAX, sleep).await.unwrap();
                }
                done.send(())
            });
        }
        (0..200).for_each(|_| is_done.recv_timeout(TIMEOUT).unwrap());
        pool.shutdown(TIMEOUT);
    }

    #[test]
    fn timers_fire_while_all_workers_but_one_are_blocked() {
        let pool = WorkerPool::start().unwrap();
        let mut unblock = Vec::new();
        for _ in 1..WORKERS {
            let (sender, receiver) = mpsc::channel::<()>();
            let (started, has_started) = mpsc::channel();
            pool.runtime.spawn(async move {
                started.send(()).unwrap();
                receiver.recv()
            });
            unblock.push(sender);
            has_started.recv_timeout(TIMEOUT).unwrap();
        }
        let (fired, has_fired) = mpsc::channel();
        pool.runtime.spawn(async move {
            BootRuntime::sleep(Duration::from_millis(1)).await;
            fired.send(())
        });
        let result = has_fired.recv_timeout(TIMEOUT);
        drop(unblock);
        pool.shutdown(TIMEOUT);
        result.unwrap();
    }
}

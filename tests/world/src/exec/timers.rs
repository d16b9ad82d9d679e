//! Timer queues: one per clock of each machine, with the earliest due time over all of them in true
//! time.

use std::collections::BTreeMap;
use std::task::Waker;

use super::MachineId;
use super::clock::{Clocks, Nanos};
use super::task::TaskId;

/// The machine clock that a timer runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClockKind {
    /// CLOCK_BOOTTIME.
    Boot,
    /// CLOCK_MONOTONIC.
    Mono,
}

/// Action of a timer when it fires.
pub(crate) enum TimerAction {
    Wake(Waker),
    Call(Box<dyn FnOnce()>),
    /// Makes a deferred task runnable.
    Requeue(TaskId),
}

/// Due time on the timer's clock, and a sequence number that orders timers with the same due time.
pub(crate) type TimerKey = (u64, u64);

struct TimerQueue {
    timers: BTreeMap<TimerKey, TimerAction>,
    /// True time at which the first timer is due, or the maximum time if there is none.
    next: Nanos,
}

/// All timers of a world.
pub(crate) struct Timers {
    /// Two queues per machine: boot time, then monotonic.
    queues: Vec<TimerQueue>,
    /// Minimum of `next` over all queues.
    earliest: Nanos,
    set: u64,
}

fn index(machine: MachineId, clock: ClockKind) -> usize {
    machine.index() * 2 + usize::from(clock == ClockKind::Mono)
}

impl Timers {
    pub(crate) fn new() -> Self {
        Self { queues: Vec::new(), earliest: Nanos::MAX, set: 0 }
    }

    /// Adds the queues for a new machine.
    pub(crate) fn add_machine(&mut self) {
        for _ in 0..2 {
            self.queues.push(TimerQueue { timers: BTreeMap::new(), next: Nanos::MAX });
        }
    }

    /// Returns the true time at which the next timer is due, or the maximum time if there is none.
    pub(crate) fn earliest(&self) -> Nanos {
        self.earliest
    }

    fn refresh(&mut self, queue: usize, clocks: &Clocks) {
        let first = self.queues[queue].timers.first_key_value().map(|((at, _), _)| *at);
        let next = match first {
            None => Nanos::MAX,
            Some(at) if queue.is_multiple_of(2) => clocks.true_time_of_boot(at),
            Some(at) => clocks.true_time_of_monotonic(at),
        };
        let before = std::mem::replace(&mut self.queues[queue].next, next);
        if next <= self.earliest {
            self.earliest = next;
        } else if before == self.earliest {
            self.earliest = self.queues.iter().map(|q| q.next).min().unwrap_or(Nanos::MAX);
        }
    }

    /// Recomputes due times after a machine's clocks have changed.
    pub(crate) fn clocks_changed(&mut self, machine: MachineId, clocks: &Clocks) {
        self.refresh(index(machine, ClockKind::Boot), clocks);
        self.refresh(index(machine, ClockKind::Mono), clocks);
    }

    /// Sets a timer for when the clock shows `at`.
    pub(crate) fn set(
        &mut self,
        machine: MachineId,
        clock: ClockKind,
        at: u64,
        clocks: &Clocks,
        action: TimerAction,
    ) -> TimerKey {
        let queue = index(machine, clock);
        self.set += 1;
        let key = (at, self.set);
        let timers = &mut self.queues[queue].timers;
        let first = timers.first_key_value().is_none_or(|(head, _)| key < *head);
        timers.insert(key, action);
        if first {
            self.refresh(queue, clocks);
        }
        key
    }

    /// Removes a timer that has not fired. The caller must release all borrows before dropping the
    /// action.
    pub(crate) fn clear(
        &mut self,
        machine: MachineId,
        clock: ClockKind,
        key: TimerKey,
        clocks: &Clocks,
    ) -> Option<TimerAction> {
        let queue = index(machine, clock);
        let timers = &mut self.queues[queue].timers;
        let first = timers.first_key_value().is_some_and(|(head, _)| *head == key);
        let action = timers.remove(&key);
        if first {
            self.refresh(queue, clocks);
        }
        action
    }

    /// Removes the next timer that is due at true time `now`, ordered by machine and then by due
    /// time on each clock.
    pub(crate) fn pop_due(
        &mut self,
        now: Nanos,
        clocks_of: impl Fn(MachineId) -> Clocks,
    ) -> Option<TimerAction> {
        if self.earliest > now {
            return None;
        }
        let queue = self.queues.iter().position(|q| q.next <= now)?;
        let (_, action) = self.queues[queue].timers.pop_first()?;
        self.refresh(queue, &clocks_of(MachineId((queue / 2) as u32)));
        Some(action)
    }

    /// Removes all timers.
    pub(crate) fn drain(&mut self) -> Vec<TimerAction> {
        self.earliest = Nanos::MAX;
        let take = |q: &mut TimerQueue| {
            q.next = Nanos::MAX;
            std::mem::take(&mut q.timers).into_values()
        };
        self.queues.iter_mut().flat_map(take).collect()
    }
}

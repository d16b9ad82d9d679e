//! CPU time: a process that computes makes all of its other tasks wait.
//!
//! Code takes no simulated time unless it calls [`use_cpu`](super::use_cpu). From then on its scope
//! has one CPU with a FIFO run queue, in which handlers, timers and all other tasks wait alike.

use std::collections::VecDeque;
use std::task::Waker;

use super::clock::Nanos;
use super::core::Core;
use super::task::TaskId;
use super::timers::{ClockKind, TimerAction};
use super::{MachineId, ScopeId};

/// The CPU of one scope.
#[derive(Default)]
pub(super) struct Cpu {
    /// True time at which the current work completes.
    busy_until: Nanos,
    run_queue: VecDeque<TaskId>,
}

impl Core {
    /// Keeps the running scope's CPU busy for `cost`.
    pub(super) fn occupy_cpu(&self, cost: Nanos) {
        let until = {
            let mut cpus = self.cpus.borrow_mut();
            let cpu = cpus.entry(self.scope.get()).or_default();
            cpu.busy_until = cpu.busy_until.max(self.now.get()) + cost;
            cpu.busy_until
        };
        // The timer only makes the event loop stop at that time.
        let action = TimerAction::Wake(Waker::noop().clone());
        self.set_timer(MachineId::WORLD, ClockKind::Boot, until, action);
    }

    /// Appends a picked task to its scope's run queue, unless the CPU is idle. Returns whether it
    /// did.
    pub(super) fn enqueue_for_cpu(&self, scope: ScopeId, id: TaskId) -> bool {
        let mut cpus = self.cpus.borrow_mut();
        let Some(cpu) = cpus.get_mut(&scope) else { return false };
        let must_wait = cpu.busy_until > self.now.get() || !cpu.run_queue.is_empty();
        if must_wait {
            cpu.run_queue.push_back(id);
        }
        must_wait
    }

    /// Removes the first task from the run queue of a CPU that has completed its work.
    pub(super) fn dequeue_for_cpu(&self) -> Option<(TaskId, ScopeId)> {
        for (scope, cpu) in self.cpus.borrow_mut().iter_mut() {
            if cpu.busy_until > self.now.get() || self.scopes.borrow()[scope.index()].held {
                continue;
            }
            while let Some(id) = cpu.run_queue.pop_front() {
                // Aborted tasks are not removed from the queue.
                if self.tasks.borrow_mut().scope_of(id).is_some() {
                    return Some((id, *scope));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::exec::{self, World};

    #[test]
    fn timers_of_a_busy_scope_are_late() {
        let world = World::new(1);
        let machine = world.machine("a", 0);
        let (busy, other) = (world.scope(machine, "busy"), world.scope(machine, "other"));
        let timer = || async {
            exec::sleep(Duration::from_millis(2)).await;
            exec::now()
        };
        let (late, punctual) = (world.spawn(busy, timer()), world.spawn(other, timer()));
        for _ in 0..3 {
            drop(world.spawn(busy, async {
                exec::sleep(Duration::from_millis(1)).await;
                exec::use_cpu(Duration::from_millis(100)).await;
            }));
        }
        assert!(world.block_on(punctual).unwrap() < 100_000_000);
        assert!(world.block_on(late).unwrap() > 300_000_000);
    }
}

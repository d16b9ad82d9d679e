//! Task table, ready queue and wakers.
//!
//! A waker packs a world number and a task ID, so it needs no allocation or reference count. It
//! finds its world through the thread that invokes it, and does nothing once its task or world is
//! gone.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{RawWaker, RawWakerVTable, Waker};

use super::ScopeId;
use super::rng::RngStream;

pub(crate) type BoxedTask = Pin<Box<dyn Future<Output = ()>>>;

/// A slot in the task table and its generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    pub(crate) index: u32,
    /// Only the low 24 bits are compared. A waker that outlives 16 million generations of a slot
    /// wakes another task spuriously, which every task must tolerate.
    pub(crate) generation: u32,
}

const GENERATION_BITS: u32 = 24;
const INDEX_BITS: u32 = 24;

struct TaskSlot {
    generation: u32,
    scope: ScopeId,
    used: bool,
    /// True while in the ready queue, parked in its scope, or deferred by a timer.
    queued: bool,
    /// `None` during a poll, and for the task polled by `block_on`.
    future: Option<BoxedTask>,
}

/// The table of tasks and the ready queue.
pub(crate) struct TaskTable {
    slots: Vec<TaskSlot>,
    free: Vec<u32>,
    ready: VecDeque<TaskId>,
    /// Picks among the runnable tasks. `None` means FIFO order.
    pick: Option<RngStream>,
}

impl TaskTable {
    pub(crate) fn new(pick: Option<RngStream>) -> Self {
        Self { slots: Vec::new(), free: Vec::new(), ready: VecDeque::new(), pick }
    }

    /// Adds a runnable task.
    pub(crate) fn add(&mut self, scope: ScopeId, future: Option<BoxedTask>) -> TaskId {
        let index = self.free.pop().unwrap_or_else(|| {
            let slot = TaskSlot { generation: 0, scope, used: false, queued: false, future: None };
            self.slots.push(slot);
            assert!(self.slots.len() < 1 << INDEX_BITS, "too many tasks");
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[index as usize];
        slot.generation = (slot.generation + 1) & ((1 << GENERATION_BITS) - 1);
        (slot.scope, slot.used, slot.queued, slot.future) = (scope, true, true, future);
        let id = TaskId { index, generation: slot.generation };
        self.ready.push_back(id);
        id
    }

    fn slot(&mut self, id: TaskId) -> Option<&mut TaskSlot> {
        self.slots
            .get_mut(id.index as usize)
            .filter(|slot| slot.used && slot.generation == id.generation)
    }

    /// Makes a task runnable, unless it has finished or is already queued.
    pub(crate) fn wake(&mut self, id: TaskId) {
        let Some(slot) = self.slot(id) else { return };
        if !std::mem::replace(&mut slot.queued, true) {
            self.ready.push_back(id);
        }
    }

    /// Puts a task that is marked as queued back into the queue.
    pub(crate) fn requeue(&mut self, id: TaskId) {
        if self.slot(id).is_some() {
            self.ready.push_back(id);
        }
    }

    /// Returns an upper bound on the number of runnable tasks.
    pub(crate) fn runnable(&self) -> usize {
        self.ready.len()
    }

    /// Removes a runnable task from the queue and returns it with its scope.
    pub(crate) fn pick(&mut self) -> Option<(TaskId, ScopeId)> {
        loop {
            let id = match &mut self.pick {
                Some(rng) if self.ready.len() > 1 => {
                    let at = rng.below(self.ready.len() as u64) as usize;
                    self.ready.swap_remove_back(at)?
                }
                _ => self.ready.pop_front()?,
            };
            // Finished tasks are not removed from the queue, so skip them here.
            if let Some(slot) = self.slot(id) {
                return Some((id, slot.scope));
            }
        }
    }

    /// Takes out a picked task's future for polling. The task can be woken again from now on.
    pub(crate) fn begin_poll(&mut self, id: TaskId) -> Option<BoxedTask> {
        let slot = self.slot(id)?;
        slot.queued = false;
        slot.future.take()
    }

    /// Puts the future back after a poll. Returns it if the task was killed meanwhile.
    pub(crate) fn end_poll(&mut self, id: TaskId, future: BoxedTask) -> Option<BoxedTask> {
        match self.slot(id) {
            Some(slot) => {
                slot.future = Some(future);
                None
            }
            None => Some(future),
        }
    }

    /// Removes a task and returns its future, unless it is being polled.
    pub(crate) fn remove(&mut self, id: TaskId) -> Option<BoxedTask> {
        let slot = self.slot(id)?;
        slot.used = false;
        let future = slot.future.take();
        self.free.push(id.index);
        future
    }

    /// Returns the scope of a live task.
    pub(crate) fn scope_of(&mut self, id: TaskId) -> Option<ScopeId> {
        self.slot(id).map(|slot| slot.scope)
    }

    /// Returns the tasks of a scope in slot order.
    pub(crate) fn in_scope(&self, scope: ScopeId) -> Vec<TaskId> {
        let live = self.slots.iter().enumerate().filter(|(_, s)| s.used && s.scope == scope);
        live.map(|(index, s)| TaskId { index: index as u32, generation: s.generation }).collect()
    }

    /// Returns the number of live tasks.
    pub(crate) fn count(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

/// Creates the waker for a task in the world with this serial number.
pub(crate) fn waker(world: u16, id: TaskId) -> Waker {
    let packed = (u64::from(world) << (GENERATION_BITS + INDEX_BITS))
        | (u64::from(id.generation) << INDEX_BITS)
        | u64::from(id.index);
    // SAFETY: the functions of `VTABLE` treat their argument as an integer and never dereference
    // it, so there is nothing to keep alive, count or free. They may be called on any thread,
    // because they access only that thread's state.
    unsafe { Waker::from_raw(raw(packed as usize as *const ())) }
}

const _: () = assert!(size_of::<usize>() == 8, "a waker packs 64 bits into an address");

static VTABLE: RawWakerVTable = RawWakerVTable::new(raw, wake, wake, |_| {});

fn raw(data: *const ()) -> RawWaker {
    RawWaker::new(data, &VTABLE)
}

fn wake(data: *const ()) {
    let packed = data as usize as u64;
    let index = (packed & ((1 << INDEX_BITS) - 1)) as u32;
    let generation = ((packed >> INDEX_BITS) & ((1 << GENERATION_BITS) - 1)) as u32;
    let world = (packed >> (GENERATION_BITS + INDEX_BITS)) as u16;
    super::core::wake(world, TaskId { index, generation });
}

//! State and event loop of a world.
//!
//! Tracks which world a thread is in and decides the order of events. No external code (a future's
//! poll or drop, a callback or a hook) runs while any cell is borrowed.

use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use super::clock::{Nanos, nanos};
use super::cpu::Cpu;
use super::machine::{Machine, Scope};
use super::options::Options;
use super::panics::{self, CaughtPanic, TaskPanic};
use super::rng::RngStream;
use super::task::{self, BoxedTask, TaskId, TaskTable};
use super::timers::{ClockKind, TimerAction, TimerKey, Timers};
use super::trace::Trace;
use super::{MachineId, ScopeId};

thread_local! {
    /// This thread's current world.
    static CURRENT: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
    /// All worlds of this thread, for wakers that are invoked from a different world.
    static WORLDS: RefCell<Vec<Weak<Core>>> = const { RefCell::new(Vec::new()) };
    static LAST_SERIAL: Cell<u16> = const { Cell::new(0) };
}

/// All state of a world.
pub(crate) struct Core {
    pub(super) serial: u16,
    pub(super) seed: u64,
    pub(super) options: Options,
    pub(super) now: Cell<Nanos>,
    /// The scope that is currently running.
    pub(super) scope: Cell<ScopeId>,
    pub(super) tasks: RefCell<TaskTable>,
    pub(super) timers: RefCell<Timers>,
    pub(super) machines: RefCell<Vec<Machine>>,
    pub(super) scopes: RefCell<Vec<Scope>>,
    /// The CPUs of the scopes that have used CPU time.
    pub(super) cpus: RefCell<BTreeMap<ScopeId, Cpu>>,
    pub(super) trace: RefCell<Trace>,
    pub(super) polls: Cell<u64>,
    pub(super) panics: RefCell<Vec<TaskPanic>>,
    /// Message of the panic that is causing the current drop of a future.
    panicked: RefCell<Option<String>>,
    /// Number of polls at the current instant.
    polls_at_instant: Cell<u64>,
    delays: RefCell<RngStream>,
    locals: RefCell<Vec<(TypeId, Rc<dyn Any>)>>,
}

/// Wakes a task in one of this thread's worlds. Does nothing on another thread or for a finished
/// task.
pub(crate) fn wake(world: u16, id: TaskId) {
    if let Some(core) = find(world) {
        core.tasks.borrow_mut().wake(id);
    }
}

/// Returns this thread's world with this serial number, if it still exists.
pub(crate) fn find(world: u16) -> Option<Rc<Core>> {
    let current = Core::try_current().filter(|core| core.serial == world);
    current.or_else(|| {
        // A thread that is exiting has no worlds.
        let all = WORLDS.try_with(|worlds| {
            let worlds = worlds.borrow();
            worlds.iter().filter_map(Weak::upgrade).find(|core| core.serial == world)
        });
        all.ok().flatten()
    })
}

/// Sets the thread's current world and returns the previous one.
pub(super) fn enter(core: Option<Rc<Core>>) -> Option<Rc<Core>> {
    CURRENT.with(|current| current.replace(core))
}

/// Guard that restores the thread's previous world when dropped.
pub(super) struct WorldGuard(Option<Rc<Core>>);

impl Drop for WorldGuard {
    fn drop(&mut self) {
        drop(enter(self.0.take()));
    }
}

/// Poll function of a future that is not stored as a task.
type PollFn<'a> = dyn FnMut(&mut Context<'_>) -> Poll<()> + 'a;

/// Limits and hooks of one run of the event loop.
#[derive(Default)]
pub(super) struct RunLimits<'a> {
    /// True time at which the run stops.
    pub(super) until: Nanos,
    /// Task ID and poll function of the `block_on` future.
    pub(super) block_on: Option<(TaskId, &'a mut PollFn<'a>)>,
    /// Called after each poll. Returning false stops the run.
    pub(super) on_step: Option<&'a mut dyn FnMut() -> bool>,
}

/// Reason why the event loop stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopReason {
    /// The time limit was reached.
    Reached,
    /// No tasks or timers can make progress.
    Idle,
    /// The `block_on` future completed.
    Done,
    /// The step hook stopped the run.
    Stopped,
}

impl Core {
    pub(super) fn new(seed: u64, options: Options) -> Rc<Self> {
        let serial = LAST_SERIAL.get().checked_add(1).unwrap_or(1);
        LAST_SERIAL.set(serial);
        let choices = (!options.fifo).then(|| RngStream::new(seed, "choices"));
        let core = Rc::new(Self {
            serial,
            seed,
            now: Cell::new(0),
            scope: Cell::new(ScopeId::WORLD),
            tasks: RefCell::new(TaskTable::new(choices)),
            timers: RefCell::new(Timers::new()),
            machines: RefCell::default(),
            scopes: RefCell::default(),
            cpus: RefCell::default(),
            trace: RefCell::new(Trace::new()),
            polls: Cell::new(0),
            panics: RefCell::default(),
            panicked: RefCell::default(),
            polls_at_instant: Cell::new(0),
            delays: RefCell::new(RngStream::new(seed, "delays")),
            locals: RefCell::default(),
            options,
        });
        WORLDS.with(|worlds| {
            let mut worlds = worlds.borrow_mut();
            worlds.retain(|world| world.strong_count() > 0);
            worlds.push(Rc::downgrade(&core));
        });
        core
    }

    pub(crate) fn try_current() -> Option<Rc<Self>> {
        CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
    }

    #[track_caller]
    pub(crate) fn current() -> Rc<Self> {
        Self::try_current().unwrap_or_else(|| {
            panic!("this code requires a simulated world, but this thread has none")
        })
    }

    /// Makes this the thread's current world until the guard is dropped.
    pub(super) fn enter(self: &Rc<Self>) -> WorldGuard {
        WorldGuard(enter(Some(self.clone())))
    }

    /// Sets a timer on a clock of a machine.
    pub(super) fn set_timer(
        &self,
        machine: MachineId,
        clock: ClockKind,
        at: u64,
        action: TimerAction,
    ) -> TimerKey {
        let machines = self.machines.borrow();
        let clocks = &machines[machine.index()].clocks;
        self.timers.borrow_mut().set(machine, clock, at, clocks, action)
    }

    /// Cancels a timer.
    pub(super) fn clear_timer(&self, machine: MachineId, clock: ClockKind, key: TimerKey) {
        let cleared = {
            let machines = self.machines.borrow();
            let clocks = &machines[machine.index()].clocks;
            self.timers.borrow_mut().clear(machine, clock, key, clocks)
        };
        drop(cleared);
    }

    fn waker(&self, id: TaskId) -> Waker {
        task::waker(self.serial, id)
    }

    /// Returns the world's singleton of a type.
    pub(super) fn local<T: Any>(&self, new: impl FnOnce() -> T) -> Rc<T> {
        let key = TypeId::of::<T>();
        let found = {
            let locals = self.locals.borrow();
            locals.iter().find(|(id, _)| *id == key).map(|(_, value)| value.clone())
        };
        let value = found.unwrap_or_else(|| {
            let value: Rc<dyn Any> = Rc::new(new());
            self.locals.borrow_mut().push((key, value.clone()));
            value
        });
        value.downcast().unwrap_or_else(|_| unreachable!("values are keyed by their type"))
    }

    /// Runs `f` in the context of a scope.
    fn as_scope<T>(&self, scope: ScopeId, f: impl FnOnce() -> T) -> T {
        let before = self.scope.replace(scope);
        let value = f();
        self.scope.set(before);
        value
    }

    /// Runs `f` in the world's own scope.
    pub(super) fn as_world<T>(&self, f: impl FnOnce() -> T) -> T {
        self.as_scope(ScopeId::WORLD, || panics::uncaught(f))
    }

    /// Adds a task. If the scope is dead, the future is dropped.
    pub(super) fn add_task(&self, scope: ScopeId, future: BoxedTask) -> Option<TaskId> {
        let alive = self.scopes.borrow()[scope.index()].alive;
        if !alive {
            self.drop_future(scope, future, None);
            return None;
        }
        Some(self.tasks.borrow_mut().add(scope, Some(future)))
    }

    /// Aborts one task.
    pub(super) fn abort(&self, id: TaskId) {
        let removed = {
            let mut tasks = self.tasks.borrow_mut();
            tasks.scope_of(id).zip(tasks.remove(id))
        };
        if let Some((scope, future)) = removed {
            self.drop_future(scope, future, None);
        }
    }

    /// Drops a future in the context of its scope. `panicked` is the panic that caused the drop, if
    /// any.
    pub(super) fn drop_future(&self, scope: ScopeId, future: BoxedTask, panicked: Option<&str>) {
        let before = self.panicked.replace(panicked.map(str::to_owned));
        self.run_cleanup(scope, move || drop(future));
        self.panicked.replace(before);
    }

    /// Runs cleanup code in the context of a scope, and records any panic.
    pub(super) fn run_cleanup(&self, scope: ScopeId, cleanup: impl FnOnce()) {
        if let Err(caught) = self.as_scope(scope, || panics::catch(cleanup)) {
            self.note_panic(scope, caught);
        }
    }

    /// Returns the message of the panic that is causing the current drop of a future.
    pub(super) fn current_panic(&self) -> Option<String> {
        self.panicked.borrow().clone()
    }

    fn note_panic(&self, scope: ScopeId, caught: CaughtPanic) {
        let (at, location) = (self.now.get(), caught.location);
        let panicked = TaskPanic { at, scope: self.describe(scope), text: caught.text, location };
        self.panics.borrow_mut().push(panicked);
    }

    fn fire_due(&self) {
        loop {
            let action = {
                let machines = self.machines.borrow();
                let clocks_of = |machine: MachineId| machines[machine.index()].clocks.clone();
                self.timers.borrow_mut().pop_due(self.now.get(), clocks_of)
            };
            match action {
                None => return,
                Some(TimerAction::Wake(waker)) => waker.wake(),
                Some(TimerAction::Call(call)) => self.as_world(call),
                Some(TimerAction::Requeue(id)) => self.tasks.borrow_mut().requeue(id),
            }
        }
    }

    /// Randomly defers a picked task, as a busy machine would. Returns whether it did.
    fn maybe_defer(&self, id: TaskId) -> bool {
        let (stall, yield_one_in) = (self.options.stall_one_in, self.options.yield_one_in);
        if stall == 0 && yield_one_in == 0 {
            return false;
        }
        let mut delays = self.delays.borrow_mut();
        if stall != 0 && delays.below(u64::from(stall)) == 0 {
            let at = self.now.get() + 1 + delays.below(nanos(self.options.stall_max));
            self.set_timer(MachineId::WORLD, ClockKind::Boot, at, TimerAction::Requeue(id));
            return true;
        }
        let mut tasks = self.tasks.borrow_mut();
        if yield_one_in != 0 && tasks.runnable() > 0 && delays.below(u64::from(yield_one_in)) == 0 {
            tasks.requeue(id);
            return true;
        }
        false
    }

    /// Polls one task. Returns false if none is runnable.
    fn step(&self, run: &mut RunLimits<'_>) -> bool {
        let (id, scope) = loop {
            let picked = self.tasks.borrow_mut().pick();
            let Some((id, scope)) = picked else {
                let Some(next) = self.dequeue_for_cpu() else { return false };
                break next;
            };
            let mut scopes = self.scopes.borrow_mut();
            let owner = &mut scopes[scope.index()];
            if owner.held {
                owner.parked.push(id);
            } else if !self.enqueue_for_cpu(scope, id) && !self.maybe_defer(id) {
                break (id, scope);
            }
        };
        self.polls.set(self.polls.get() + 1);

        let future = self.tasks.borrow_mut().begin_poll(id);
        let waker = self.waker(id);
        let mut cx = Context::from_waker(&waker);
        let Some(mut future) = future else {
            // Only the `block_on` future is stored elsewhere. Its panics propagate to its caller.
            if let Some((outside, poll)) = &mut run.block_on
                && *outside == id
                && self.as_world(|| poll(&mut cx)).is_ready()
            {
                drop(self.tasks.borrow_mut().remove(id));
            }
            return true;
        };
        let polled = self.as_scope(scope, || panics::catch(|| future.as_mut().poll(&mut cx)));
        match polled {
            Ok(Poll::Pending) => {
                let killed = self.tasks.borrow_mut().end_poll(id, future);
                if let Some(future) = killed {
                    self.drop_future(scope, future, None);
                }
            }
            Ok(Poll::Ready(())) => {
                drop(self.tasks.borrow_mut().remove(id));
                self.drop_future(scope, future, None);
            }
            Err(caught) => {
                drop(self.tasks.borrow_mut().remove(id));
                let text = caught.text.clone();
                self.note_panic(scope, caught);
                self.drop_future(scope, future, Some(&text));
                self.kill_after_panic(scope);
            }
        }
        true
    }

    /// Kills a scope after a panic, as a daemon aborts. The world's own scope continues without the
    /// task.
    fn kill_after_panic(&self, scope: ScopeId) {
        if scope != ScopeId::WORLD {
            self.kill(scope);
        }
    }

    /// Kills a scope that keeps running at one instant without ever waiting.
    fn kill_busy_loop(&self) {
        self.polls_at_instant.set(0);
        // Collect the runnable tasks in pick order.
        let mut runnable: Vec<(TaskId, ScopeId)> = Vec::new();
        while let Some(picked) = self.tasks.borrow_mut().pick() {
            runnable.push(picked);
        }
        for (id, _) in &runnable {
            self.tasks.borrow_mut().requeue(*id);
        }
        let Some((_, scope)) = runnable.first().copied() else { return };
        let polls = self.options.polls_per_instant_max;
        let text = format!("is in a busy loop: {polls} polls without time advancing");
        assert_ne!(scope, ScopeId::WORLD, "a task of the world scope {text}");
        self.note_panic(scope, CaughtPanic { text, location: String::new() });
        self.kill_after_panic(scope);
    }

    /// Runs the event loop until the time limit or another stop condition.
    pub(super) fn run(self: &Rc<Self>, mut run: RunLimits<'_>) -> StopReason {
        let _entered = self.enter();
        let _armed = super::tripwire::arm();
        loop {
            if self.timers.borrow().earliest() <= self.now.get() {
                self.fire_due();
            }
            if self.step(&mut run) {
                if let Some((outside, _)) = &run.block_on
                    && self.tasks.borrow_mut().scope_of(*outside).is_none()
                {
                    return StopReason::Done;
                }
                if let Some(hook) = &mut run.on_step
                    && !super::tripwire::disarmed(hook)
                {
                    return StopReason::Stopped;
                }
                self.polls_at_instant.set(self.polls_at_instant.get() + 1);
                if self.polls_at_instant.get() > self.options.polls_per_instant_max {
                    self.kill_busy_loop();
                }
                continue;
            }
            let next = self.timers.borrow().earliest();
            if self.tasks.borrow().runnable() > 0 || next <= self.now.get() {
                // Time advances only when nothing is left to do at this instant.
                continue;
            }
            if next > run.until {
                self.set_now(run.until);
                return StopReason::Reached;
            }
            if next == Nanos::MAX {
                return StopReason::Idle;
            }
            self.set_now(next);
        }
    }

    fn set_now(&self, at: Nanos) {
        if at > self.now.get() {
            self.now.set(at);
            self.polls_at_instant.set(0);
        }
    }

    /// Drops all tasks and state while their destructors can still access the world.
    pub(super) fn clear(&self) {
        let mut ended = 0;
        // A destructor may create new scopes.
        while ended < self.scopes.borrow().len() {
            let scopes = self.scopes.borrow().len();
            // Kill the world's own tasks last, because they manage the others.
            for scope in (0..scopes).rev() {
                self.kill(ScopeId(scope as u32));
            }
            ended = scopes;
        }
        let timers = self.timers.borrow_mut().drain();
        drop(timers);
        let locals = std::mem::take(&mut *self.locals.borrow_mut());
        drop(locals);
    }
}

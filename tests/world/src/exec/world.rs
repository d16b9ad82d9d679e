//! Public interface for creating and running a simulated world.

use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::Context;

use super::clock::Nanos;
use super::core::{self, Core, RunLimits, StopReason};
use super::join::JoinHandle;
use super::options::Options;
use super::panics::TaskPanic;
use super::{MachineId, ScopeId, api};

/// The simulated world of one run. Dropping it drops all tasks. A thread's code runs in the most
/// recently created world, and worlds must be dropped in reverse order of creation.
pub struct World {
    core: Rc<Core>,
    outer: Option<Rc<Core>>,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World")
            .field("seed", &self.core.seed)
            .field("now", &self.core.now.get())
            .finish_non_exhaustive()
    }
}

impl World {
    /// Creates an empty world at true time 0, with machine [`MachineId::WORLD`] and its scope.
    pub fn new(seed: u64) -> Self {
        Self::with_options(seed, Options::default())
    }

    /// Creates an empty world with custom scheduler options.
    pub fn with_options(seed: u64, options: Options) -> Self {
        let core = Core::new(seed, options);
        let outer = core::enter(Some(core.clone()));
        let machine = core.add_machine("world", 0);
        let scope = core.add_scope(machine, "world");
        assert_eq!((machine, scope), (MachineId::WORLD, ScopeId::WORLD));
        Self { core, outer }
    }

    /// Adds a machine that booted `uptime_ns` ago. Its name must be unique and determines its
    /// random numbers.
    pub fn machine(&self, name: &str, uptime_ns: u64) -> MachineId {
        self.core.add_machine(name, uptime_ns)
    }

    /// Adds a scope on a machine.
    pub fn scope(&self, machine: MachineId, name: &str) -> ScopeId {
        self.core.add_scope(machine, name)
    }

    /// Starts a task in a scope.
    pub fn spawn<F>(&self, scope: ScopeId, future: F) -> JoinHandle<F::Output>
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        let _entered = self.core.enter();
        api::spawn_on(scope, future)
    }

    /// Runs up to and including true time `until`, or until `on_step` returns false. `on_step` is
    /// called after each poll. Returns whether the time was reached, which also happens when
    /// nothing is left to do.
    pub fn run_until(&self, until: Nanos, on_step: &mut dyn FnMut() -> bool) -> bool {
        let run = RunLimits { until, on_step: Some(on_step), ..RunLimits::default() };
        self.core.run(run) != StopReason::Stopped
    }

    /// Runs a future to completion in the world's scope. It may borrow and need not be `Send`.
    /// Panics if the world becomes idle before the future completes.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        let core = &self.core;
        let id = core.tasks.borrow_mut().add(ScopeId::WORLD, None);
        let mut future = pin!(future);
        let mut value = None;
        let mut poll =
            |cx: &mut Context<'_>| future.as_mut().poll(cx).map(|done| value = Some(done));
        let outside = Some((id, &mut poll as _));
        core.run(RunLimits { until: Nanos::MAX, block_on: outside, ..RunLimits::default() });
        drop(core.tasks.borrow_mut().remove(id));
        value.unwrap_or_else(|| {
            panic!("deadlock: the future is pending, but no task or timer can run")
        })
    }

    /// Returns the total number of task polls.
    pub fn polls(&self) -> u64 {
        self.core.polls.get()
    }

    /// Returns the number of live tasks.
    pub fn tasks(&self) -> usize {
        self.core.tasks.borrow().count()
    }

    /// Returns the panics recorded since the last call.
    pub fn take_panics(&self) -> Vec<TaskPanic> {
        std::mem::take(&mut self.core.panics.borrow_mut())
    }

    /// Retains the trace lines in addition to their hash.
    pub fn keep_trace(&self, keep: bool) {
        self.core.trace.borrow_mut().keep = keep;
    }

    /// Prints trace lines as they occur.
    pub fn print_trace(&self) {
        self.core.trace.borrow_mut().print = true;
    }

    /// Returns the hash of the trace so far.
    pub fn trace_hash(&self) -> u64 {
        self.core.trace.borrow().hash.value()
    }

    /// Returns the trace lines retained since the last call.
    pub fn take_trace(&self) -> Vec<String> {
        std::mem::take(&mut self.core.trace.borrow_mut().lines)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        {
            let _entered = self.core.enter();
            self.core.clear();
        }
        let current = Core::try_current();
        if current.is_some_and(|current| Rc::ptr_eq(&current, &self.core)) {
            drop(core::enter(self.outer.take()));
        }
    }
}

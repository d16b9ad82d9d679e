//! Functions for code that runs inside a simulated world.
//!
//! Except for the check whether a world exists, they panic on a thread that has no world.

use std::any::Any;
use std::future::Future;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use super::clock::{Clocks, Nanos, nanos};
use super::core::Core;
use super::join::{self, JoinHandle};
use super::rng::RngStream;
use super::sleep::Sleep;
use super::timers::{ClockKind, TimerAction};
use super::{MachineId, ScopeId};

/// Returns whether this thread has a world.
pub fn in_world() -> bool {
    Core::try_current().is_some()
}

/// Returns true time.
#[track_caller]
pub fn now() -> Nanos {
    Core::current().now.get()
}

/// Returns the running scope, or [`ScopeId::WORLD`] outside of tasks.
#[track_caller]
pub fn current_scope() -> ScopeId {
    Core::current().scope.get()
}

/// Returns the machine of a scope.
#[track_caller]
pub fn machine_of(scope: ScopeId) -> MachineId {
    Core::current().machine_of(scope)
}

/// Returns the names of a scope's machine and of the scope.
#[track_caller]
pub fn describe(scope: ScopeId) -> String {
    Core::current().describe(scope)
}

/// Returns a machine's name.
#[track_caller]
pub fn machine_name(machine: MachineId) -> String {
    Core::current().machine_name(machine)
}

/// Returns whether a scope has not been killed.
#[track_caller]
pub fn is_alive(scope: ScopeId) -> bool {
    Core::current().scopes.borrow()[scope.index()].alive
}

/// Returns whether a scope is alive, is not paused, and is on a machine that is not suspended.
#[track_caller]
pub fn is_running(scope: ScopeId) -> bool {
    let core = Core::current();
    let scopes = core.scopes.borrow();
    scopes[scope.index()].alive && !scopes[scope.index()].held
}

/// Creates a scope on a machine.
#[track_caller]
pub fn scope(machine: MachineId, name: &str) -> ScopeId {
    Core::current().add_scope(machine, name)
}

/// Spawns a task in a scope. If the scope was killed, the task is dropped immediately.
#[track_caller]
pub fn spawn_on<F>(scope: ScopeId, future: F) -> JoinHandle<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    let core = Core::current();
    let (task, mut handle) = join::pair(future);
    if let Some(id) = core.add_task(scope, Box::pin(task)) {
        handle.bind(core.serial, id);
    }
    handle
}

/// Permanently drops all tasks of a scope. A task that kills its own scope is dropped at its next
/// await point.
#[track_caller]
pub fn kill(scope: ScopeId) {
    Core::current().kill(scope);
}

/// Registers `exit` to run after a scope is killed, or immediately if it is already dead. It runs
/// in the context of that scope, which can no longer start anything. Use it to release resources
/// held for a process, such as a port or a disk lock.
#[track_caller]
pub fn on_exit(scope: ScopeId, exit: impl FnOnce() + 'static) {
    Core::current().on_exit(scope, Box::new(exit));
}

/// Pauses a scope. Its timers still fire, but none of its tasks run.
#[track_caller]
pub fn pause(scope: ScopeId) {
    Core::current().set_paused(scope, true);
}

/// Resumes a paused scope.
#[track_caller]
pub fn resume(scope: ScopeId) {
    Core::current().set_paused(scope, false);
}

/// Sleeps in true time.
#[track_caller]
pub fn sleep(duration: Duration) -> Sleep {
    Sleep::until(MachineId::WORLD, now().saturating_add(nanos(duration)))
}

/// Computes for `cost`, during which no task of the running scope runs. The caller continues after
/// the tasks that were already waiting.
pub async fn use_cpu(cost: Duration) {
    Core::current().occupy_cpu(nanos(cost));
    let mut has_yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Schedules a callback in the world's scope at a true time. If that time has passed, it runs as
/// soon as possible, but not before this function returns. Callbacks due at the same time run in
/// scheduling order.
#[track_caller]
pub fn at(when: Nanos, callback: impl FnOnce() + 'static) {
    let core = Core::current();
    let when = when.max(core.now.get());
    core.set_timer(MachineId::WORLD, ClockKind::Boot, when, TimerAction::Call(Box::new(callback)));
}

/// Runs a closure with a machine's random number stream.
#[track_caller]
pub fn with_rng<R>(machine: MachineId, draw: impl FnOnce(&mut RngStream) -> R) -> R {
    draw(&mut Core::current().machines.borrow_mut()[machine.index()].rng)
}

/// Creates an independent random number stream. The same name always yields the same numbers.
#[track_caller]
pub fn rng_stream(name: &str) -> RngStream {
    RngStream::new(Core::current().seed, name)
}

/// Returns the world's singleton of a type, creating it on first use. It lives as long as the
/// world, so simulated state belongs here.
#[track_caller]
pub fn local<T: Any>(new: impl FnOnce() -> T) -> Rc<T> {
    Core::current().local(new)
}

/// Appends a line to the trace, whose hash shows whether two runs are identical.
#[track_caller]
pub fn trace(text: &str) {
    let core = Core::current();
    let scope = core.scope.get();
    core.trace.borrow_mut().line(core.now.get(), scope.0, || core.describe(scope), text);
}

// ---- clocks ----

fn with_clocks<R>(machine: MachineId, read: impl FnOnce(&Clocks, Nanos) -> R) -> R {
    let core = Core::current();
    let machines = core.machines.borrow();
    read(&machines[machine.index()].clocks, core.now.get())
}

/// CLOCK_BOOTTIME of a machine, in nanoseconds.
#[track_caller]
pub fn boot_time(machine: MachineId) -> u64 {
    with_clocks(machine, Clocks::boot)
}

/// CLOCK_MONOTONIC of a machine, in nanoseconds. It excludes time spent suspended.
#[track_caller]
pub fn monotonic(machine: MachineId) -> u64 {
    with_clocks(machine, Clocks::monotonic)
}

/// Returns the earliest true time at which a machine's CLOCK_BOOTTIME reaches a value, assuming no
/// further clock changes.
#[track_caller]
pub fn true_time_of_boot(machine: MachineId, boot: u64) -> Nanos {
    with_clocks(machine, |clocks, now| clocks.true_time_of_boot(boot).max(now))
}

/// Returns the number of times a machine has booted.
#[track_caller]
pub fn boot_count(machine: MachineId) -> u64 {
    with_clocks(machine, |clocks, _| clocks.boot_count())
}

/// Makes a machine's clocks run faster than true time by this many parts per million.
#[track_caller]
pub fn set_rate(machine: MachineId, ppm: i64) {
    Core::current().change_clocks(machine, |clocks, now| clocks.set_rate(now, ppm));
}

/// Advances a machine's CLOCK_BOOTTIME instantly, like a very short suspend.
#[track_caller]
pub fn jump_boot(machine: MachineId, by: Duration) {
    Core::current().change_clocks(machine, |clocks, now| clocks.jump(now, nanos(by)));
}

/// Steps a machine's wall clock forward or backward.
#[track_caller]
pub fn step_wall(machine: MachineId, by_ms: i64) {
    Core::current().change_clocks(machine, |clocks, _| clocks.step_wall(by_ms));
}

/// Suspends or resumes a machine. While it is suspended, nothing runs on it, and CLOCK_BOOTTIME
/// advances but CLOCK_MONOTONIC does not.
#[track_caller]
pub fn suspend(machine: MachineId, suspended: bool) {
    Core::current().set_suspended(machine, suspended);
}

#[track_caller]
pub fn is_suspended(machine: MachineId) -> bool {
    Core::current().is_suspended(machine)
}

/// Returns whether a machine's scopes are being killed by a crash. Messages sent by code that runs
/// now do not leave the machine.
#[track_caller]
pub fn is_crashing(machine: MachineId) -> bool {
    Core::current().is_crashing(machine)
}

/// Kills all scopes of a machine and restarts its boot time.
#[track_caller]
pub fn crash(machine: MachineId) {
    Core::current().crash(machine);
}

//! Capture of panics in simulated code. They are recorded as findings and do not stop the
//! simulator.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use super::clock::Nanos;

/// A task panic. Its scope was killed, just as a daemon aborts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskPanic {
    /// True time of the panic.
    pub at: Nanos,
    /// Names of the machine and the scope.
    pub scope: String,
    /// Panic message.
    pub text: String,
    /// File and line. Empty if the executor reported the problem.
    pub location: String,
}

impl fmt::Display for TaskPanic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} panicked at {} ns: {} ({})", self.scope, self.at, self.text, self.location)
    }
}

/// Message and location of a caught panic.
#[derive(Debug, Clone)]
pub(super) struct CaughtPanic {
    pub(super) text: String,
    pub(super) location: String,
}

thread_local! {
    static CATCHING: Cell<bool> = const { Cell::new(false) };
    static CAUGHT: RefCell<Option<CaughtPanic>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Installs a panic hook that records caught panics instead of printing them.
fn install_hook() {
    HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !CATCHING.get() {
                return previous_hook(info);
            }
            let payload = info.payload();
            let literal = payload.downcast_ref::<&str>().copied();
            let text = literal.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
            let text = text.unwrap_or("(no message)").to_owned();
            let location = info.location().map(|at| format!("{}:{}", at.file(), at.line()));
            let location = location.unwrap_or_default();
            // Keep the first panic. Any panic during its unwinding is only a consequence.
            CAUGHT.with_borrow_mut(|caught| {
                caught.get_or_insert(CaughtPanic { text, location }).text.len()
            });
        }));
    });
}

/// Runs `f` and returns a panic as an error.
pub(super) fn catch<T>(f: impl FnOnce() -> T) -> Result<T, CaughtPanic> {
    install_hook();
    let before = CATCHING.replace(true);
    // Code that observes half-updated state either dies with the task's scope or meets a poisoned
    // lock, like the threads of a real process.
    let result = catch_unwind(AssertUnwindSafe(f));
    CATCHING.set(before);
    result.map_err(|_| {
        let caught = CAUGHT.with_borrow_mut(Option::take);
        caught
            .unwrap_or_else(|| CaughtPanic { text: "(no message)".into(), location: String::new() })
    })
}

/// Runs the simulation driver's own code, whose panics are printed as usual.
pub(super) fn uncaught<T>(f: impl FnOnce() -> T) -> T {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            CATCHING.set(self.0);
        }
    }
    let _restore = Restore(CATCHING.replace(false));
    f()
}

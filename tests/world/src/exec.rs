//! Deterministic executor: tasks, scopes, machines and simulated time.
//!
//! A [`World`] runs everything on one thread. [`SimRuntime`] is the runtime that production code is
//! generic over. Nothing here reads a real clock or real randomness, so a seed fully determines a
//! run.
//!
//! - A *machine* has clocks and a random number stream. Machine 0 is the world itself, whose clocks
//!   show true time.
//! - A *scope* is one process lifetime: a group of tasks on one machine that can be suspended
//!   (SIGSTOP) and killed (SIGKILL) together. Nothing runs in a killed scope, not even shutdown
//!   code. Its values are dropped in the context of that scope, which can no longer start anything.
//! - The next task is chosen at random among the runnable ones, so a seed also determines the
//!   interleaving.
//! - A task panic is recorded as a finding and kills its scope, just as a daemon aborts.
//!
//! ```
//! use std::time::Duration;
//! use quorate_world::exec::{self, World};
//!
//! let world = World::new(42);
//! let daemon = world.scope(world.machine("a", 0), "daemon");
//! let task = world.spawn(daemon, async {
//!     exec::sleep(Duration::from_secs(1)).await;
//!     exec::now()
//! });
//! assert_eq!(world.block_on(task), Ok(1_000_000_000));
//! ```

mod api;
mod channel;
mod clock;
mod core;
mod cpu;
mod join;
mod machine;
mod options;
mod panics;
mod rng;
mod runtime;
mod sleep;
mod task;
mod timers;
mod trace;
pub mod tripwire;
mod watch;
mod world;

pub use api::*;
pub use channel::{SimMpsc, SimMutex, SimOneshot};
pub use clock::Nanos;
pub use join::{JoinError, JoinHandle};
pub use options::Options;
pub use panics::TaskPanic;
pub use rng::RngStream;
pub use runtime::{MachineClock, SimInstant, SimRuntime};
pub use sleep::{Elapsed, Sleep, Timeout};
pub use watch::SimWatch;
pub use world::World;

pub(crate) use clock::nanos;

/// ID of a simulated machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MachineId(u32);

impl MachineId {
    /// The world itself, whose clocks show true time.
    pub const WORLD: Self = Self(0);

    const fn index(self) -> usize {
        self.0 as usize
    }
}

/// ID of one process lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScopeId(u32);

impl ScopeId {
    /// Scope of the simulation driver's own tasks.
    pub const WORLD: Self = Self(0);

    const fn index(self) -> usize {
        self.0 as usize
    }
}

//! Production code in the simulated world.
//!
//! Compiles the agent, the controller, the session and the Raft part from the product's sources,
//! with the rules that can be taken away (`domain::mutant`), and without what talks to a real
//! machine: RocksDB, gRPC, the guard and PostgreSQL have simulated stand-ins.
//!
//! ```text
//!   world      builds everything from a plan, and runs it
//!   faults     does what the plan says
//!   raft       below the controllers: the product's Raft, or what stands in for it in fast runs
//!   operator   asks for switchovers and the like, by the path of the API
//!   node       machines with their processes: composed as `src/node.rs` composes the real ones
//!   transport  Raft's and the session's calls over the simulated network
//!   disk       under the Raft store
//!   database   guard and PostgreSQL, and the driver of both; postgres: what it shows, as production
//!              reads it
//!   log        what production code logs
//! ```

pub mod database;
pub mod disk;
pub mod faults;
pub mod log;
pub mod mutants;
pub mod node;
pub mod operator;
pub mod raft;
pub mod run;
pub mod transport;
pub mod world;

/// The runtime of all simulated code.
pub type Rt = quorate_world::exec::SimRuntime;
/// The clock of a simulated machine.
pub type SimClock = quorate_world::exec::MachineClock;

/// Adds a line to the trace of the world of this thread, where there is one.
pub fn trace(line: impl FnOnce() -> String) {
    if quorate_world::exec::is_there() {
        quorate_world::exec::trace(&line());
    }
}

//! Deterministic simulation of Quorate's production code.
//!
//! Compiles the agent, the controller, the agent RPC and the Raft layer from the product's sources,
//! with mutants (`domain::mutant`) enabled. RocksDB, gRPC, the guard and PostgreSQL are replaced
//! with simulated versions.
//!
//! A run builds a world of nodes from a plan, injects the plan's faults and operator actions, and
//! checks the outcome. Nodes are assembled like real ones. Fast runs replace Raft with a simplified
//! consensus model.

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

/// The async runtime of all simulated code.
pub type Rt = quorate_world::exec::SimRuntime;
/// The clock of a simulated machine.
pub type SimClock = quorate_world::exec::MachineClock;

/// Adds a line to the trace of this thread's world, if there is one.
pub fn trace(line: impl FnOnce() -> String) {
    if quorate_world::exec::in_world() {
        quorate_world::exec::trace(&line());
    }
}

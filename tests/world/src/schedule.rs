//! Fault plans: the faults and operator actions of a simulation run, as data that can be saved,
//! edited and shrunk.
//!
//! Defines faults, their targets, operator actions, the guarantees that hold under a plan, its text
//! format, and the seeded generator. Nothing here executes a plan.

mod degraded;
mod episode;
mod failsafe;
mod fault;
mod generate;
mod moments;
mod operation;
mod plan;
mod rng;
mod scenes;
mod text;
mod who;
mod witnesses;
mod words;

pub use fault::{Fault, Kind};
pub use generate::{Profile, generate};
pub use operation::{Act, Event, Operation, Setting, Trigger};
pub use plan::{
    ClockClass, Controller, DiskClass, Failovers, Guarantees, MemberPlan, NodePlan, Plan, Settings,
    Topology, Workload,
};
pub use rng::Rng;
pub use text::{ReadError, read, write};
pub use who::{Disk, Links, Node, Processes, Roles, Traffic, Who, Wipe};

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

pub use fault::{Fault, FaultKind};
pub use generate::{Profile, generate};
pub use operation::{OperatorAction, PlannedOperation, SpecChange, Trigger, TriggerEvent};
pub use plan::{
    ClockClass, ControllerRole, DiskClass, FailoverBounds, FaultPlan, Guarantees, MemberPlan,
    NodePlan, PlanSettings, Topology, Workload,
};
pub use rng::Rng;
pub use text::{ReadError, read, write};
pub use who::{
    DiskSelector, Links, NodeIndex, NodeSelector, ProcessSelector, Roles, Traffic, WipeScope,
};

//! Fault plans: the faults and operator actions of a simulation run, as data that can be saved,
//! edited and shrunk.
//!
//! Defines faults, their targets, operator actions, the guarantees that hold under a plan, its text
//! format, and the seeded generator. Nothing here executes a plan.

mod catalog_locks;
mod cutover;
mod degraded;
mod display;
mod failsafe;
mod fault;
mod fault_target;
mod generate;
mod json;
mod maintenance;
mod operation;
mod options;
mod overload;
mod plan;
mod random_faults;
mod replay;
mod rng;
mod scenarios;
mod targeted_scenarios;
mod timing;
mod upgrade;
mod witnesses;
mod zones;

pub use fault::{Fault, FaultKind};
pub use fault_target::{
    DiskSelector, Links, NodeIndex, NodeSelector, ProcessSelector, Roles, Traffic, WipeScope,
};
pub use generate::{Profile, generate, generate_with};
pub use json::{ReadError, read, write};
pub use operation::{
    CommandRun, OperatorAction, PlannedOperation, SpecChange, Trigger, TriggerEvent,
};
pub use options::OptionSet;
pub use plan::{
    CallCosts, ClockClass, ControllerRole, DiskClass, FailoverBounds, FaultPlan, Guarantees,
    MemberPlan, NodePlan, PlanSettings, Topology, Workload,
};
pub use rng::Rng;

//! Human-readable report of a simulation run: the faults, the cluster's reactions, and the rule
//! that was violated.
//!
//! Less important events are omitted from long runs.

mod entry;
mod report;

pub use entry::{EventClass, EventLog, LogEntry};
pub use report::RunReport;

//! The pure decision logic: which member may be primary, and everything that depends on it.
//!
//! This crate defines the core types, the replicated state and every rule that changes it, the
//! lease arithmetic, and what each member must do. It depends only on libraries for pure
//! computation: no clock, no I/O and no randomness, so state and time are explicit parameters.
//! Production, tests, the simulator and the model checker all run this code.
//!
//! ```text
//! command -> apply -> ControlState -> desired -> reconcile -> one action of an agent
//! observations + ControlState + ledger + now -> plan -> commands, and a report of why or why not
//! ```

#![forbid(unsafe_code)]

// Declared first, so that all other modules can use `rule!`.
#[macro_use]
pub mod rule;

pub mod apply;
mod duration;
pub mod member;
pub mod mutant;
pub mod plan;
pub mod protocol;
pub mod spec;
pub mod state;
pub mod status;

pub use apply::{RaftPosition, apply};
pub use state::command::{Command, CommandReply, Rejection};
pub use state::{ClusterState, ControlState};

#[cfg(any(test, feature = "fixture"))]
#[allow(missing_docs, clippy::new_without_default)]
pub mod fixture;

#[cfg(test)]
mod tests;

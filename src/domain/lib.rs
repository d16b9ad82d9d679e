//! The pure decision logic: which member may be primary, and everything that depends on it.
//!
//! This crate defines the core types, the replicated state and every rule that changes it, the
//! lease arithmetic, and what each member must do. It depends only on `std`, `serde` and
//! `thiserror`: no clock, no I/O and no randomness, so state and time are explicit parameters.
//! Production, tests, the simulator and the model checker all run this code.
//!
//! ```text
//! command -> apply -> ControlState -> desired -> reconcile -> one action of an agent
//! observations + ControlState + ledger + now -> plan -> commands, and a report of why or why not
//! ```

// Declared first, so that all other modules can use `rule!`.
#[macro_use]
pub mod rule;

pub mod access;
pub mod adoption;
pub mod alarm;
pub mod apply;
pub mod archive;
mod asked;
pub mod backup;
pub mod candidate;
pub mod cascade;
pub mod catalogue;
pub mod catch_up;
pub mod clusters;
pub mod command;
pub mod common;
pub mod connectivity;
pub mod desired;
pub mod doctor;
pub mod event;
pub mod explain;
pub mod failsafe;
pub mod flushed;
pub mod generation;
pub mod glance;
pub mod health;
pub mod impostor;
pub mod invariants;
pub mod lease;
pub mod level;
pub mod libraries;
pub mod lineage;
pub mod lookout;
pub mod membership;
pub mod mutant;
pub mod nodes;
pub mod observation;
pub mod operation;
pub mod own;
pub mod place;
pub mod plan;
pub mod present;
pub mod readiness;
pub mod reconcile;
pub mod record;
pub mod rescue;
pub mod restore;
pub mod specification;
pub mod standby;
pub mod state;
pub mod sync;
pub mod token;
pub mod view;

pub use apply::{RaftPosition, apply};
pub use command::{Command, CommandReply, Rejection};
pub use state::{ClusterState, ControlState};

#[cfg(any(test, feature = "fixture"))]
#[allow(missing_docs, clippy::new_without_default)]
pub mod fixture;

#[cfg(test)]
mod tests;

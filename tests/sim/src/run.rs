//! Simulation runs: executing one plan to its verdict, campaigns over many seeds, shrinking of
//! failing plans, and mutant searches.

pub mod campaign;
pub mod failure;
pub mod history;
pub mod mutant_search;
pub mod outcome;
mod rest;
pub mod runner;
mod upgrade_monitor;

//! Simulation runs: executing one plan to its verdict, campaigns over many seeds, shrinking of
//! failing plans, and mutant searches.

pub mod campaign;
pub mod control;
pub mod failure;
pub mod hunt;
pub mod outcome;
pub mod play;

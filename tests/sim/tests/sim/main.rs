//! Tests of the simulator itself. They share one binary because each binary would compile Raft
//! again.

mod events;
mod group;
mod history;
mod mutants;
mod nodes;
mod runner;

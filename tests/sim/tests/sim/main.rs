//! Tests of the simulator itself, and the simulations of `make test` and of the gate. They share
//! one binary because each binary would compile Raft again.

mod events;
mod gate;
mod group;
mod history;
mod mutants;
mod nodes;
mod program;
mod quick;
mod runner;

//! The simulator by itself. One program, since each would compile Raft again.

mod events;
mod group;
mod history;
mod mutants;
mod nodes;
mod play;

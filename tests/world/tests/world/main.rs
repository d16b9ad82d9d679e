//! Tests of the simulated world itself. They are one binary, to avoid linking all dependencies
//! several times.

mod exec;
mod net;
mod pg;

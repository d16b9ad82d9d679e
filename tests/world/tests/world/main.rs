//! The simulated world by itself. One program, since each would be linked with everything again.

mod exec;
mod net;
mod pg;

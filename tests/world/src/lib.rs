//! The deterministic simulated world in which production code runs during a simulation.
//!
//! A seed determines a run byte for byte. The only production code that this crate uses is the
//! domain and the host's clock and watch types.

pub mod check;
pub mod clients;
pub mod exec;
pub mod net;
pub mod pg;
pub mod schedule;
pub mod shrink;
pub mod timeline;

//! The leader's loop: observe, plan, propose.
//!
//! Owns the leader's memory (observations and the ledger of leases), the loop that plans, and the
//! answers to agents. Every controller runs it; it acts only while its node leads the Raft group,
//! and forgets everything when it gains that anew. May import the domain, the session's messages,
//! the Raft handle, `view`, `watch`, the runtime, the clock, and for its side of gRPC `net` and the generated code.

mod consensus;
pub mod decided;
mod leave;
mod level;
mod memory;
mod news;
mod nodes;
mod pace;
mod service;
mod task;

pub use consensus::Consensus;
pub use leave::leave_leadership;
pub use memory::Memory;
pub use nodes::run as change_nodes;
pub use service::{Awaited, Service};
pub use task::{Options, run};

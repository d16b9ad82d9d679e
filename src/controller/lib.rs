//! The Raft leader's control loop: observe, plan, propose.
//!
//! This module holds the leader's in-memory state (observations and the lease ledger), the planning
//! loop, and the RPC service for agents. Every controller runs it. It acts only while its node is
//! the Raft leader, and discards its memory each time it becomes leader.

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
pub use leave::hand_over_leadership;
pub use memory::LeaderMemory;
pub use nodes::run as change_nodes;
pub use service::{AwaitedProxies, ControllerService};
pub use task::{Options, run};

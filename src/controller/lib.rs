//! The Raft leader's control loop: observe, plan, propose.
//!
//! This module holds the leader's in-memory state (observations and the lease ledger), the planning
//! loop, and the RPC service for agents. Every controller runs it. It acts only while its node is
//! the Raft leader, and discards its memory each time it becomes leader.

#![forbid(unsafe_code)]

mod admission;
mod barrier_batch;
mod catalogs;
mod change_index;
mod consensus;
mod contact_rounds;
pub mod decision_log;
mod drain;
mod elections;
mod feature_level;
mod flush_recorder;
mod leadership_transfer;
mod liveness;
mod memory;
mod node_changes;
mod plan_loop;
mod poll;
mod proposal_queue;
mod proposals;
mod record_writer;
mod rejections;
mod schedule;
mod service;
mod sessions;
mod shutdown;
mod transitions;

pub use admission::Admission;
pub use consensus::Consensus;
pub use elections::announce_leaders;
pub use memory::LeaderMemory;
pub use node_changes::change_nodes;
pub use plan_loop::{Options, run};
pub use service::{AwaitedProxies, ControllerService};
pub use shutdown::hand_over_leadership;

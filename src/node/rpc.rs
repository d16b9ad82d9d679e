//! The node's gRPC server, and the transports between nodes: Raft messages, and the requests of
//! agents to the Raft leader.

pub mod agent_client;
pub mod agent_server;
pub mod gate;
pub(crate) mod peer;
pub mod raft;
mod renewal_client;
pub mod renewal_server;
pub(crate) mod server;

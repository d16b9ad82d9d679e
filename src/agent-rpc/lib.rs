//! RPC between agents and the control plane leader.
//!
//! Contains the messages, the transport, and the agent's client, which follows the leader. The
//! server side is in `controller`.
//!
//! An agent registers its members, reports their status, long-polls for the committed state, renews
//! its leases and, on request, sends PostgreSQL's settings catalog. Each call has one reply, so
//! that a lost, a slow and a simulated leader look the same. One call is between agents: a primary
//! that cannot reach any controller asks its peers to promise not to take part in a grant.

#![forbid(unsafe_code)]

pub mod client;
pub mod forwarding;
pub mod pacing;
pub mod pipeline;
pub mod renewals;
pub mod reports;
pub mod wire;

pub use client::{RpcClient, RpcFailure};
pub use wire::{Method, PromiseHandler, RpcError, Transport, TransportError};

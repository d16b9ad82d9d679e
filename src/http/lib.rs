//! The node's HTTP server: Patroni-compatible health checks and JSON endpoints, Prometheus metrics,
//! and the web UI.
//!
//! Except for the web UI, every response is a pure function of a [`NodeSnapshot`], a snapshot that the
//! node provides. Those handlers never query PostgreSQL, wait for a controller or change any state.

// Uses real sockets and real time, because the simulator has no HTTP clients.
#![allow(clippy::disallowed_methods)]

mod answer;
mod document;
mod health;
pub mod metrics;
pub mod page;
mod request;
mod server;
mod sight;
mod words;

#[cfg(test)]
mod fixture;

pub use answer::{HttpPort, HttpResponse, handle_request};
pub use metrics::FailoverCounter;
pub use request::{HttpCaller, HttpRequest};
pub use server::serve;
pub use sight::{
    ClusterSnapshot, LeaderClusterStatus, MemberSnapshot, NodeSnapshot, RaftSnapshot, VoterSnapshot,
};

#[cfg(test)]
mod tests;

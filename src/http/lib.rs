//! The node's HTTP server: Patroni-compatible health checks and JSON endpoints, Prometheus metrics,
//! and the web UI.
//!
//! Except for the web UI and [`patroni_write`], every response is a pure function of a
//! [`NodeSnapshot`] that the node provides. Those handlers never query PostgreSQL, wait for a
//! controller or change any state.

#![forbid(unsafe_code)]
// Uses real sockets and real time, because the simulator has no HTTP clients.
#![allow(clippy::disallowed_methods)]

mod health;
pub mod metrics;
mod patroni;
mod patroni_json;
pub mod patroni_write;
mod request;
mod routes;
mod server;
mod snapshot;
mod token;
pub mod web_ui;

#[cfg(test)]
mod fixture;

pub use metrics::FailoverCounter;
pub use request::{HttpCaller, HttpRequest};
pub use routes::{HttpPort, HttpResponse, handle_request};
pub use server::serve;
pub use snapshot::{
    ClusterSnapshot, LeaderClusterStatus, MemberSnapshot, NodeSnapshot, RaftSnapshot, VoterSnapshot,
};
pub use token::{TokenError, api_token};

#[cfg(test)]
mod tests;

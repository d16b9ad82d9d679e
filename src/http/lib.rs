//! The node's HTTP server: Patroni-compatible health checks and JSON endpoints, Prometheus metrics,
//! and the web UI.
//!
//! Except for the web UI, every response is a pure function of a [`Sight`], a snapshot that the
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

pub use answer::{Answer, Port, answer};
pub use metrics::Tally;
pub use request::{Asked, Caller};
pub use server::serve;
pub use sight::{Cluster, Led, Other, Peer, Raft, Sight};

#[cfg(test)]
mod tests;

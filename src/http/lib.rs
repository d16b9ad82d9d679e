//! What a node answers over HTTP: health checks and the JSON of Patroni's API, as the tools that were made
//! for it ask for them, and metrics.
//!
//! Owns the paths, what they say, and the server. Every answer but those of the page is a pure function of
//! [`Sight`], one value that the node tells: nothing here asks PostgreSQL, waits for a controller, or
//! changes anything.
//!
//! ```text
//!   sight     what is known at the moment of a request
//!   words     its members in Patroni's words
//!   request   a path with its parameters, and who may not ask
//!   health    paths whose status code is the answer
//!   document  the JSON of a member and of its cluster
//!   answer    from a request to an answer
//!   metrics   the table of all metrics, their values, and the text that Prometheus reads
//!   page      all clusters in a browser, live, and what a person does there
//!   server    connections and their limits
//! ```

// Real sockets and real time: the simulator has nobody who checks.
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

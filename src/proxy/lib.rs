//! PostgreSQL proxy and connection pooler: routes clients to the current primary or to a standby.
//!
//! The crate handles each client session from its first byte. It learns the server addresses from
//! one watched value ([`Routes`]), does not know who supplies it, and depends on no other part of
//! the product.
//!
//! The modules cover:
//!
//! - Listeners and threads, settings, per-cluster state, and the gate that holds clients during a
//!   switchover.
//! - Routing: choice of a server, its role, standby lag, read/write splitting, and LSN tracking so
//!   that a client never reads an older state than before.
//! - Client handshake: PROXY protocol, TLS and TLS passthrough, the startup packet, and
//!   `pg_hba.conf` applied to the client's own address.
//! - Authentication: both sides of SCRAM without the password, verifier lookup, and keys shared
//!   between the sessions of a role.
//! - Wire protocol: message framing, buffering, transaction state, error responses and the relay.
//! - Session migration to a new primary: the SQL lexer, tracking of session state and prepared
//!   statements, and restoring them.
//! - Recovery of the requests, commits and listeners that the loss of a server interrupts.
//! - Transaction pooling.
//! - The commit guard, which holds back commits that the synchronous standbys have not flushed.
//! - Administration: client limits, cancel keys, statistics, the `hactl proxy` commands, and
//!   proxies from before a reload that still have clients.

// The proxy uses real sockets and real time, because the simulator has no clients.
#![allow(clippy::disallowed_methods)]

mod admin;
mod auth;
mod backend;
pub mod daemon;
mod frontend;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
mod message_stream;
mod pool;
mod processes;
mod reasons;
mod recovery;
mod routing;
mod session;
mod settings;
mod sql;
mod stats;
mod stream;
mod usage;

pub use admin::{ClientFilter, ClientId, ClientInfo, ClientState, InvalidClientId, truncate_name};
pub use auth::local_catalog::VerifierSource;
pub use backend::connector::CaBundle;
pub use frontend::certificate::Certificate;
pub use frontend::listener::{Proxy, StartError, TlsSources};
pub use pool::{PoolInfo, PoolStats, ServerInfo, ServerState};
pub use reasons::{DiscardReason, PinReason, UnpooledReason};
pub use routing::lag::LagEstimator;
pub use routing::read_consistency::parse_lsn;
pub use routing::routes::{ClusterRoutes, Routes, ServerEndpoint, StandbyRoute};
pub use settings::{ClusterSettings, PortKind, Settings};
pub use stats::{
    ClientIdentity, ClusterStats, REPORTED_SESSIONS_MAX, SessionCounters, SessionInfo, StatsHandle,
};
pub use usage::{Usage, UsageTracker};

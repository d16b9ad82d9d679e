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
//! - Transaction pooling.
//! - The commit guard, which holds back commits that the synchronous standbys have not flushed.
//! - Administration: client limits, cancel keys, statistics, the `hactl proxy` commands, and
//!   proxies from before a reload that still have clients.

// The proxy uses real sockets and real time, because the simulator has no clients.
#![allow(clippy::disallowed_methods)]

mod account;
mod admin;
mod arrival;
mod balancer;
mod certificate;
mod commit_guard;
mod credentials;
pub mod daemon;
mod flow;
mod hba;
mod lag;
mod login;
mod login_log;
mod moving;
mod neighbours;
mod opening;
mod own_query;
mod place;
mod pool;
mod positions;
mod prepared;
mod proxy;
mod reach;
mod reads;
mod relay;
mod role;
mod routes;
mod scram;
mod session;
mod sessions;
mod setting_names;
mod settings;
mod state;
mod stream;
mod talk;
mod touch;
#[cfg(feature = "fuzzing")]
pub mod trial;
mod tunnel;
mod usage;
mod verifiers;
mod wire;

pub use account::{
    ClientIdentity, ClusterStats, REPORTED_SESSIONS_MAX, SessionCounters, SessionInfo, StatsHandle,
};
pub use admin::{ClientFilter, ClientId, ClientInfo, ClientState, InvalidClientId, truncate_name};
pub use certificate::Certificate;
pub use lag::LagEstimator;
pub use pool::{PoolInfo, PoolStats, ServerInfo, ServerState};
pub use positions::parse_lsn;
pub use proxy::{Proxy, StartError, TlsSources};
pub use reach::CaBundle;
pub use routes::{ClusterRoutes, Routes, ServerEndpoint, StandbyRoute};
pub use settings::Network;
pub use settings::{
    ClusterSettings, Consistency, Encryption, PoolOverride, PoolSettings, PortKind, PrimaryReads,
    ServerEncryption, Settings,
};
pub use usage::{Usage, UsageTracker};
pub use verifiers::VerifierSource;

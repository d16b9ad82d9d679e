//! What the operator wants of the proxy.

use std::net::SocketAddr;
use std::time::Duration;

pub use quorate_config::{
    Consistency, Encryption, Network, PoolOverride, PoolSettings, PrimaryReads, ServerEncryption,
};

use crate::verifiers::Source;

/// Everything that a proxy is told before it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The clusters that it leads to.
    pub clusters: Vec<ClusterSettings>,
    /// Most clients at a time.
    pub clients_max: usize,
    /// Most sessions of one user at a time, for each cluster; `None` for no such bound.
    pub user_clients_max: Option<usize>,
    /// Most connections from one address at a time; `None` for no such bound.
    pub address_clients_max: Option<usize>,
    /// Most servers that are shared, for each user and database at each member.
    pub pool_size: usize,
    /// Further limits and timeouts of the pools.
    pub pool: PoolSettings,
    /// Longest wait of a client for a server.
    pub wait: Duration,
    /// How long a client may take for its first packet and its login, without that wait.
    pub login: Duration,
    /// Longest time for which new transactions wait before a switchover stops the old primary.
    pub drain: Duration,
    /// Whether only clients are let in that encrypt.
    pub encryption_required: bool,
    /// Whether the way to servers is encrypted.
    pub server_encryption: ServerEncryption,
    /// Load balancers, which say first whose connection they pass on.
    pub balancers: Vec<Network>,
    /// How many threads serve clients.
    pub threads: usize,
}

/// The ports of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Its name.
    pub name: String,
    /// Where clients are led to the primary.
    pub rw: Option<SocketAddr>,
    /// Where clients are led to a standby.
    pub ro: Option<SocketAddr>,
    /// Where clients share servers: each has one of the primary for the time of a transaction.
    pub pool: Option<SocketAddr>,
    /// The same, where standbys carry out what only reads.
    pub auto: Option<SocketAddr>,
    /// Most bytes of the log that a standby may lack for reads.
    pub lag_bytes_max: Option<u64>,
    /// How old what it shows may be, in milliseconds.
    pub lag_ms_max: Option<u64>,
    /// Whether the primary serves reads of `ro`.
    pub primary_reads: PrimaryReads,
    /// Whose writes a client of `auto` and `ro` is to see at least.
    pub consistency: Consistency,
    /// With whom clients encrypt.
    pub encryption: Encryption,
    /// Whether the proxy checks `pg_hba.conf` against the client's own address and encryption.
    pub enforce_hba: bool,
    /// Where the passwords' verifiers are asked for. Without, sessions end with their primary.
    pub verifiers: Option<Source>,
}

/// What a port is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The primary.
    Rw,
    /// A standby.
    Ro,
}

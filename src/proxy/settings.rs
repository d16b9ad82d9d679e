//! Configuration types of the proxy.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_config::{
    Consistency, Encryption, LoginSettings, Network, PoolSettings, PrimaryReads, ServerEncryption,
};

use crate::auth::local_catalog::VerifierSource;

/// Startup configuration of a proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub clusters: Vec<ClusterSettings>,
    /// Maximum number of concurrent clients.
    pub clients_max: usize,
    /// Maximum number of concurrent sessions per user and cluster; `None` for no limit.
    pub user_clients_max: Option<usize>,
    /// Maximum number of concurrent connections per client address; `None` for no limit.
    pub address_clients_max: Option<usize>,
    /// Maximum number of pooled server connections per user, database and member.
    pub pool_size: usize,
    /// Further limits and timeouts of the pools.
    pub pool: PoolSettings,
    /// Maximum time that a client waits for a server.
    pub wait_timeout: Duration,
    /// Timeout for the startup packet and authentication, not counting the wait for a server.
    pub login_timeout: Duration,
    /// Maximum time for which new transactions are paused before a switchover stops the old
    /// primary.
    pub drain_timeout: Duration,
    /// Time after which a replaced process disconnects its clients.
    pub retire_after: Option<Duration>,
    /// The databases that are paused at the start, each after the name of its cluster.
    pub paused: Vec<(String, String)>,
    pub login: LoginSettings,
    /// Whether clients must use TLS.
    pub encryption_required: bool,
    /// TLS mode for server connections.
    pub server_encryption: ServerEncryption,
    /// Networks of load balancers that send a PROXY protocol header.
    pub proxy_protocol_from: Vec<Network>,
    /// Number of worker threads.
    pub threads: usize,
}

/// Ports and routing settings of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    pub name: String,
    /// Address of the port that routes to the primary.
    pub rw: Option<SocketAddr>,
    /// Address of the port that routes to a standby.
    pub ro: Option<SocketAddr>,
    /// Address of the transaction pooling port for the primary.
    pub pool: Option<SocketAddr>,
    /// Address of the transaction pooling port with read/write splitting.
    pub auto: Option<SocketAddr>,
    /// Maximum replay lag, in bytes of WAL, of a standby that serves reads.
    pub lag_bytes_max: Option<u64>,
    /// Maximum replay lag, in milliseconds, of a standby that serves reads.
    pub lag_ms_max: Option<u64>,
    /// Whether the primary serves clients of the `ro` port.
    pub primary_reads: PrimaryReads,
    /// Read-your-writes scope for the `auto` and `ro` ports.
    pub consistency: Consistency,
    /// TLS termination or passthrough.
    pub encryption: Encryption,
    /// Whether the proxy checks `pg_hba.conf` against the client's own address and encryption.
    pub enforce_hba: bool,
    /// Whether the proxy determines the outcome of a commit that a failover has interrupted.
    pub resolve_commits: bool,
    /// Source of the SCRAM verifiers with which the proxy logs in for clients. Without one,
    /// sessions cannot migrate and end when their primary is lost.
    pub verifiers: Option<VerifierSource>,
}

/// The kind of server that a port routes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    /// The port routes to the primary.
    Rw,
    /// The port routes to a standby.
    Ro,
}

//! Types for the proxy and connection pool options, shared by the configuration parser and the
//! proxy.

use std::path::PathBuf;
use std::time::Duration;

/// How clients reach the proxy, and what it keeps of their logins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginSettings {
    /// Directory with a Unix socket for each port.
    pub socket_dir: Option<PathBuf>,
    /// The `pg_hba.conf` methods whose cleartext passwords the proxy keeps, to log in again.
    pub reuse_passwords: Vec<String>,
}

impl Default for LoginSettings {
    fn default() -> Self {
        // The other methods often take one-time passwords.
        Self { socket_dir: None, reuse_passwords: vec!["password".to_owned(), "ldap".to_owned()] }
    }
}

/// Limits and timeouts of transaction pooling. Every limit applies per member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolSettings {
    /// Number of connections to the primary that a pool keeps open while it has clients.
    pub min_pool_size: usize,
    /// Maximum number of pinned server connections per user and database that do not count against
    /// the pool size.
    pub pinned_max: usize,
    /// Maximum number of server connections to one database, across all users.
    pub database_servers_max: Option<usize>,
    /// Maximum number of server connections of one user, across all databases.
    pub user_servers_max: Option<usize>,
    /// Maximum number of server connections across all pools.
    pub servers_max: Option<usize>,
    /// Pool limits for particular users and databases. For each limit, the first matching entry
    /// that sets it applies.
    pub overrides: Vec<PoolOverride>,
    /// An unused server connection is closed after this time.
    pub server_idle_timeout: Duration,
    /// A server connection is closed at the first transaction boundary after this time, unless it
    /// is pinned.
    pub server_lifetime: Duration,
    /// A client that is idle outside a transaction is disconnected after this time.
    pub client_idle_timeout: Option<Duration>,
    /// A client that is idle inside a transaction is disconnected after this time.
    pub idle_in_transaction_timeout: Option<Duration>,
    /// How long a client that sends transactions back to back keeps its server connection while
    /// others wait.
    pub time_slice: Duration,
    /// Extensions that the operator declares to keep no state in a session.
    pub stateless_extensions: Vec<String>,
}

impl Default for PoolSettings {
    fn default() -> Self {
        Self {
            min_pool_size: 0,
            pinned_max: 50,
            database_servers_max: None,
            user_servers_max: None,
            servers_max: None,
            overrides: Vec::new(),
            server_idle_timeout: Duration::from_secs(60),
            server_lifetime: Duration::from_secs(3600),
            client_idle_timeout: None,
            idle_in_transaction_timeout: None,
            time_slice: Duration::from_millis(50),
            stateless_extensions: Vec::new(),
        }
    }
}

/// Limits of the pools that match a user, a database, or both.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolOverride {
    /// The user whose connection pools get these limits; `None` matches every user.
    pub user: Option<String>,
    /// The database whose connection pools get these limits; `None` matches every database.
    pub database: Option<String>,
    /// Replaces `pool_size` for each matching pool.
    pub pool_size: Option<usize>,
    /// Replaces [`PoolSettings::min_pool_size`] for each matching pool.
    pub min_pool_size: Option<usize>,
    /// Replaces [`PoolSettings::pinned_max`] for each matching pool.
    pub pinned_max: Option<usize>,
    /// Maximum number of server connections of all matching pools together.
    pub servers_max: Option<usize>,
}

/// Whether the primary serves read-only clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrimaryReads {
    /// The primary serves read-only clients only if no standby can.
    Fallback,
    /// The primary always serves read-only clients, like a standby.
    Always,
    Never,
}

/// Selects where a client's TLS connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encryption {
    /// The proxy terminates the client's TLS connection.
    Terminate,
    /// The proxy passes the client's TLS connection through to the PostgreSQL server.
    Passthrough,
}

/// TLS mode for the proxy's connections to PostgreSQL servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerEncryption {
    /// Never use TLS.
    Disable,
    /// Use TLS if the server supports it.
    Prefer,
    /// Require TLS and verify the server's identity.
    Verify,
}

/// Read-your-writes scope: the writes that a client is guaranteed to see on a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Reads on a standby see the session's own earlier writes.
    Session,
    /// Reads on a standby see the earlier writes of all clients of this proxy with the same user
    /// and database.
    User,
}

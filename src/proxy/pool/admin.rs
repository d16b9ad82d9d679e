//! What an operator can see of the pools, and do to them.

use std::time::Duration;

use super::Pools;

/// The server connections of one user and database at one member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolInfo {
    /// The member's `host:port`.
    pub address: String,
    /// The user.
    pub user: String,
    /// The database.
    pub database: String,
    /// Maximum number of shared connections.
    pub size: usize,
    /// Maximum number of pinned connections in addition to those.
    pub pinned_max: usize,
    /// Number of clients that wait for a connection.
    pub waiting: usize,
    /// How long the first of them has waited.
    pub longest_wait: Duration,
    /// The open connections.
    pub servers: Vec<ServerInfo>,
    /// Counters since the pool was created.
    pub stats: PoolStats,
}

/// Counters of one pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PoolStats {
    /// Completed transactions.
    pub transactions: u64,
    /// Times that a connection was reset for another client.
    pub handoffs: u64,
    /// Connections opened.
    pub connects: u64,
    /// Total time that clients have waited for a connection.
    pub wait_time: Duration,
    /// Clients that were disconnected because no connection became free in time.
    pub wait_timeouts: u64,
}

/// One server connection of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerInfo {
    /// The backend's process ID, as in `pg_stat_activity`.
    pub pid: u32,
    /// What it is used for.
    pub state: ServerState,
    /// The process ID in the cancel key of the client that it is attached to.
    pub client: Option<u32>,
    /// Time since it was opened.
    pub age: Duration,
}

/// What a server connection is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    /// Its client is in a transaction.
    Active,
    /// Its client is between transactions, and releases it when another client needs it.
    Idle,
    /// Its client has session state that cannot move to another connection.
    Pinned,
    /// It has no client.
    Free,
}

impl Pools {
    /// The pools of a cluster.
    pub(crate) fn list(&self, _cluster: &str) -> Vec<PoolInfo> {
        Vec::new()
    }

    /// Closes the matching connections: free ones now, others at their next transaction boundary, pinned ones when
    /// they are unpinned. Returns how many there are.
    pub(crate) fn reconnect(
        &self,
        _cluster: &str,
        _user: Option<&str>,
        _database: Option<&str>,
    ) -> usize {
        0
    }

    /// Makes new transactions on a database wait, and closes its connections as [`Self::reconnect`] does.
    pub(crate) fn pause(&self, _cluster: &str, _database: &str) {}

    /// Ends a pause.
    pub(crate) fn resume(&self, _cluster: &str, _database: &str) {}

    /// The paused databases of a cluster.
    pub(crate) fn paused(&self, _cluster: &str) -> Vec<String> {
        Vec::new()
    }
}

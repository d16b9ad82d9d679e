//! Administration of a running proxy: lists its clients and pools, terminates clients, and pauses
//! databases.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_config::Consistency;
use quorate_pgwire::protocol::NAME_BYTES_MAX;
use quorate_types::hex;

use crate::pool::{PoolInfo, ServerState};
use crate::routing::cluster::ClusterHandle;
use crate::stats::{ClientIdentity, StatsHandle};

/// A retiring process disconnects this many clients per interval, so that their logins at the
/// current process are spread out.
const RETIRE_BATCH: usize = 20;
const RETIRE_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies a client connection among all proxies. It is random, so it is not reused as process
/// IDs are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub(crate) [u8; 6]);

/// The text is not a [`ClientId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a client ID has 12 hexadecimal digits, as in the output of `hactl proxy clients`")]
pub struct InvalidClientId;

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for ClientId {
    type Err = InvalidClientId;

    fn from_str(text: &str) -> Result<Self, InvalidClientId> {
        hex::decode(text).and_then(|bytes| bytes.try_into().ok()).map(Self).ok_or(InvalidClientId)
    }
}

/// Selects the proxy's clients or pools for an administrative command. Every field that is set has
/// to match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientFilter {
    pub user: Option<String>,
    pub database: Option<String>,
    pub client: Option<ClientId>,
    /// The process ID of a backend, as in `pg_stat_activity`.
    pub backend_pid: Option<u32>,
}

impl ClientFilter {
    /// Creates a filter that matches all clients and pools of one database.
    pub fn database(name: &str) -> Self {
        Self { database: Some(name.to_owned()), ..Self::default() }
    }

    pub(crate) fn matches_login(&self, user: &str, database: &str) -> bool {
        self.user.as_ref().is_none_or(|wanted| wanted == user)
            && self.database.as_ref().is_none_or(|wanted| wanted == database)
    }
}

/// A client that has logged in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientInfo {
    pub id: ClientId,
    /// The process ID in the client's cancel key, by which [`crate::ServerInfo::client`] refers to
    /// the client.
    pub key_pid: u32,
    /// The client's user, application, address and proxy port.
    pub identity: ClientIdentity,
    /// The client's TCP port; 0 behind a load balancer.
    pub client_port: u16,
    pub database: String,
    /// Time since the client logged in.
    pub age: Duration,
    pub state: ClientState,
    /// Time since the client became active or began to wait; zero if idle.
    pub state_age: Duration,
    /// Whether the client uses transaction pooling.
    pub pooled: bool,
    /// Whether the client's session state pins its pooled connection, so that no other client can
    /// use it.
    pub pinned: bool,
    /// Label of the reason why a client of a pooled port is pinned or not pooled.
    pub unshared_reason: Option<&'static str>,
    /// Why the session cannot migrate to another server.
    pub unmovable_reason: Option<String>,
    /// The `host:port` of the server and the process ID of the backend that the client is attached
    /// to.
    pub backend: Option<(String, u32)>,
}

/// Activity state of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientState {
    /// Outside a transaction.
    Idle,
    /// Running a statement or inside a transaction.
    Active,
    /// Waiting for a server connection.
    Waiting,
}

impl StatsHandle {
    fn cluster_handle(&self, cluster: &str) -> Option<&ClusterHandle> {
        self.cluster_handles.iter().map(|handle| &**handle).find(|handle| *handle.name == *cluster)
    }

    /// The names of the clusters that the proxy serves.
    pub fn clusters(&self) -> Vec<String> {
        self.cluster_handles.iter().map(|handle| handle.name.to_string()).collect()
    }

    /// The names of a cluster's members by their `host:port`.
    pub fn members(&self, cluster: &str) -> BTreeMap<String, String> {
        let Some(routes) = self.cluster_handle(cluster).map(ClusterHandle::snapshot) else {
            return BTreeMap::new();
        };
        routes
            .cluster
            .servers()
            .map(|server| (server.address.clone(), server.name.clone()))
            .collect()
    }

    /// The matching clients on all ports of a cluster, oldest first.
    pub fn clients(&self, cluster: &str, filter: &ClientFilter) -> Vec<ClientInfo> {
        let Some(handle) = self.cluster_handle(cluster) else { return Vec::new() };
        let pools = self.pools.list(cluster);
        let servers = pools.iter().flat_map(|pool| pool.servers.iter().map(move |s| (pool, s)));
        let pinned: BTreeSet<u32> = servers
            .clone()
            .filter(|(_, server)| server.state == ServerState::Pinned)
            .filter_map(|(_, server)| server.client)
            .collect();
        let pooled: BTreeSet<(&str, u32)> =
            servers.map(|(pool, server)| (pool.address.as_str(), server.pid)).collect();

        let mut clients = self.sessions.list(cluster, filter);
        for client in &mut clients {
            let port_is_pooled = match client.identity.port {
                "rw" => false,
                "ro" => handle.settings.consistency == Consistency::User,
                _ => true,
            };
            // A client that the proxy cannot log in for has a dedicated connection on any port.
            let backend = client.backend.as_ref().map(|(address, pid)| (address.as_str(), *pid));
            client.pooled = port_is_pooled && backend.is_none_or(|b| pooled.contains(&b));
            client.pinned = pinned.contains(&client.key_pid);
        }
        if let Some(wanted) = filter.backend_pid {
            clients.retain(|client| client.backend.as_ref().is_some_and(|(_, pid)| *pid == wanted));
        }
        clients.sort_by_key(|client| std::cmp::Reverse(client.age));
        clients
    }

    /// The pools of a cluster that match the filter's user and database.
    pub fn pools(&self, cluster: &str, filter: &ClientFilter) -> Vec<PoolInfo> {
        let mut pools = self.pools.list(cluster);
        pools.retain(|pool| filter.matches_login(&pool.user, &pool.database));
        pools
    }

    /// Terminates the matching clients with SQLSTATE 57P01 and cancels their statements. Returns
    /// their IDs. They disappear from [`Self::clients`] once they have disconnected.
    pub fn kill(&self, cluster: &str, filter: &ClientFilter) -> BTreeSet<ClientId> {
        let ids = self.clients(cluster, filter).iter().map(|client| client.id).collect();
        self.sessions.kill(&ids);
        ids
    }

    /// Gradually disconnects the clients of one cluster or of all, each between two transactions.
    /// Returns when the process has no clients left.
    pub async fn retire(&self, cluster: Option<&str>) {
        // A client that is still logging in gets its session later.
        while self.sessions.count() > 0 {
            self.sessions.retire(cluster, RETIRE_BATCH);
            tokio::time::sleep(RETIRE_INTERVAL).await;
        }
    }

    /// Returns the PIDs of the running processes that this one has replaced, if it is the current
    /// one.
    pub(crate) fn predecessors(&self, cluster: &str) -> Vec<i32> {
        let handle = self.cluster_handle(cluster).filter(|_| !self.processes.is_replaced());
        handle.map(|handle| handle.siblings.predecessors()).unwrap_or_default()
    }

    /// Closes the pooled connections that match the filter's user and database, each as soon as it
    /// is outside a transaction and not pinned. Returns how many there are.
    pub fn reconnect(&self, cluster: &str, filter: &ClientFilter) -> usize {
        self.pools.reconnect(cluster, filter.user.as_deref(), filter.database.as_deref())
    }

    /// Makes new transactions of a database's pooled clients wait, and closes its pooled
    /// connections.
    pub fn pause(&self, cluster: &str, database: &str) {
        self.pools.set_paused(cluster, database, true);
    }

    /// Resumes a paused database, so that its pooled clients can start transactions again.
    pub fn resume(&self, cluster: &str, database: &str) {
        self.pools.set_paused(cluster, database, false);
    }

    /// The paused databases of a cluster.
    pub fn paused(&self, cluster: &str) -> Vec<String> {
        self.pools.paused(cluster)
    }
}

/// Truncates a name from a startup message as PostgreSQL does, at a character boundary.
pub fn truncate_name(name: &str) -> &str {
    let mut ends = (0..=name.len().min(NAME_BYTES_MAX)).rev();
    ends.find_map(|end| name.get(..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_id_round_trips_and_rejects_other_text() {
        let id = ClientId([0, 1, 0xab, 3, 4, 0xff]);
        assert_eq!(id.to_string(), "0001ab0304ff");
        assert_eq!("0001AB0304ff".parse(), Ok(id));
        for bad in ["", "1234", "+001ab0304ff", "0001ab0304fg", "0001ab0304ff0", "ääääää"] {
            assert_eq!(bad.parse::<ClientId>(), Err(InvalidClientId), "{bad}");
        }
    }

    #[test]
    fn names_are_truncated_at_a_character_boundary() {
        assert_eq!(truncate_name("app"), "app");
        assert_eq!(truncate_name(&"x".repeat(5000)).len(), 63);
        assert_eq!(truncate_name(&"ä".repeat(40)), "ä".repeat(31));
    }
}

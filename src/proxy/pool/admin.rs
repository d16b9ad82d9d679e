//! Pool administration: listings, counters and reconnect.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_types::lock::MutexExt;

use super::allocator::{PoolState, Pools};
use super::limits::matches;
use super::slot::{SlotStatus, SlotUsage};

/// The server connections of one user and database at one member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolInfo {
    /// The member's `host:port`.
    pub address: String,
    pub user: String,
    pub database: String,
    /// Maximum number of server connections that the pool's clients share.
    pub size: usize,
    /// Maximum number of connections pinned to one client each, in addition to the pool's shared
    /// connections.
    pub pinned_max: usize,
    /// Number of clients that wait for a connection.
    pub waiting: usize,
    /// How long the first client in the queue has waited for a connection.
    pub longest_wait: Duration,
    /// The pool's open server connections.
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
    /// Times that a session needed no inspection, because it had provably left no state.
    pub skipped_inspections: u64,
    /// Number of server connections that the pool has opened.
    pub connects: u64,
    /// Total time that clients have waited for a connection.
    pub wait_time: Duration,
    /// Clients that were disconnected because no connection became free in time.
    pub wait_timeouts: u64,
}

/// One server connection of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerInfo {
    /// The backend's process ID, as in `pg_stat_activity`; 0 while the connection is being opened.
    pub pid: u32,
    pub state: ServerState,
    /// The client attached to this server connection, identified by the process ID in its cancel
    /// key.
    pub client: Option<u32>,
    /// Time since the server connection was opened.
    pub age: Duration,
}

/// Usage state of a server connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    /// The attached client is in a transaction.
    Active,
    /// The attached client is between transactions, and releases the connection when another client
    /// needs it.
    Idle,
    /// The attached client has session state that cannot move to another connection.
    Pinned,
    /// No client is attached to the server connection.
    Free,
}

/// The counters behind [`PoolStats`].
#[derive(Debug, Default)]
pub(super) struct PoolCounters {
    transactions: AtomicU64,
    handoffs: AtomicU64,
    skipped_inspections: AtomicU64,
    connects: AtomicU64,
    wait_micros: AtomicU64,
    wait_timeouts: AtomicU64,
}

impl PoolCounters {
    pub(super) fn count_transactions(&self, count: u64) {
        self.transactions.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn count_handoff(&self) {
        self.handoffs.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_skipped_inspection(&self) {
        self.skipped_inspections.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_connect(&self) {
        self.connects.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_wait(&self, time: Duration) {
        self.wait_micros
            .fetch_add(u64::try_from(time.as_micros()).unwrap_or_default(), Ordering::Relaxed);
    }

    pub(super) fn count_wait_timeout(&self) {
        self.wait_timeouts.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn has_connected(&self) -> bool {
        self.connects.load(Ordering::Relaxed) > 0
    }

    fn stats(&self) -> PoolStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PoolStats {
            transactions: read(&self.transactions),
            handoffs: read(&self.handoffs),
            skipped_inspections: read(&self.skipped_inspections),
            connects: read(&self.connects),
            wait_time: Duration::from_micros(read(&self.wait_micros)),
            wait_timeouts: read(&self.wait_timeouts),
        }
    }
}

fn server_info(status: &Arc<SlotStatus>) -> ServerInfo {
    let client = Some(status.client.load(Ordering::Relaxed)).filter(|pid| *pid != 0);
    let state = match status.usage() {
        SlotUsage::Active => ServerState::Active,
        SlotUsage::Pinned => ServerState::Pinned,
        SlotUsage::Idle | SlotUsage::Releasing if client.is_some() => ServerState::Idle,
        SlotUsage::Idle | SlotUsage::Releasing | SlotUsage::Closing | SlotUsage::Free => {
            ServerState::Free
        }
    };
    let pid = status.backend.get().map_or(0, |(pid, _)| *pid);
    ServerInfo { pid, state, client, age: status.created.elapsed() }
}

fn pool_info(state: &PoolState) -> PoolInfo {
    let pool = &state.pool;
    PoolInfo {
        address: pool.address.to_string(),
        user: pool.group.user.clone(),
        database: pool.group.database.clone(),
        size: pool.limits.size,
        pinned_max: pool.limits.pinned_max,
        waiting: state.waiters.len(),
        longest_wait: state
            .waiters
            .front()
            .map(|waiter| waiter.since.elapsed())
            .unwrap_or_default(),
        servers: state.slots.values().map(server_info).collect(),
        stats: pool.counters.stats(),
    }
}

impl Pools {
    /// The pools of a cluster.
    pub(crate) fn list(&self, cluster: &str) -> Vec<PoolInfo> {
        let registry = self.registry.lock_unpoisoned();
        registry
            .pools
            .values()
            .filter(|state| state.is_shared() && state.pool.group.cluster == cluster)
            .map(pool_info)
            .collect()
    }

    /// Counts the pooled server connections to these addresses. Returns how many are in use, and
    /// how many another client could get.
    pub(crate) fn count_connections(&self, addresses: &[&str]) -> (usize, usize) {
        let registry = self.registry.lock_unpoisoned();
        let pools = registry
            .pools
            .values()
            .filter(|state| state.is_shared() && addresses.contains(&&*state.pool.address));
        pools.flat_map(|state| state.slots.values()).fold((0, 0), |(busy, free), status| {
            match status.usage() {
                SlotUsage::Active | SlotUsage::Pinned => (busy + 1, free),
                SlotUsage::Idle | SlotUsage::Releasing | SlotUsage::Closing | SlotUsage::Free => {
                    (busy, free + 1)
                }
            }
        })
    }

    /// Closes the matching connections: free ones now, others at their next transaction boundary,
    /// pinned ones when they are unpinned. Returns how many there are.
    pub(crate) fn reconnect(
        self: &Arc<Self>,
        cluster: &str,
        user: Option<&str>,
        database: Option<&str>,
    ) -> usize {
        self.update(|registry, deferred| {
            let mut count = 0;
            for state in registry.pools.values_mut().filter(|state| state.is_shared()) {
                if state.pool.group.cluster == cluster && matches(user, database, &state.pool.group)
                {
                    count += state.slots.len();
                    state.slots.values().for_each(|status| status.retire());
                    state.free.drain(..).for_each(|server| deferred.close(server));
                }
            }
            count
        })
    }
}

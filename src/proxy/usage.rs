//! Statistics per user and database, for metrics.
//!
//! Pools come and go with members and clients, and their counters with them. [`UsageTracker`] adds
//! up what they have counted between two samples, so that its totals never decrease.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::admin::{ClientInfo, ClientState, truncate_name};
use crate::pool::{PoolInfo, PoolStats, ServerState};

/// User and database name of the metrics entry that sums up all users and databases beyond the
/// limit on tracked entries.
pub const OTHER: &str = "(other)";

/// A user and a database.
type Login = (String, String);

/// The clients and pooled connections of one user and database, across all members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Clients on all ports.
    pub clients: usize,
    /// Clients that wait for a server connection.
    pub waiting: usize,
    /// The longest time that any currently waiting client has waited for a server connection.
    pub longest_wait: Duration,
    /// Connections in [`ServerState::Active`].
    pub active: usize,
    /// Connections in [`ServerState::Idle`].
    pub idle: usize,
    /// Connections in [`ServerState::Pinned`].
    pub pinned: usize,
    /// Connections in [`ServerState::Free`].
    pub free: usize,
    /// Cumulative pool counters of this user and database, since they were first tracked.
    pub totals: PoolStats,
}

impl Usage {
    /// Counts the connections of a pool by state.
    pub fn add_servers(&mut self, pool: &PoolInfo) {
        for server in &pool.servers {
            *match server.state {
                ServerState::Active => &mut self.active,
                ServerState::Idle => &mut self.idle,
                ServerState::Pinned => &mut self.pinned,
                ServerState::Free => &mut self.free,
            } += 1;
        }
    }

    fn add_counters(&mut self, before: PoolStats, now: PoolStats) {
        let before = if was_reset(before, now) { PoolStats::default() } else { before };
        let totals = &mut self.totals;
        totals.transactions += now.transactions - before.transactions;
        totals.handoffs += now.handoffs - before.handoffs;
        totals.connects += now.connects - before.connects;
        totals.wait_time += now.wait_time - before.wait_time;
        totals.wait_timeouts += now.wait_timeouts - before.wait_timeouts;
    }
}

/// Whether a pool was dropped and created again between two samples.
fn was_reset(before: PoolStats, now: PoolStats) -> bool {
    now.transactions < before.transactions
        || now.handoffs < before.handoffs
        || now.connects < before.connects
        || now.wait_time < before.wait_time
        || now.wait_timeouts < before.wait_timeouts
}

/// Keeps the [`Usage`] of a bounded number of users and databases of one cluster.
#[derive(Debug)]
pub struct UsageTracker {
    entries_max: usize,
    entries: BTreeMap<Login, Usage>,
    other: Option<Usage>,
    /// The counters of each pool at the last sample, by address, user and database.
    sampled: BTreeMap<[String; 3], PoolStats>,
}

impl UsageTracker {
    /// Tracks up to `entries_max` pairs of user and database by name, and the rest as `OTHER`.
    pub fn new(entries_max: usize) -> Self {
        Self { entries_max, entries: BTreeMap::new(), other: None, sampled: BTreeMap::new() }
    }

    /// Updates the statistics from the current clients and pools.
    pub fn sample(&mut self, clients: &[ClientInfo], pools: &[PoolInfo]) {
        let of_client = |client: &ClientInfo| login(&client.identity.user, &client.database);
        let of_pool = |pool: &PoolInfo| login(&pool.user, &pool.database);
        self.admit(clients.iter().map(of_client).chain(pools.iter().map(of_pool)).collect());
        for usage in self.entries.values_mut().chain(&mut self.other) {
            *usage = Usage { totals: usage.totals, ..Usage::default() };
        }
        for client in clients {
            let usage = self.entry(&of_client(client));
            usage.clients += 1;
            if client.state == ClientState::Waiting {
                usage.waiting += 1;
                usage.longest_wait = usage.longest_wait.max(client.state_age);
            }
        }
        let before = std::mem::take(&mut self.sampled);
        for pool in pools {
            let key = [&pool.address, &pool.user, &pool.database].map(String::clone);
            let usage = self.entry(&of_pool(pool));
            usage.add_servers(pool);
            usage.add_counters(before.get(&key).copied().unwrap_or_default(), pool.stats);
            self.sampled.insert(key, pool.stats);
        }
    }

    /// The user, the database and the statistics of each entry.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str, &Usage)> {
        let named = self.entries.iter().map(|((user, db), usage)| (&**user, &**db, usage));
        named.chain(self.other.iter().map(|usage| (OTHER, OTHER, usage)))
    }

    /// Starts tracking the given pairs of user and database, up to the limit. An unused entry stays
    /// until its slot is needed, so that its metric series does not disappear whenever its last
    /// client disconnects.
    fn admit(&mut self, in_use: BTreeSet<Login>) {
        let unused = self.entries.keys().filter(|login| !in_use.contains(*login));
        let mut unused: Vec<Login> = unused.cloned().collect();
        for login in in_use {
            if self.entries.contains_key(&login) {
                continue;
            }
            if self.entries.len() >= self.entries_max {
                let Some(evicted) = unused.pop() else { return };
                self.entries.remove(&evicted);
            }
            self.entries.insert(login, Usage::default());
        }
    }

    fn entry(&mut self, login: &Login) -> &mut Usage {
        self.entries.get_mut(login).unwrap_or_else(|| self.other.get_or_insert_default())
    }
}

fn login(user: &str, database: &str) -> Login {
    (truncate_name(user).to_owned(), truncate_name(database).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::ServerInfo;

    fn pool(address: &str, user: &str, transactions: u64) -> PoolInfo {
        let server =
            ServerInfo { pid: 1, state: ServerState::Free, client: None, age: Duration::ZERO };
        PoolInfo {
            address: address.to_owned(),
            user: user.to_owned(),
            database: "shop".to_owned(),
            servers: vec![server],
            stats: PoolStats { transactions, ..PoolStats::default() },
            ..PoolInfo::default()
        }
    }

    /// Samples `pools` and formats the user, free connections and transactions of each tracked
    /// entry for assertions.
    fn sample(tracker: &mut UsageTracker, pools: &[PoolInfo]) -> String {
        tracker.sample(&[], pools);
        let entries = tracker.entries();
        let rows =
            entries.map(|(user, _, u)| format!("{user} {} {}", u.free, u.totals.transactions));
        rows.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn totals_do_not_decrease_when_pools_are_dropped() {
        let tracker = &mut UsageTracker::new(10);
        assert_eq!(sample(tracker, &[pool("a", "app", 10), pool("b", "app", 5)]), "app 2 15");
        assert_eq!(sample(tracker, &[pool("b", "app", 7)]), "app 1 17");
        // The pool at b was created again between two samples.
        assert_eq!(sample(tracker, &[pool("a", "app", 1), pool("b", "app", 2)]), "app 2 20");
        assert_eq!(sample(tracker, &[]), "app 0 20");
    }

    #[test]
    fn entries_beyond_the_limit_are_summed_up() {
        let tracker = &mut UsageTracker::new(2);
        assert_eq!(sample(tracker, &[pool("a", "x", 1), pool("a", "y", 2)]), "x 1 1, y 1 2");
        let mut pools =
            vec![pool("a", "x", 1), pool("a", "y", 2), pool("a", "b", 4), pool("a", "c", 8)];
        assert_eq!(sample(tracker, &pools), "x 1 1, y 1 2, (other) 2 12");
        // An unused entry is evicted, and nothing is counted twice.
        pools.remove(0);
        assert_eq!(sample(tracker, &pools), "b 1 0, y 1 2, (other) 1 12");
    }
}

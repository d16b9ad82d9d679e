//! State shared by the pooled clients of one user and database, across all members of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::catalog::DatabaseScans;
use super::discards::Discards;
use super::login::LoginTicket;
use super::minimum::LatestLogin;
use super::routing::RoutingCache;
use super::startup_settings::VaryingSettings;
use crate::sql::stored_settings::StoredSettings;

/// Maximum number of concurrent client logins per user and database that are verified on a server
/// connection outside the pool.
pub(super) const LOGINS_MAX: usize = 2;
/// How long all clients of a user and database are assumed to need `lastval` after one of them has
/// called it.
const LASTVAL_TTL: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct PoolGroup {
    pub(super) cluster: String,
    pub(super) user: String,
    pub(super) database: String,
    clients: AtomicUsize,
    /// When a client has last connected or disconnected.
    last_client: Mutex<Instant>,
    last_ddl: Mutex<Option<Instant>>,
    /// When a client has last asked for `lastval` of an earlier transaction.
    last_lastval: Mutex<Option<Instant>>,
    pub(super) discards: Arc<Discards>,
    /// Set while a task keeps `min_pool_size` connections open.
    pub(super) latest_login: Mutex<Option<Arc<LatestLogin>>>,
    pub(super) logins: Semaphore,
    /// Whether the latest login has fired a trigger.
    pub(super) has_login_trigger: AtomicBool,
    /// Whether any backend has run without the server library.
    pub(super) has_lacked_library: AtomicBool,
    pub(super) tickets: Mutex<Vec<LoginTicket>>,
    /// By standby, because one that lags still has the old definitions.
    pub(super) routing_caches: Mutex<BTreeMap<Arc<str>, RoutingCache>>,
    pub(super) varying_settings: Mutex<VaryingSettings>,
    /// The custom settings that have been found in backends.
    pub(super) placeholders: Mutex<BTreeSet<String>>,
    pub(super) scans: Arc<DatabaseScans>,
    /// From the latest catalog scan, preferably of a primary.
    pub(super) stored_settings: Mutex<Option<Arc<StoredSettings>>>,
}

impl PoolGroup {
    pub(super) fn new(
        [cluster, user, database]: [String; 3],
        discards: Arc<Discards>,
        scans: Arc<DatabaseScans>,
    ) -> Self {
        Self {
            cluster,
            user,
            database,
            clients: AtomicUsize::new(0),
            last_client: Mutex::new(Instant::now()),
            last_ddl: Mutex::default(),
            last_lastval: Mutex::default(),
            discards,
            scans,
            latest_login: Mutex::default(),
            logins: Semaphore::new(LOGINS_MAX),
            has_login_trigger: AtomicBool::new(false),
            has_lacked_library: AtomicBool::new(false),
            tickets: Mutex::default(),
            routing_caches: Mutex::default(),
            varying_settings: Mutex::default(),
            placeholders: Mutex::default(),
            stored_settings: Mutex::default(),
        }
    }

    pub(super) fn clients(&self) -> usize {
        self.clients.load(Ordering::Relaxed)
    }

    /// Whether no client has been connected for this long.
    pub(super) fn is_unused_for(&self, time: Duration) -> bool {
        self.clients() == 0 && self.last_client.lock_unpoisoned().elapsed() >= time
    }

    pub(super) fn last_ddl(&self) -> Option<Instant> {
        *self.last_ddl.lock_unpoisoned()
    }

    pub(super) fn note_ddl(&self) {
        *self.last_ddl.lock_unpoisoned() = Some(Instant::now());
    }

    pub(super) fn uses_lastval(&self) -> bool {
        self.last_lastval.lock_unpoisoned().is_some_and(|at| at.elapsed() < LASTVAL_TTL)
    }

    pub(super) fn note_lastval(&self) {
        *self.last_lastval.lock_unpoisoned() = Some(Instant::now());
    }
}

/// Guard that counts one client as connected to its pool group (user and database) until dropped.
#[derive(Debug)]
pub(super) struct GroupMembership(pub(super) Arc<PoolGroup>);

impl GroupMembership {
    pub(super) fn new(group: Arc<PoolGroup>) -> Self {
        group.clients.fetch_add(1, Ordering::Relaxed);
        Self(group)
    }
}

impl Drop for GroupMembership {
    fn drop(&mut self) {
        *self.0.last_client.lock_unpoisoned() = Instant::now();
        self.0.clients.fetch_sub(1, Ordering::Relaxed);
    }
}

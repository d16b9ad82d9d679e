//! Assigns pooled server connections to clients, within the configured limits.
//!
//! A client that needs a connection gets, in this order: a free one of its class, a slot for a new
//! one, or the connection of the client that has been idle longest. Waiting clients are served in
//! order of arrival, with the exception in [`super::affinity`]. The lock is taken only when a
//! connection changes hands, never for a client that still has its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};
use std::time::Duration;

use quorate_config::PoolSettings;
use quorate_types::lock::MutexExt;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};

use super::admin::PoolCounters;
use super::affinity;
use super::cached_types::TypeOrigin;
use super::catalog::{PoolCatalogs, ScanRegistry};
use super::discards::Discards;
use super::group::{GroupMembership, PoolGroup};
use super::limits::{PoolKind, PoolLimits, SharedLimit};
use super::pause::{self, PauseChanges};
use super::server::{ConnectionClass, PooledServer};
use super::share::{PoolShare, ProcessLoads};
use super::slot::{Slot, SlotStatus, SlotUsage};
use super::slow_start::SlowStart;
use crate::frontend::startup::StartupMessage;
use crate::reasons::DiscardReason;
use crate::settings::Settings;

/// Interval at which free connections are checked for expiry, while there are pools.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a pool's last client has disconnected until its unused server connections are
/// closed. `DROP DATABASE` waits 5 s for them.
const NO_CLIENTS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an empty connection pool stays in the pool listing, with its counters.
const EMPTY_POOL_TTL: Duration = Duration::from_secs(300);
/// Once a client has waited this long for a pooled connection, other clients no longer keep theirs
/// between transactions for a time slice.
const URGENT_WAIT_THRESHOLD: Duration = Duration::from_secs(1);

/// The server connections of one user and database to one member.
#[derive(Debug)]
pub(super) struct Pool {
    pub(super) id: u64,
    pub(super) group: Arc<PoolGroup>,
    pub(super) address: Arc<str>,
    pub(super) limits: PoolLimits,
    pub(super) counters: PoolCounters,
    /// Connections up to this slot ID are kept for `min_pool_size`, however long they are idle.
    pub(super) last_kept_slot: AtomicU64,
    pub(super) catalogs: PoolCatalogs,
    pub(super) slow_start: SlowStart,
    /// Whether the newest connection has the server library.
    pub(super) has_library: Mutex<Option<bool>>,
    /// Whether a client is waiting for another client to release a connection of this pool.
    pub(super) is_wanted: AtomicBool,
    /// Whether a client has been waiting for a connection of this pool for at least
    /// [`URGENT_WAIT_THRESHOLD`].
    pub(super) is_urgent: AtomicBool,
}

/// A client's request for a connection.
#[derive(Debug, Clone)]
pub(super) struct ConnectionRequest {
    pub(super) class: Arc<ConnectionClass>,
    pub(super) epoch: Option<u64>,
    /// The IDs of the connection slot that the client last used in this pool, and of the client.
    pub(super) previous: Option<(u64, u64)>,
    /// Whether the proxy is able to open a new server connection for this client. If not, the
    /// client waits for an existing one.
    pub(super) can_open: bool,
    /// Why the client needs a connection that has never been used, if it does.
    pub(super) needs_unused: Option<DiscardReason>,
    /// The custom settings that the backend may have from earlier clients; `None` for any.
    pub(super) placeholders: Option<Arc<BTreeSet<String>>>,
    /// The types that the backend's functions may have cached; `None` for any.
    pub(super) types: Option<TypeOrigin>,
}

impl ConnectionRequest {
    /// Returns why a connection that is not accepted has to be replaced. `None` after a failover,
    /// when that is expected.
    fn mismatch(&self, server: &PooledServer) -> Option<DiscardReason> {
        let types = &server.backend.types;
        let reason = match (server.class == self.class, types.unused_reason(self.needs_unused)) {
            (false, _) => DiscardReason::StartupParameters,
            (true, Some(reason)) => reason,
            (true, None) if !types.suit(self.types.as_ref()) => DiscardReason::SearchPath,
            (true, None) => DiscardReason::CustomSetting,
        };
        (server.epoch == self.epoch).then_some(reason)
    }

    fn accepts(&self, server: &PooledServer) -> bool {
        let types = &server.backend.types;
        server.class == self.class
            && server.epoch == self.epoch
            && !(types.unused_reason(self.needs_unused).is_some() && server.last_client.is_some())
            && types.suit(self.types.as_ref())
            && self
                .placeholders
                .as_ref()
                .is_none_or(|own| server.backend.placeholders.created.is_subset(own))
    }
}

/// Result of a request for a connection.
#[derive(Debug)]
pub(super) enum Allocation {
    Server(Box<PooledServer>),
    /// Reserved capacity in the pool, with which the client opens a new server connection.
    Slot(Slot),
}

#[derive(Debug)]
pub(super) struct Waiter {
    id: u64,
    pub(super) since: Instant,
    request: ConnectionRequest,
    thread: ThreadId,
    reply: oneshot::Sender<Allocation>,
}

#[derive(Debug)]
pub(super) struct PoolState {
    pub(super) pool: Arc<Pool>,
    pub(super) slots: BTreeMap<u64, Arc<SlotStatus>>,
    /// The pool's free server connections, with the most recently used last.
    #[expect(clippy::vec_box, reason = "connections are large, and change hands in their boxes")]
    pub(super) free: Vec<Box<PooledServer>>,
    pub(super) waiters: VecDeque<Waiter>,
    pub(super) share: PoolShare,
}

impl PoolState {
    pub(super) fn is_shared(&self) -> bool {
        self.pool.limits.kind == PoolKind::Shared
    }

    /// The limits that apply to this process now.
    pub(super) fn limits(&self) -> &PoolLimits {
        self.share.limits.as_ref().unwrap_or(&self.pool.limits)
    }

    pub(super) fn count(&self, usage: SlotUsage) -> usize {
        self.slots.values().filter(|status| status.usage() == usage).count()
    }

    /// The number of connections that count against the pool size.
    fn shared(&self) -> usize {
        self.slots.len() - self.count(SlotUsage::Pinned).min(self.limits().pinned_max)
    }

    /// Chooses a free server connection for a client: the one that still has its session, or
    /// else the most recently used one on its thread.
    fn find_free(&self, request: &ConnectionRequest, thread: ThreadId) -> Option<usize> {
        let rank = |server: &PooledServer| {
            let last_use = server.last_client.map(|client| (server.slot.status.id, client));
            (last_use.is_some() && last_use == request.previous, server.home_thread == thread)
        };
        let mut best = None;
        for (index, server) in self.free.iter().enumerate().rev() {
            // The rank is much cheaper to compare than the class.
            let candidate = Some((rank(server), index));
            if candidate > best && request.accepts(server) {
                best = candidate;
            }
        }
        best.map(|(_, index)| index)
    }

    /// Chooses who gets the connection `free`, to which the waiter `first` is entitled.
    fn choose_waiter(&self, first: usize, free: usize) -> usize {
        let server = &self.free[free];
        let queue = self.waiters.range(first..).map(|waiter| {
            (waiter.since, waiter.thread == server.home_thread && waiter.request.accepts(server))
        });
        first + affinity::choose(queue, Instant::now)
    }

    fn take_free(&mut self, index: usize) -> Box<PooledServer> {
        let server = self.free.remove(index);
        server.slot.status.set(SlotUsage::Active);
        server
    }
}

/// Work deferred until the pool registry's lock is released, because it may drop a connection slot.
#[derive(Default)]
pub(super) struct DeferredWork {
    grants: Vec<(oneshot::Sender<Allocation>, Allocation)>,
    #[expect(clippy::vec_box, reason = "connections are large, and change hands in their boxes")]
    closes: Vec<Box<PooledServer>>,
}

impl DeferredWork {
    pub(super) fn close(&mut self, server: Box<PooledServer>) {
        server.slot.status.set(SlotUsage::Closing);
        self.closes.push(server);
    }
}

#[derive(Debug, Default)]
pub(super) struct PoolRegistry {
    groups: BTreeMap<[String; 3], Arc<PoolGroup>>,
    /// Pool IDs by cluster, user, database, server address and kind.
    ids: BTreeMap<([String; 4], PoolKind), u64>,
    pub(super) pools: BTreeMap<u64, PoolState>,
    /// IDs of the pools in which clients are waiting for a connection.
    contended: BTreeSet<u64>,
    /// The pools in which a client waits for a connection to be released (`is_wanted` is set).
    wanted: Vec<Arc<Pool>>,
    pub(super) loads: ProcessLoads,
}

/// All pools of the proxy.
#[derive(Debug)]
pub(crate) struct Pools {
    size: usize,
    pub(super) settings: PoolSettings,
    pub(super) registry: Mutex<PoolRegistry>,
    /// The databases in which an operator has paused new pooled transactions, each with the name of
    /// its cluster.
    pub(super) paused: watch::Sender<BTreeSet<(String, String)>>,
    pub(super) pause_changes: Mutex<PauseChanges>,
    /// Whether a newer process has taken over the ports.
    pub(crate) is_replaced: AtomicBool,
    pub(crate) scans: Arc<ScanRegistry>,
    discards: BTreeMap<String, Arc<Discards>>,
    next_id: AtomicU64,
    first_group: Notify,
}

impl Pools {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            size: settings.pool_size,
            settings: settings.pool.clone(),
            registry: Mutex::default(),
            paused: watch::Sender::new(settings.paused.iter().cloned().collect()),
            pause_changes: Mutex::new(pause::initial_changes(&settings.paused)),
            is_replaced: AtomicBool::new(false),
            scans: Arc::new(ScanRegistry::new(&settings.pool.stateless_extensions)),
            discards: settings.clusters.iter().map(|c| (c.name.clone(), Arc::default())).collect(),
            next_id: AtomicU64::new(1),
            first_group: Notify::new(),
        }
    }

    pub(crate) fn discards(&self, cluster: &str) -> Arc<Discards> {
        self.discards.get(cluster).cloned().unwrap_or_default()
    }

    /// Returns a new ID that is unique across the proxy's pools.
    pub(super) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Registers a client in the pool group for the user and database of its startup message.
    pub(super) fn join(&self, cluster: &str, start: &StartupMessage) -> GroupMembership {
        let key = [cluster.to_owned(), start.user.clone(), start.database()];
        let mut registry = self.registry.lock_unpoisoned();
        self.first_group.notify_one();
        let group = registry.groups.entry(key).or_insert_with_key(|key| {
            Arc::new(PoolGroup::new(
                key.clone(),
                self.discards(cluster),
                self.scans.of(cluster, &key[2]),
            ))
        });
        GroupMembership::new(group.clone())
    }

    /// Returns the pool of a user and database at one member. The pool exists for as long as they
    /// have clients.
    pub(super) fn pool(&self, group: &Arc<PoolGroup>, address: &str) -> Arc<Pool> {
        self.pool_of_kind(group, address, PoolKind::Shared)
    }

    pub(super) fn pool_of_kind(
        &self,
        group: &Arc<PoolGroup>,
        address: &str,
        kind: PoolKind,
    ) -> Arc<Pool> {
        let key = [&group.cluster, &group.user, &group.database, address].map(str::to_owned);
        let mut registry = self.registry.lock_unpoisoned();
        let id = *registry.ids.entry((key, kind)).or_insert_with(|| self.next_id());
        let PoolRegistry { pools, loads, .. } = &mut *registry;
        let state = pools.entry(id).or_insert_with(|| {
            let pool = Arc::new(Pool {
                id,
                group: group.clone(),
                address: address.into(),
                limits: PoolLimits::new(self.size, &self.settings, group).for_kind(kind),
                counters: PoolCounters::default(),
                last_kept_slot: AtomicU64::new(0),
                catalogs: PoolCatalogs::default(),
                slow_start: SlowStart::default(),
                has_library: Mutex::default(),
                is_wanted: AtomicBool::new(false),
                is_urgent: AtomicBool::new(false),
            });
            PoolState {
                share: PoolShare::new(&pool, loads),
                pool,
                slots: BTreeMap::new(),
                free: Vec::new(),
                waiters: VecDeque::new(),
            }
        });
        state.pool.clone()
    }

    pub(super) fn is_paused(&self, group: &PoolGroup) -> bool {
        self.paused
            .borrow()
            .iter()
            .any(|(cluster, name)| *cluster == group.cluster && *name == group.database)
    }

    /// Waits until a database is paused or resumed, as `paused` specifies.
    pub(super) async fn until_paused(&self, cluster: &str, database: &str, paused: bool) {
        let is_wanted = |key: &(String, String)| key.0 == cluster && key.1 == database;
        let _ = self.paused.subscribe().wait_for(|all| all.iter().any(is_wanted) == paused).await;
    }

    /// Updates the registry of pools, and then assigns connections to waiting clients.
    pub(super) fn update<T>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut PoolRegistry, &mut DeferredWork) -> T,
    ) -> T {
        let mut deferred = DeferredWork::default();
        let result = {
            let mut registry = self.registry.lock_unpoisoned();
            let result = change(&mut registry, &mut deferred);
            self.dispatch(&mut registry, &mut deferred);
            result
        };
        deferred.closes.into_iter().for_each(PooledServer::close);
        for (reply, grant) in deferred.grants {
            if let Err(Allocation::Server(server)) = reply.send(grant) {
                self.release(server);
            }
        }
        result
    }

    /// Takes a free connection, unless that would overtake a waiting client.
    pub(super) fn try_acquire(
        &self,
        pool: &Pool,
        request: &ConnectionRequest,
    ) -> Option<Box<PooledServer>> {
        let mut registry = self.registry.lock_unpoisoned();
        if !registry.contended.is_empty() || self.is_paused(&pool.group) {
            return None;
        }
        let state = registry.pools.get_mut(&pool.id)?;
        let free = state.find_free(request, thread::current().id())?;
        Some(state.take_free(free))
    }

    /// Waits for a connection, or for a slot to open one. Cancel safe.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        pool: &Pool,
        request: ConnectionRequest,
    ) -> Option<Allocation> {
        let (reply, receiver) = oneshot::channel();
        let (id, since) = (self.next_id(), Instant::now());
        let mut waiting = WaiterGuard { pools: self, pool, id, since, receiver: Some(receiver) };
        self.update(|registry, _| {
            let waiter = Waiter { id, since, request, thread: thread::current().id(), reply };
            registry.pools.get_mut(&pool.id).map(|state| state.waiters.push_back(waiter))?;
            Some(registry.contended.insert(pool.id))
        });
        let grant = waiting.receiver.as_mut()?.await.ok();
        waiting.receiver = None;
        grant
    }

    /// Reserves pool capacity for a new server connection, if the pool has fewer connections than
    /// clients and no client is waiting.
    pub(super) fn reserve(self: &Arc<Self>, pool: &Arc<Pool>) -> Option<Slot> {
        let mut registry = self.registry.lock_unpoisoned();
        let state = registry.pools.get(&pool.id)?;
        if !state.waiters.is_empty()
            || state.slots.len() >= pool.group.clients()
            || registry.reached_limit(pool).is_some()
        {
            return None;
        }
        Some(self.new_slot(registry.pools.get_mut(&pool.id)?))
    }

    /// Reserves a slot for a connection that has one of another kind, and so is already within the
    /// limits for all kinds. Returns the name and value of the limit that prevents it.
    pub(super) fn transfer_to(
        self: &Arc<Self>,
        pool: &Pool,
    ) -> Result<Slot, (&'static str, usize)> {
        let mut registry = self.registry.lock_unpoisoned();
        let is_full = ("pinned_max", pool.limits.size);
        match registry.reached_limit(pool) {
            Some(ReachedLimit::PoolSize) => Err(is_full),
            Some(ReachedLimit::Shared(limit)) if limit.kind.is_some() => {
                Err((limit.option, limit.max))
            }
            _ => Ok(self.new_slot(registry.pools.get_mut(&pool.id).ok_or(is_full)?)),
        }
    }

    pub(super) fn new_slot(self: &Arc<Self>, state: &mut PoolState) -> Slot {
        let status = Arc::new(SlotStatus::new(self.next_id()));
        state.slots.insert(status.id, status.clone());
        Slot { pools: self.clone(), pool: state.pool.clone(), status }
    }

    pub(super) fn remove_slot(self: &Arc<Self>, pool: &Pool, slot: u64) {
        self.update(|registry, _| {
            registry.pools.get_mut(&pool.id).and_then(|state| state.slots.remove(&slot))
        });
    }

    /// Returns a server connection to its pool. It must be unused, or have session state that was
    /// inspected and found fit for another client.
    pub(super) fn release(self: &Arc<Self>, server: Box<PooledServer>) {
        self.update(|registry, deferred| {
            let status = &server.slot.status;
            status.client.store(0, Ordering::Relaxed);
            status.set(SlotUsage::Free);
            let taint = server.taint.filter(|_| server.last_client.is_some());
            if let Some(reason) = taint {
                server.slot.pool.group.discards.count(reason);
            }
            let is_spent = status.is_retired() || taint.is_some();
            match registry.pools.get_mut(&server.slot.pool.id) {
                Some(state) if !is_spent && state.shared() <= state.pool.limits.size => {
                    state.free.push(server)
                }
                _ => deferred.close(server),
            }
        });
    }

    /// Records whether a pooled connection is pinned, that is, reserved for one client because of
    /// its session state.
    pub(super) fn set_pinned(self: &Arc<Self>, slot: &Slot, is_pinned: bool) {
        self.update(|registry, _| {
            slot.status.set(if is_pinned { SlotUsage::Pinned } else { SlotUsage::Active });
            let state = registry.pools.get(&slot.pool.id);
            if !is_pinned && state.is_some_and(|state| state.shared() > state.pool.limits.size) {
                slot.status.retire();
            }
        });
    }

    /// Whether a pool has an open connection that is not pinned to a client and is of this class
    /// (same startup message, role, database and default settings).
    pub(super) fn has_class(&self, pool: &Pool, class: &Arc<ConnectionClass>) -> bool {
        let registry = self.registry.lock_unpoisoned();
        let mut slots =
            registry.pools.get(&pool.id).into_iter().flat_map(|state| state.slots.values());
        slots.any(|status| {
            status.usage() != SlotUsage::Pinned
                && status.backend.get().is_some_and(|(_, own)| own == class)
        })
    }

    /// Removes the least recently used free connection to the server of `pool`, for the caller to
    /// close to make room for a new one. Prefers one from `pool` itself, since it counts against
    /// the connection limits of the same role and database.
    pub(super) fn evict(&self, pool: &Pool) -> Option<Box<PooledServer>> {
        let mut registry = self.registry.lock_unpoisoned();
        let candidates = registry
            .pools
            .values_mut()
            .filter(|s| s.pool.address == pool.address && !s.free.is_empty());
        let related = |other: &PoolGroup| {
            (other.user == pool.group.user, other.database == pool.group.database)
        };
        let server = candidates.max_by_key(|state| related(&state.pool.group))?.free.remove(0);
        server.slot.status.set(SlotUsage::Closing);
        Some(server)
    }

    /// Returns the name and value of the configuration option whose limit keeps a pool from opening
    /// another connection.
    pub(super) fn limit_reached(&self, pool: &Pool) -> (&'static str, usize) {
        match self.registry.lock_unpoisoned().reached_limit(pool) {
            Some(ReachedLimit::Shared(limit)) => (limit.option, limit.max),
            _ => ("pool_size", pool.limits.size),
        }
    }

    /// Assigns available connections to waiting clients, and asks idle clients to release theirs
    /// for those that still wait.
    fn dispatch(self: &Arc<Self>, registry: &mut PoolRegistry, deferred: &mut DeferredWork) {
        for pool in registry.wanted.drain(..) {
            pool.is_wanted.store(false, Ordering::SeqCst);
            pool.is_urgent.store(false, Ordering::Relaxed);
        }
        let first_waiter = |id: &u64| {
            let state = registry.pools.get(id)?;
            Some((state.waiters.front()?.id, state.pool.clone()))
        };
        let mut order: Vec<_> = registry.contended.iter().filter_map(first_waiter).collect();
        order.sort_unstable_by_key(|(waiter, _)| *waiter);
        registry.contended.clear();
        for (_, pool) in order {
            let is_paused = self.is_paused(&pool.group);
            if !is_paused {
                self.grant(registry, &pool, deferred);
            }
            if registry.pools.get(&pool.id).is_some_and(|state| !state.waiters.is_empty()) {
                registry.contended.insert(pool.id);
                if !is_paused {
                    registry.reclaim(&pool, deferred);
                }
            }
        }
    }

    fn grant(
        self: &Arc<Self>,
        registry: &mut PoolRegistry,
        pool: &Pool,
        deferred: &mut DeferredWork,
    ) {
        // `passed` counts the waiters for whom a connection of another class is being closed.
        let (mut index, mut passed) = (0, 0);
        let mut has_capacity = registry.reached_limit(pool).is_none();
        while let Some(state) =
            registry.pools.get_mut(&pool.id).filter(|state| index < state.waiters.len())
        {
            let Waiter { request, thread, .. } = &state.waiters[index];
            let (can_open, mut chosen) = (request.can_open, index);
            let grant = match state.find_free(request, *thread) {
                Some(free) => {
                    chosen = state.choose_waiter(index, free);
                    Allocation::Server(state.take_free(free))
                }
                None if has_capacity && can_open => Allocation::Slot(self.new_slot(state)),
                None if !has_capacity && state.free.is_empty() => return,
                None => {
                    passed += usize::from(can_open);
                    if passed > state.count(SlotUsage::Closing) && !state.free.is_empty() {
                        let server = state.free.remove(0);
                        if let Some(reason) = state.waiters[index].request.mismatch(&server) {
                            pool.group.discards.count(reason);
                        }
                        deferred.close(server);
                    }
                    index += 1;
                    continue;
                }
            };
            deferred
                .grants
                .extend(state.waiters.remove(chosen).map(|waiter| (waiter.reply, grant)));
            has_capacity = has_capacity && registry.reached_limit(pool).is_none();
        }
    }

    /// Closes free connections that have expired, for as long as the proxy runs.
    pub(crate) async fn run_maintenance(self: Arc<Self>) {
        let _at_exit = DropFree(&self);
        loop {
            if self.registry.lock_unpoisoned().groups.is_empty() {
                self.first_group.notified().await;
            }
            sleep(MAINTENANCE_INTERVAL).await;
            self.update(|registry, deferred| {
                for state in registry.pools.values_mut() {
                    let is_deserted = state.pool.group.is_unused_for(NO_CLIENTS_TIMEOUT);
                    let expired = state
                        .free
                        .extract_if(.., |server| is_deserted || self.has_expired(server, true));
                    expired.for_each(|server| deferred.close(server));
                    for server in
                        state.free.extract_if(.., |server| server.backend.types.are_abandoned())
                    {
                        state.pool.group.discards.count(DiscardReason::SearchPath);
                        deferred.close(server);
                    }
                }
                registry.forget_unused();
            });
        }
    }

    /// Whether a pooled connection has expired and is to be closed. It is kept for as long as no
    /// replacement could be opened.
    pub(super) fn has_expired(&self, server: &PooledServer, is_idle: bool) -> bool {
        let status = &server.slot.status;
        let is_kept = status.id <= server.slot.pool.last_kept_slot.load(Ordering::Relaxed);
        (is_idle && !is_kept && status.idle_since().elapsed() >= self.settings.server_idle_timeout
            || status.created.elapsed() >= self.settings.server_lifetime)
            && !server.keys.are_outdated()
    }
}

/// Drops the free connections, whose slots would otherwise keep the pools alive.
struct DropFree<'a>(&'a Pools);

impl Drop for DropFree<'_> {
    fn drop(&mut self) {
        let mut registry = self.0.registry.lock_unpoisoned();
        let free: Vec<_> =
            registry.pools.values_mut().flat_map(|state| state.free.drain(..)).collect();
        drop(registry);
        drop(free);
    }
}

/// The limit that keeps a pool from opening another connection.
enum ReachedLimit<'a> {
    PoolSize,
    Shared(&'a SharedLimit),
}

impl PoolRegistry {
    /// Returns the pools whose connections count against the same connection limit as those of
    /// `pool`.
    pub(super) fn covered<'a>(
        &'a self,
        pool: &'a Pool,
        limit: &'a SharedLimit,
    ) -> impl Iterator<Item = &'a PoolState> {
        self.pools
            .values()
            .filter(|state| state.pool.address == pool.address && limit.covers(&state.pool.group))
            .filter(|state| limit.kind.is_none_or(|kind| kind == state.pool.limits.kind))
    }

    pub(super) fn has_room(&self, pool: &Pool) -> bool {
        self.reached_limit(pool).is_none()
    }

    fn reached_limit(&self, pool: &Pool) -> Option<ReachedLimit<'_>> {
        let state = self.pools.get(&pool.id);
        let Some(state) = state.filter(|state| state.shared() < state.limits().size) else {
            return Some(ReachedLimit::PoolSize);
        };
        let is_reached = |limit: &&SharedLimit| {
            self.covered(pool, limit).map(|state| state.slots.len()).sum::<usize>() >= limit.max
        };
        state.limits().shared.iter().find(is_reached).map(ReachedLimit::Shared)
    }

    /// Releases or closes as many connections as the waiters of a pool need.
    fn reclaim(&mut self, pool: &Pool, deferred: &mut DeferredWork) {
        let scope: Vec<u64> = match self.reached_limit(pool) {
            Some(ReachedLimit::Shared(limit)) => {
                self.covered(pool, limit).map(|state| state.pool.id).collect()
            }
            _ => vec![pool.id],
        };
        let Some(waiters) = self.pools.get(&pool.id).map(|state| &state.waiters) else { return };
        let is_urgent =
            waiters.front().is_some_and(|waiter| waiter.since.elapsed() >= URGENT_WAIT_THRESHOLD);
        let (mut releasing, mut unused) = (0, Vec::new());
        for state in scope.iter().filter_map(|id| self.pools.get(id)) {
            // The flag is set before the slots are read, and a client becomes idle before it reads
            // the flag. So one of the two sees the other.
            state.pool.is_wanted.store(true, Ordering::SeqCst);
            state.pool.is_urgent.fetch_or(is_urgent, Ordering::Relaxed);
            self.wanted.push(state.pool.clone());
            for status in state.slots.values() {
                match status.usage() {
                    SlotUsage::Releasing | SlotUsage::Closing => releasing += 1,
                    usage @ (SlotUsage::Idle | SlotUsage::Free) => {
                        unused.push((usage, state.pool.id, status.clone()))
                    }
                    SlotUsage::Active | SlotUsage::Pinned => {}
                }
            }
        }
        unused.sort_by_key(|(usage, _, status)| (*usage != SlotUsage::Free, status.idle_since()));
        let mut to_close = Vec::new();
        for Waiter { request, .. } in waiters.iter().skip(releasing) {
            let helps = |(usage, id, status): &(SlotUsage, u64, Arc<SlotStatus>)| {
                let is_same = *id == pool.id
                    && status.backend.get().is_some_and(|(_, own)| *own == request.class);
                request.can_open || (is_same && *usage == SlotUsage::Idle)
            };
            while let Some(index) = unused.iter().position(helps) {
                let (usage, id, status) = unused.remove(index);
                if usage == SlotUsage::Free {
                    to_close.push((id, status.id));
                }
                if usage == SlotUsage::Free || status.request_release() {
                    break;
                }
            }
            if unused.is_empty() {
                break;
            }
        }
        for (id, slot) in to_close {
            let free = self.pools.get_mut(&id).into_iter().map(|state| &mut state.free);
            let closed = free
                .flat_map(|free| free.extract_if(.., move |server| server.slot.status.id == slot));
            closed.for_each(|server| deferred.close(server));
        }
    }

    fn forget_unused(&mut self) {
        self.pools.retain(|_, state| {
            // Logins that have failed must not leave anything behind, whatever names they have
            // used.
            let timeout =
                if state.pool.counters.has_connected() { EMPTY_POOL_TTL } else { Duration::ZERO };
            !state.slots.is_empty() || !state.pool.group.is_unused_for(timeout)
        });
        self.ids.retain(|_, id| self.pools.contains_key(id));
        self.groups.retain(|_, group| Arc::strong_count(group) > 1);
    }
}

/// Removes a client from a pool's wait queue when its wait is canceled, and releases any connection
/// that was assigned to it too late.
struct WaiterGuard<'a> {
    pools: &'a Arc<Pools>,
    pool: &'a Pool,
    id: u64,
    since: Instant,
    receiver: Option<oneshot::Receiver<Allocation>>,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.pool.counters.count_wait(self.since.elapsed());
        let Some(mut receiver) = self.receiver.take() else { return };
        receiver.close();
        self.pools.update(|registry, _| {
            let waiters = &mut registry.pools.get_mut(&self.pool.id)?.waiters;
            waiters.remove(waiters.iter().position(|waiter| waiter.id == self.id)?)
        });
        if let Ok(Allocation::Server(server)) = receiver.try_recv() {
            self.pools.release(server);
        }
    }
}

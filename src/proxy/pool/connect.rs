//! Obtains a server connection for a client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::field;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::allocator::{Allocation, ConnectionRequest, Pool, Pools};
use super::cached_types::TypeOrigin;
use super::group::PoolGroup;
use super::server::{CLOSE_TIMEOUT, ConnectTarget, ConnectionClass, NewSession, PooledServer};
use crate::auth::credentials::Credentials;
use crate::auth::login::{DATABASE_OID_MAJOR, LoginDefaults, LoginFailure};
use crate::frontend::startup::StartupMessage;
use crate::reasons::DiscardReason;
use crate::routing::cluster::RouteSnapshot;
use crate::session::{ProxyPort, no_server_error};

/// Delay before retrying an unavailable primary.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// Retry delay after PostgreSQL has refused a new connection for a pooled client. Meanwhile, the
/// client waits for an existing connection.
const LOGIN_BACKOFF: Duration = Duration::from_secs(1);
/// How long a read query waits for a pooled standby connection to be released before it runs on the
/// primary instead.
const STANDBY_RELEASE_TIMEOUT: Duration = Duration::from_millis(50);
/// Timeout for obtaining a standby connection, including the time to open one.
const STANDBY_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of cluster members for which a pooled client remembers the server connection that
/// it used last.
const POOLS_MAX: usize = 8;

/// See [`ConnectionRequest::previous`].
type LastUse = (u64, u64);

/// Whether a login was refused for `max_connections` or a `CONNECTION LIMIT`.
pub(super) fn is_too_many_connections<T>(result: &Result<T, LoginFailure>) -> bool {
    matches!(result, Err(LoginFailure::ServerError(error)) if error.get(HEADER_BYTES..).and_then(|body| error_field(body, field::CODE)) == Some("53300"))
}

/// Closes an unused pooled connection to the same server as `pool`, and returns whether there was
/// one.
pub(super) async fn evict_free_connection(pools: &Pools, pool: &Pool) -> bool {
    let Some(mut server) = pools.evict(pool) else { return false };
    let _ = timeout(CLOSE_TIMEOUT, server.wire.terminate()).await;
    true
}

/// Obtains pooled server connections for one client. Holds the client's credentials and the pools
/// that it has used.
pub(super) struct PoolConnector {
    pub(super) pools: Arc<Pools>,
    pub(super) group: Arc<PoolGroup>,
    pub(super) class: Arc<ConnectionClass>,
    /// The startup message of `class` before any setting is detached. It includes those `defaults`
    /// that the role or the database no longer has.
    pub(super) start: Arc<StartupMessage>,
    /// The defaults of the client's login.
    defaults: Arc<LoginDefaults>,
    /// The generation of the cluster's data in which `class` was read.
    generation: u64,
    pub(super) keys: Credentials,
    /// The connection pools that the client has used, each with the ID of the server connection
    /// that it last had from that pool.
    used: Vec<(Arc<Pool>, Option<LastUse>)>,
    /// Set when the session state could not be restored on a connection that another client had
    /// used.
    pub(super) needs_unused: bool,
    /// Whether the client's next transaction creates a temporary table that may hide a cached type.
    pub(super) hides_type: bool,
    /// Whether the client has `LISTEN` channels, and so reaches a new primary before the others.
    pub(super) is_listener: bool,
    /// The custom settings that exist in the client's session.
    pub(super) placeholders: Arc<BTreeSet<String>>,
    /// See [`ConnectionRequest::types`].
    pub(super) types: Option<TypeOrigin>,
}

impl PoolConnector {
    pub(super) fn new(
        pools: Arc<Pools>,
        group: Arc<PoolGroup>,
        (class, defaults, generation): (Arc<ConnectionClass>, Arc<LoginDefaults>, u64),
        keys: Credentials,
    ) -> Self {
        Self {
            pools,
            group,
            start: class.start.clone(),
            class,
            defaults,
            generation,
            keys,
            used: Vec::new(),
            needs_unused: false,
            hides_type: false,
            is_listener: false,
            placeholders: Arc::default(),
            types: None,
        }
    }

    fn pool(&mut self, address: &str) -> (Arc<Pool>, Option<LastUse>) {
        if let Some(known) = self.used.iter().find(|(pool, _)| *pool.address == *address) {
            return known.clone();
        }
        if self.used.len() >= POOLS_MAX {
            self.used.clear();
        }
        let new = (self.pools.pool(&self.group, address), None);
        self.used.push(new.clone());
        new
    }

    /// Records that the client uses a connection, and returns whether that is the one it had last
    /// in this pool.
    pub(super) fn note_use(&mut self, server: &PooledServer, client: u64) -> bool {
        let (slot, id) = (&server.slot, Some((server.slot.status.id, client)));
        let known = self.used.iter_mut().find(|(pool, _)| Arc::ptr_eq(pool, &slot.pool));
        known.is_some_and(|(_, previous)| std::mem::replace(previous, id) == id)
    }

    fn request(
        &self,
        epoch: Option<u64>,
        previous: Option<LastUse>,
        can_open: bool,
    ) -> ConnectionRequest {
        let needs_unused = match self.needs_unused {
            true => Some(DiscardReason::UnknownState),
            false => self.hides_type.then_some(DiscardReason::SearchPath),
        };
        ConnectionRequest {
            class: self.class.clone(),
            epoch,
            previous,
            can_open,
            needs_unused: needs_unused.filter(|_| can_open),
            placeholders: Some(self.placeholders.clone()),
            types: self.types.clone(),
        }
    }

    /// Takes a free connection to the primary, without the cost of preparing to wait for one.
    pub(super) async fn try_primary(
        &mut self,
        routes: &RouteSnapshot,
    ) -> Option<Box<PooledServer>> {
        let (pool, previous) = self.pool(&routes.primary()?.address);
        if self.generation != routes.generation || pool.is_wanted.load(Ordering::Relaxed) {
            return None;
        }
        let request = self.request(Some(routes.cluster.epoch), previous, true);
        let server = self.pools.try_acquire(&pool, &request)?.claim_on_this_thread().await;
        server.filter(|server| server.generation == routes.generation)
    }

    /// Waits for a connection to the primary. Time during a database pause does not count toward
    /// the timeout.
    pub(super) async fn primary(
        &mut self,
        port: &ProxyPort,
    ) -> Result<Box<PooledServer>, LoginFailure> {
        let (pools, group) = (self.pools.clone(), self.group.clone());
        loop {
            pools.until_paused(&group.cluster, &group.database, false).await;
            tokio::select! {
                biased;
                server = self.primary_with_deadline(port) => return server,
                () = pools.until_paused(&group.cluster, &group.database, true) => {}
            }
        }
    }

    async fn primary_with_deadline(
        &mut self,
        port: &ProxyPort,
    ) -> Result<Box<PooledServer>, LoginFailure> {
        let (mut deadline, mut last_error) = (port.deadline(), None);
        while let Some((primary, epoch, generation)) =
            port.cluster.wait_for_primary(deadline, self.is_listener).await
        {
            let obtained = tokio::select! {
                biased;
                obtained = self.obtain(port, &primary.address, Some(epoch), generation, deadline) => obtained,
                () = port.cluster.wait_for_epoch_end(epoch) => {
                    deadline = deadline.max(port.deadline());
                    continue;
                }
            };
            match obtained {
                Ok(Some(server)) => return Ok(server),
                Ok(None) => {
                    return Err(self
                        .pool_exhausted_error(&primary.address, port.wait_timeout)
                        .into());
                }
                Err(LoginFailure::TryNextServer(reason)) => {
                    last_error = Some(format!("{} is not available: {reason}", primary.name))
                }
                Err(failure) => return Err(failure),
            }
            if Instant::now() + RETRY_BACKOFF >= deadline {
                break;
            }
            sleep_until(Instant::now() + RETRY_BACKOFF).await;
        }
        Err(no_server_error(port, last_error).into())
    }

    /// Obtains a pooled connection to a standby; `None` if none is available within a short
    /// timeout.
    pub(super) async fn standby(
        &mut self,
        port: &ProxyPort,
        address: &str,
        generation: u64,
    ) -> Result<Option<Box<PooledServer>>, LoginFailure> {
        let deadline = Instant::now() + STANDBY_RELEASE_TIMEOUT;
        let obtain = self.obtain(port, address, None, generation, deadline);
        timeout(STANDBY_TIMEOUT, obtain).await.unwrap_or(Ok(None))
    }

    fn pool_exhausted_error(&mut self, address: &str, wait: Duration) -> ErrorResponse {
        let (pool, _) = self.pool(address);
        pool.counters.count_wait_timeout();
        let (option, limit) = self.pools.limit_reached(&pool);
        let (user, wait) = (&self.group.user, wait.as_millis());
        let text = format!(
            "connection pool exhausted for user \"{user}\": all server connections are in use \
             (limit {limit}); waited {wait} ms"
        );
        ErrorResponse::too_many_connections(
            text,
            &format!("Raise {option} in [proxy], or use shorter transactions."),
        )
    }

    /// Returns a new connection, unless the defaults that it has `found` would change the client's
    /// results. The client then gets a class whose startup message has the old values.
    async fn keep_defaults(
        &mut self,
        port: &ProxyPort,
        address: &str,
        mut server: Box<PooledServer>,
        found: &LoginDefaults,
    ) -> Result<Option<Box<PooledServer>>, LoginFailure> {
        // A standby may only lag. The caller refuses its connection.
        if server.epoch.is_none()
            && server.generation == self.generation
            && server.class != self.class
        {
            return Ok(Some(server));
        }
        let parameters =
            self.defaults.to_restore(found, port, address, &mut server.wire, &self.start).await;
        if parameters.as_ref().is_ok_and(Vec::is_empty) {
            return Ok(Some(server));
        }
        let is_same_login = server.class.objects == self.class.objects;
        let class = if is_same_login { server.class.clone() } else { self.class.clone() };
        server.close();
        let parameters = parameters?;
        self.start = Arc::new(self.start.with_parameters(&parameters));
        self.class = Arc::new(class.with_start(Arc::new(class.start.with_parameters(&parameters))));
        Ok(None)
    }

    /// Obtains a pooled connection to one cluster member; `None` if the deadline passes first.
    async fn obtain(
        &mut self,
        port: &ProxyPort,
        address: &str,
        epoch: Option<u64>,
        generation: u64,
        deadline: Instant,
    ) -> Result<Option<Box<PooledServer>>, LoginFailure> {
        let (pool, previous) = self.pool(address);
        let mut can_open = !(self.keys.are_outdated() && self.pools.has_class(&pool, &self.class));
        let mut has_failed = false;
        loop {
            let request = self.request(epoch, previous, can_open);
            let until =
                if can_open { deadline } else { deadline.min(Instant::now() + LOGIN_BACKOFF) };
            let slot = match timeout_at(until, self.pools.acquire(&pool, request)).await {
                Ok(Some(Allocation::Server(server))) => match server.claim_on_this_thread().await {
                    Some(server) if server.generation == generation => {
                        self.generation = generation;
                        return Ok(Some(server));
                    }
                    _ => continue,
                },
                Ok(Some(Allocation::Slot(slot))) => slot,
                Err(_) if until < deadline => {
                    can_open = true;
                    continue;
                }
                Ok(None) | Err(_) => return Ok(None),
            };
            let start = self.class.start.clone();
            let target = ConnectTarget {
                connector: &port.connector,
                address,
                epoch,
                generation,
                start: &start,
                keys: &self.keys,
            };
            let login = Box::pin(NewSession::open(target));
            // All other clients wait for the listeners.
            let mut opened = match epoch.filter(|_| !self.is_listener) {
                Some(epoch) => pool.slow_start.run(epoch, deadline, login).await,
                None => login.await,
            };
            if is_too_many_connections(&opened) && evict_free_connection(&self.pools, &pool).await {
                opened = Box::pin(NewSession::open(target)).await;
            }
            let is_full = is_too_many_connections(&opened);
            let opened = opened.map(|new| (new.defaults(), PooledServer::new(new, target, slot)));
            let opened = match opened {
                Ok((found, server)) => {
                    Box::pin(self.keep_defaults(port, address, server, &found)).await
                }
                Err(failure) => Err(failure),
            };
            let Some(opened) = opened.transpose() else { continue };
            let failure = match opened {
                // An old `pg_upgrade` gives the database another OID. The login has checked the role's.
                Ok(server)
                    if self.generation != generation
                        && (server.class.objects == self.class.objects
                            || server.backend.parameters.major_version() < DATABASE_OID_MAJOR) =>
                {
                    (self.class, self.generation) = (server.class.clone(), generation);
                    return Ok(Some(server));
                }
                Ok(server) if server.class == self.class => return Ok(Some(server)),
                // The defaults of the role or the database have changed, but not the client's results.
                Ok(server) if epoch.is_some() && server.class.objects == self.class.objects => {
                    self.class = server.class.clone();
                    return Ok(Some(server));
                }
                Ok(server) => {
                    server.close();
                    let text = "the role or the database of this session was dropped and recreated"
                        .to_owned();
                    ErrorResponse {
                        hint: "Reconnect.".to_owned(),
                        ..ErrorResponse::primary_changed(text)
                    }
                    .into()
                }
                Err(failure @ (LoginFailure::TryNextServer(_) | LoginFailure::ClientClosed)) => {
                    return Err(failure);
                }
                Err(failure) => failure,
            };
            // An established session does not depend on a later login while it can use an existing
            // connection. One with another client's types never becomes usable.
            let has_waited = std::mem::replace(&mut has_failed, true);
            let is_futile = has_waited && self.types.is_some() && !is_full;
            if epoch.is_some() && !is_futile && self.pools.has_class(&pool, &self.class) {
                can_open = false;
            } else if is_full {
                return Err(LoginFailure::TryNextServer(failure.to_string()));
            } else {
                return Err(failure);
            }
        }
    }
}

//! Registry of all sessions: connection limits, cancel keys, and control signals.
//!
//! The lock is taken when a session starts or ends, a query is canceled, or the primary changes. It
//! is never taken while relaying a query.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use quorate_pgwire::error_response::ErrorResponse;
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::admin::{ClientFilter, ClientId, ClientInfo, truncate_name};
use crate::frontend::startup::CancelKey;
use crate::reasons::{PinReason, UnpooledReason};
use crate::recovery::ListenerState;
use crate::settings::Settings;
use crate::stats::{ClientIdentity, ClusterStats, SessionStatus};

/// Maximum time that a cancel request waits for its session to handle it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);

/// Control signals for a session, as bit flags.
pub(crate) mod signals {
    /// Cancel the running query.
    pub(crate) const CANCEL: u8 = 1;
    /// Recheck the cluster's routes.
    pub(crate) const CHECK_ROUTES: u8 = 2;
    /// Terminate the session.
    pub(crate) const TERMINATE: u8 = 4;
}

/// Handle for signaling a session and reading its status.
#[derive(Debug, Default)]
pub(crate) struct SessionControl {
    signals: AtomicU8,
    waker: AtomicWaker,
    cancelled: Notify,
    /// Whether an administrator has terminated the session.
    killed: AtomicBool,
    /// Whether a restore or the reversal of an upgrade has discarded the data that the session has used.
    reverted: AtomicBool,
    retiring: AtomicBool,
    /// The session's published status.
    pub(crate) status: SessionStatus,
}

impl SessionControl {
    pub(crate) fn send_signal(&self, order: u8) {
        self.signals.fetch_or(order, Ordering::SeqCst);
        self.waker.wake();
    }

    /// Takes the pending signals (0 for none), and registers the task of `cx` to be woken by the
    /// next one.
    pub(crate) fn take_signals(&self, cx: &Context<'_>) -> u8 {
        self.waker.register(cx.waker());
        match self.signals.load(Ordering::SeqCst) {
            0 => 0,
            _ => self.signals.swap(0, Ordering::SeqCst),
        }
    }

    /// Waits for one signal, and leaves the others pending.
    pub(crate) async fn wait_for_signal(&self, order: u8) {
        poll_fn(|cx| {
            self.waker.register(cx.waker());
            match self.signals.fetch_and(!order, Ordering::SeqCst) & order {
                0 => Poll::Pending,
                _ => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Checks whether the session must not run another statement, because its data was discarded.
    pub(crate) fn is_reverted(&self) -> bool {
        self.reverted.load(Ordering::SeqCst)
    }

    /// Checks whether the session must end as soon as it is between two transactions.
    pub(crate) fn is_retiring(&self) -> bool {
        self.retiring.load(Ordering::SeqCst)
    }

    /// The error with which the session ends after [`order::TERMINATE`].
    pub(crate) fn termination_error(&self) -> ErrorResponse {
        if self.is_reverted() {
            let message = "terminating connection because the cluster was restored, or its upgrade was reverted";
            let hint = "Its later transactions were discarded. Reconnect.".to_owned();
            return ErrorResponse { hint, ..ErrorResponse::primary_changed(message.to_owned()) };
        }
        if !self.killed.load(Ordering::SeqCst) {
            return ErrorResponse::shutting_down();
        }
        // Same text as for `pg_terminate_backend`, which applications may match on.
        let message = "terminating connection due to administrator command".to_owned();
        let hint =
            "An administrator terminated this connection with `hactl proxy kill`.".to_owned();
        ErrorResponse { message, hint, ..ErrorResponse::shutting_down() }
    }

    /// Reports that the cancel request has been handled, whether or not a query was running.
    pub(crate) fn cancelled(&self) {
        self.cancelled.notify_waiters();
    }
}

struct SessionEntry {
    id: ClientId,
    secret: Vec<u8>,
    cluster: Arc<str>,
    who: ClientIdentity,
    client_port: u16,
    database: Box<str>,
    opened: Instant,
    control: Arc<SessionControl>,
}

impl SessionEntry {
    /// Returns a client's details for listing sessions, without the fields that only the connection
    /// pools know.
    fn info(&self, key_pid: u32) -> ClientInfo {
        let status = &self.control.status;
        let (state, state_age) = status.state();
        ClientInfo {
            id: self.id,
            key_pid,
            identity: self.who.clone(),
            client_port: self.client_port,
            database: self.database.to_string(),
            age: self.opened.elapsed(),
            state,
            state_age,
            pooled: false,
            pinned: false,
            unshared_reason: status
                .pin_reason()
                .map(PinReason::label)
                .or(status.unpooled_reason().map(UnpooledReason::label)),
            unmovable_reason: status.snapshot().1,
            backend: status.attached_backend(),
        }
    }
}

/// The client connections of one process, as they count against the limits of the others.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClientCounts {
    total: usize,
    /// By [`user_key`].
    users: BTreeMap<String, usize>,
    addresses: BTreeMap<IpAddr, usize>,
}

fn user_key(cluster: &str, user: &str) -> String {
    format!("{cluster}/{}", truncate_name(user))
}

#[derive(Default)]
struct RegistryState {
    /// The clients of the proxy's other processes.
    elsewhere: ClientCounts,
    clients: usize,
    users: BTreeMap<(String, String), usize>,
    addresses: BTreeMap<IpAddr, usize>,
    open: BTreeMap<u32, SessionEntry>,
    shutting_down: bool,
}

/// All sessions of the proxy.
pub(crate) struct SessionRegistry {
    inner: Mutex<RegistryState>,
    clients_max: usize,
    user_clients_max: Option<usize>,
    address_clients_max: Option<usize>,
    empty: Notify,
}

impl SessionRegistry {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            inner: Mutex::default(),
            clients_max: settings.clients_max,
            user_clients_max: settings.user_clients_max,
            address_clients_max: settings.address_clients_max,
            empty: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.inner.lock_unpoisoned()
    }

    /// Counts a new connection before its startup packet is read. Some connections beyond the limit
    /// are accepted so that they can be sent an error; any more get `None`.
    pub(crate) fn connect(self: &Arc<Self>, peer: SocketAddr) -> Option<ConnectionSlot> {
        let mut inner = self.lock();
        if inner.clients >= with_headroom(self.clients_max) {
            return None;
        }
        inner.clients += 1;
        Some(ConnectionSlot {
            sessions: self.clone(),
            address: peer.ip(),
            client_port: peer.port(),
            database: String::new(),
            counts_for_address: false,
            user: None,
        })
    }

    /// Counts the clients of the proxy's other processes against the limits, and returns those of
    /// this one.
    pub(crate) fn share_limits<'a>(
        &self,
        others: impl Iterator<Item = &'a ClientCounts>,
    ) -> ClientCounts {
        let mut sum = ClientCounts::default();
        for ClientCounts { total, users, addresses } in others {
            sum.total += total;
            users.iter().for_each(|(user, n)| *sum.users.entry(user.clone()).or_default() += n);
            addresses.iter().for_each(|(ip, n)| *sum.addresses.entry(*ip).or_default() += n);
        }
        let mut inner = self.lock();
        inner.elsewhere = sum;
        let users = inner.users.iter().map(|((cluster, user), n)| (user_key(cluster, user), *n));
        ClientCounts {
            total: inner.clients,
            users: users.collect(),
            addresses: inner.addresses.clone(),
        }
    }

    /// Returns the session with this cancel key.
    pub(crate) fn find(&self, key: &CancelKey) -> Option<Arc<SessionControl>> {
        let inner = self.lock();
        let entry = inner.open.get(&key.pid)?;
        bool::from(entry.secret[..].ct_eq(&key.secret)).then(|| entry.control.clone())
    }

    /// Tells `count` more sessions, of one cluster or of all, to end between two transactions.
    pub(crate) fn retire(&self, cluster: Option<&str>, count: usize) {
        let inner = self.lock();
        let entries =
            inner.open.values().filter(|e| cluster.is_none_or(|name| *e.cluster == *name));
        for entry in entries.filter(|entry| !entry.control.is_retiring()).take(count) {
            entry.control.retiring.store(true, Ordering::SeqCst);
            entry.control.send_signal(signals::CHECK_ROUTES);
        }
    }

    /// Cancels the query of the session with this key, and waits for that with a timeout. Returns
    /// `false` if there is no such session.
    pub(crate) async fn cancel(&self, key: &CancelKey) -> bool {
        let Some(control) = self.find(key) else { return false };
        let mut done = std::pin::pin!(control.cancelled.notified());
        done.as_mut().enable();
        control.send_signal(signals::CANCEL);
        // The session may end meanwhile.
        if timeout(CANCEL_TIMEOUT, done).await.is_err() && !control.killed.load(Ordering::SeqCst) {
            // The client may send its next query now, which a request that is still pending would hit.
            control.signals.fetch_and(!signals::CANCEL, Ordering::SeqCst);
        }
        true
    }

    /// Signals all sessions of a cluster.
    pub(crate) fn signal_cluster(&self, cluster: &str, order: u8) {
        let inner = self.lock();
        let in_cluster = inner.open.values().filter(|entry| *entry.cluster == *cluster);
        in_cluster.for_each(|entry| entry.control.send_signal(order));
    }

    /// Wakes the busy sessions whose server is not in the routes. No change of the routes would
    /// tell them that its host is lost.
    pub(crate) fn signal_unlisted(&self, routes: &crate::Routes) {
        for entry in self.lock().open.values() {
            let status = &entry.control.status;
            if status.state().0 == crate::ClientState::Active
                && let Some((address, _)) = status.attached_backend()
                && let Some(cluster) = routes.clusters.get(&*entry.cluster)
                && cluster.servers().all(|server| server.address != address)
            {
                entry.control.send_signal(signals::CHECK_ROUTES);
            }
        }
    }

    /// Checks whether the cluster's primary can stop without any session losing work.
    pub(crate) fn are_drained(&self, cluster: &str) -> bool {
        let inner = self.lock();
        inner
            .open
            .values()
            .all(|entry| entry.control.status.is_drained() || *entry.cluster != *cluster)
    }

    /// Asks the cluster's listeners for their delivery marks.
    pub(crate) fn request_marks(&self, cluster: &str) {
        let inner = self.lock();
        for entry in inner.open.values().filter(|entry| *entry.cluster == *cluster) {
            if entry.control.status.advance_listener(ListenerState::MarkDue) {
                entry.control.send_signal(signals::CHECK_ROUTES);
            }
        }
    }

    pub(crate) fn has_listener(&self, cluster: &str, states: &[ListenerState]) -> bool {
        let inner = self.lock();
        inner.open.values().any(|entry| {
            states.iter().any(|state| entry.control.status.is_listener(*state))
                && *entry.cluster == *cluster
        })
    }

    /// Checks whether every session that can migrate has left the servers for whose address
    /// `is_leaving` holds.
    pub(crate) fn have_left(&self, cluster: &str, is_leaving: impl Fn(&str) -> bool) -> bool {
        let inner = self.lock();
        let mut in_cluster = inner.open.values().filter(|entry| *entry.cluster == *cluster);
        !in_cluster.any(|entry| entry.control.status.has_yet_to_leave(&is_leaving))
    }

    /// Terminates the sessions of a cluster that has returned to earlier data. They would otherwise
    /// continue as if their commits still existed.
    pub(crate) fn terminate_reverted(&self, cluster: &str) {
        let inner = self.lock();
        for entry in inner.open.values().filter(|entry| *entry.cluster == *cluster) {
            entry.control.reverted.store(true, Ordering::SeqCst);
            entry.control.send_signal(signals::TERMINATE);
        }
    }

    /// Terminates all sessions, including those still starting.
    pub(crate) fn terminate_all(&self) {
        let mut inner = self.lock();
        inner.shutting_down = true;
        inner.open.values().for_each(|entry| entry.control.send_signal(signals::TERMINATE));
    }

    /// The sessions of a cluster that match the filter's user, database and client ID.
    pub(crate) fn list(&self, cluster: &str, filter: &ClientFilter) -> Vec<ClientInfo> {
        let matches = |entry: &SessionEntry| {
            *entry.cluster == *cluster
                && filter.client.is_none_or(|id| id == entry.id)
                && filter.matches_login(&entry.who.user, &entry.database)
        };
        let inner = self.lock();
        let open = inner.open.iter().filter(|(_, entry)| matches(entry));
        open.map(|(pid, entry)| entry.info(*pid)).collect()
    }

    /// Terminates these sessions on behalf of an administrator.
    pub(crate) fn kill(&self, ids: &BTreeSet<ClientId>) {
        let inner = self.lock();
        for SessionEntry { control, .. } in
            inner.open.values().filter(|entry| ids.contains(&entry.id))
        {
            control.killed.store(true, Ordering::SeqCst);
            // PostgreSQL does not notice a closed connection while it runs a statement. A waiting
            // client has none there, and would be told of the cancellation instead of the
            // termination.
            let cancel = if control.status.is_waiting() { 0 } else { signals::CANCEL };
            control.send_signal(cancel | signals::TERMINATE);
        }
    }

    /// Collects the client statistics of a cluster.
    pub(crate) fn stats(&self, cluster: &str) -> ClusterStats {
        let mut stats = ClusterStats { cluster: cluster.to_owned(), ..ClusterStats::default() };
        let inner = self.lock();
        let open = inner.open.values().filter(|entry| *entry.cluster == *cluster);
        open.for_each(|entry| stats.add_session(&entry.who, &entry.control.status));
        // Clients that were admitted but have no session yet are waiting for a server.
        let admitted = inner.users.iter().filter(|((of, _), _)| of == cluster);
        let admitted: usize = admitted.map(|(_, count)| count).sum();
        drop(inner);
        let open: usize = stats.clients.iter().map(|(_, count)| count).sum();
        stats.waiting += admitted.saturating_sub(open);
        stats.trim_sessions();
        stats
    }

    /// Returns the number of client connections.
    pub(crate) fn count(&self) -> usize {
        self.lock().clients
    }

    /// Waits until there are no client connections.
    pub(crate) async fn wait_until_empty(&self) {
        loop {
            let mut empty = std::pin::pin!(self.empty.notified());
            empty.as_mut().enable();
            if self.count() == 0 {
                return;
            }
            empty.await;
        }
    }
}

/// Counts a client connection against the proxy's connection limits until dropped.
pub(crate) struct ConnectionSlot {
    sessions: Arc<SessionRegistry>,
    /// The client's IP address.
    pub(crate) address: IpAddr,
    /// The client's TCP port; 0 if a load balancer is in between.
    pub(crate) client_port: u16,
    /// The database named in the client's startup message.
    pub(crate) database: String,
    /// Whether the connection is counted against the per-address limit.
    counts_for_address: bool,
    user: Option<(String, String)>,
}

impl ConnectionSlot {
    /// Counts the connection against its client's address. Returns `false` if it must be dropped
    /// without a response, so that one host cannot lock out the others with idle connections.
    pub(crate) fn set_address(&mut self, address: IpAddr) -> bool {
        if std::mem::replace(&mut self.address, address) != address {
            self.client_port = 0;
        }
        let Some(max) = self.sessions.address_clients_max else { return true };
        let mut inner = self.sessions.lock();
        let count = inner.addresses.entry(address).or_default();
        (*count, self.counts_for_address) = (*count + 1, true);
        *count <= with_headroom(max)
    }

    /// Admits the client if the connection limits allow it. `user` is empty if only the server will
    /// learn the name.
    pub(crate) fn admit(&mut self, cluster: &str, user: &str) -> Result<(), ErrorResponse> {
        let sessions = self.sessions.clone();
        let mut inner = sessions.lock();
        let max = sessions.clients_max;
        if inner.clients + inner.elsewhere.total > max {
            let message = format!("sorry, too many clients already: the proxy's limit is {max}");
            return Err(ErrorResponse::too_many_connections(
                message,
                "Raise clients_max in [proxy], or open fewer connections.",
            ));
        }
        let (address, counts) = (self.address, [&inner.addresses, &inner.elsewhere.addresses]);
        let from_address: usize = counts.iter().filter_map(|counts| counts.get(&address)).sum();
        if let Some(max) = sessions.address_clients_max.filter(|max| from_address > *max) {
            let message =
                format!("too many connections from {address}: the proxy's limit is {max}");
            return Err(ErrorResponse::too_many_connections(
                message,
                "Raise address_clients_max in [proxy], or open fewer connections.",
            ));
        }
        if let Some(previous) = self.user.take() {
            decrement(&mut inner.users, &previous);
        }
        let name = (cluster.to_owned(), user.to_owned());
        let elsewhere = inner.elsewhere.users.get(&user_key(cluster, user));
        let count = inner.users.get(&name).unwrap_or(&0) + elsewhere.unwrap_or(&0);
        if let Some(max) = sessions.user_clients_max.filter(|max| count >= *max && !user.is_empty())
        {
            let message =
                format!("too many connections for role \"{user}\": the proxy's limit is {max}");
            return Err(ErrorResponse::too_many_connections(
                message,
                "Raise user_clients_max in [proxy], or open fewer connections.",
            ));
        }
        *inner.users.entry(name.clone()).or_default() += 1;
        self.user = Some(name);
        Ok(())
    }

    /// Registers a session with its own cancel key. The secret has the same length as the server's.
    /// The key's process ID is `backend_pid`, unless another session already uses it.
    pub(crate) fn register(
        &self,
        (cluster, port): (&Arc<str>, &'static str),
        (user, application): (&str, &str),
        secret_bytes: usize,
        mut backend_pid: Option<u32>,
    ) -> Result<SessionRegistration, ErrorResponse> {
        let (user, application) = (truncate_name(user).into(), truncate_name(application).into());
        let who = ClientIdentity { port, user, application, address: self.address };
        let mut random = vec![0; 4 + secret_bytes];
        let mut id = ClientId([0; 6]);
        let control = Arc::new(SessionControl::default());
        let (pid, secret) = loop {
            if let Err(error) = getrandom::fill(&mut random).and(getrandom::fill(&mut id.0)) {
                return Err(ErrorResponse::no_server(format!(
                    "could not generate a random cancel key: {error}"
                )));
            }
            let (pid, secret) = random.split_at(4);
            // Some clients read the process ID as a signed integer.
            let random_pid = pid.iter().fold(0, |n, b| n << 8 | u32::from(*b)) >> 1;
            // Above Linux's PID_MAX_LIMIT, so that it is never mistaken for a backend.
            let pid = backend_pid.take().unwrap_or(random_pid | 1 << 30);
            let mut inner = self.sessions.lock();
            if pid == 0 || inner.open.contains_key(&pid) {
                continue;
            }
            if inner.shutting_down {
                return Err(ErrorResponse::shutting_down());
            }
            let entry = SessionEntry {
                id,
                secret: secret.to_vec(),
                cluster: cluster.clone(),
                who,
                client_port: self.client_port,
                database: truncate_name(&self.database).into(),
                opened: Instant::now(),
                control: control.clone(),
            };
            inner.open.insert(pid, entry);
            break (pid, secret.to_vec());
        };
        Ok(SessionRegistration {
            sessions: self.sessions.clone(),
            key: CancelKey { pid, secret },
            control,
        })
    }
}

/// Returns a connection limit plus headroom for connections that are accepted only to be sent an
/// error, or that carry a cancel request.
fn with_headroom(max: usize) -> usize {
    max + max / 8 + 8
}

/// Decrements a count, and removes the entry at zero.
fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => _ = counts.remove(key),
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut inner = self.sessions.lock();
        inner.clients -= 1;
        if let Some(user) = &self.user {
            decrement(&mut inner.users, user);
        }
        if self.counts_for_address {
            decrement(&mut inner.addresses, &self.address);
        }
        if inner.clients == 0 {
            self.sessions.empty.notify_waiters();
        }
    }
}

/// Keeps a session in the proxy's session registry until dropped.
pub(crate) struct SessionRegistration {
    sessions: Arc<SessionRegistry>,
    /// The cancel key given to the client.
    pub(crate) key: CancelKey,
    pub(crate) control: Arc<SessionControl>,
}

impl Drop for SessionRegistration {
    fn drop(&mut self) {
        self.sessions.lock().open.remove(&self.key.pid);
    }
}

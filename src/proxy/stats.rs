//! Client statistics: connection counts, waiting clients, and sessions that cannot migrate to a new
//! primary.
//!
//! Each session updates its own status when it changes. Readers use that status and never wake a
//! session.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;
use tokio::sync::watch;

use crate::admin::ClientState;
use crate::pool::Pools;
use crate::processes::ProcessGroup;
use crate::reasons::{DiscardReason, PinReason, UnpooledReason};
use crate::recovery::ListenerState;
use crate::routing::cluster::ClusterHandle;
use crate::session::registry::SessionRegistry;

/// Maximum number of sessions reported individually: those that cannot migrate, and those with the
/// oldest transactions.
pub const REPORTED_SESSIONS_MAX: usize = 30;

/// Why a session with outdated credentials cannot move to the next primary.
const CREDENTIALS_OUTDATED: &str =
    "its password has changed or expired, so the proxy cannot log in again on its behalf";

/// Reference point for the timestamps in session statuses.
static CLOCK_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Client statistics of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStats {
    pub cluster: String,
    /// Number of clients per proxy port.
    pub clients: Vec<(&'static str, usize)>,
    /// Number of clients waiting for a server.
    pub waiting: usize,
    /// Numbers of busy and idle pooled server connections.
    pub pooled: (usize, usize),
    /// Number of sessions that cannot migrate to a new primary.
    pub unmovable: usize,
    /// Number of pooled sessions that keep their server connection.
    pub pinned: BTreeMap<PinReason, u64>,
    /// Number of clients of pooled ports that have a dedicated connection.
    pub unpooled: BTreeMap<UnpooledReason, u64>,
    /// Number of pooled connections that were closed instead of passed to another client.
    pub discarded: BTreeMap<DiscardReason, u64>,
    /// Those of the last one to two minutes.
    pub discarded_recently: BTreeMap<DiscardReason, u64>,
    pub paused_databases: usize,
    /// Whether this process no longer accepts clients.
    pub is_replaced: bool,
    /// PIDs of the running processes that this one has replaced.
    pub predecessors: Vec<i32>,
    /// Up to [`REPORTED_SESSIONS_MAX`] sessions that are active or cannot migrate. Those that
    /// cannot migrate come first, then the oldest.
    pub sessions: Vec<SessionInfo>,
    pub counters: SessionCounters,
    /// Time that open transactions get to finish before a switchover.
    pub drain_timeout: Duration,
    /// Epoch of the old primary in a switchover, set once the proxy has drained it: no session
    /// needs that primary any more, or the drain timeout has expired.
    pub drained_epoch: Option<u64>,
    /// The oldest epoch on whose primary a session has `LISTEN` channels with which it can migrate.
    pub listener_epoch: Option<u64>,
}

/// Cumulative counts for a cluster's clients since the proxy started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SessionCounters {
    /// Number of client sessions that the proxy migrated to a new primary.
    pub moved: u64,
    /// Transactions lost with their primary, in sessions that survived.
    pub lost: u64,
    /// Sessions terminated by the loss of their server.
    pub ended: u64,
    /// Rejected clients.
    pub refused: u64,
    /// Requests that were sent again after the loss of their server.
    pub resent: u64,
    /// Interrupted commits that turned out to have succeeded.
    pub resolved_committed: u64,
    /// Interrupted commits that turned out to have failed.
    pub resolved_aborted: u64,
}

/// A session that is active or cannot migrate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionInfo {
    pub client: ClientIdentity,
    /// Milliseconds for which a statement or transaction has been open. `None` if idle.
    pub open_ms: Option<u64>,
    /// Why the session cannot migrate. `None` if it can.
    pub unmovable_reason: Option<String>,
}

/// Identifies a client in reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientIdentity {
    /// Name of the proxy port that the client connected to.
    pub port: &'static str,
    pub user: String,
    /// The client's `application_name`.
    pub application: String,
    pub address: IpAddr,
}

/// Handle for reading a proxy's statistics and administering its clients.
#[derive(Clone)]
pub struct StatsHandle {
    pub(crate) sessions: Arc<SessionRegistry>,
    pub(crate) cluster_handles: Vec<Arc<ClusterHandle>>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) processes: Arc<ProcessGroup>,
    pub(crate) drain_timeout: Duration,
    pub(crate) report_due: watch::Receiver<()>,
}

impl StatsHandle {
    /// Records the other proxies' oldest [`ClusterStats::listener_epoch`] of each cluster. Returns
    /// whether transactions are waiting for listeners.
    pub fn set_other_listeners(&self, epoch_of: impl Fn(&str) -> Option<u64>) -> bool {
        for cluster in &self.cluster_handles {
            cluster.listener_epochs.lock_unpoisoned().others = epoch_of(&cluster.name);
        }
        self.cluster_handles.iter().any(|cluster| cluster.snapshot().awaits_listeners)
    }

    /// Waits for an event that must be reported without delay: progress of a drain or of the
    /// listeners' migration, or the exit of a predecessor. Cancel safe.
    pub async fn report_due(&mut self) {
        if self.report_due.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Returns the current statistics of each cluster.
    pub fn cluster_stats(&self) -> Vec<ClusterStats> {
        let stats = |cluster: &Arc<ClusterHandle>| {
            let routes = cluster.snapshot();
            let standbys = routes.cluster.standbys.iter().map(|standby| &standby.server);
            let servers = standbys.chain(&routes.cluster.primary);
            let addresses: Vec<&str> = servers.map(|server| server.address.as_str()).collect();
            let shared = self.pools.count_connections(&addresses);
            let tally = cluster.counters.snapshot();
            let (drain, drained) = (self.drain_timeout, *cluster.drained_epoch.lock_unpoisoned());
            let discards = self.pools.discards(&cluster.name);
            let states = [ListenerState::Listening, ListenerState::MarkDue, ListenerState::Marked];
            let has_listeners =
                !drain.is_zero() && self.sessions.has_listener(&cluster.name, &states);
            let migrates_from = cluster.listener_epochs.lock_unpoisoned().own;
            ClusterStats {
                listener_epoch: has_listeners
                    .then(|| migrates_from.unwrap_or(routes.cluster.epoch)),
                discarded: discards.total(),
                discarded_recently: discards.recent(),
                paused_databases: self.pools.paused(&cluster.name).len(),
                // In this order, a list that is empty because of a replacement is marked as such.
                predecessors: self.predecessors(&cluster.name),
                is_replaced: self.processes.is_replaced(),
                pooled: shared,
                counters: tally,
                drain_timeout: drain,
                drained_epoch: drained,
                ..self.sessions.stats(&cluster.name)
            }
        };
        self.cluster_handles.iter().map(stats).collect()
    }
}

/// Current status of a session, readable without waking it.
#[derive(Debug, Default)]
pub(crate) struct SessionStatus {
    /// Start of the open statement or transaction, as milliseconds since [`CLOCK_ORIGIN`] plus one.
    /// 0 if there is none.
    open: AtomicU64,
    /// Start of the wait for a server, as milliseconds since `CLOCK_ORIGIN` plus one. 0 if the
    /// session is not waiting.
    waiting: AtomicU64,
    unmovable_reason: Mutex<Option<Box<str>>>,
    needs_primary: AtomicBool,
    /// A [`ListenerState`].
    listener: AtomicU8,
    backend: Mutex<Option<(Arc<str>, u32)>>,
    credentials_outdated: AtomicBool,
    pinned: Mutex<Option<PinReason>>,
    unpooled: OnceLock<UnpooledReason>,
}

fn now_ms() -> u64 {
    u64::try_from(CLOCK_ORIGIN.elapsed().as_millis()).unwrap_or(u64::MAX).saturating_add(1)
}

fn update_since(since: &AtomicU64, is_set: bool) {
    if is_set != (since.load(Ordering::Relaxed) != 0) {
        since.store(if is_set { now_ms() } else { 0 }, Ordering::Relaxed);
    }
}

impl SessionStatus {
    /// Records whether a statement or transaction is open.
    pub(crate) fn open(&self, is_open: bool) {
        update_since(&self.open, is_open);
    }

    /// Records whether the session is waiting for a server.
    pub(crate) fn waiting(&self, waits: bool) {
        update_since(&self.waiting, waits);
    }

    /// Records why the session cannot migrate.
    pub(crate) fn unmovable_reason(&self, reason: Option<&str>) {
        let mut bound = self.unmovable_reason.lock_unpoisoned();
        if bound.as_deref() != reason {
            *bound = reason.map(Into::into);
        }
    }

    /// Records why a pooled session keeps its server connection; `None` if it does not.
    pub(crate) fn pinned(&self, reason: Option<PinReason>) {
        *self.pinned.lock_unpoisoned() = reason;
    }

    /// Records why a client of a pooled port has a dedicated connection.
    pub(crate) fn unpooled(&self, reason: UnpooledReason) {
        self.unpooled.get_or_init(|| reason);
    }

    pub(crate) fn pin_reason(&self) -> Option<PinReason> {
        *self.pinned.lock_unpoisoned()
    }

    pub(crate) fn unpooled_reason(&self) -> Option<UnpooledReason> {
        self.unpooled.get().copied()
    }

    /// Records the server's address and the process ID of the backend that the session is attached
    /// to.
    pub(crate) fn backend(&self, backend: Option<(Arc<str>, u32)>) {
        *self.backend.lock_unpoisoned() = backend;
    }

    /// Records that the proxy cannot log in for the session any more, because its password has
    /// changed or expired.
    pub(crate) fn credentials_outdated(&self, outdated: bool) {
        self.credentials_outdated.store(outdated, Ordering::Relaxed);
    }

    /// Records whether the session could lose work if the primary stopped now. A session sets this
    /// flag before it checks whether a switchover has paused new transactions, and a switchover
    /// pauses them before it reads the flag, so at least one side sees the other.
    pub(crate) fn needs_primary(&self, needs: bool) {
        self.needs_primary.store(needs, Ordering::SeqCst);
    }

    /// Records whether the session has `LISTEN` channels with which it could migrate.
    pub(crate) fn listens(&self, listens: bool) {
        if listens == self.is_listener(ListenerState::None) {
            let state = if listens { ListenerState::Listening } else { ListenerState::None };
            self.listener.store(state as u8, Ordering::SeqCst);
        }
    }

    /// Changes the state of a listener. Returns `false` if the session is none.
    pub(crate) fn advance_listener(&self, state: ListenerState) -> bool {
        let advance = |old| (old != ListenerState::None as u8).then_some(state as u8);
        self.listener.fetch_update(Ordering::SeqCst, Ordering::SeqCst, advance).is_ok()
    }

    /// Records whether a listener has obtained the delivery mark that was due.
    pub(crate) fn marked(&self, has_mark: bool) {
        self.advance_listener(if has_mark {
            ListenerState::Marked
        } else {
            ListenerState::Listening
        });
    }

    pub(crate) fn is_listener(&self, state: ListenerState) -> bool {
        self.listener.load(Ordering::SeqCst) == state as u8
    }

    pub(crate) fn is_drained(&self) -> bool {
        !self.needs_primary.load(Ordering::SeqCst)
    }

    /// Checks whether the session could migrate, but is still on a server for whose address
    /// `is_leaving` holds.
    pub(crate) fn has_yet_to_leave(&self, is_leaving: impl Fn(&str) -> bool) -> bool {
        let is_there =
            self.backend.lock_unpoisoned().as_ref().is_some_and(|(at, _)| is_leaving(at));
        is_there && self.unmovable_reason.lock_unpoisoned().is_none()
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) != 0
    }

    /// Returns the age in milliseconds of the open statement or transaction, and why the session
    /// cannot migrate.
    pub(crate) fn snapshot(&self) -> (Option<u64>, Option<String>) {
        let open = Some(self.open.load(Ordering::Relaxed)).filter(|since| *since != 0);
        let outdated = self.credentials_outdated.load(Ordering::Relaxed);
        let bound = self.unmovable_reason.lock_unpoisoned();
        let bound = bound.as_deref().or(outdated.then_some(CREDENTIALS_OUTDATED));
        (open.map(|since| now_ms().saturating_sub(since)), bound.map(str::to_owned))
    }

    /// Returns the session's state, and how long it has been active or waiting.
    pub(crate) fn state(&self) -> (ClientState, Duration) {
        let age = |since| Duration::from_millis(now_ms().saturating_sub(since));
        match (self.waiting.load(Ordering::Relaxed), self.open.load(Ordering::Relaxed)) {
            (0, 0) => (ClientState::Idle, Duration::ZERO),
            (0, since) => (ClientState::Active, age(since)),
            (since, _) => (ClientState::Waiting, age(since)),
        }
    }

    /// The server's address and the process ID of the backend that the session is attached to.
    pub(crate) fn attached_backend(&self) -> Option<(String, u32)> {
        self.backend.lock_unpoisoned().as_ref().map(|(address, pid)| (address.to_string(), *pid))
    }
}

/// The source of a cluster's [`SessionCounters`].
#[derive(Debug, Default)]
pub(crate) struct AtomicCounters {
    pub(crate) moved: AtomicU64,
    pub(crate) lost: AtomicU64,
    pub(crate) ended: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) resent: AtomicU64,
    pub(crate) resolved_committed: AtomicU64,
    pub(crate) resolved_aborted: AtomicU64,
}

pub(crate) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl AtomicCounters {
    pub(crate) fn snapshot(&self) -> SessionCounters {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        SessionCounters {
            moved: read(&self.moved),
            lost: read(&self.lost),
            ended: read(&self.ended),
            refused: read(&self.refused),
            resent: read(&self.resent),
            resolved_committed: read(&self.resolved_committed),
            resolved_aborted: read(&self.resolved_aborted),
        }
    }
}

impl ClusterStats {
    /// Adds a session to the statistics.
    pub(crate) fn add_session(&mut self, client: &ClientIdentity, status: &SessionStatus) {
        match self.clients.iter_mut().find(|(port, _)| *port == client.port) {
            Some((_, clients)) => *clients += 1,
            None => self.clients.push((client.port, 1)),
        }
        self.waiting += usize::from(status.is_waiting());
        if let Some(reason) = status.pin_reason() {
            *self.pinned.entry(reason).or_default() += 1;
        }
        if let Some(reason) = status.unpooled_reason() {
            *self.unpooled.entry(reason).or_default() += 1;
        }
        let (open_ms, bound) = status.snapshot();
        self.unmovable += usize::from(bound.is_some());
        if open_ms.is_some() || bound.is_some() {
            self.sessions.push(SessionInfo {
                client: client.clone(),
                open_ms,
                unmovable_reason: bound,
            });
            // Bound the memory use when there are thousands of sessions.
            if self.sessions.len() >= 4 * REPORTED_SESSIONS_MAX {
                self.trim_sessions();
            }
        }
    }

    /// Sorts the reported sessions by importance and drops the excess.
    pub(crate) fn trim_sessions(&mut self) {
        let order = |session: &SessionInfo| {
            (session.unmovable_reason.is_none(), std::cmp::Reverse(session.open_ms))
        };
        self.sessions.sort_by_key(order);
        // Keep the oldest session even if many others cannot migrate.
        let oldest = self.sessions.iter().max_by_key(|session| session.open_ms).cloned();
        self.sessions.truncate(REPORTED_SESSIONS_MAX);
        if let Some(oldest) = oldest.filter(|oldest| !self.sessions.contains(oldest)) {
            self.sessions.pop();
            self.sessions.push(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client_identity(port: &'static str, user: &str) -> ClientIdentity {
        let (user, application) = (user.to_owned(), String::new());
        ClientIdentity { port, user, application, address: IpAddr::from([127, 0, 0, 1]) }
    }

    #[test]
    fn oldest_session_is_reported_among_many_unmovable_ones() {
        let mut stats = ClusterStats::default();
        let old = SessionStatus::default();
        old.open.store(1, Ordering::Relaxed);
        std::thread::sleep(std::time::Duration::from_millis(2));
        stats.add_session(&client_identity("pool", "old"), &old);
        for _ in 0..500 {
            let status = SessionStatus::default();
            status.unmovable_reason(Some("it has a temporary table"));
            stats.add_session(&client_identity("rw", "bound"), &status);
            stats.add_session(&client_identity("rw", "idle"), &SessionStatus::default());
        }
        stats.trim_sessions();
        assert_eq!((stats.unmovable, stats.sessions.len()), (500, REPORTED_SESSIONS_MAX));
        assert_eq!(stats.clients, [("pool", 1), ("rw", 1000)]);
        let users: Vec<_> =
            stats.sessions.iter().map(|session| session.client.user.as_str()).collect();
        assert!(users[0] == "bound" && users[REPORTED_SESSIONS_MAX - 1] == "old");
    }

    #[test]
    fn a_session_with_outdated_credentials_cannot_move() {
        let (mut stats, status) = (ClusterStats::default(), SessionStatus::default());
        status.credentials_outdated(true);
        stats.add_session(&client_identity("rw", "app"), &status);
        assert_eq!(stats.unmovable, 1);
        assert_eq!(stats.sessions[0].unmovable_reason.as_deref(), Some(CREDENTIALS_OUTDATED));
        status.credentials_outdated(false);
        assert_eq!(status.snapshot(), (None, None));
    }

    #[test]
    fn session_status_reflects_updates() {
        let status = SessionStatus::default();
        assert_eq!(status.snapshot(), (None, None));
        status.open(true);
        status.waiting(true);
        status.unmovable_reason(Some("x"));
        assert!(status.snapshot().0.is_some() && status.is_waiting());
        status.open(false);
        status.waiting(false);
        assert_eq!((status.snapshot(), status.is_waiting()), ((None, Some("x".to_owned())), false));
    }
}

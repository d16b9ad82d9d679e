//! Client statistics: connection counts, waiting clients, and sessions that cannot migrate to a new
//! primary.
//!
//! Each session updates its own status when it changes. Readers use that status and never wake a
//! session.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::admin::ClientState;
use crate::place::Place;
use crate::pool::Pools;
use crate::sessions::{Sessions, lock};

/// Maximum number of sessions reported individually: those that cannot migrate, and those with the
/// oldest transactions.
pub const TOLD_MAX: usize = 30;

/// Why a session with outdated credentials cannot move to the next primary.
const CREDENTIALS_OUTDATED: &str =
    "its password has changed or expired, so the proxy cannot log in for it again";

/// Reference point for the timestamps in session statuses.
static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Client statistics of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Account {
    pub cluster: String,
    /// Number of clients per proxy port.
    pub clients: Vec<(&'static str, usize)>,
    /// Number of clients waiting for a server.
    pub waiting: usize,
    /// Numbers of busy and idle pooled server connections.
    pub shared: (usize, usize),
    /// Number of sessions that cannot migrate to a new primary.
    pub bound: usize,
    /// Up to [`TOLD_MAX`] sessions that are active or cannot migrate. Those that cannot migrate
    /// come first, then the oldest.
    pub sessions: Vec<Told>,
    pub tally: Tally,
    /// Time that open transactions get to finish before a switchover.
    pub drain: Duration,
    /// Epoch of the primary that is being switched over. Set once no session needs that primary or
    /// the drain timeout has expired.
    pub drained: Option<u64>,
}

/// Cumulative counts for a cluster's clients since the proxy started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Sessions that migrated to another primary.
    pub moved: u64,
    /// Transactions lost with their primary, in sessions that survived.
    pub lost: u64,
    /// Sessions terminated by the loss of their server.
    pub ended: u64,
    /// Rejected clients.
    pub refused: u64,
}

/// A session that is active or cannot migrate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Told {
    pub who: Who,
    /// Milliseconds for which a statement or transaction has been open. `None` if idle.
    pub open_ms: Option<u64>,
    /// Why the session cannot migrate. `None` if it can.
    pub bound: Option<String>,
}

/// Identifies a client in reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Who {
    /// Name of the proxy port that the client connected to.
    pub port: &'static str,
    pub user: String,
    /// The client's `application_name`.
    pub application: String,
    pub address: IpAddr,
}

/// Handle for reading a proxy's statistics and administering its clients.
#[derive(Clone)]
pub struct Ledger {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) places: Vec<Arc<Place>>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) drain: Duration,
    pub(crate) news: watch::Receiver<()>,
}

impl Ledger {
    /// Waits until [`Account::drained`] changes, which must be reported without delay. Cancel safe.
    pub async fn news(&mut self) {
        if self.news.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Returns the current statistics of each cluster.
    pub fn accounts(&self) -> Vec<Account> {
        let account = |place: &Arc<Place>| {
            let now = place.now();
            let standbys = now.cluster.standbys.iter().map(|standby| &standby.server);
            let servers = standbys.chain(&now.cluster.primary);
            let addresses: Vec<&str> = servers.map(|server| server.address.as_str()).collect();
            let shared = self.pools.count(&addresses);
            let tally = place.counts.tally();
            let (drain, drained) = (self.drain, *lock(&place.drained));
            Account { shared, tally, drain, drained, ..self.sessions.account(&place.name) }
        };
        self.places.iter().map(account).collect()
    }
}

/// Current status of a session, readable without waking it.
#[derive(Debug, Default)]
pub(crate) struct Note {
    /// Start of the open statement or transaction, as milliseconds since [`BEGUN`] plus one. 0 if
    /// there is none.
    open: AtomicU64,
    /// Start of the wait for a server, encoded the same way.
    waits: AtomicU64,
    bound: Mutex<Option<Box<str>>>,
    needs_primary: AtomicBool,
    backend: Mutex<Option<(Arc<str>, u32)>>,
    credentials_outdated: AtomicBool,
}

fn now() -> u64 {
    u64::try_from(BEGUN.elapsed().as_millis()).unwrap_or(u64::MAX).saturating_add(1)
}

fn mark(since: &AtomicU64, is: bool) {
    if is != (since.load(Ordering::Relaxed) != 0) {
        since.store(if is { now() } else { 0 }, Ordering::Relaxed);
    }
}

impl Note {
    /// Records whether a statement or transaction is open.
    pub(crate) fn open(&self, is_open: bool) {
        mark(&self.open, is_open);
    }

    /// Records whether the session is waiting for a server.
    pub(crate) fn waits(&self, waits: bool) {
        mark(&self.waits, waits);
    }

    /// Records why the session cannot migrate.
    pub(crate) fn bound(&self, why: Option<&str>) {
        let mut bound = lock(&self.bound);
        if bound.as_deref() != why {
            *bound = why.map(Into::into);
        }
    }

    /// Records the server's address and the process ID of the backend that the session is attached to.
    pub(crate) fn backend(&self, backend: Option<(Arc<str>, u32)>) {
        *lock(&self.backend) = backend;
    }

    /// Records that the proxy cannot log in for the session any more, because its password has changed or expired.
    pub(crate) fn credentials_outdated(&self, outdated: bool) {
        self.credentials_outdated.store(outdated, Ordering::Relaxed);
    }

    /// Records whether the session could lose work if the primary stopped now. A session sets this
    /// before it checks the switchover gate, and the gate is closed before this is read, so at
    /// least one side sees the other.
    pub(crate) fn needs_primary(&self, needs: bool) {
        self.needs_primary.store(needs, Ordering::SeqCst);
    }

    pub(crate) fn is_drained(&self) -> bool {
        !self.needs_primary.load(Ordering::SeqCst)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.waits.load(Ordering::Relaxed) != 0
    }

    /// Returns the age in milliseconds of the open statement or transaction, and why the session
    /// cannot migrate.
    pub(crate) fn read(&self) -> (Option<u64>, Option<String>) {
        let open = Some(self.open.load(Ordering::Relaxed)).filter(|since| *since != 0);
        let outdated = self.credentials_outdated.load(Ordering::Relaxed);
        let bound = lock(&self.bound);
        let bound = bound.as_deref().or(outdated.then_some(CREDENTIALS_OUTDATED));
        (open.map(|since| now().saturating_sub(since)), bound.map(str::to_owned))
    }

    /// Returns the session's state, and how long it has been active or waiting.
    pub(crate) fn state(&self) -> (ClientState, Duration) {
        let age = |since| Duration::from_millis(now().saturating_sub(since));
        match (self.waits.load(Ordering::Relaxed), self.open.load(Ordering::Relaxed)) {
            (0, 0) => (ClientState::Idle, Duration::ZERO),
            (0, since) => (ClientState::Active, age(since)),
            (since, _) => (ClientState::Waiting, age(since)),
        }
    }

    /// The server's address and the process ID of the backend that the session is attached to.
    pub(crate) fn attached_backend(&self) -> Option<(String, u32)> {
        lock(&self.backend).as_ref().map(|(address, pid)| (address.to_string(), *pid))
    }
}

/// The live counters behind a cluster's cumulative counts.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) moved: AtomicU64,
    pub(crate) lost: AtomicU64,
    pub(crate) ended: AtomicU64,
    pub(crate) refused: AtomicU64,
}

pub(crate) fn count(one: &AtomicU64) {
    one.fetch_add(1, Ordering::Relaxed);
}

impl Counts {
    pub(crate) fn tally(&self) -> Tally {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Tally {
            moved: read(&self.moved),
            lost: read(&self.lost),
            ended: read(&self.ended),
            refused: read(&self.refused),
        }
    }
}

impl Account {
    /// Adds a session to the statistics.
    pub(crate) fn add(&mut self, who: &Who, note: &Note) {
        match self.clients.iter_mut().find(|(port, _)| *port == who.port) {
            Some((_, clients)) => *clients += 1,
            None => self.clients.push((who.port, 1)),
        }
        self.waiting += usize::from(note.is_waiting());
        let (open_ms, bound) = note.read();
        self.bound += usize::from(bound.is_some());
        if open_ms.is_some() || bound.is_some() {
            self.sessions.push(Told { who: who.clone(), open_ms, bound });
            // Bound the memory use when there are thousands of sessions.
            if self.sessions.len() >= 4 * TOLD_MAX {
                self.settle();
            }
        }
    }

    /// Sorts the reported sessions by importance and drops the excess.
    pub(crate) fn settle(&mut self) {
        let order = |told: &Told| (told.bound.is_none(), std::cmp::Reverse(told.open_ms));
        self.sessions.sort_by_key(order);
        // Keep the oldest session even if many others cannot migrate.
        let oldest = self.sessions.iter().max_by_key(|told| told.open_ms).cloned();
        self.sessions.truncate(TOLD_MAX);
        if let Some(oldest) = oldest.filter(|oldest| !self.sessions.contains(oldest)) {
            self.sessions.pop();
            self.sessions.push(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn who(port: &'static str, user: &str) -> Who {
        let (user, application) = (user.to_owned(), String::new());
        Who { port, user, application, address: IpAddr::from([127, 0, 0, 1]) }
    }

    #[test]
    fn the_oldest_is_told_of_where_many_cannot_go_on() {
        let mut account = Account::default();
        let old = Note::default();
        old.open.store(1, Ordering::Relaxed);
        std::thread::sleep(std::time::Duration::from_millis(2));
        account.add(&who("pool", "old"), &old);
        for _ in 0..500 {
            let note = Note::default();
            note.bound(Some("it has a temporary table"));
            account.add(&who("rw", "bound"), &note);
            account.add(&who("rw", "idle"), &Note::default());
        }
        account.settle();
        assert_eq!((account.bound, account.sessions.len()), (500, TOLD_MAX));
        assert_eq!(account.clients, [("pool", 1), ("rw", 1000)]);
        let users: Vec<_> = account.sessions.iter().map(|told| told.who.user.as_str()).collect();
        assert!(users[0] == "bound" && users[TOLD_MAX - 1] == "old");
    }

    #[test]
    fn a_session_with_outdated_credentials_cannot_move() {
        let (mut account, note) = (Account::default(), Note::default());
        note.credentials_outdated(true);
        account.add(&who("rw", "app"), &note);
        assert_eq!(account.bound, 1);
        assert_eq!(account.sessions[0].bound.as_deref(), Some(CREDENTIALS_OUTDATED));
        note.credentials_outdated(false);
        assert_eq!(note.read(), (None, None));
    }

    #[test]
    fn a_note_says_how_a_session_is_now() {
        let note = Note::default();
        assert_eq!(note.read(), (None, None));
        note.open(true);
        note.waits(true);
        note.bound(Some("x"));
        assert!(note.read().0.is_some() && note.is_waiting());
        note.open(false);
        note.waits(false);
        assert_eq!((note.read(), note.is_waiting()), ((None, Some("x".to_owned())), false));
    }
}

//! What the proxy tells of its clients: how many there are, who waits, and whose session cannot go on at the next
//! primary.
//!
//! Each session notes how it is where that changes. Whoever asks reads that, and wakes nobody.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::admin::ClientState;
use crate::place::Place;
use crate::pool::Pools;
use crate::sessions::{Sessions, lock};

/// So many sessions are told of by name: those that cannot go on, and those whose transaction is the oldest.
pub const TOLD_MAX: usize = 30;

/// Why a session with outdated credentials cannot move to the next primary.
const CREDENTIALS_OUTDATED: &str =
    "its password has changed or expired, so the proxy cannot log in for it again";

/// What is counted from.
static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The clients of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Account {
    /// The cluster.
    pub cluster: String,
    /// Clients by the port that they came by.
    pub clients: Vec<(&'static str, usize)>,
    /// Those that wait for a server.
    pub waiting: usize,
    /// Servers that clients share: those at work, and those that are free.
    pub shared: (usize, usize),
    /// Sessions that cannot go on at the next primary.
    pub bound: usize,
    /// Sessions with something under way or bound, at most [`TOLD_MAX`]: the bound ones first, then the oldest.
    pub sessions: Vec<Told>,
    /// What has happened so far.
    pub tally: Tally,
    /// How long open transactions get before a primary hands over.
    pub drain: Duration,
    /// The epoch whose primary is to hand over, once no session needs it any more or that time is up.
    pub drained: Option<u64>,
}

/// What has happened to the clients of a cluster since the proxy began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Sessions that went on at another primary.
    pub moved: u64,
    /// Transactions that were lost with their primary, in sessions that went on.
    pub lost: u64,
    /// Sessions that ended with their server.
    pub ended: u64,
    /// Clients that were not let in.
    pub refused: u64,
}

/// One session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Told {
    /// Who it is.
    pub who: Who,
    /// For how long something has been under way, in milliseconds; `None` for nothing.
    pub open_ms: Option<u64>,
    /// Why it cannot go on elsewhere; `None` where it can.
    pub bound: Option<String>,
}

/// A client, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Who {
    /// By which port it came.
    pub port: &'static str,
    /// Its user.
    pub user: String,
    /// What it is called.
    pub application: String,
    /// Where it is.
    pub address: IpAddr,
}

/// All that is known of the clients of a proxy.
#[derive(Clone)]
pub struct Ledger {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) places: Vec<Arc<Place>>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) drain: Duration,
    pub(crate) news: watch::Receiver<()>,
}

impl Ledger {
    /// Returns once there is something to tell that cannot wait: [`Account::drained`] has changed. Safe to cancel.
    pub async fn news(&mut self) {
        if self.news.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// What there is now, by cluster.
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

/// How a session is at the moment.
#[derive(Debug, Default)]
pub(crate) struct Note {
    /// Since when something is under way, in milliseconds since [`BEGUN`] and one more; 0 for nothing.
    open: AtomicU64,
    /// The same for a wait.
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
    /// Whether something is under way.
    pub(crate) fn open(&self, is_open: bool) {
        mark(&self.open, is_open);
    }

    /// Whether it waits for a server.
    pub(crate) fn waits(&self, waits: bool) {
        mark(&self.waits, waits);
    }

    /// Why it cannot go on elsewhere.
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

    /// Whether it could lose something if the primary stopped now. A session says that it could before it looks at
    /// the gate, and the gate is closed before this is looked at: so one of the two sees the other.
    pub(crate) fn needs_primary(&self, needs: bool) {
        self.needs_primary.store(needs, Ordering::SeqCst);
    }

    pub(crate) fn is_drained(&self) -> bool {
        !self.needs_primary.load(Ordering::SeqCst)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.waits.load(Ordering::Relaxed) != 0
    }

    /// What is to be told of it, where that is anything.
    pub(crate) fn read(&self) -> (Option<u64>, Option<String>) {
        let open = Some(self.open.load(Ordering::Relaxed)).filter(|since| *since != 0);
        let outdated = self.credentials_outdated.load(Ordering::Relaxed);
        let bound = lock(&self.bound);
        let bound = bound.as_deref().or(outdated.then_some(CREDENTIALS_OUTDATED));
        (open.map(|since| now().saturating_sub(since)), bound.map(str::to_owned))
    }

    /// What the session is doing, and for how long it has been active or waiting.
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

/// What happens, as it is counted.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) moved: AtomicU64,
    pub(crate) lost: AtomicU64,
    pub(crate) ended: AtomicU64,
    pub(crate) refused: AtomicU64,
}

/// One more.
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
    /// Takes up one more session.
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
            // So that ten thousand of them need no room.
            if self.sessions.len() >= 4 * TOLD_MAX {
                self.settle();
            }
        }
    }

    /// Keeps what matters most.
    pub(crate) fn settle(&mut self) {
        let order = |told: &Told| (told.bound.is_none(), std::cmp::Reverse(told.open_ms));
        self.sessions.sort_by_key(order);
        // The oldest is there also where many are bound.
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

//! Per-cluster proxy state: the current routes, and the gate that holds transactions during a
//! switchover.
//!
//! 1. When a switchover begins, new transactions wait and open ones continue.
//! 2. When none is open or the drain timeout expires, the leader is notified and the primary stops.
//! 3. When its epoch is over, its sessions end and new clients wait.
//! 4. When the next primary accepts writes, the waiting clients are routed to it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::info;

use crate::account::Counts;
use crate::commit_guard::ReplyGate;
use crate::neighbours::Company;
use crate::opening::Start;
use crate::positions::{Positions, Sight};
use crate::routes::{Cluster, Routes, Server};
use crate::sessions::{Sessions, lock, order};
use crate::settings::{ClusterSettings, Consistency};
use crate::verifiers::Verifiers;

/// Maximum number of concurrent logins at a new primary.
const TURNS: usize = 32;
/// How long the gate stays closed after the drain timeout, because the stop would abort a
/// transaction that began just before it. After that, the primary is assumed to keep running.
const STOP: Duration = Duration::from_secs(2);
/// Interval of the check for open transactions while a switchover waits for them.
const DRAINING: Duration = Duration::from_millis(1);

/// Snapshot of a cluster's routing state, on which sessions base their decisions.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Now {
    pub(crate) cluster: Cluster,
    /// Latest time until which new transactions wait because the primary is about to stop.
    pub(crate) gate: Option<Instant>,
}

impl Now {
    /// Returns the primary if it accepts writes and is not about to stop.
    pub(crate) fn primary(&self) -> Option<&Server> {
        self.cluster.primary.as_ref().filter(|_| !self.cluster.ended && !self.holds_statements())
    }

    /// Whether new transactions on the primary have to wait.
    pub(crate) fn holds_statements(&self) -> bool {
        self.gate.is_some() || self.cluster.cut_off
    }
}

/// State of one cluster, shared by all its sessions.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) settings: ClusterSettings,
    /// The cluster name.
    pub(crate) name: Arc<str>,
    pub(crate) counts: Counts,
    /// Source of the users' SCRAM verifiers.
    pub(crate) verifiers: Option<Verifiers>,
    /// Limits concurrent logins at a new primary.
    pub(crate) turns: Semaphore,
    /// LSNs of the cluster's servers.
    pub(crate) positions: Positions,
    pub(crate) company: Company,
    /// Holds the primary's replies while they could show a commit that a failover would lose.
    pub(crate) replies: ReplyGate,
    /// See [`crate::Account::drained`].
    pub(crate) drained: Mutex<Option<u64>>,
    now: watch::Sender<Arc<Now>>,
    busy: Mutex<BTreeMap<String, usize>>,
    sights: Mutex<BTreeMap<User, Weak<Mutex<Sight>>>>,
}

/// User name and database name.
type User = (String, String);

impl Place {
    pub(crate) fn new(settings: ClusterSettings, verifiers: Option<Verifiers>) -> Self {
        let (now, busy, turns) =
            (watch::Sender::default(), Mutex::default(), Semaphore::new(TURNS));
        let positions = Positions::default();
        let (name, counts) = (settings.name.as_str().into(), Counts::default());
        Self {
            settings,
            name,
            counts,
            verifiers,
            turns,
            positions,
            now,
            busy,
            company: Company::default(),
            replies: ReplyGate::default(),
            drained: Mutex::default(),
            sights: Mutex::default(),
        }
    }

    /// Returns the read watermark shared by all clients with this user and database, on any port.
    /// `None` if each session has its own.
    pub(crate) fn user_sight(&self, start: &Start) -> Option<Arc<Mutex<Sight>>> {
        if self.settings.consistency == Consistency::Session {
            return None;
        }
        let user = (start.user.clone(), start.database());
        let mut sights = lock(&self.sights);
        if let Some(known) = sights.get(&user).and_then(Weak::upgrade) {
            return Some(known);
        }
        sights.retain(|_, sight| sight.strong_count() > 0);
        let sight: Arc<Mutex<Sight>> = Arc::default();
        // Earlier sessions of this user may have used the primary.
        lock(&sight).was_at_primary();
        sights.insert(user, Arc::downgrade(&sight));
        Some(sight)
    }

    /// Returns the current routing state.
    pub(crate) fn now(&self) -> Arc<Now> {
        self.now.borrow().clone()
    }

    /// Waits until `find` returns a value for the routing state. Returns `None` at the deadline.
    pub(crate) async fn find<T>(
        &self,
        deadline: Instant,
        mut find: impl FnMut(&Now) -> Option<T>,
    ) -> Option<T> {
        let mut now = self.now.subscribe();
        let mut found = None;
        let wait = now.wait_for(|now| {
            found = find(now);
            found.is_some()
        });
        let _ = timeout_at(deadline, wait).await;
        found
    }

    /// Waits for a primary that accepts writes and is not about to stop. Returns it with its epoch.
    pub(crate) async fn primary(&self, deadline: Instant) -> Option<(Server, u64)> {
        let open = |now: &Now| Some((now.primary()?.clone(), now.cluster.epoch));
        self.find(deadline, open).await
    }

    /// Returns once the epoch is over.
    pub(crate) async fn over(&self, epoch: u64) {
        let mut now = self.now.subscribe();
        if now.wait_for(|now| now.cluster.is_over(epoch)).await.is_err() {
            std::future::pending().await
        }
    }

    fn busy(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        lock(&self.busy)
    }

    /// Chooses a server for a read-only client, with the epoch if it is the primary. The session
    /// counts toward that server's load immediately, so that simultaneous clients are spread out.
    pub(crate) fn reader(self: &Arc<Self>, now: &Now, tried: &[String]) -> Option<Reader> {
        let mut busy = self.busy();
        let count = |address: &str| busy.get(address).copied().unwrap_or_default();
        let cut_off = now.cluster.primary.iter().filter(|_| now.cluster.cut_off);
        let excluded: Vec<_> = tried.iter().chain(cut_off.map(|p| &p.address)).cloned().collect();
        let server = now.cluster.reader(&self.settings, count, &excluded)?.clone();
        *busy.entry(server.address.clone()).or_default() += 1;
        let is_primary = now.cluster.primary.as_ref() == Some(&server);
        let epoch = is_primary.then_some(now.cluster.epoch);
        let seat = Seat { place: self.clone(), address: server.address.clone() };
        Some(Reader { server, epoch, seat })
    }

    /// Stores new routing state. Returns whether sessions must be woken to check it.
    fn learn(&self, cluster: Cluster, gate: Option<Instant>) -> bool {
        let before = self.now();
        if before.cluster == cluster && before.gate == gate {
            return false;
        }
        let state = |c: &Cluster| (c.epoch, c.ended, c.cut_off);
        let told = state(&before.cluster) != state(&cluster)
            || before.cluster.primary != cluster.primary
            || before.gate != gate;
        if told {
            let primary = cluster.primary.as_ref().filter(|_| !cluster.ended);
            info!(
                cluster = self.settings.name,
                epoch = cluster.epoch,
                primary = primary.map_or("none", |p| p.name.as_str()),
                waits = gate.is_some(),
                cut_off = cluster.cut_off,
                "the way to the primary"
            );
        }
        if told {
            self.replies.follow(&cluster);
        }
        self.now.send_replace(Arc::new(Now { cluster, gate }));
        told
    }
}

/// The server chosen for a read-only client.
pub(crate) struct Reader {
    pub(crate) server: Server,
    /// The epoch, if the server is the primary.
    pub(crate) epoch: Option<u64>,
    pub(crate) seat: Seat,
}

/// Counts one session toward a server's load until dropped.
pub(crate) struct Seat {
    place: Arc<Place>,
    address: String,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut busy = self.place.busy();
        if let Some(count) = busy.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                busy.remove(&self.address);
            }
        }
    }
}

/// A cluster's switchover gate, which closes once per switchover.
#[derive(Debug, Clone, Copy)]
struct Gate {
    /// Epoch of the outgoing primary.
    epoch: u64,
    /// Deadline for open transactions to finish.
    drains: Instant,
    is_drained: bool,
}

impl Gate {
    /// Computes the gate for the current cluster state, keeping `before` if it belongs to the same
    /// epoch.
    fn of(before: Option<Self>, cluster: &Cluster, now: Instant, drain: Duration) -> Option<Self> {
        let epoch = cluster.epoch;
        let new = Self { epoch, drains: now + drain, is_drained: false };
        let closes = cluster.handover && !cluster.ended && !drain.is_zero();
        closes.then(|| before.filter(|gate| gate.epoch == epoch).unwrap_or(new))
    }

    /// Returns when the gate reopens, if it is closed at `now`.
    fn closed(self, now: Instant) -> Option<Instant> {
        Some(self.drains + STOP).filter(|until| now < *until)
    }

    /// Returns when the gate must be checked again.
    fn next(self, now: Instant) -> Option<Instant> {
        if self.is_drained { self.closed(now) } else { Some(now + DRAINING) }
    }
}

/// Applies route updates to the clusters and wakes their sessions. Signals `drain_changed` once a
/// primary can stop. Returns when the sender of the routes is dropped.
pub(crate) async fn follow(
    places: Vec<Arc<Place>>,
    mut routes: watch::Receiver<Arc<Routes>>,
    sessions: Arc<Sessions>,
    drain: Duration,
    news: watch::Sender<()>,
) {
    let mut gates: Vec<Option<Gate>> = vec![None; places.len()];
    loop {
        let known = routes.borrow_and_update().clone();
        let now = Instant::now();
        for (place, gate) in places.iter().zip(&mut gates) {
            let name = &place.settings.name;
            let cluster = known.clusters.get(name).cloned().unwrap_or_default();
            *gate = Gate::of(*gate, &cluster, now, drain);
            if place.learn(cluster, gate.and_then(|gate| gate.closed(now))) {
                sessions.order(name, order::LOOK);
            }
            if let Some(gate) = gate.as_mut().filter(|gate| !gate.is_drained) {
                gate.is_drained = now >= gate.drains || sessions.are_drained(name);
            }
            let drained = gate.filter(|gate| gate.is_drained).map(|gate| gate.epoch);
            if std::mem::replace(&mut *lock(&place.drained), drained) != drained {
                news.send_replace(());
            }
        }
        let next = gates.iter().flatten().filter_map(|gate| gate.next(now)).min();
        let opens = async {
            match next {
                Some(until) => sleep_until(until).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = routes.changed() => if changed.is_err() { return },
            () = opens => {}
        }
    }
}

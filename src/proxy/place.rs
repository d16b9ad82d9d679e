//! What is known of one cluster now, and the gate of a switchover.
//!
//! ```text
//!   the primary is to hand over   new transactions wait, and open ones go on
//!   none is open, or time is up   the leader is told, and the primary stops
//!   its epoch is over             its sessions end, and whoever comes waits
//!   the next one takes writes     whoever waits is led there
//! ```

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

/// How many sessions log in at a new primary at a time.
const TURNS: usize = 32;
/// For so long after the time for open transactions the gate stays closed: what began just before the stop would be
/// cut by it. Then the primary is taken to go on.
const STOP: Duration = Duration::from_secs(2);
/// How often is looked whether transactions are still open, while a primary waits for that.
const DRAINING: Duration = Duration::from_millis(1);

/// What sessions go by.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Now {
    /// What is known.
    pub(crate) cluster: Cluster,
    /// Until when new transactions wait at most, since the primary is about to stop.
    pub(crate) gate: Option<Instant>,
}

impl Now {
    /// The primary, if it takes writes and is not about to stop.
    pub(crate) fn primary(&self) -> Option<&Server> {
        self.cluster.primary.as_ref().filter(|_| !self.cluster.ended && !self.holds_statements())
    }

    /// Whether new transactions on the primary have to wait.
    pub(crate) fn holds_statements(&self) -> bool {
        self.gate.is_some() || self.cluster.cut_off
    }
}

/// One cluster.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) settings: ClusterSettings,
    /// The name of the cluster, which all its sessions share.
    pub(crate) name: Arc<str>,
    /// What has happened to its clients.
    pub(crate) counts: Counts,
    /// Where the verifiers of its users can be asked for.
    pub(crate) verifiers: Option<Verifiers>,
    /// How many sessions arrive at a new primary at a time.
    pub(crate) turns: Semaphore,
    /// How far its servers are.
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

/// A user, and a database.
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

    /// What all clients with this user and database have seen, by whichever port. `None` where each has a sight of its
    /// own.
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
        // Others may have been here before.
        lock(&sight).was_at_primary();
        sights.insert(user, Arc::downgrade(&sight));
        Some(sight)
    }

    /// What is known now.
    pub(crate) fn now(&self) -> Arc<Now> {
        self.now.borrow().clone()
    }

    /// Waits until `find` finds something in what is known; `None` at the deadline.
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

    /// The primary, once one takes writes and is not about to stop, with its epoch.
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

    /// Whom a client that only reads is led to, with the epoch if that is the primary. It counts as busy
    /// there at once, so that many who come together are spread.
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

    /// Takes over what is known; whether sessions have to look at it.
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

/// A server for a client that only reads.
pub(crate) struct Reader {
    pub(crate) server: Server,
    /// Its epoch, where it is the primary.
    pub(crate) epoch: Option<u64>,
    pub(crate) seat: Seat,
}

/// One session at a server, for as long as this is held.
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

/// The gate of one cluster: closed once for each time that a primary is to hand over.
#[derive(Debug, Clone, Copy)]
struct Gate {
    /// The epoch of that primary.
    epoch: u64,
    /// Until when open transactions are waited for.
    drains: Instant,
    is_drained: bool,
}

impl Gate {
    /// What becomes of the one `before`, by what is known `now`.
    fn of(before: Option<Self>, cluster: &Cluster, now: Instant, drain: Duration) -> Option<Self> {
        let epoch = cluster.epoch;
        let new = Self { epoch, drains: now + drain, is_drained: false };
        let closes = cluster.handover && !cluster.ended && !drain.is_zero();
        closes.then(|| before.filter(|gate| gate.epoch == epoch).unwrap_or(new))
    }

    /// Until when it is closed, where it is so `now`.
    fn closed(self, now: Instant) -> Option<Instant> {
        Some(self.drains + STOP).filter(|until| now < *until)
    }

    /// When it has to be looked at again.
    fn next(self, now: Instant) -> Option<Instant> {
        if self.is_drained { self.closed(now) } else { Some(now + DRAINING) }
    }
}

/// Hands on what is known to the places, and tells the sessions; and `news`, once a primary can stop. Ends with
/// whoever tells it.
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

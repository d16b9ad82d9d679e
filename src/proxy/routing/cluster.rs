//! Per-cluster proxy state: the current routes, and the gate that holds transactions during a
//! switchover.
//!
//! 1. When a switchover begins, new transactions wait and open ones continue.
//! 2. When none is open or the drain timeout expires, the leader is notified and the primary stops.
//! 3. When its epoch is over, its sessions end and new clients wait.
//! 4. When the next primary accepts writes, the waiting clients are routed to it, listeners first.
//!
//! A major version upgrade takes the same steps, but clients wait for as long as it lasts. Its
//! standbys stop too, after their read sessions have left between two transactions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use quorate_config::Consistency;
use quorate_types::lock::MutexExt;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::info;

use crate::auth::credentials::CredentialRegistry;
use crate::auth::local_catalog::LocalCatalog;
use crate::frontend::startup::StartupMessage;
use crate::recovery::{ListenerEpochs, ListenerHold, ListenerState, ProbeRefusals, SharedChecks};
use crate::routing::cancel::RemoteCancel;
use crate::routing::read_consistency::{LsnTracker, ReadWatermark};
use crate::routing::routes::{ClusterRoutes, Routes, ServerEndpoint};
use crate::routing::siblings::Siblings;
use crate::routing::upgrade_pause::UpgradeHold;
use crate::session::commit_guard::ReplyGate;
use crate::session::hidden_settings::RecentScans;
use crate::session::registry::{SessionRegistry, signals};
use crate::settings::ClusterSettings;
use crate::stats::AtomicCounters;

/// Maximum number of concurrent logins at a new primary.
const CONCURRENT_LOGINS_MAX: usize = 32;
/// How long new transactions stay paused after a switchover's drain timeout, because stopping the
/// primary would abort a transaction that began just before. After that, the primary is assumed to
/// keep running.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Interval of the check for open transactions while a switchover waits for them.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum time for which a drained proxy waits for its listeners' delivery marks.
const MARK_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which they renew their marks until the primary stops.
const MARK_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which requests on a server outside the routes check that it still responds.
const UNLISTED_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Snapshot of a cluster's routing state, on which sessions base their decisions.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RouteSnapshot {
    pub(crate) cluster: ClusterRoutes,
    /// Latest time until which new transactions wait because the primary is about to stop.
    pub(crate) gate: Option<Instant>,
    /// Whether new transactions wait until the listeners have migrated to the primary.
    pub(crate) awaits_listeners: bool,
    /// Latest time until which clients wait for a major version upgrade, while one pauses writes.
    pub(crate) upgrade_hold: Option<Instant>,
    /// Number of times that an upgrade or its reversal has replaced the cluster's data. A server
    /// connection from an earlier generation must not be used.
    pub(crate) generation: u64,
    /// When the epoch replaced an earlier one in this proxy's routes.
    pub(crate) epoch_seen: Option<Instant>,
}

impl RouteSnapshot {
    /// Returns the primary if it accepts writes and is not about to stop.
    pub(crate) fn primary(&self) -> Option<&ServerEndpoint> {
        self.primary_for_listeners().filter(|_| !self.awaits_listeners)
    }

    /// Returns the primary on which listeners can be restored.
    pub(crate) fn primary_for_listeners(&self) -> Option<&ServerEndpoint> {
        self.cluster.live_primary().filter(|_| self.gate.is_none())
    }

    /// Whether new transactions on the primary have to wait.
    pub(crate) fn holds_statements(&self) -> bool {
        self.gate.is_some() || self.cluster.primary_isolated || self.awaits_listeners
    }

    /// Checks whether an upgrade is pausing writes, or has replaced the data of `generation`.
    pub(crate) fn is_upgrading_since(&self, generation: u64) -> bool {
        self.upgrade_hold.is_some() || self.generation != generation
    }

    /// Checks whether an upgrade requires sessions to leave the standby at `address`, to which they
    /// connected in `generation`.
    pub(crate) fn is_standby_leaving(&self, address: &str, generation: u64) -> bool {
        self.generation != generation
            || (self.upgrade_hold.is_some() && !self.cluster.has_standby(address))
    }

    /// Checks whether `next` shows an in-place restore, or the reversal of an upgrade, that these
    /// routes do not.
    fn is_reverted_by(&self, next: &ClusterRoutes) -> bool {
        let is_upgrade_reverted = next.reverted_upgrade.is_some()
            && next.reverted_upgrade != self.cluster.reverted_upgrade;
        let is_restored = next.restored_after >= Some(self.cluster.epoch)
            && next.restored_after != self.cluster.restored_after;
        // A proxy that has just started has no earlier sessions.
        !self.cluster.system_id.is_empty() && (is_upgrade_reverted || is_restored)
    }

    /// Checks whether an upgrade, its reversal or a restore lies between these routes and `next`.
    fn is_replaced_by(&self, next: &ClusterRoutes) -> bool {
        let (old, new) = (&self.cluster.system_id, &next.system_id);
        (!old.is_empty() && !new.is_empty() && old != new) || self.is_reverted_by(next)
    }
}

/// State of one cluster, shared by all its sessions.
#[derive(Debug)]
pub(crate) struct ClusterHandle {
    pub(crate) settings: ClusterSettings,
    /// The cluster name.
    pub(crate) name: Arc<str>,
    pub(crate) counters: AtomicCounters,
    /// Source of the users' SCRAM verifiers.
    pub(crate) verifiers: Option<LocalCatalog>,
    pub(crate) credentials: Arc<CredentialRegistry>,
    /// Limits concurrent logins at a new primary.
    pub(crate) login_permits: Semaphore,
    /// Limits concurrent moves of read-only sessions. These can wait for a hung standby, and must
    /// not delay the logins after a failover.
    pub(crate) reader_move_permits: Semaphore,
    /// LSNs of the cluster's servers.
    pub(crate) lsns: LsnTracker,
    pub(crate) recent_scans: RecentScans,
    pub(crate) checks: SharedChecks,
    pub(crate) probe_refusals: ProbeRefusals,
    pub(crate) siblings: Siblings,
    /// Queue of cancel requests for the other proxies, if there is a control plane.
    pub(crate) remote_cancels: OnceLock<mpsc::Sender<RemoteCancel>>,
    /// Holds the primary's replies while they could show a commit that a failover would lose.
    pub(crate) replies: ReplyGate,
    /// See [`crate::ClusterStats::drained_epoch`].
    pub(crate) drained_epoch: Mutex<Option<u64>>,
    pub(crate) listener_epochs: Mutex<ListenerEpochs>,
    snapshot: watch::Sender<Arc<RouteSnapshot>>,
    session_counts: Mutex<BTreeMap<String, usize>>,
    watermarks: Mutex<BTreeMap<UserDatabase, Weak<Mutex<ReadWatermark>>>>,
}

/// User name and database name.
type UserDatabase = (String, String);

impl ClusterHandle {
    pub(crate) fn new(settings: ClusterSettings, verifiers: Option<LocalCatalog>) -> Self {
        let (snapshot, session_counts, login_permits) =
            (watch::Sender::default(), Mutex::default(), Semaphore::new(CONCURRENT_LOGINS_MAX));
        let lsns = LsnTracker::default();
        let (name, counters) = (settings.name.as_str().into(), AtomicCounters::default());
        Self {
            settings,
            name,
            counters,
            credentials: verifiers
                .as_ref()
                .map(LocalCatalog::credentials)
                .cloned()
                .unwrap_or_default(),
            verifiers,
            login_permits,
            reader_move_permits: Semaphore::new(CONCURRENT_LOGINS_MAX),
            lsns,
            recent_scans: RecentScans::default(),
            checks: SharedChecks::default(),
            probe_refusals: ProbeRefusals::default(),
            snapshot,
            session_counts,
            siblings: Siblings::default(),
            remote_cancels: OnceLock::new(),
            replies: ReplyGate::default(),
            drained_epoch: Mutex::default(),
            listener_epochs: Mutex::default(),
            watermarks: Mutex::default(),
        }
    }

    /// Returns the read watermark shared by all clients with this user and database, on any port.
    /// `None` if each session has its own.
    pub(crate) fn user_watermark(
        &self,
        start: &StartupMessage,
    ) -> Option<Arc<Mutex<ReadWatermark>>> {
        if self.settings.consistency == Consistency::Session {
            return None;
        }
        let user = (start.user.clone(), start.database());
        let mut watermarks = self.watermarks.lock_unpoisoned();
        if let Some(existing) = watermarks.get(&user).and_then(Weak::upgrade) {
            return Some(existing);
        }
        watermarks.retain(|_, watermark| watermark.strong_count() > 0);
        let watermark: Arc<Mutex<ReadWatermark>> = Arc::default();
        // Earlier sessions of this user may have used the primary.
        watermark.lock_unpoisoned().record_primary_use();
        watermarks.insert(user, Arc::downgrade(&watermark));
        Some(watermark)
    }

    /// Returns the current routing state.
    pub(crate) fn snapshot(&self) -> Arc<RouteSnapshot> {
        self.snapshot.borrow().clone()
    }

    /// Waits until `find` returns a value for the routing state. Returns `None` at the deadline.
    pub(crate) async fn wait_for<T>(
        &self,
        deadline: Instant,
        mut find: impl FnMut(&RouteSnapshot) -> Option<T>,
    ) -> Option<T> {
        let mut snapshot = self.snapshot.subscribe();
        let mut found = None;
        let wait = snapshot.wait_for(|snapshot| {
            found = find(snapshot);
            found.is_some()
        });
        let _ = timeout_at(deadline, wait).await;
        found
    }

    /// Waits for a primary that accepts writes and is not about to stop. Returns it with its epoch,
    /// and the generation of its data.
    pub(crate) async fn wait_for_primary(
        &self,
        deadline: Instant,
        is_listener: bool,
    ) -> Option<(ServerEndpoint, u64, u64)> {
        let open = |snapshot: &RouteSnapshot| {
            let primary =
                if is_listener { snapshot.primary_for_listeners() } else { snapshot.primary() };
            Some((primary?.clone(), snapshot.cluster.epoch, snapshot.generation))
        };
        self.wait_for(deadline, open).await
    }

    /// Waits until the primary of `epoch` has lost its role.
    pub(crate) async fn wait_for_epoch_end(&self, epoch: u64) {
        let mut snapshot = self.snapshot.subscribe();
        if snapshot.wait_for(|snapshot| snapshot.cluster.has_epoch_ended(epoch)).await.is_err() {
            std::future::pending().await
        }
    }

    fn session_counts(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.session_counts.lock_unpoisoned()
    }

    /// Chooses a server for a read-only client, with the epoch if it is the primary. The session
    /// counts toward that server's load immediately, so that simultaneous clients are spread out.
    pub(crate) fn choose_read_server(
        self: &Arc<Self>,
        snapshot: &RouteSnapshot,
        tried: &[String],
    ) -> Option<ReadTarget> {
        let mut session_counts = self.session_counts();
        let count = |address: &str| session_counts.get(address).copied().unwrap_or_default();
        let cut_off = snapshot.cluster.primary.iter().filter(|_| snapshot.cluster.primary_isolated);
        let excluded: Vec<_> = tried.iter().chain(cut_off.map(|p| &p.address)).cloned().collect();
        let server = snapshot.cluster.choose_read_server(&self.settings, count, &excluded)?.clone();
        *session_counts.entry(server.address.clone()).or_default() += 1;
        let is_primary = snapshot.cluster.primary.as_ref() == Some(&server);
        let epoch = is_primary.then_some(snapshot.cluster.epoch);
        let load_guard = LoadGuard { cluster: self.clone(), address: server.address.clone() };
        Some(ReadTarget { server, epoch, generation: snapshot.generation, load_guard })
    }

    /// Stores new routing state. Returns whether sessions must be woken to check it.
    fn update_routes(
        &self,
        cluster: ClusterRoutes,
        gate: Option<Instant>,
        upgrade_hold: Option<Instant>,
        awaits_listeners: bool,
    ) -> bool {
        let before = self.snapshot();
        if before.cluster == cluster
            && (before.gate, before.upgrade_hold, before.awaits_listeners)
                == (gate, upgrade_hold, awaits_listeners)
        {
            return false;
        }
        let is_replaced = before.is_replaced_by(&cluster);
        if is_replaced {
            self.lsns.forget_samples();
        }
        let upgrade_changed = is_replaced
            || before.upgrade_hold.is_some() != upgrade_hold.is_some()
            || (upgrade_hold.is_some() && !before.cluster.servers().eq(cluster.servers()));
        let state = |c: &ClusterRoutes| (c.epoch, c.ended, c.primary_isolated);
        let must_wake = state(&before.cluster) != state(&cluster)
            || before.cluster.primary != cluster.primary
            || before.cluster.departing != cluster.departing
            || before.gate != gate;
        if must_wake {
            let primary = cluster.primary.as_ref().filter(|_| !cluster.ended);
            info!(
                cluster = self.settings.name,
                timeline = cluster.epoch,
                primary = primary.map_or("none", |p| p.name.as_str()),
                waiting = gate.is_some(),
                isolated = cluster.primary_isolated,
                "route to the primary changed"
            );
        }
        if must_wake {
            self.replies.apply_cluster_state(&cluster);
        }
        let generation = before.generation + u64::from(is_replaced);
        let has_lost_standby =
            before.cluster.standbys.iter().any(|old| !cluster.has_standby(&old.server.address));
        if has_lost_standby {
            self.checks.forget();
        }
        let is_next_epoch = (1..cluster.epoch).contains(&before.cluster.epoch);
        if is_next_epoch {
            self.credentials.note_new_primary();
        }
        let epoch_seen = is_next_epoch.then(Instant::now).or(before.epoch_seen);
        let snapshot =
            RouteSnapshot { cluster, gate, awaits_listeners, upgrade_hold, generation, epoch_seen };
        self.snapshot.send_replace(Arc::new(snapshot));
        must_wake
            || upgrade_changed
            || has_lost_standby
            || before.awaits_listeners != awaits_listeners
    }
}

/// The server chosen for a read-only client.
pub(crate) struct ReadTarget {
    pub(crate) server: ServerEndpoint,
    /// The chosen server's epoch; `None` for a standby.
    pub(crate) epoch: Option<u64>,
    /// See [`RouteSnapshot::generation`].
    pub(crate) generation: u64,
    pub(crate) load_guard: LoadGuard,
}

/// Counts one session toward a server's load until dropped.
pub(crate) struct LoadGuard {
    cluster: Arc<ClusterHandle>,
    address: String,
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        let mut session_counts = self.cluster.session_counts();
        if let Some(count) = session_counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                session_counts.remove(&self.address);
            }
        }
    }
}

/// Pauses a cluster's new transactions while a switchover waits for the open ones on the old
/// primary to finish. There is one such pause per switchover.
#[derive(Debug, Clone, Copy)]
struct SwitchoverGate {
    /// Epoch of the outgoing primary.
    epoch: u64,
    /// Deadline for open transactions to finish.
    drain_deadline: Instant,
    /// Deadline for the listeners' first delivery marks, which are taken after that.
    mark_deadline: Option<Instant>,
    is_drained: bool,
}

impl SwitchoverGate {
    /// Computes the gate that pauses new transactions during a switchover from the current cluster
    /// state. Keeps `before` if it belongs to the same epoch.
    fn for_cluster(
        before: Option<Self>,
        cluster: &ClusterRoutes,
        now: Instant,
        drain: Duration,
    ) -> Option<Self> {
        let epoch = cluster.epoch;
        let new =
            Self { epoch, drain_deadline: now + drain, mark_deadline: None, is_drained: false };
        let closes = cluster.switchover_pending && !cluster.ended && !drain.is_zero();
        closes.then(|| before.filter(|gate| gate.epoch == epoch).unwrap_or(new))
    }

    /// Computes the wait for the read sessions of standbys that an upgrade stops. Keeps `before` if
    /// it belongs to the same epoch.
    fn for_readers(
        before: Option<Self>,
        cluster: &ClusterRoutes,
        now: Instant,
        drain: Duration,
    ) -> Option<Self> {
        let epoch = cluster.reader_drain_epoch?;
        let new =
            Self { epoch, drain_deadline: now + drain, mark_deadline: None, is_drained: false };
        Some(before.filter(|gate| gate.epoch == epoch).unwrap_or(new))
    }

    /// Returns until when new transactions are paused for the switchover, or `None` if they are not
    /// paused at `now`.
    fn closed_until(self, now: Instant) -> Option<Instant> {
        Some(self.drain_deadline + STOP_GRACE).filter(|until| now < *until)
    }

    /// Returns when the pause of new transactions for a switchover must next be reevaluated.
    fn next_check(self, now: Instant) -> Option<Instant> {
        if self.is_drained { self.closed_until(now) } else { Some(now + DRAIN_POLL_INTERVAL) }
    }
}

/// The waits of one cluster that span several route updates.
#[derive(Debug, Clone, Copy, Default)]
struct GateStates {
    writes: Option<SwitchoverGate>,
    reads: Option<SwitchoverGate>,
    hold: UpgradeHold,
    listeners: ListenerHold,
}

/// Applies route updates to the clusters and wakes their sessions. Signals `report_due` once a
/// primary can stop. Returns when the sender of the routes is dropped.
pub(crate) async fn watch_routes(
    handles: Vec<Arc<ClusterHandle>>,
    mut routes: watch::Receiver<Arc<Routes>>,
    sessions: Arc<SessionRegistry>,
    drain_timeout: Duration,
    report_due: watch::Sender<()>,
) {
    let mut states = vec![GateStates::default(); handles.len()];
    let mut unlisted_check = Instant::now();
    loop {
        let latest = routes.borrow_and_update().clone();
        let now = Instant::now();
        if now >= unlisted_check {
            unlisted_check = now + UNLISTED_CHECK_INTERVAL;
            sessions.signal_unlisted(&latest);
        }
        let mut next = unlisted_check;
        for (handle, GateStates { writes, reads, hold, listeners }) in
            handles.iter().zip(&mut states)
        {
            let name = &handle.settings.name;
            let cluster = latest.clusters.get(name).cloned().unwrap_or_default();
            *writes = SwitchoverGate::for_cluster(*writes, &cluster, now, drain_timeout);
            *reads = SwitchoverGate::for_readers(*reads, &cluster, now, drain_timeout);
            let hold = hold.update(&cluster, now, drain_timeout);
            // An upgrade is aborted if its primary does not stop, so the gate need not guess.
            let closed_until = writes.and_then(|gate| hold.or(gate.closed_until(now)));
            // Before the routes are published, so that no session gets to use the old data.
            if handle.snapshot().is_reverted_by(&cluster) {
                sessions.terminate_reverted(name);
            }
            let has_marked =
                || sessions.has_listener(name, &[ListenerState::MarkDue, ListenerState::Marked]);
            let (awaits_listeners, have_listeners_changed) = {
                let mut epochs = handle.listener_epochs.lock_unpoisoned();
                let before = (handle.snapshot().awaits_listeners, epochs.own);
                let awaits = listeners.update(&cluster, now, &mut epochs, has_marked);
                (awaits, before != (awaits, epochs.own))
            };
            if handle.update_routes(cluster, closed_until, hold, awaits_listeners) {
                sessions.signal_cluster(name, signals::CHECK_ROUTES);
            }
            if let Some(gate) = writes.as_mut().filter(|gate| !gate.is_drained)
                && (now >= gate.drain_deadline || sessions.are_drained(name))
            {
                if gate.mark_deadline.is_none() {
                    sessions.request_marks(name);
                    *listeners = ListenerHold::after_epoch(gate.epoch);
                }
                gate.is_drained = now >= *gate.mark_deadline.get_or_insert(now + MARK_TIMEOUT)
                    || !sessions.has_listener(name, &[ListenerState::MarkDue]);
            }
            let renews_marks = writes
                .is_some_and(|gate| gate.is_drained && gate.closed_until(now).is_some())
                && has_marked();
            if renews_marks {
                sessions.request_marks(name);
            }
            if let Some(gate) = reads.as_mut().filter(|gate| !gate.is_drained) {
                let routes = handle.snapshot();
                let is_leaving = |address: &str| !routes.cluster.has_standby(address);
                gate.is_drained =
                    now >= gate.drain_deadline || sessions.have_left(name, is_leaving);
            }
            let gate = writes.or(*reads);
            let drained = gate.filter(|gate| gate.is_drained).map(|gate| gate.epoch);
            if std::mem::replace(&mut *handle.drained_epoch.lock_unpoisoned(), drained) != drained
                || have_listeners_changed
            {
                report_due.send_replace(());
            }
            let check = gate.and_then(|gate| gate.next_check(now));
            let poll = awaits_listeners.then(|| now + DRAIN_POLL_INTERVAL);
            let renewal = renews_marks.then(|| now + MARK_INTERVAL);
            next = [check, hold, poll, renewal].into_iter().flatten().fold(next, Instant::min);
        }
        tokio::select! {
            changed = routes.changed() => if changed.is_err() { return },
            () = sleep_until(next) => {}
        }
    }
}

//! The reply gate, which holds a primary's replies to all clients of a cluster while a commit may
//! not have reached the synchronous standbys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;
use tokio::time::Instant;

use super::side_connection::{SideConnections, SideConnector};
use crate::routing::routes::ClusterRoutes;

/// Maximum number of client logins remembered for connecting to the primary to run a barrier
/// commit.
const CONNECTORS_MAX: usize = 4;

/// Identifies a hold: one reason to keep the primary's replies from clients. Later holds have
/// higher numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HoldId(u64);

/// Holds back a primary's replies to all clients of one cluster while they could reveal a commit
/// that a failover would lose.
#[derive(Debug, Default)]
pub(crate) struct ReplyGate {
    /// The lowest epoch whose replies may be sent to clients. Replies from primaries of lower
    /// epochs are withheld. Forwarding a reply reads only this field.
    lowest_open_epoch: AtomicU64,
    pub(super) state: watch::Sender<GateState>,
    pub(super) side_connections: SideConnections,
}

#[derive(Debug, Default)]
pub(super) struct GateState {
    /// The latest epoch in which the primary's replies were withheld from clients. Replies from all
    /// earlier epochs stay withheld.
    pub(super) epoch: u64,
    /// Whether the primary of `epoch` has lost its role, in which case its withheld replies are
    /// never sent to clients.
    pub(super) has_ended: bool,
    is_cut_off: bool,
    /// The active reasons to withhold the primary's replies from clients. Each is cleared by a
    /// barrier that starts at the stored time or later.
    holds: BTreeMap<HoldId, Instant>,
    next_hold: HoldId,
    /// Logins of the clients whose replies are held, newest last, for opening a connection that
    /// runs a barrier commit.
    pub(super) connectors: Vec<Arc<SideConnector>>,
    has_worker: bool,
    pub(super) wants_volunteer: bool,
    pub(super) running_barriers: usize,
    pub(super) failed_barriers: usize,
}

impl GateState {
    /// Advances the gate that withholds the primary's replies to `epoch`. Returns `false` if the
    /// gate is already at a later epoch.
    fn enter(&mut self, epoch: u64) -> bool {
        if epoch > self.epoch {
            *self = Self { epoch, next_hold: self.next_hold, ..Self::default() };
        }
        epoch == self.epoch
    }

    fn remember(&mut self, connector: &Arc<SideConnector>) {
        self.connectors.retain(|known| !Arc::ptr_eq(known, connector));
        if self.connectors.len() == CONNECTORS_MAX {
            self.connectors.remove(0);
        }
        self.connectors.push(connector.clone());
    }

    /// When the next barrier must start; `None` if no withheld replies are waiting for one.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.holds.values().min().copied()
    }

    /// Records that a barrier has completed. Removes each reason to withhold replies for which a
    /// barrier begun at `started` is recent enough.
    pub(super) fn barrier_completed(&mut self, started: Instant) {
        self.holds.retain(|_, due| *due > started);
    }

    /// Returns whether the background task that waits for synchronous replication may exit, because
    /// no reason to withhold the primary's replies remains.
    pub(super) fn retire_worker(&mut self) -> bool {
        self.has_worker = !self.holds.is_empty();
        !self.has_worker
    }
}

impl ReplyGate {
    /// Whether replies from the primary of `epoch` may be sent to clients now.
    #[inline]
    pub(super) fn is_open(&self, epoch: u64) -> bool {
        epoch >= self.lowest_open_epoch.load(Ordering::SeqCst)
    }

    pub(super) fn update<T: Default>(&self, change: impl FnOnce(&mut GateState) -> T) -> T {
        let mut result = T::default();
        self.state.send_modify(|state| {
            result = change(state);
            if state.holds.is_empty() {
                state.connectors.clear();
                state.wants_volunteer = false;
            }
            let is_closed = state.is_cut_off || !state.holds.is_empty();
            self.lowest_open_epoch.store(state.epoch + u64::from(is_closed), Ordering::SeqCst);
        });
        result
    }

    /// Updates from the cluster's routing state whether the primary's replies are withheld from
    /// clients. They are while the primary is cut off, and those still withheld when its epoch ends
    /// are never released.
    pub(crate) fn apply_cluster_state(&self, cluster: &ClusterRoutes) {
        self.update(|state| {
            // The cluster was removed and created again.
            let is_active = cluster.primary.is_some() && !cluster.ended;
            state.has_ended |= cluster.has_epoch_ended(state.epoch);
            let is_repeated = cluster.epoch == state.epoch && state.has_ended;
            if is_active && (cluster.epoch < state.epoch || is_repeated) {
                *state = GateState { next_hold: state.next_hold, ..GateState::default() };
            }
            // The end of an epoch must not release what was held in it.
            let may_resume = is_active && cluster.epoch == state.epoch;
            if (cluster.primary_isolated || may_resume) && state.enter(cluster.epoch) {
                state.is_cut_off = cluster.primary_isolated;
            }
        });
    }

    /// Adds a reason to hold the primary's replies, or sets a new due time for an existing one.
    /// Also returns whether the caller must start the task that runs barrier commits.
    pub(super) fn hold(
        &self,
        epoch: u64,
        existing: Option<HoldId>,
        due: Instant,
        connector: &Arc<SideConnector>,
    ) -> (HoldId, bool) {
        self.update(|state| {
            let id = existing.unwrap_or(state.next_hold);
            state.next_hold.0 += 1;
            if !state.enter(epoch) {
                return (id, false);
            }
            state.holds.insert(id, due);
            state.remember(connector);
            (id, !std::mem::replace(&mut state.has_worker, true))
        })
    }

    /// Removes a reason to hold the primary's replies that turned out to be unnecessary.
    pub(super) fn dismiss(&self, id: HoldId) {
        self.update(|state| _ = state.holds.remove(&id));
    }

    /// Completes once the primary's replies that were read before this call may be sent to the
    /// client. Reasons to withhold replies that arise later do not delay them, so a stream of
    /// cancel requests cannot starve a client.
    pub(super) fn released(
        &self,
        epoch: u64,
        connector: &Arc<SideConnector>,
    ) -> impl Future<Output = ()> + Send + Sync + use<> {
        let mut first_later_hold = HoldId::default();
        self.state.send_if_modified(|state| {
            first_later_hold = state.next_hold;
            // The login of the client that closed the gate may not work any more.
            if !state.holds.is_empty() {
                state.remember(connector);
            }
            false
        });
        let mut state = self.state.subscribe();
        async move {
            let is_released = |state: &GateState| {
                let is_held = state.holds.range(..first_later_hold).next().is_some();
                epoch > state.epoch || (epoch == state.epoch && !is_held && !state.is_cut_off)
            };
            if state.wait_for(is_released).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Picks one session to run a barrier on its own server connection, when that is needed.
    /// Returns `true` to exactly one caller.
    pub(super) fn accept_volunteer(&self, epoch: u64) -> bool {
        let is_wanted = |state: &GateState| state.epoch == epoch && state.wants_volunteer;
        if self.is_open(epoch) || !is_wanted(&self.state.borrow()) {
            return false;
        }
        self.update(|state| state.epoch == epoch && std::mem::take(&mut state.wants_volunteer))
    }
}

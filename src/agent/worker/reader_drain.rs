//! Lets the proxies move their read sessions off a standby before an upgrade terminates them.
//!
//! The proxies acknowledge this like the drain of a primary, under the epoch that follows the one
//! that the upgrade has closed. No primary drains under that epoch while writes are paused.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::DesiredState;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch};

use super::Worker;
use super::proxy_drain::{DrainLimits, DrainProgress, ProxyDrain};
use crate::driver::Database;

/// The wait prolongs the write pause, and only spares clients an error.
const DRAIN_LIMITS: DrainLimits =
    DrainLimits { total: Duration::from_secs(5), unreachable: Duration::ZERO, wait_ms: 100 };

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Waits until no proxy has a read transaction on a standby that is about to stop. The wait
    /// counts from `started`, and ends early if the upgrade is committed or aborted.
    pub(super) async fn drain_before_link(&self, epoch: Epoch, started: BootTime) {
        self.drain_readers(epoch, started, |state| state.pending_upgrade().is_some()).await;
    }

    /// Waits for the proxies if this standby has served reads during an upgrade, and is promoted
    /// because that was aborted. Returns whether it has waited.
    pub(super) async fn drain_after_abort(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> bool {
        if state.pending_upgrade().is_some() && state.primary_stopped_for_upgrade() {
            self.running.paused_epoch = Some(state.epoch);
        }
        let DesiredState::Primary(duty) = desired else { return false };
        let epoch = duty.epoch;
        if self.running.paused_epoch.take().is_none_or(|paused| paused.next() != epoch) {
            return false;
        }
        self.drain_readers(epoch, self.shared.clock.now(), |state| state.epoch == epoch).await;
        true
    }

    async fn drain_readers(
        &self,
        epoch: Epoch,
        started: BootTime,
        is_needed: impl Fn(&ClusterState) -> bool + Send,
    ) {
        let mut drain = ProxyDrain::new(epoch, started, DRAIN_LIMITS);
        while self.shared.state().is_some_and(|state| is_needed(&state))
            && matches!(self.poll_drain(&mut drain).await, DrainProgress::Waiting(_))
        {}
    }
}

//! Lets the proxies move their read sessions off a standby before an upgrade terminates them.
//!
//! The proxies acknowledge this like the drain of a primary, under the epoch that follows the one
//! that the upgrade has closed. No primary drains under that epoch while writes are paused.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_agent_rpc::wire::DrainRequest;
use quorate_domain::member::desired::DesiredState;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch};

use super::Worker;
use crate::driver::Database;

/// Upper bound on the wait, which is otherwise the proxies' `drain_ms`. It prolongs the write pause.
const READER_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader may hold one query about proxies that are still draining.
const DRAIN_WAIT_MS: u64 = 100;
const DRAIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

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

    /// Asks the leader until no proxy is draining. A failed request ends the wait, because draining
    /// only spares clients an error.
    async fn drain_readers(
        &self,
        epoch: Epoch,
        started: BootTime,
        is_needed: impl Fn(&ClusterState) -> bool + Send,
    ) {
        let limit = self.shared.options.drain_timeout.min(READER_DRAIN_TIMEOUT);
        loop {
            let waited = self.shared.clock.now().since(started);
            if waited >= limit || !self.shared.state().is_some_and(|state| is_needed(&state)) {
                return;
            }
            let (cluster, waited_ms) =
                (self.shared.member.cluster.clone(), waited.as_millis() as u64);
            let request = DrainRequest { cluster, epoch, waited_ms, wait_ms: DRAIN_WAIT_MS };
            let reply = self.client.drain(&request, DRAIN_REQUEST_TIMEOUT).await;
            if !reply.is_ok_and(|reply| !reply.proxies.is_empty()) {
                return;
            }
        }
    }
}

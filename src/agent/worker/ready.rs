//! Prepares a primary for a clean shutdown while it keeps serving: checkpoints and draining of
//! proxy clients.

use std::time::Duration;

use quorate_agent_rpc::wire::{DrainRequest, TransportError};
use quorate_agent_rpc::{Failure, Transport};
use quorate_domain::desired::desired_on;
use quorate_domain::reconcile::{Action, until_handover};
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch};

use super::{NOT_READY, Pause, QUICK, Worker};
use crate::driver::{Database, Error, Unready};
use crate::poll::Snapshot;

/// Maximum time for the checkpoints before a primary's shutdown.
const READY: Duration = Duration::from_secs(15);
/// Long-poll time of a drain request at the leader, and the total timeout of the request.
const DRAIN_WAIT_MS: u64 = 200;
const DRAIN_ANSWER: Duration = Duration::from_secs(1);
/// Time without any reply to drain requests after which the primary stops anyway.
const DRAIN_SILENCE: Duration = Duration::from_secs(2);
/// Time that a new leader needs to learn of the proxies that its predecessor knew.
const DRAIN_RELEARN: Duration = Duration::from_secs(2);
/// Drain duration after which the earlier checkpoint is of little use.
const DRAIN_LONG: Duration = Duration::from_secs(3);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Waits briefly for the pre-shutdown checkpoints. Returns `None` once PostgreSQL can be
    /// stopped quickly.
    pub(super) async fn await_ready(
        &mut self,
        state: &ClusterState,
        snapshot: &Snapshot,
    ) -> Option<Pause> {
        if let Action::OpenWrites { epoch, sync } = self.until_handover(state)
            && let Err(error) = self.open_writes(epoch, &sync, state).await
        {
            // This failure may be the reason for the switchover.
            tracing::debug!(%error, "it is not open for writes, and gets ready to stop all the same");
        }
        match self
            .interruptible("getting ready to stop", QUICK, self.shared.database.get_ready())
            .await
        {
            Ok(None) => {
                self.note_unready(None);
                return None;
            }
            Ok(unready) => self.note_unready(unready),
            Err(error) => {
                self.note_unready(None);
                return Some(self.after(Err(error)));
            }
        }
        // The synchronous standbys can change meanwhile, and commits must not wait for the
        // checkpoints.
        match self.until_handover(state) {
            Action::ConfirmSync { syncs } => {
                if let Err(error) = self.confirm_sync(syncs, state).await {
                    tracing::debug!(%error, "the configuration is not confirmed yet");
                }
            }
            // The next step follows soon, so the delay is ignored.
            _ => _ = self.upkeep(state, snapshot).await,
        }
        Some(Pause::For(NOT_READY))
    }

    /// Waits until proxy clients have no open transactions on this server, or their drain time has
    /// expired. Another task renews the lease meanwhile.
    ///
    /// # Errors
    /// Fails if another action supersedes the wait.
    pub(super) async fn await_proxies(&mut self, epoch: Epoch) -> Result<(), Error> {
        let begun = self.shared.clock.now();
        let waited = self.drain(epoch, begun).await;
        self.note_unready(None);
        waited?;
        if self.shared.clock.now().since(begun) > DRAIN_LONG {
            // Clients have written since the last checkpoint. The shutdown follows regardless of
            // the result.
            let work = self.shared.database.get_ready();
            let _ = self.interruptible("getting ready to stop", QUICK, work).await;
        }
        Ok(())
    }

    async fn drain(&mut self, epoch: Epoch, begun: BootTime) -> Result<(), Error> {
        let (clock, cluster) = (self.shared.clock.clone(), self.shared.member.cluster.clone());
        let mut request = DrainRequest { cluster, epoch, waited_ms: 0, wait_ms: DRAIN_WAIT_MS };
        // Whether a reply listed proxies, since when requests fail, and when the leader may have
        // changed.
        let (mut named, mut failing, mut changed) = (false, None, None);
        while clock.now().since(begun) < self.shared.options.notice {
            // The synchronous standbys can change meanwhile, and the commits being drained must not
            // block on that.
            if let Some(state) = self.shared.state()
                && let Action::ConfirmSync { syncs } = self.until_handover(&state)
                && let Err(error) = self.confirm_sync(syncs, &state).await
            {
                tracing::debug!(%error, "the configuration is not confirmed yet");
            }
            request.waited_ms = clock.now().since(begun).as_millis() as u64;
            let asked = async { Ok(self.client.drain(&request, DRAIN_ANSWER).await) };
            let answer = self.interruptible("waiting for proxies", QUICK, asked).await?;
            let now = clock.now();
            match answer {
                Ok(reply) if !reply.proxies.is_empty() => {
                    (named, failing) = (true, None);
                    let what = format!(
                        "open transactions get their time before PostgreSQL is stopped: drain_ms of the proxy on {}",
                        reply.proxies.join(", ")
                    );
                    self.note_unready(Some(Unready { what, moves: true }));
                    continue;
                }
                // Keep waiting even if a proxy was listed since: another may not have found the new
                // leader yet.
                Ok(_) if changed.is_some_and(|at| now.since(at) < DRAIN_RELEARN) => failing = None,
                // A refusal comes from an older version without proxy support.
                Ok(_) | Err(Failure::Transport { error: TransportError::Refused(_), .. }) => break,
                Err(_) if now.since(*failing.get_or_insert(now)) >= DRAIN_SILENCE => break,
                Err(_) => changed = named.then_some(now),
            }
            RT::sleep(NOT_READY).await;
        }
        Ok(())
    }

    fn until_handover(&self, state: &ClusterState) -> Action {
        let (name, node) = (&self.shared.member.name, &self.shared.options.node);
        let wanted = desired_on(state, name, node);
        until_handover(name, &wanted, &self.shared.local(), self.shared.clock.now())
    }

    /// Runs pre-shutdown checkpoints while PostgreSQL still serves clients, as long as they make
    /// progress and the timeout allows. The shutdown follows in any case.
    pub(super) async fn get_ready_to_end(&self) {
        let database = self.shared.database.clone();
        let work = async {
            while let Ok(Some(Unready { moves: true, .. })) = database.get_ready().await {}
        };
        if RT::timeout(READY, work).await.is_err() {
            tracing::info!(member = %self.shared.member.name, "much is left to write at the end");
        }
    }

    /// Reports what the shutdown is waiting for. The shutdown's time limit starts after that wait.
    pub(super) fn note_unready(&self, unready: Option<Unready>) {
        let moves = unready.as_ref().is_some_and(|unready| unready.moves);
        let changed = {
            let service = &mut self.shared.lock().life.service;
            std::mem::replace(&mut service.readies, moves) != moves
        };
        if changed {
            self.shared.news.notify_one();
        }
        self.shared.problem("handover", unready.map(|unready| unready.what));
    }
}

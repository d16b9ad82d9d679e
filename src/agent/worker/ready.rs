//! A primary that is to leave its role in order gets ready for that, and leads on meanwhile.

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

/// How long a primary that is to end gets ready for that.
const READY: Duration = Duration::from_secs(15);
/// How long the leader may keep an answer about proxies, and how long it may take in all.
const DRAIN_WAIT_MS: u64 = 200;
const DRAIN_ANSWER: Duration = Duration::from_secs(1);
/// For so long nobody may answer that. Then the primary stops without knowing.
const DRAIN_SILENCE: Duration = Duration::from_secs(2);
/// How long a new leader may take to hear of proxies that the one before it knew.
const DRAIN_RELEARN: Duration = Duration::from_secs(2);
/// After so long the checkpoint that was written before is of little use.
const DRAIN_LONG: Duration = Duration::from_secs(3);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Waits for a moment until PostgreSQL can be stopped soon; `None` once it can.
    pub(super) async fn await_ready(
        &mut self,
        state: &ClusterState,
        snapshot: &Snapshot,
    ) -> Option<Pause> {
        if let Action::OpenWrites { epoch, sync } = self.until_handover(state)
            && let Err(error) = self.open_writes(epoch, &sync, state).await
        {
            // It may be why another is to lead.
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
        // Commits must not wait for that: who confirms them can change.
        match self.until_handover(state) {
            Action::ConfirmSync { syncs } => {
                if let Err(error) = self.confirm_sync(syncs, state).await {
                    tracing::debug!(%error, "the configuration is not confirmed yet");
                }
            }
            // The next step looks again, and soon.
            _ => _ = self.upkeep(state, snapshot).await,
        }
        Some(Pause::For(NOT_READY))
    }

    /// Waits until clients of proxies have nothing open here, or have had their time. The lease is renewed by
    /// another task meanwhile.
    ///
    /// # Errors
    /// Something else has to be done first.
    pub(super) async fn await_proxies(&mut self, epoch: Epoch) -> Result<(), Error> {
        let begun = self.shared.clock.now();
        let waited = self.drain(epoch, begun).await;
        self.note_unready(None);
        waited?;
        if self.shared.clock.now().since(begun) > DRAIN_LONG {
            // Others have written meanwhile. Whatever comes of it, the stop follows.
            let work = self.shared.database.get_ready();
            let _ = self.interruptible("getting ready to stop", QUICK, work).await;
        }
        Ok(())
    }

    async fn drain(&mut self, epoch: Epoch, begun: BootTime) -> Result<(), Error> {
        let (clock, cluster) = (self.shared.clock.clone(), self.shared.member.cluster.clone());
        let mut request = DrainRequest { cluster, epoch, waited_ms: 0, wait_ms: DRAIN_WAIT_MS };
        // Whether proxies were named; since when nobody answers; when the leader may have changed since.
        let (mut named, mut failing, mut changed) = (false, None, None);
        while clock.now().since(begun) < self.shared.options.notice {
            // The commits that are waited for must not wait for this: who confirms them can change.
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
                // Also where one was named since: another may not have found the new leader yet.
                Ok(_) if changed.is_some_and(|at| now.since(at) < DRAIN_RELEARN) => failing = None,
                // The second is a version that knows no proxies.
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

    /// Gets PostgreSQL ready to be stopped while it serves its clients still, for as long as that gets
    /// on and the bound allows. It is stopped all the same.
    pub(super) async fn get_ready_to_end(&self) {
        let database = self.shared.database.clone();
        let work = async {
            while let Ok(Some(Unready { moves: true, .. })) = database.get_ready().await {}
        };
        if RT::timeout(READY, work).await.is_err() {
            tracing::info!(member = %self.shared.member.name, "much is left to write at the end");
        }
    }

    /// Says what a stop waits for. How long it may take is counted from when that is over.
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

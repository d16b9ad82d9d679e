//! Cancellation of the worker's current work when another action takes priority.
//!
//! Work is interrupted when the agent stops, the process tree exits, or the desired state, the
//! lease or PostgreSQL's health requires a different action. Its future is dropped together with
//! its connection, and the next step repeats it if it is still needed, so it must be safe to retry.
//! Writes of the member record, shutdowns and promotions are never interrupted.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::{DesiredState, StandbyDuty};
use quorate_domain::member::reconcile::{Action, ProcessState, reconcile};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::BootTime;

use super::preconditions::Precondition;
use super::standby::StreamOptions;
use super::{TICK_INTERVAL, Worker, system_id_mismatch};
use crate::driver::{Database, Error, ProcessTree};
use crate::shared::MemberContext;
use crate::state_poll::AgentSnapshot;

/// Watches for events that supersede the reconciliation worker's current action. It has its own
/// channel receivers, so that the worker still sees every update.
struct InterruptWatcher<D: Database, C: Clock> {
    shared: Arc<MemberContext<D, C>>,
    snapshots: watch::Receiver<Arc<AgentSnapshot>>,
    tree: watch::Receiver<ProcessTree>,
    stop: watch::Receiver<bool>,
    current_action: Option<Action>,
    /// The streaming options, such as the replay delay, that the standby runs with, if known.
    stream: Option<StreamOptions>,
    /// Whether this watcher consumed a wakeup meant for the reconciliation worker. The wakeup is
    /// passed on when the watcher is dropped.
    woken: bool,
}

impl<D: Database, C: Clock> Drop for InterruptWatcher<D, C> {
    fn drop(&mut self) {
        if self.woken {
            self.shared.wake.notify_one();
        }
    }
}

impl<D: Database, C: Clock> InterruptWatcher<D, C> {
    /// Checks whether the next reconciliation step would choose a different action than the running
    /// one.
    fn is_superseded(&mut self, now: BootTime) -> bool {
        if *self.stop.borrow_and_update() {
            return true;
        }
        let ended = matches!(*self.tree.borrow_and_update(), ProcessTree::Exiting { .. });
        let snapshot = self.snapshots.borrow_and_update().clone();
        let shared = &self.shared;
        if ended && !matches!(shared.lock().process, ProcessState::Down | ProcessState::Exiting) {
            return true;
        }
        let Some(action) = &self.current_action else { return false };
        let Precondition::Reconcile(state, desired) = shared.check_preconditions(&snapshot) else {
            return true;
        };
        if system_id_mismatch(state, &shared.lock().data).is_some() {
            return true;
        }
        if let Action::Follow(duty) = action {
            // The member counts as sealed until it follows, so the next action is not a valid
            // comparison.
            let same = |now: &StandbyDuty| now.epoch == duty.epoch && now.address == duty.address;
            return !matches!(&desired, DesiredState::Follow(now) if same(now));
        }
        if let (Action::Nothing { .. }, DesiredState::Follow(duty)) = (action, &desired)
            && self.stream.is_some_and(|stream| stream != StreamOptions::from_duty(duty))
        {
            return true;
        }
        let next = reconcile(&shared.member.name, &desired, &shared.local(), now);
        match (&next, action) {
            (Action::Nothing { .. }, Action::Nothing { .. }) => false,
            // The synchronous configuration of the promotion does not matter.
            (Action::Promote { epoch, .. }, Action::Promote { epoch: current_epoch, .. }) => {
                epoch != current_epoch
            }
            _ => next != *action,
        }
    }

    async fn await_superseded<RT: Runtime>(&mut self) {
        loop {
            let now = self.shared.clock.now();
            if self.is_superseded(now) {
                return;
            }
            let lease = self.shared.lock().running_lease();
            let left = lease.map(|l| l.stop_at.since(now).max(Duration::from_millis(1)));
            let Self { shared, snapshots: news, tree, stop, woken, .. } = self;
            runtime::first_of(vec![
                Box::pin(stop.changed_or_pending()),
                Box::pin(tree.changed_or_pending()),
                Box::pin(news.changed_or_pending()),
                Box::pin(async {
                    shared.wake.notified().await;
                    *woken = true;
                }),
                Box::pin(RT::sleep(left.map_or(TICK_INTERVAL, |left| left.min(TICK_INTERVAL)))),
            ])
            .await;
        }
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    fn interrupt_watcher(&self, action: Option<Action>) -> InterruptWatcher<D, C> {
        InterruptWatcher {
            shared: self.shared.clone(),
            snapshots: self.snapshots.clone(),
            tree: self.tree.clone(),
            stop: self.stop.clone(),
            current_action: action,
            stream: self.running.stream,
            woken: false,
        }
    }

    /// Runs `work` for the current action with the timeout `limit`. Cancels it with
    /// [`Error::NotReady`] when the action is superseded, and does not start it if that is already
    /// the case.
    pub(super) async fn interruptible<V: Send>(
        &self,
        what: &str,
        limit: Duration,
        work: impl Future<Output = Result<V, Error>> + Send,
    ) -> Result<V, Error> {
        let mut watcher = self.interrupt_watcher(self.current_action.clone());
        self.with_timeout(
            what,
            limit,
            runtime::first_of(vec![
                Box::pin(async {
                    watcher.await_superseded::<RT>().await;
                    tracing::debug!(
                        member = %self.shared.member.name, what,
                        "interrupted by a more urgent action"
                    );
                    Err(Error::NotReady(format!("{what}: interrupted by a more urgent action")))
                }),
                Box::pin(work),
            ]),
        )
        .await
    }

    /// Runs `work` that is not part of a reconciliation action. Cancels it and returns `None` when
    /// the agent stops or PostgreSQL's process tree exits.
    pub(super) async fn unless_stopped<V: Send>(
        &self,
        work: impl Future<Output = V> + Send,
    ) -> Option<V> {
        let mut watcher = self.interrupt_watcher(None);
        runtime::first_of(vec![
            Box::pin(async {
                watcher.await_superseded::<RT>().await;
                None
            }),
            Box::pin(async { Some(work.await) }),
        ])
        .await
    }

    /// Checks whether the next reconciliation step would choose a different action than the running
    /// one.
    pub(super) fn is_superseded(&self) -> bool {
        self.interrupt_watcher(self.current_action.clone()).is_superseded(self.shared.clock.now())
    }
}

#[cfg(test)]
mod tests;

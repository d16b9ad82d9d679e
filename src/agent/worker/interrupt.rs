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
use quorate_domain::desired::{Desired, FollowDuty};
use quorate_domain::reconcile::{Action, Process, reconcile};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::BootTime;

use super::course::Course;
use super::standby::Stream;
use super::{TICK, Worker, foreign};
use crate::driver::{Database, Error, Tree};
use crate::poll::Snapshot;
use crate::shared::Shared;

/// Watches for events that supersede the current action. It has its own receivers, so that it does
/// not mark the worker's updates as seen.
struct Interrupt<D: Database, C: Clock> {
    shared: Arc<Shared<D, C>>,
    news: watch::Receiver<Arc<Snapshot>>,
    tree: watch::Receiver<Tree>,
    stop: watch::Receiver<bool>,
    doing: Option<Action>,
    /// The standby's streaming configuration, if known.
    stream: Option<Stream>,
    /// Whether a wakeup for the worker was consumed. It is forwarded on drop.
    woken: bool,
}

impl<D: Database, C: Clock> Drop for Interrupt<D, C> {
    fn drop(&mut self) {
        if self.woken {
            self.shared.wake.notify_one();
        }
    }
}

impl<D: Database, C: Clock> Interrupt<D, C> {
    /// Checks whether the next step would choose a different action.
    fn is_overtaken(&mut self, now: BootTime) -> bool {
        if *self.stop.borrow_and_update() {
            return true;
        }
        let ended = matches!(*self.tree.borrow_and_update(), Tree::Ending { .. });
        let snapshot = self.news.borrow_and_update().clone();
        let shared = &self.shared;
        if ended && !matches!(shared.lock().process, Process::Down | Process::Ending) {
            return true;
        }
        let Some(doing) = &self.doing else { return false };
        let Course::Asked(state, wanted) = shared.course(&snapshot) else { return true };
        if foreign(state, &shared.lock().data).is_some() {
            return true;
        }
        if let Action::Follow(duty) = doing {
            // The member counts as sealed until it follows, so the next action is not a valid
            // comparison.
            let same = |now: &FollowDuty| now.epoch == duty.epoch && now.address == duty.address;
            return !matches!(&wanted, Desired::Follow(now) if same(now));
        }
        if let (Action::Nothing { .. }, Desired::Follow(duty)) = (doing, &wanted)
            && self.stream.is_some_and(|stream| stream != Stream::of(duty))
        {
            return true;
        }
        let next = reconcile(&shared.member.name, &wanted, &shared.local(), now);
        match (&next, doing) {
            (Action::Nothing { .. }, Action::Nothing { .. }) => false,
            // The synchronous configuration of the promotion does not matter.
            (Action::Promote { epoch, .. }, Action::Promote { epoch: begun, .. }) => epoch != begun,
            _ => next != *doing,
        }
    }

    async fn overtaken<RT: Runtime>(&mut self) {
        loop {
            let now = self.shared.clock.now();
            if self.is_overtaken(now) {
                return;
            }
            let lease = self.shared.lock().running_lease();
            let left = lease.map(|l| l.stop_at.since(now).max(Duration::from_millis(1)));
            let Self { shared, news, tree, stop, woken, .. } = self;
            runtime::first_of(vec![
                Box::pin(stop.another()),
                Box::pin(tree.another()),
                Box::pin(news.another()),
                Box::pin(async {
                    shared.wake.notified().await;
                    *woken = true;
                }),
                Box::pin(RT::sleep(left.map_or(TICK, |left| left.min(TICK)))),
            ])
            .await;
        }
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    fn interrupt(&self, doing: Option<Action>) -> Interrupt<D, C> {
        Interrupt {
            shared: self.shared.clone(),
            news: self.news.clone(),
            tree: self.tree.clone(),
            stop: self.stop.clone(),
            doing,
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
        let mut interrupt = self.interrupt(self.doing.clone());
        self.bounded(
            what,
            limit,
            runtime::first_of(vec![
                Box::pin(async {
                    interrupt.overtaken::<RT>().await;
                    tracing::debug!(member = %self.shared.member.name, what, "left: overtaken");
                    Err(Error::NotReady(format!("{what}: something else has to be done first")))
                }),
                Box::pin(work),
            ]),
        )
        .await
    }

    /// Runs `work` that belongs to no action. Cancels it and returns `None` when the agent stops or
    /// the process tree exits.
    pub(super) async fn unless_ended<V: Send>(
        &self,
        work: impl Future<Output = V> + Send,
    ) -> Option<V> {
        let mut interrupt = self.interrupt(None);
        runtime::first_of(vec![
            Box::pin(async {
                interrupt.overtaken::<RT>().await;
                None
            }),
            Box::pin(async { Some(work.await) }),
        ])
        .await
    }

    /// Checks whether the next step would choose a different action than the current one.
    pub(super) fn is_overtaken(&self) -> bool {
        self.interrupt(self.doing.clone()).is_overtaken(self.shared.clock.now())
    }
}

#[cfg(test)]
mod tests;

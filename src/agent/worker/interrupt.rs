//! Work that the worker leaves as soon as something else has to be done.
//!
//! Owns when that is: the agent stops, the process tree has ended, or what is desired, the lease or
//! PostgreSQL's health ask for another action than the one that is under way. Work that is left is
//! dropped where it waits, with the connection that it used, and asked for again by the next step
//! where it still has to be done: it must be of the kind that can be begun anew. What is written to
//! the member's record, what stops PostgreSQL and what makes it a primary is never left.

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

/// Follows what can overtake the action that is under way. It has its own view of what was seen, so
/// that the worker's own is left to the worker.
struct Interrupt<D: Database, C: Clock> {
    shared: Arc<Shared<D, C>>,
    news: watch::Receiver<Arc<Snapshot>>,
    tree: watch::Receiver<Tree>,
    stop: watch::Receiver<bool>,
    doing: Option<Action>,
    /// How the standby streams, where that is known.
    stream: Option<Stream>,
    /// Whether the worker was woken meanwhile: that is passed on to it.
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
    /// Whether the next step would do something else.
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
            // It is called sealed until it follows, so that what would come next says nothing.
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
            // Whatever it is to be promoted with.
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

    /// Does `work` for the action that is under way, not longer than `limit`, and leaves it where
    /// something else has to be done: [`Error::NotReady`]. It is not begun where that is so already.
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

    /// Does `work` that belongs to no action, and leaves it where the agent stops or the process
    /// tree has ended: `None`.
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

    /// Whether the next step would do something else than what is under way.
    pub(super) fn is_overtaken(&self) -> bool {
        self.interrupt(self.doing.clone()).is_overtaken(self.shared.clock.now())
    }
}

#[cfg(test)]
mod tests;

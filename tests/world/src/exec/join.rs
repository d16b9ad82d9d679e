//! Join handles, which deliver a task's result.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use pin_project_lite::pin_project;
use quorate_types::lock::MutexExt;

use super::core::Core;
use super::task::TaskId;

/// Reason why a task has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The task panicked, and its scope was killed.
    #[error("the task panicked: {0}")]
    Panicked(String),
    /// The task was aborted, or its scope was killed.
    #[error("the task was killed")]
    Killed,
}

struct Shared<T> {
    outcome: Option<Result<T, JoinError>>,
    waker: Option<Waker>,
}

/// Future for a task's result. Dropping it detaches the task.
///
/// If polled again after completion, it stays pending forever.
pub struct JoinHandle<T> {
    shared: Arc<Mutex<Shared<T>>>,
    /// `None` if the task never started.
    task: Option<(u16, TaskId)>,
}

impl<T> JoinHandle<T> {
    pub(super) fn bind(&mut self, world: u16, task: TaskId) {
        self.task = Some((world, task));
    }

    /// Drops the task's future unless it has finished. The result is then [`JoinError::Killed`]. A
    /// task that aborts itself is dropped at its next await point.
    pub fn abort(&self) {
        if let Some((world, task)) = self.task
            && let Some(core) = super::core::find(world)
        {
            core.abort(task);
        }
    }
}

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinHandle").field("task", &self.task).finish_non_exhaustive()
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut shared = self.shared.lock_unpoisoned();
        if let Some(outcome) = shared.outcome.take() {
            return Poll::Ready(outcome);
        }
        shared.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Delivers the task's result, or an error if it is dropped first.
struct ResultSender<T>(Option<Arc<Mutex<Shared<T>>>>);

impl<T> ResultSender<T> {
    fn complete(&mut self, outcome: Result<T, JoinError>) {
        let Some(shared) = self.0.take() else { return };
        let waker = {
            let mut shared = shared.lock_unpoisoned();
            shared.outcome = Some(outcome);
            shared.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Drop for ResultSender<T> {
    fn drop(&mut self) {
        if self.0.is_some() {
            let panicked = Core::try_current().and_then(|core| core.current_panic());
            self.complete(Err(panicked.map_or(JoinError::Killed, JoinError::Panicked)));
        }
    }
}

pin_project! {
    /// A future that reports its result to a join handle.
    struct Joined<F: Future> {
        #[pin]
        future: F,
        // Declared after the future, so that its resources are dropped before the waiter is
        // notified.
        sender: ResultSender<F::Output>,
    }
}

impl<F: Future> Future for Joined<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        this.future.poll(cx).map(|value| this.sender.complete(Ok(value)))
    }
}

/// Wraps a future as a task and returns it with its join handle.
pub(super) fn pair<F: Future>(future: F) -> (impl Future<Output = ()>, JoinHandle<F::Output>) {
    let shared = Arc::new(Mutex::new(Shared { outcome: None, waker: None }));
    let sender = ResultSender(Some(shared.clone()));
    (Joined { future, sender }, JoinHandle { shared, task: None })
}

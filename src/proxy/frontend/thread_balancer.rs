//! Spreads new clients over the proxy's threads.
//!
//! A session stays on its thread. The thread that accepts first often takes a whole burst of
//! clients, such as an application's pool, which would limit them to one core for their lifetime.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt as _;
use tokio::runtime::Handle;

struct Worker {
    runtime: Handle,
    clients: AtomicUsize,
}

/// Counts a client of a worker until it is dropped.
struct Assignment(Arc<Worker>);

impl Drop for Assignment {
    fn drop(&mut self) {
        self.0.clients.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Clone)]
pub(super) struct ThreadBalancer(Arc<[Arc<Worker>]>);

impl ThreadBalancer {
    pub(super) fn new<'a>(runtimes: impl Iterator<Item = &'a Handle>) -> Self {
        let worker = |runtime| Arc::new(Worker { runtime, clients: AtomicUsize::new(0) });
        Self(runtimes.cloned().map(worker).collect())
    }

    /// Runs a client's session on the thread with the fewest clients.
    pub(super) fn spawn(&self, session: impl Future<Output = ()> + Send + 'static) {
        let least_used = self.0.iter().min_by_key(|worker| worker.clients.load(Ordering::Relaxed));
        let Some(worker) = least_used else { return };
        worker.clients.fetch_add(1, Ordering::Relaxed);
        let assignment = Assignment(worker.clone());
        worker.runtime.spawn(session.map(|()| drop(assignment)));
    }
}

//! Streams: status and history as they change. Each holds one of a bounded number of permits.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use quorate_domain::view::View;
use quorate_host::watch::Receiver;
use quorate_pb::v1;
use quorate_types::ClusterName;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tonic::Status;

use crate::convert;
use crate::error::Error;
use crate::operate::led_here;
use crate::source::Source;
use crate::status::{find, status, timeless};
use crate::timer::sleep;

/// A stream of messages of the API.
pub(super) type Boxed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// How often is looked at what the leader sees, since nobody is told of its changes.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Least time between two messages of a status watch, so that a burst of changes becomes one.
const PAUSE: Duration = Duration::from_millis(50);

/// What every stream holds.
pub(super) struct Base {
    pub(super) source: Arc<dyn Source>,
    pub(super) shutdown: watch::Receiver<bool>,
    pub(super) _permit: OwnedSemaphorePermit,
}

impl Base {
    fn stopping(&self) -> bool {
        *self.shutdown.borrow()
    }
}

/// Ends when the node shuts down. A node that forgot its side of the channel is gone, too.
pub(super) async fn stopped(shutdown: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone.
    let _ = shutdown.wait_for(|stop| *stop).await;
}

/// What a watch of the status is about.
pub(super) struct Wanted {
    /// The cluster; `None` for all.
    pub(super) cluster: Option<ClusterName>,
    /// Whether only the leader may answer.
    pub(super) from_leader: bool,
    /// Whether what a person looks for first is told, too.
    pub(super) glance: bool,
}

impl Wanted {
    /// The status, where this node may answer.
    pub(super) fn look(&self, view: &Arc<View>) -> Result<v1::Status, Error> {
        if self.from_leader {
            led_here(view)?;
        }
        status(view, self.cluster.as_ref(), self.glance)
    }
}

struct StatusWatch {
    base: Base,
    view: Receiver<Arc<View>>,
    wanted: Wanted,
    heartbeat: Duration,
    due: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Ends a pause after the last change. The first one after a while is told at once: proxies wait for it.
    paused: Pin<Box<dyn Future<Output = ()> + Send>>,
    last: Option<v1::Status>,
    over: bool,
}

/// Status at once, whenever it changes, and after each heartbeat.
pub(super) fn statuses(
    base: Base,
    wanted: Wanted,
    heartbeat: Duration,
) -> Boxed<v1::WatchStatusResponse> {
    let view = base.source.follow();
    let due = Box::pin(sleep(heartbeat));
    let paused = Box::pin(sleep(PAUSE));
    let watch = StatusWatch { base, view, wanted, heartbeat, due, paused, last: None, over: false };
    Box::pin(stream::unfold(watch, |mut w| async move {
        if w.over {
            return None;
        }
        let item = w.next().await;
        w.over = item.is_err();
        Some((item.map_err(Status::from), w))
    }))
}

impl StatusWatch {
    async fn next(&mut self) -> Result<v1::WatchStatusResponse, Error> {
        let mut heartbeat = false;
        loop {
            if self.base.stopping() {
                return Err(Error::ShuttingDown);
            }
            let view = self.view.borrow_and_update().clone();
            let status = self.wanted.look(&view)?;
            let timeless = timeless(&status);
            let changed = self.last.as_ref() != Some(&timeless);
            if changed || heartbeat {
                self.last = Some(timeless);
                self.due = Box::pin(sleep(self.heartbeat));
                return Ok(v1::WatchStatusResponse { status: Some(status), heartbeat: !changed });
            }
            tokio::select! {
                () = stopped(&mut self.base.shutdown) => return Err(Error::ShuttingDown),
                changed = self.view.changed() => {
                    changed.map_err(|_| Error::ShuttingDown)?;
                    self.paused.as_mut().await;
                    self.paused = Box::pin(sleep(PAUSE));
                }
                () = sleep(LOOK_EVERY) => {}
                () = &mut self.due => heartbeat = true,
            }
        }
    }
}

struct HistoryWatch {
    base: Base,
    view: Receiver<Arc<View>>,
    cluster: ClusterName,
    after: u64,
    ready: VecDeque<v1::Event>,
    over: bool,
}

/// Events after that number, and all that follow.
pub(super) fn events(
    base: Base,
    cluster: ClusterName,
    after: u64,
) -> Boxed<v1::WatchHistoryResponse> {
    let view = base.source.follow();
    let ready = VecDeque::new();
    let watch = HistoryWatch { base, view, cluster, after, ready, over: false };
    Box::pin(stream::unfold(watch, |mut w| async move {
        if w.over {
            return None;
        }
        let item = w.next().await;
        w.over = item.is_err();
        let item = item.map(|event| v1::WatchHistoryResponse { event: Some(event) });
        Some((item.map_err(Status::from), w))
    }))
}

impl HistoryWatch {
    async fn next(&mut self) -> Result<v1::Event, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            if self.base.stopping() {
                return Err(Error::ShuttingDown);
            }
            self.fill()?;
            if !self.ready.is_empty() {
                continue;
            }
            tokio::select! {
                () = stopped(&mut self.base.shutdown) => return Err(Error::ShuttingDown),
                changed = self.view.changed() => changed.map_err(|_| Error::ShuttingDown)?,
            }
        }
    }

    fn fill(&mut self) -> Result<(), Error> {
        let state = self.view.borrow_and_update().state.clone();
        let history = &find(&state, &self.cluster)?.history;
        let new = history.iter().filter(|e| e.id > self.after);
        self.ready = new.map(convert::event).collect();
        if let Some(last) = self.ready.back() {
            self.after = last.id;
        }
        Ok(())
    }
}

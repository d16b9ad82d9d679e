//! Streaming calls that follow the status and the event history. Each stream holds one of a limited
//! number of permits.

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

/// A stream of API responses.
pub(super) type Boxed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Poll interval for the leader's observations, which send no change notifications.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Minimum time between two messages of a status watch, so that a burst of changes becomes one
/// message.
const PAUSE: Duration = Duration::from_millis(50);

/// Resources that every stream holds.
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

/// Completes when the node shuts down or drops its end of the channel.
pub(super) async fn stopped(shutdown: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone.
    let _ = shutdown.wait_for(|stop| *stop).await;
}

/// Parameters of a status watch.
pub(super) struct Wanted {
    /// The cluster, or `None` for all.
    pub(super) cluster: Option<ClusterName>,
    /// Whether only the leader may answer.
    pub(super) from_leader: bool,
    /// Whether to include summaries and findings.
    pub(super) glance: bool,
}

impl Wanted {
    /// Returns the status if this node may answer.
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
    /// Completes one debounce interval after the last change. The first change after a quiet period
    /// is sent immediately, because proxies wait for it.
    paused: Pin<Box<dyn Future<Output = ()> + Send>>,
    last: Option<v1::Status>,
    over: bool,
}

/// Streams the status: immediately, on every change, and at each heartbeat.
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

/// Streams the events with an ID above `after`, including future ones.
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

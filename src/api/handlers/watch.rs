//! Streaming calls that follow the status and the event history. Each stream holds one of a limited
//! number of permits.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use quorate_domain::status::view::NodeView;
use quorate_host::watch::Receiver;
use quorate_pb::v1;
use quorate_types::ClusterName;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tonic::Status;

use crate::convert;
use crate::error::Error;
use crate::handlers::operations::require_leader;
use crate::handlers::status::{find_cluster, status, without_time_fields};
use crate::source::NodeSource;
use crate::timer::sleep;
use crate::work_queue::WorkQueue;

/// A stream of API responses.
pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Poll interval for the leader's observations, which send no change notifications.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two messages of a status watch, so that a burst of changes becomes one
/// message.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(50);

/// Resources that every streaming API call holds while it is open.
pub(crate) struct StreamContext {
    pub(crate) source: Arc<dyn NodeSource>,
    pub(crate) shutdown: watch::Receiver<bool>,
    pub(crate) _permit: OwnedSemaphorePermit,
}

impl StreamContext {
    fn stopping(&self) -> bool {
        *self.shutdown.borrow()
    }
}

/// Completes when the node shuts down or drops the sender of the shutdown signal.
pub(crate) async fn await_shutdown(shutdown: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone.
    let _ = shutdown.wait_for(|stop| *stop).await;
}

/// Parameters of a status watch.
#[derive(Clone)]
pub(crate) struct StatusQuery {
    /// The cluster whose status is watched, or `None` for all clusters.
    pub(crate) cluster: Option<ClusterName>,
    /// Whether only the control plane leader may answer the status query.
    pub(crate) from_leader: bool,
    /// Whether the status includes cluster summaries and diagnostic findings.
    pub(crate) with_summary: bool,
}

impl StatusQuery {
    /// Fails if the cluster does not exist, or if only the leader may answer and this node is not
    /// the leader.
    pub(crate) fn check(&self, view: &NodeView) -> Result<(), Error> {
        if self.from_leader {
            require_leader(view)?;
        }
        self.cluster.iter().try_for_each(|name| find_cluster(&view.state, name).map(drop))
    }

    fn run(&self, view: &Arc<NodeView>) -> Result<v1::Status, Error> {
        self.check(view)?;
        status(view, self.cluster.as_ref(), self.with_summary)
    }
}

struct StatusWatch {
    context: StreamContext,
    view: Receiver<Arc<NodeView>>,
    queue: WorkQueue,
    query: StatusQuery,
    heartbeat: Duration,
    heartbeat_timer: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Debounces a status watch: completes one interval after the last status change. The first
    /// change after a quiet period is sent immediately, because older proxies wait for it.
    debounce: Pin<Box<dyn Future<Output = ()> + Send>>,
    last: Option<v1::Status>,
    finished: bool,
}

/// Streams cluster status to an API client: immediately, on every change, and at each heartbeat.
pub(crate) fn statuses(
    context: StreamContext,
    queue: WorkQueue,
    query: StatusQuery,
    heartbeat: Duration,
) -> ResponseStream<v1::WatchStatusResponse> {
    let view = context.source.watch_view();
    let heartbeat_timer = Box::pin(sleep(heartbeat));
    let debounce = Box::pin(sleep(DEBOUNCE_INTERVAL));
    let watch = StatusWatch {
        context,
        view,
        queue,
        query,
        heartbeat,
        heartbeat_timer,
        debounce,
        last: None,
        finished: false,
    };
    Box::pin(stream::unfold(watch, |mut w| async move {
        if w.finished {
            return None;
        }
        let item = w.next().await;
        w.finished = item.is_err();
        Some((item.map_err(Status::from), w))
    }))
}

impl StatusWatch {
    async fn next(&mut self) -> Result<v1::WatchStatusResponse, Error> {
        let mut heartbeat = false;
        loop {
            if self.context.stopping() {
                return Err(Error::ShuttingDown);
            }
            drop(self.view.borrow_and_update());
            let (query, last) = (self.query.clone(), self.last.take());
            let update = self.queue.run(move |node| {
                let status = query.run(&node.view())?;
                let comparable = without_time_fields(&status);
                let changed = last.as_ref() != Some(&comparable);
                Ok(((changed || heartbeat).then_some(status), comparable, changed))
            });
            let (status, comparable, changed) = update.await?;
            self.last = Some(comparable);
            if let Some(status) = status {
                self.heartbeat_timer = Box::pin(sleep(self.heartbeat));
                return Ok(v1::WatchStatusResponse { status: Some(status), heartbeat: !changed });
            }
            tokio::select! {
                () = await_shutdown(&mut self.context.shutdown) => return Err(Error::ShuttingDown),
                changed = self.view.changed() => {
                    changed.map_err(|_| Error::ShuttingDown)?;
                    self.debounce.as_mut().await;
                    self.debounce = Box::pin(sleep(DEBOUNCE_INTERVAL));
                }
                () = sleep(POLL_INTERVAL) => {}
                () = &mut self.heartbeat_timer => heartbeat = true,
            }
        }
    }
}

struct HistoryWatch {
    context: StreamContext,
    view: Receiver<Arc<NodeView>>,
    cluster: ClusterName,
    after: u64,
    ready: VecDeque<v1::Event>,
    finished: bool,
}

/// Streams the history events with an ID above `after`, including future ones.
pub(crate) fn events(
    context: StreamContext,
    cluster: ClusterName,
    after: u64,
) -> ResponseStream<v1::WatchHistoryResponse> {
    let view = context.source.watch_view();
    let ready = VecDeque::new();
    let watch = HistoryWatch { context, view, cluster, after, ready, finished: false };
    Box::pin(stream::unfold(watch, |mut w| async move {
        if w.finished {
            return None;
        }
        let item = w.next().await;
        w.finished = item.is_err();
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
            if self.context.stopping() {
                return Err(Error::ShuttingDown);
            }
            self.fill()?;
            if !self.ready.is_empty() {
                continue;
            }
            tokio::select! {
                () = await_shutdown(&mut self.context.shutdown) => return Err(Error::ShuttingDown),
                changed = self.view.changed() => changed.map_err(|_| Error::ShuttingDown)?,
            }
        }
    }

    fn fill(&mut self) -> Result<(), Error> {
        let state = self.view.borrow_and_update().state.clone();
        let history = &find_cluster(&state, &self.cluster)?.history;
        let new = history.iter().filter(|e| e.id > self.after);
        self.ready = new.map(convert::event).collect();
        if let Some(last) = self.ready.back() {
            self.after = last.id;
        }
        Ok(())
    }
}

//! The one task that follows the node's view for all proxies. It builds the routes of a changed
//! cluster once, and wakes only the proxies of that cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_domain::status::view::NodeView;
use quorate_host::watch::Receiver;
use quorate_pb::v1;
use quorate_types::ClusterName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use crate::error::Error;
use crate::handlers::clients::{CLUSTERS_MAX, PROXIES_MAX};
use crate::handlers::operations::require_leader;
use crate::handlers::watch::{ResponseStream, await_shutdown};
use crate::proxy::cluster_routes::{CachedRoutes, RouteChange};
use crate::proxy::route_watch::{self, Outbox};
use crate::request;
use crate::source::NodeSource;
use crate::timer::{self, Stopwatch, sleep};

/// Interval at which the members' reports are checked for changes. Committed changes do not wait
/// for it.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two checks for committed changes, as a multiple of the duration of the last
/// check. It limits them to a fraction of a core.
const CHECK_INTERVAL_FACTOR: u32 = 4;
/// Number of clusters that are built before other tasks get a turn.
const BATCH_CLUSTERS: usize = 32;

/// Subscribes proxies to routes. The task starts with the first subscription.
pub(crate) struct RoutePublisher {
    source: Arc<dyn NodeSource>,
    shutdown: watch::Receiver<bool>,
    permits: Arc<Semaphore>,
    task: OnceLock<(mpsc::UnboundedSender<Request>, Stopwatch)>,
}

/// A message to the task. Their number is bounded by the permits that they hold.
enum Request {
    Subscribe(Arc<Subscriber>),
    Unsubscribe { subscriber: Arc<Subscriber>, _permit: Option<OwnedSemaphorePermit> },
}

#[derive(Debug)]
struct Subscriber {
    clusters: BTreeSet<ClusterName>,
    wants_replay_lag: bool,
    outbox: Arc<Outbox>,
}

impl Subscriber {
    fn id(self: &Arc<Self>) -> usize {
        Arc::as_ptr(self).addr()
    }
}

/// A proxy's subscription to routes. Dropping it unsubscribes the proxy.
pub(crate) struct RouteSubscription {
    pub(super) outbox: Arc<Outbox>,
    subscriber: Arc<Subscriber>,
    requests: mpsc::UnboundedSender<Request>,
    permit: Option<OwnedSemaphorePermit>,
}

impl RouteSubscription {
    /// Completes when this node loses the leadership or shuts down. Cancel-safe.
    pub(crate) async fn ended(&self) {
        while self.outbox.take().await.is_ok() {}
    }
}

impl Drop for RouteSubscription {
    fn drop(&mut self) {
        let (subscriber, _permit) = (self.subscriber.clone(), self.permit.take());
        // The task is gone only if the runtime is.
        let _ = self.requests.send(Request::Unsubscribe { subscriber, _permit });
    }
}

impl RoutePublisher {
    pub(crate) fn new(source: Arc<dyn NodeSource>, shutdown: watch::Receiver<bool>) -> Self {
        let permits = Arc::new(Semaphore::new(PROXIES_MAX));
        Self { source, shutdown, permits, task: OnceLock::new() }
    }

    /// Streams the routes of the requested clusters for as long as this node is the leader.
    pub(crate) fn watch(
        &self,
        request: &v1::WatchRoutesRequest,
    ) -> Result<ResponseStream<v1::WatchRoutesResponse>, Error> {
        if request.clusters.len() > CLUSTERS_MAX {
            let value = request.clusters.len().to_string();
            let problem = format!("must have at most {CLUSTERS_MAX} names");
            return Err(Error::Field { field: "clusters", value, problem });
        }
        let clusters = request.clusters.iter().map(|name| request::cluster(name));
        let clusters = clusters.collect::<Result<_, _>>()?;
        require_leader(&self.source.view())?;
        let permit = self.permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Error::TooManyProxies { max: PROXIES_MAX })?;
        let subscription = self.subscribe(clusters, request.replay_lag, Some(permit));
        Ok(route_watch::stream(subscription, self.task().1))
    }

    /// Returns a subscription to no cluster, for a stream that must end with the leadership.
    pub(crate) fn watch_leadership(&self) -> RouteSubscription {
        self.subscribe(BTreeSet::new(), false, None)
    }

    fn subscribe(
        &self,
        clusters: BTreeSet<ClusterName>,
        wants_replay_lag: bool,
        permit: Option<OwnedSemaphorePermit>,
    ) -> RouteSubscription {
        let (outbox, requests) = (Arc::<Outbox>::default(), self.task().0.clone());
        let subscriber =
            Arc::new(Subscriber { clusters, wants_replay_lag, outbox: outbox.clone() });
        if requests.send(Request::Subscribe(subscriber.clone())).is_err() {
            outbox.put(|unread| unread.error = Some(Error::ShuttingDown));
        }
        RouteSubscription { outbox, subscriber, requests, permit }
    }

    fn task(&self) -> &(mpsc::UnboundedSender<Request>, Stopwatch) {
        self.task.get_or_init(|| {
            let (sender, requests) = mpsc::unbounded_channel();
            timer::spawn(publish(self.source.clone(), self.shutdown.clone(), requests));
            (sender, Stopwatch::start())
        })
    }
}

/// Runs until the publisher and all subscriptions are dropped.
async fn publish(
    source: Arc<dyn NodeSource>,
    mut shutdown: watch::Receiver<bool>,
    mut requests: mpsc::UnboundedReceiver<Request>,
) {
    let (mut table, mut views) = (RouteTable::default(), source.watch_view());
    let (mut sweep, mut next_check) =
        (Box::pin(sleep(SWEEP_INTERVAL)), Box::pin(sleep(Duration::ZERO)));
    loop {
        let is_watched = !table.subscribers.is_empty();
        let view_change = async {
            next_check.as_mut().await;
            changed_view(&mut views).await
        };
        tokio::select! {
            request = requests.recv() => match request {
                Some(Request::Subscribe(subscriber)) => table.add(subscriber, &source.view()).await,
                Some(Request::Unsubscribe { subscriber, .. }) => table.remove(&subscriber),
                None => return,
            },
            () = await_shutdown(&mut shutdown), if is_watched => table.close(|| Error::ShuttingDown),
            view = view_change, if is_watched => {
                let check = Stopwatch::start();
                match view {
                    Some(view) => table.apply_commits(&view).await,
                    None => table.close(|| Error::ShuttingDown),
                }
                let interval = (CHECK_INTERVAL_FACTOR * check.elapsed()).min(SWEEP_INTERVAL);
                next_check = Box::pin(sleep(interval));
            }
            () = &mut sweep, if is_watched => {
                table.apply_reports(&source.view()).await;
                sweep = Box::pin(sleep(SWEEP_INTERVAL));
            }
        }
    }
}

/// Returns the next view, or `None` once the node publishes none.
async fn changed_view(views: &mut Receiver<Arc<NodeView>>) -> Option<Arc<NodeView>> {
    views.changed().await.ok()?;
    Some(views.borrow_and_update().clone())
}

/// The watched clusters and their subscribers.
#[derive(Default)]
struct RouteTable {
    subscribers: BTreeMap<usize, Arc<Subscriber>>,
    clusters: BTreeMap<ClusterName, WatchedCluster>,
    controllers: Vec<String>,
}

#[derive(Default)]
struct WatchedCluster {
    subscribers: BTreeMap<usize, Arc<Subscriber>>,
    cache: CachedRoutes,
}

impl WatchedCluster {
    fn rebuild(&mut self, name: &ClusterName, view: &NodeView) {
        let Some(change) = self.cache.rebuild(name, view) else { return };
        let is_wanted = |s: &&Arc<Subscriber>| change == RouteChange::Servers || s.wants_replay_lag;
        for subscriber in self.subscribers.values().filter(is_wanted) {
            subscriber.outbox.put(|unread| {
                unread.clusters.insert(name.clone(), self.cache.routes());
            });
        }
    }
}

impl RouteTable {
    async fn add(&mut self, subscriber: Arc<Subscriber>, view: &NodeView) {
        if let Err(error) = require_leader(view) {
            return subscriber.outbox.put(|unread| unread.error = Some(error));
        }
        self.update_controllers(view);
        let mut clusters = BTreeMap::new();
        for (done, name) in subscriber.clusters.iter().enumerate() {
            let cluster = self.clusters.entry(name.clone()).or_default();
            if cluster.cache.has_new_commits(name, view) {
                cluster.rebuild(name, view);
            }
            cluster.subscribers.insert(subscriber.id(), subscriber.clone());
            clusters.extend(cluster.cache.routes().map(|routes| (name.clone(), Some(routes))));
            if done % BATCH_CLUSTERS == 0 {
                tokio::task::yield_now().await;
            }
        }
        subscriber.outbox.put(|unread| {
            unread.clusters = clusters;
            unread.controllers = self.controllers.clone();
            unread.node = view.node.clone();
        });
        self.subscribers.insert(subscriber.id(), subscriber);
    }

    fn remove(&mut self, subscriber: &Arc<Subscriber>) {
        self.subscribers.remove(&subscriber.id());
        for name in &subscriber.clusters {
            let Some(cluster) = self.clusters.get_mut(name) else { continue };
            cluster.subscribers.remove(&subscriber.id());
            if cluster.subscribers.is_empty() {
                self.clusters.remove(name);
            }
        }
    }

    /// Ends all watches.
    fn close(&mut self, error: impl Fn() -> Error) {
        for subscriber in std::mem::take(self).subscribers.into_values() {
            subscriber.outbox.put(|unread| unread.error = Some(error()));
        }
    }

    fn update_controllers(&mut self, view: &NodeView) {
        let addresses = view.controllers.iter().map(|controller| &controller.address);
        if !addresses.clone().eq(&self.controllers) {
            self.controllers = addresses.cloned().collect();
            for subscriber in self.subscribers.values() {
                subscriber.outbox.put(|unread| unread.controllers = self.controllers.clone());
            }
        }
    }

    /// Publishes the clusters whose replicated state has changed.
    async fn apply_commits(&mut self, view: &NodeView) {
        self.rebuild(view, CachedRoutes::has_new_commits).await;
    }

    /// Publishes the clusters whose members' reports have changed or expired.
    async fn apply_reports(&mut self, view: &NodeView) {
        self.rebuild(view, CachedRoutes::is_outdated).await;
    }

    async fn rebuild(
        &mut self,
        view: &NodeView,
        is_due: fn(&CachedRoutes, &ClusterName, &NodeView) -> bool,
    ) {
        if !view.leadership.is_leader {
            return self.close(|| Error::NotLeader { leader: view.leadership.leader.clone() });
        }
        self.update_controllers(view);
        let mut built = 0;
        for (name, cluster) in &mut self.clusters {
            if is_due(&cluster.cache, name, view) {
                cluster.rebuild(name, view);
                built += 1;
                if built % BATCH_CLUSTERS == 0 {
                    tokio::task::yield_now().await;
                }
            }
        }
    }
}

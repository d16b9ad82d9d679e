//! The one task that follows the node's view for all proxies. It builds the routes of a changed
//! cluster once, and wakes only the proxies of that cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::status::cluster_views::ObservationVersions;
use quorate_domain::status::view::NodeView;
use quorate_pb::v1;
use quorate_types::ClusterName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::coop::consume_budget;

use crate::error::Error;
use crate::handlers::clients::PROXIES_MAX;
use crate::handlers::operations::require_leader;
use crate::handlers::watch::{ResponseStream, await_shutdown};
use crate::proxy::cluster_routes::{CachedRoutes, RouteChange};
use crate::proxy::limits::CLUSTERS_MAX;
use crate::proxy::route_watch::{self, Outbox};
use crate::request;
use crate::source::NodeSource;
use crate::timer::{self, Stopwatch, sleep};

/// Interval at which the members' reports are checked for changes. Committed changes, and reports
/// during a switchover or failover, do not wait for it.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two checks for committed changes, as a multiple of the duration of the last
/// check. It limits them to a fraction of a core.
const CHECK_INTERVAL_FACTOR: u32 = 4;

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
        request::check_count("clusters", &request.clusters, CLUSTERS_MAX)?;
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
    let (mut views, mut observations) = (source.watch_view(), source.watch_observations());
    let (mut table, mut batch) = (RouteTable::default(), Vec::new());
    let (mut sweep, mut next_check) =
        (Box::pin(sleep(SWEEP_INTERVAL)), Box::pin(sleep(Duration::ZERO)));
    loop {
        let (is_watched, is_urgent) = (!table.subscribers.is_empty(), !table.changing.is_empty());
        let change = async {
            next_check.as_mut().await;
            tokio::select! {
                changed = views.changed() => changed.is_ok(),
                () = observations.changed_or_pending(), if is_urgent => true,
            }
        };
        let is_sweep = tokio::select! {
            count = requests.recv_many(&mut batch, PROXIES_MAX) => {
                if count == 0 {
                    return;
                }
                table.apply(std::mem::take(&mut batch), observations.get(), &source.view()).await;
                continue;
            }
            () = await_shutdown(&mut shutdown), if is_watched => {
                table.close(|| Error::ShuttingDown);
                continue;
            }
            is_published = change, if is_watched => {
                if !is_published {
                    table.close(|| Error::ShuttingDown);
                    continue;
                }
                false
            }
            () = &mut sweep, if is_watched => true,
        };
        // The view is read last, so that it includes the observations.
        let (check, versions, view) = (Stopwatch::start(), observations.get(), source.view());
        table.update(&view, versions, is_sweep).await;
        if is_sweep {
            sweep = Box::pin(sleep(SWEEP_INTERVAL));
        } else {
            let interval = (CHECK_INTERVAL_FACTOR * check.elapsed()).min(SWEEP_INTERVAL);
            next_check = Box::pin(sleep(interval));
        }
    }
}

/// The watched clusters and their subscribers.
#[derive(Default)]
struct RouteTable {
    subscribers: BTreeMap<usize, Arc<Subscriber>>,
    clusters: BTreeMap<ClusterName, WatchedCluster>,
    /// The watched clusters whose primary is changing.
    changing: BTreeSet<ClusterName>,
    /// The other clusters whose reports have changed or expired since their routes were built.
    reported: BTreeSet<ClusterName>,
    controllers: Vec<String>,
    /// The state and the observations at the last update.
    state: Arc<ControlState>,
    observed: ObservationVersions,
}

#[derive(Default)]
struct WatchedCluster {
    subscribers: BTreeMap<usize, Arc<Subscriber>>,
    cache: CachedRoutes,
}

impl RouteTable {
    /// Serves all waiting requests with one update. All proxies turn to a new leader at once, and an
    /// update for each would take longer than they wait.
    async fn apply(
        &mut self,
        requests: Vec<Request>,
        versions: ObservationVersions,
        view: &NodeView,
    ) {
        let mut added = BTreeMap::new();
        for request in requests {
            match request {
                Request::Subscribe(subscriber) => _ = added.insert(subscriber.id(), subscriber),
                Request::Unsubscribe { subscriber, .. } => {
                    added.remove(&subscriber.id());
                    self.remove(&subscriber);
                }
            }
        }
        if !added.is_empty() {
            self.update(view, versions, false).await;
        }
        for subscriber in added.into_values() {
            self.add(subscriber, view).await;
        }
    }

    async fn add(&mut self, subscriber: Arc<Subscriber>, view: &NodeView) {
        if let Err(error) = require_leader(view) {
            return subscriber.outbox.put(|unread| unread.error = Some(error));
        }
        let mut clusters = BTreeMap::new();
        for name in &subscriber.clusters {
            if !self.clusters.contains_key(name) {
                self.clusters.insert(name.clone(), WatchedCluster::default());
                self.rebuild(name, view);
            }
            let cluster = self.clusters.entry(name.clone()).or_default();
            cluster.subscribers.insert(subscriber.id(), subscriber.clone());
            clusters.extend(cluster.cache.routes().map(|routes| (name.clone(), Some(routes))));
            consume_budget().await;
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
                self.changing.remove(name);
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

    /// Publishes committed changes, and the new reports of clusters whose primary is changing. A
    /// sweep also publishes all other reports and their expiry.
    async fn update(&mut self, view: &NodeView, versions: ObservationVersions, is_sweep: bool) {
        if !view.leadership.is_leader {
            return self.close(|| Error::NotLeader { leader: view.leadership.leader.clone() });
        }
        self.update_controllers(view);
        let state = std::mem::replace(&mut self.state, view.state.clone());
        let observed = std::mem::replace(&mut self.observed, versions);
        if self.clusters.is_empty() {
            return;
        }
        let mut due = BTreeSet::from_iter(view.state.clusters.removed_since(&state.clusters));
        due.extend(view.state.clusters.changed_since(&state.clusters).into_iter().cloned());
        for name in self.observed.changed_since(&observed) {
            if self.changing.contains(name) {
                due.insert(name.clone());
            } else {
                self.reported.insert(name.clone());
            }
        }
        if is_sweep {
            due.append(&mut self.reported);
        }
        for name in &due {
            self.rebuild(name, view);
            consume_budget().await;
        }
    }

    /// Builds a cluster's routes if it is watched, and passes a change to its subscribers.
    fn rebuild(&mut self, name: &ClusterName, view: &NodeView) {
        let Some(cluster) = self.clusters.get_mut(name) else { return };
        self.reported.remove(name);
        let change = cluster.cache.rebuild(name, view);
        if cluster.cache.is_changing_primary() {
            self.changing.insert(name.clone());
        } else {
            self.changing.remove(name);
        }
        let Some(change) = change else { return };
        let is_wanted = |s: &&Arc<Subscriber>| change == RouteChange::Servers || s.wants_replay_lag;
        for subscriber in cluster.subscribers.values().filter(is_wanted) {
            subscriber.outbox.put(|unread| {
                unread.clusters.insert(name.clone(), cluster.cache.routes());
            });
        }
    }
}

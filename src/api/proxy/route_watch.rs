//! The leader's end of one proxy's route watch: the changes that it has not read yet, and its stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream;
use quorate_pb::v1;
use quorate_types::ClusterName;
use quorate_types::lock::MutexExt;
use tokio::sync::Notify;
use tonic::Status;

use crate::error::Error;
use crate::handlers::watch::ResponseStream;
use crate::proxy::route_publisher::RouteSubscription;
use crate::timer::{Stopwatch, with_timeout};

/// Maximum time between two updates. A proxy looks for another leader when one is overdue.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Heartbeats are sent at multiples of this time, so that many share one wake-up of the runtime.
const HEARTBEAT_SLOT: Duration = Duration::from_millis(50);

/// The changes that one proxy has not read yet. A newer change of a cluster replaces the older, so
/// a slow proxy costs a bounded amount of memory.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    unread: Mutex<UnreadChanges>,
    filled: Notify,
}

#[derive(Debug, Default)]
pub(super) struct UnreadChanges {
    /// `None` for a removed cluster.
    pub(super) clusters: BTreeMap<ClusterName, Option<Arc<v1::Cluster>>>,
    pub(super) controllers: Vec<String>,
    pub(super) node: String,
    /// Why the watch ends.
    pub(super) error: Option<Error>,
}

impl Outbox {
    /// Adds changes, and wakes the stream.
    pub(super) fn put(&self, add: impl FnOnce(&mut UnreadChanges)) {
        add(&mut self.unread.lock_unpoisoned());
        self.filled.notify_one();
    }

    /// Waits for changes and returns them. Cancel-safe.
    pub(super) async fn take(&self) -> Result<v1::WatchRoutesResponse, Error> {
        self.filled.notified().await;
        let unread = std::mem::take(&mut *self.unread.lock_unpoisoned());
        let UnreadChanges { clusters, controllers, node, error } = unread;
        if let Some(error) = error {
            return Err(error);
        }
        let mut update = v1::WatchRoutesResponse { controllers, node, ..Default::default() };
        for (name, routes) in clusters {
            match routes {
                Some(routes) => update.clusters.push(Arc::unwrap_or_clone(routes)),
                None => update.removed.push(name.to_string()),
            }
        }
        Ok(update)
    }
}

/// Streams a subscription's changes, and heartbeats between them. `clock` is shared by all streams.
pub(super) fn stream(
    subscription: RouteSubscription,
    clock: Stopwatch,
) -> ResponseStream<v1::WatchRoutesResponse> {
    Box::pin(stream::unfold(Some((subscription, true)), move |state| async move {
        let (subscription, is_first) = state?;
        let changes = subscription.outbox.take();
        // A heartbeat before the first update would say that none of the clusters exists.
        let update = match is_first {
            true => changes.await,
            false => {
                let heartbeat = with_timeout(heartbeat_delay(clock.elapsed()), changes).await;
                heartbeat.unwrap_or_else(|| Ok(v1::WatchRoutesResponse::default()))
            }
        };
        let state = update.is_ok().then_some((subscription, false));
        Some((update.map_err(Status::from), state))
    }))
}

fn heartbeat_delay(now: Duration) -> Duration {
    let into_slot = u64::try_from(now.as_micros() % HEARTBEAT_SLOT.as_micros()).unwrap_or(0);
    HEARTBEAT_INTERVAL - Duration::from_micros(into_slot)
}

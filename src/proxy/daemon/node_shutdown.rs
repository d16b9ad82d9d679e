//! Lets the transactions of a node's proxy finish when the node shuts down, so that its clients are
//! disconnected between transactions and no commit has an unknown outcome.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::{Proxy, Routes};

/// Time for clients that have just connected to send their statements and disconnect.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Upper limit on `drain_ms` at shutdown, because the daemon waits only a few seconds for its proxy.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Holds new transactions on request, by marking all routes as if a switchover were pending.
pub(super) struct TransactionHold(watch::Sender<bool>);

impl TransactionHold {
    /// Returns the hold, and the routes that the proxy must use for it to take effect.
    pub(super) fn new(
        mut routes: watch::Receiver<Arc<Routes>>,
    ) -> (Self, watch::Receiver<Arc<Routes>>) {
        let (hold, mut is_held) = watch::channel(false);
        let (marked, result) = watch::channel(routes.borrow_and_update().clone());
        tokio::spawn(async move {
            loop {
                let mut latest = routes.borrow_and_update().clone();
                if *is_held.borrow_and_update() {
                    for cluster in Arc::make_mut(&mut latest).clusters.values_mut() {
                        cluster.switchover_pending = true;
                    }
                }
                marked.send_replace(latest);
                let changed = tokio::select! {
                    changed = routes.changed() => changed,
                    changed = is_held.changed() => changed,
                };
                if changed.is_err() {
                    return;
                }
            }
        });
        (Self(hold), result)
    }

    /// Stops accepting clients, and waits until no client has an open transaction on a primary.
    pub(super) async fn finish_transactions(&self, proxy: &Proxy, drain: Duration) {
        proxy.stop_accepting();
        if timeout(drain.min(DISCONNECT_TIMEOUT), proxy.wait_until_empty()).await.is_ok() {
            return;
        }
        self.0.send_replace(true);
        let stats = proxy.stats();
        let drained = async {
            while stats.cluster_stats().iter().any(|cluster| cluster.drained_epoch.is_none()) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(drain.min(TRANSACTION_TIMEOUT), drained).await;
    }
}

//! Routes a cancel request to its session, which may be in this process, in another process of
//! this proxy, or behind a load balancer in another proxy.

use quorate_config::Encryption;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::frontend::startup::CancelKey;
use crate::frontend::tls_passthrough;
use crate::routing::siblings;
use crate::session::ProxyPort;

/// A cancel request for the other proxies of a cluster. Its client waits until this is dropped.
#[derive(Debug)]
pub(crate) struct RemoteCancel {
    pub(crate) cluster: String,
    pub(crate) key: CancelKey,
    pub(crate) received: Instant,
    _done: oneshot::Sender<()>,
}

/// Returns once the request has been handled or has failed, after which the client may send its
/// next query.
pub(crate) async fn route_cancel(port: &ProxyPort, key: CancelKey) {
    if port.sessions.cancel(&key).await || siblings::cancel(port, &key).await {
        return;
    }
    if port.cluster.settings.encryption == Encryption::Passthrough {
        tls_passthrough::broadcast_cancel(port, &key).await;
    }
    let Some(queue) = port.cluster.remote_cancels.get() else { return };
    let (cluster, (_done, dropped)) = (port.cluster.settings.name.clone(), oneshot::channel());
    if queue.try_send(RemoteCancel { cluster, key, received: Instant::now(), _done }).is_ok() {
        let _ = dropped.await;
    }
}

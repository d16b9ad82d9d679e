//! Exchanges cancel requests with the other proxies of a cluster, through the Raft leader.
//!
//! A request that arrives late would cancel the session's next query. So the sender first obtains a
//! stamp with which the request expires at the leader, and the proxy with the session has the leader
//! confirm that it has not. A sender without an answer keeps its client waiting until both the stamp
//! and any such confirmation have expired.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_client::{Client, Connection, Error};
use quorate_pb::v1;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::StatsHandle;
use crate::frontend::startup::CancelKey;
use crate::routing::cancel::RemoteCancel;

/// Cancel requests need no login, so only this many wait, and only briefly.
const QUEUE_MAX: usize = 256;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_MAX: usize = 8;
/// Longer than a stamp is valid.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(4);
const CONFIRMATION_TTL: Duration = Duration::from_secs(1);

/// Sends the leader the cancel requests for sessions that this proxy does not have.
pub(super) async fn forward_all(stats: StatsHandle, leader: watch::Receiver<Client>) {
    let (sender, mut queue) = mpsc::channel(QUEUE_MAX);
    for cluster in &stats.cluster_handles {
        cluster.remote_cancels.get_or_init(|| sender.clone());
    }
    let requests = stream::poll_fn(|cx| queue.poll_recv(cx));
    requests.for_each_concurrent(CONCURRENT_MAX, |r| forward(leader.borrow().clone(), r)).await;
}

async fn forward(client: Client, cancel: RemoteCancel) {
    if cancel.received.elapsed() > QUEUE_TIMEOUT {
        return;
    }
    let CancelKey { pid, secret } = cancel.key.clone();
    let cluster = cancel.cluster.clone();
    let mut request = v1::ForwardCancelRequest { cluster, pid, secret, stamp: Vec::new() };
    let call = |mut c: Connection, request| async move { c.forward_cancel(request).await };
    let mut client = client.with_limit(FORWARD_TIMEOUT);
    match client.ask(false, &request, call).await {
        Ok(response) => request.stamp = response.stamp,
        Err(error) => return debug!(%error, "could not forward a cancel request"),
    }
    let expired = Instant::now() + FORWARD_TIMEOUT + CONFIRMATION_TTL;
    match client.ask(false, &request, call).await {
        Ok(response) if response.completed => {}
        Ok(_) | Err(Error::UnknownOutcome { .. }) => sleep_until(expired).await,
        Err(error) => debug!(%error, "could not forward a cancel request"),
    }
}

/// Handles a cancel request that another proxy has received.
pub(super) async fn handle(
    mut client: Client,
    stats: StatsHandle,
    ticket: Vec<u8>,
    request: v1::ForwardCancelRequest,
) -> Result<(), Error> {
    let key = CancelKey { pid: request.pid, secret: request.secret };
    let has_session = stats.sessions.find(&key).is_some();
    let result = Some(v1::ProxyResult { matched: has_session.into(), ..Default::default() });
    let first = v1::ReportProxyResultRequest { ticket, result, part: 0, more: has_session };
    let call = |mut c: Connection, part| async move { c.report_proxy_result(part).await };
    let asked = Instant::now();
    if client.ask(true, &first, call).await?.awaited && has_session {
        if asked.elapsed() < CONFIRMATION_TTL {
            stats.sessions.cancel(&key).await;
        }
        let last = v1::ReportProxyResultRequest { part: 1, more: false, ..first };
        client.ask(true, &last, call).await?;
    }
    Ok(())
}

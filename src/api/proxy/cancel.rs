//! Passes a client's cancel request to the proxy that has its session. Behind a load balancer, the
//! request arrives at any proxy, and proxies cannot reach each other.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_pb::v1;
use quorate_types::BootTime;

use crate::error::Error;
use crate::handlers::operations::{Operations, require_leader};
use crate::proxy::broker::Delivery;
use crate::request;
use crate::timer::with_timeout;

/// Time from a stamp until its cancel request expires. The forwarding proxy waits longer.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum length of a cancel key's secret in protocol 3.2.
const SECRET_BYTES_MAX: usize = 256;

impl Operations {
    pub(crate) async fn forward_cancel(
        &self,
        request: v1::ForwardCancelRequest,
    ) -> Result<v1::ForwardCancelResponse, Error> {
        request::cluster(&request.cluster)?;
        request::check_count("secret", &request.secret, SECRET_BYTES_MAX)?;
        let view = self.source.view();
        require_leader(&view)?;
        let Some(left) = time_left(&request.stamp, view.leadership.term, view.now) else {
            return Ok(v1::ForwardCancelResponse {
                completed: false,
                stamp: stamp(view.leadership.term, view.now),
            });
        };
        let deliveries = self.source.proxies().broker.send_cancel(view.now, request)?;
        let completed = with_timeout(left, wait_for_owner(deliveries)).await;
        Ok(v1::ForwardCancelResponse { completed: completed == Some(true), stamp: Vec::new() })
    }
}

/// The Raft term tells whose clock the time is from.
fn stamp(term: u64, now: BootTime) -> Vec<u8> {
    [term.to_be_bytes(), now.as_nanos().to_be_bytes()].concat()
}

fn time_left(stamp: &[u8], term: u64, now: BootTime) -> Option<Duration> {
    let issued = u64::from_be_bytes(stamp.strip_prefix(&term.to_be_bytes())?.try_into().ok()?);
    CANCEL_TIMEOUT.checked_sub(Duration::from_nanos(now.as_nanos().checked_sub(issued)?))
}

/// Waits until one proxy has handled the request, or all have responded. Returns `false` if one
/// that may have the session has disconnected.
async fn wait_for_owner(deliveries: Vec<Delivery>) -> bool {
    let mut results: FuturesUnordered<_> = deliveries.into_iter().map(Delivery::wait).collect();
    let mut all_responded = true;
    while let Some(result) = results.next().await {
        all_responded &= result.is_some();
        if result.is_some_and(|result| result.matched > 0) {
            return true;
        }
    }
    all_responded
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::proxy::broker::{CommandBroker, Subscription};

    fn subscribe(broker: &Arc<CommandBroker>) -> Subscription {
        let clusters = vec![String::new()];
        broker.subscribe(v1::WatchProxyCommandsRequest { clusters, ..Default::default() }).unwrap()
    }

    #[test]
    fn a_delayed_request_expires() {
        let at = |seconds| BootTime::default().plus(Duration::from_secs(seconds));
        let issued = stamp(7, at(10));
        assert_eq!(time_left(&issued, 7, at(11)), Some(Duration::from_secs(2)));
        assert_eq!(time_left(&issued, 7, at(14)), None);
        assert_eq!(time_left(&issued, 8, at(11)), None);
        assert_eq!(time_left(&[], 7, at(0)), None);
    }

    #[test]
    fn a_slow_proxy_delays_nothing_and_learns_that_it_is_late() {
        let broker = &Arc::<CommandBroker>::default();
        let (mut slow, mut owner) = (subscribe(broker), subscribe(broker));
        let respond = |proxy: &mut Subscription| {
            broker.receive(v1::ReportProxyResultRequest {
                ticket: proxy.commands.try_recv().unwrap().ticket,
                result: Some(v1::ProxyResult { matched: 1, ..Default::default() }),
                ..Default::default()
            })
        };
        let sent = broker.send_cancel(BootTime::default(), Default::default()).unwrap();
        assert!(respond(&mut owner));
        assert_eq!(wait_for_owner(sent).now_or_never(), Some(true));
        assert!(!respond(&mut slow));
    }

    #[test]
    fn a_flood_is_refused_and_leaves_room_for_commands() {
        let broker = &Arc::<CommandBroker>::default();
        let (mut proxy, now) = (subscribe(broker), BootTime::default());
        assert!((0..5000).any(|_| broker.send_cancel(now, Default::default()).is_err()));
        assert!(broker.send_cancel(now.plus(CANCEL_TIMEOUT), Default::default()).is_ok());
        broker.send(&v1::ProxyCommand::default(), None, "ann").unwrap();
        let last = std::iter::from_fn(|| proxy.commands.try_recv().ok()).last();
        assert_eq!(last.unwrap().requested_by, "ann");
    }
}

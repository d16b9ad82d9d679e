//! Passes a client's cancel request to the proxy that has its session. Behind a load balancer, the
//! request arrives at any proxy, and proxies cannot reach each other.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_pb::v1;

use crate::error::Error;
use crate::handlers::operations::{Operations, require_leader};
use crate::proxy::broker::Delivery;
use crate::request;
use crate::timer::with_timeout;

/// Time for the proxies to handle a cancel request. The forwarding proxy waits longer.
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
        let deliveries = self.source.proxies().broker.send_cancel(view.now, request)?;
        let completed = with_timeout(CANCEL_TIMEOUT, wait_for_owner(deliveries)).await;
        Ok(v1::ForwardCancelResponse { completed: completed == Some(true) })
    }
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
    use quorate_types::BootTime;

    use super::*;
    use crate::proxy::broker::{CommandBroker, Subscription};

    fn subscribe(broker: &Arc<CommandBroker>) -> Subscription {
        let clusters = vec![String::new()];
        broker.subscribe(v1::WatchProxyCommandsRequest { clusters, ..Default::default() }).unwrap()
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

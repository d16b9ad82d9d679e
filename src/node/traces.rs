//! Exports each completed failover or switchover as a trace to an OpenTelemetry collector.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_domain::glance::takeovers;
use quorate_domain::view::View;
use quorate_host::watch::Receiver;
use quorate_types::WallMillis;
use tracing::{info, warn};

use crate::telemetry::{Collector, trace};

/// The standard OpenTelemetry environment variable for the collector's URL.
const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// A failover that completed longer ago than this is assumed to have been exported by the previous
/// leader, in milliseconds.
const OLD_MS: u64 = 30_000;

/// Watches the node's view and exports new failovers. Only the leader sends them.
pub(super) async fn send(mut view: Receiver<Arc<View>>) {
    let Ok(url) = std::env::var(ENDPOINT) else { return };
    let collector = match Collector::parse(&url) {
        Ok(collector) => collector,
        Err(why) => return warn!(why, "{ENDPOINT}: no traces are sent"),
    };
    info!(url, "changes of primary are sent as traces");
    let mut sent = BTreeSet::new();
    loop {
        let seen = view.borrow_and_update().clone();
        let mut traces = Vec::new();
        for (name, cluster) in &seen.state.clusters {
            for takeover in takeovers(cluster) {
                let Some(took) = takeover.active_ms else { continue };
                let is_new = sent.insert((name.clone(), takeover.closed));
                let over = WallMillis(takeover.begun.0.saturating_add(took));
                let old = seen.wall.0.saturating_sub(over.0) > OLD_MS;
                if is_new && seen.leadership.is_leader && !old {
                    traces.extend(trace(&seen.control_plane, name.as_str(), &takeover));
                }
            }
        }
        for trace in traces {
            if let Err(why) = collector.send(&trace).await {
                warn!(url, why, "the collector has not taken a trace");
            }
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}

//! Exports each completed failover or switchover as a trace to an OpenTelemetry collector.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_domain::ControlState;
use quorate_domain::status::summary::recent_failovers;
use quorate_domain::status::view::NodeView;
use quorate_host::watch::Receiver;
use quorate_types::WallMillis;
use tracing::{info, warn};

use crate::telemetry::{Collector, trace};

/// The standard OpenTelemetry environment variable for the collector's URL.
const ENDPOINT_ENV: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// A failover that completed longer ago than this is assumed to have been exported by the previous
/// leader, in milliseconds.
const EXPORT_MAX_AGE_MS: u64 = 30_000;

/// Watches the replicated state and exports each new failover as an OpenTelemetry trace. Only the
/// Raft leader sends traces.
pub(crate) async fn export_loop(mut view: Receiver<Arc<NodeView>>) {
    let Ok(url) = std::env::var(ENDPOINT_ENV) else { return };
    let collector = match Collector::parse(&url) {
        Ok(collector) => collector,
        Err(why) => return warn!(why, "invalid {ENDPOINT_ENV}; trace export is disabled"),
    };
    info!(url, "exporting failovers and switchovers as traces");
    let mut sent = BTreeSet::new();
    let mut examined = Arc::<ControlState>::default();
    loop {
        let current = view.borrow_and_update().clone();
        let mut traces = Vec::new();
        let before = std::mem::replace(&mut examined, current.state.clone());
        for name in current.state.changed_since(&before) {
            for failover in recent_failovers(&current.state.clusters[name]) {
                let Some(duration_ms) = failover.active_ms else { continue };
                let is_new = sent.insert((name.clone(), failover.closed));
                let completed_at = WallMillis(failover.started.0.saturating_add(duration_ms));
                let is_old = current.wall.0.saturating_sub(completed_at.0) > EXPORT_MAX_AGE_MS;
                if is_new && current.leadership.is_leader && !is_old {
                    traces.extend(trace(&current.control_plane, name.as_str(), &failover));
                }
            }
        }
        for trace in traces {
            if let Err(why) = collector.send(&trace).await {
                warn!(url, why, "could not send a trace to the collector");
            }
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}

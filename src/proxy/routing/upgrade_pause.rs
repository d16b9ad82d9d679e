//! The time for which clients wait during a major version upgrade, instead of `wait_ms`.

use std::time::Duration;

use tokio::time::Instant;

use crate::routing::routes::ClusterRoutes;

/// Added to an upgrade's own limit. It covers the promotion after the commit, or the failover after
/// an abort, for which the control plane allows the same time.
const FAILOVER_MARGIN: Duration = Duration::from_secs(60);

/// Tracks the write pause of one cluster's upgrade.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UpgradeHold {
    /// When the primary stopped serving new transactions.
    since: Option<Instant>,
}

impl UpgradeHold {
    /// Returns until when clients wait, or `None` if no upgrade holds them at `now`. `drain` is the
    /// time that open transactions get before the primary stops.
    pub(super) fn update(
        &mut self,
        cluster: &ClusterRoutes,
        now: Instant,
        drain: Duration,
    ) -> Option<Instant> {
        let Some(limit) = cluster.upgrade_pause else {
            self.since = None;
            return None;
        };
        // The checkpoint before the shutdown can take long, and clients are served meanwhile.
        let is_serving = cluster.primary.is_some() && !cluster.ended && !cluster.switchover_pending;
        let since = self.since.filter(|_| !is_serving).unwrap_or(now);
        self.since = (!is_serving).then_some(since);
        since.checked_add(drain + limit + FAILOVER_MARGIN).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServerEndpoint;

    #[test]
    fn hold_lasts_from_the_drain_to_the_limit() {
        let (start, mut hold) = (Instant::now(), UpgradeHold::default());
        let seconds = Duration::from_secs;
        let mut until = |cluster: &ClusterRoutes, at| {
            let until = hold.update(cluster, start + seconds(at), seconds(1));
            until.map(|until| (until - start).as_secs())
        };
        let normal =
            ClusterRoutes { primary: Some(ServerEndpoint::default()), ..Default::default() };
        let checkpointing = ClusterRoutes { upgrade_pause: Some(seconds(39)), ..normal.clone() };
        let draining = ClusterRoutes { switchover_pending: true, ..checkpointing.clone() };
        let stopped = ClusterRoutes { ended: true, ..checkpointing.clone() };
        assert_eq!(until(&normal, 0), None);
        assert_eq!(until(&checkpointing, 0), Some(100));
        assert_eq!(until(&checkpointing, 200), Some(300), "a checkpoint does not count");
        assert_eq!(until(&draining, 210), Some(310));
        assert_eq!(until(&stopped, 309), Some(310));
        assert_eq!(until(&stopped, 310), None);
        assert_eq!(until(&stopped, 311), None, "an expired hold does not restart");
        assert_eq!(until(&normal, 400), None);
        assert_eq!(until(&stopped, 500), Some(600), "the next upgrade has its own");
    }
}

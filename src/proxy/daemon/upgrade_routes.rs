//! Derives from a cluster's status how a major version upgrade affects its routes.

use std::time::Duration;

use quorate_pb::v1::{self, OperationKind, OperationState, TenureStage};

/// How long new transactions stay paused after an upgrade was canceled while its primary was still
/// running. The primary may have begun its shutdown by then.
const CANCEL_GRACE_MS: u64 = 2000;

/// The write pause of an upgrade, or of its reversal. It outlasts the operation if that is aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WritePause {
    /// Time after which the upgrade is aborted.
    pub(super) limit: Duration,
    /// The epoch that the operation ends.
    epoch: u64,
    /// When the status last showed the operation.
    seen_ms: u64,
}

impl WritePause {
    /// Returns the pause that the status shows, or `before` until a primary accepts writes again.
    pub(super) fn update(before: Option<Self>, cluster: &v1::Cluster, now_ms: u64) -> Option<Self> {
        let is_open = cluster.tenure.as_ref().is_some_and(|tenure| {
            tenure.stage() == TenureStage::Active
                && tenure.epoch == cluster.epoch
                && tenure.closed.is_none()
        });
        let running = cluster.operation.as_ref().filter(|op| op.state() == OperationState::Running);
        let current = running.and_then(|operation| {
            let limit_ms = match operation.kind() {
                OperationKind::Upgrade => cluster.upgrade_pause_limit_ms?,
                OperationKind::RevertUpgrade => 0,
                _ => return None,
            };
            let limit = Duration::from_millis(limit_ms);
            Some(Self { limit, epoch: operation.epoch, seen_ms: now_ms })
        });
        current.or(before).filter(|pause| {
            let may_stop = now_ms.saturating_sub(pause.seen_ms) < CANCEL_GRACE_MS;
            !is_open || (cluster.epoch == pause.epoch && may_stop)
        })
    }

    /// Returns the epoch under which a standby waits for the proxies before it terminates its
    /// sessions: to link its files, or for its promotion after an abort.
    pub(super) fn reader_drain_epoch(self, cluster: &v1::Cluster) -> Option<u64> {
        let is_promoting = cluster
            .tenure
            .as_ref()
            .is_some_and(|tenure| tenure.epoch == self.epoch + 1 && tenure.closed.is_none());
        (cluster.upgrade_stops_standbys || is_promoting).then_some(self.epoch + 1)
    }
}

//! Reconstructs failovers and switchovers, with the timing of their phases, from the event history.

use quorate_types::{Epoch, MemberName, WallMillis};

use crate::state::event::EventKind;
use crate::state::upgrade::UpgradeEvent;
use crate::state::{CloseReason, ClusterState, OperationKind};

/// Maximum number of recent failovers and switchovers that are listed, newest first.
pub const FAILOVERS_MAX: usize = 12;

/// One failover or switchover, from the close of the old epoch until the next primary accepts
/// writes. Offsets are in milliseconds from the close, by the leaders' wall clocks, and are for
/// display only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverRecord {
    /// The old primary's epoch, which the failover or switchover ended.
    pub closed: Epoch,
    /// The old primary.
    pub from: MemberName,
    pub reason: CloseReason,
    /// Who requested the switchover or failover; empty for an automatic failover.
    pub by: String,
    /// Start of the failover or switchover: when the old epoch was closed, so that its primary's
    /// lease was no longer renewed.
    pub started: WallMillis,
    /// Milliseconds for which the old primary was already stepping down before the failover or
    /// switchover began (its epoch was closed): since the request, or since its last lease renewal.
    pub before_ms: Option<u64>,
    /// Milliseconds from the start of the failover (the close of the old epoch) until the old
    /// primary was proven stopped. Without that proof, its lease had to expire.
    pub stopped_ms: Option<u64>,
    /// Milliseconds from the start of the failover (the close of the old epoch) until a member was
    /// chosen as the next primary. If several were chosen in turn, the last one counts.
    pub granted_ms: Option<u64>,
    /// Member chosen as the new primary.
    pub to: Option<MemberName>,
    /// Milliseconds from the start of the failover (the close of the old epoch) until the new
    /// primary was promoted.
    pub promoted_ms: Option<u64>,
    /// Milliseconds from the start of the failover (the close of the old epoch) until the new
    /// primary accepted writes; `None` while the failover is in progress.
    pub active_ms: Option<u64>,
    /// Number of times that a member was chosen as primary during the failover. More than one if a
    /// chosen member failed to become the active primary.
    pub grants: u32,
    /// Whether a new primary was chosen although it may lack acknowledged commits.
    pub loss_accepted: bool,
    /// Whether the epoch was closed for a major version upgrade, or for the reversal of one.
    pub is_upgrade: bool,
}

/// Returns the most recent failovers and switchovers, newest first.
pub fn recent_failovers(state: &ClusterState) -> Vec<FailoverRecord> {
    let mut records: Vec<FailoverRecord> = Vec::new();
    let mut requested: Option<(u64, WallMillis)> = None;
    let mut upgrade_operation = None;
    for event in &state.history {
        let since = |t: &FailoverRecord| Some(event.at.0.saturating_sub(t.started.0));
        let in_progress = records.last_mut().filter(|t| t.active_ms.is_none());
        match (&event.kind, in_progress) {
            (EventKind::OperationStarted { operation, kind, .. }, None) if hands_over(kind) => {
                requested = Some((*operation, event.at));
            }
            (EventKind::OperationStep { operation, target: Some(_), .. }, None) => {
                requested = Some((*operation, event.at));
            }
            (
                EventKind::Upgrade(UpgradeEvent::Checked { .. })
                | EventKind::OperationStarted { kind: OperationKind::RevertUpgrade(_), .. },
                None,
            ) => {
                upgrade_operation = event.operation;
                requested = event.operation.map(|operation| (operation, event.at));
            }
            (EventKind::EpochClosed { reason: CloseReason::Initial, .. }, _) => {}
            (EventKind::EpochClosed { closed, member, reason, stopped }, None) => {
                let requested = requested.take().filter(|(id, _)| event.operation == Some(*id));
                let requested = requested.map(|(_, at)| event.at.0.saturating_sub(at.0));
                // The epoch is closed as soon as the lease has gone unrenewed for `suspect_ms`.
                let detection_ms =
                    (*reason == CloseReason::LeaseLost).then_some(state.spec.timing.suspect_ms);
                records.push(FailoverRecord {
                    closed: *closed,
                    from: member.clone(),
                    reason: *reason,
                    by: event.by.clone(),
                    started: event.at,
                    before_ms: requested.or(detection_ms),
                    stopped_ms: stopped.then_some(0),
                    granted_ms: None,
                    to: None,
                    promoted_ms: None,
                    active_ms: None,
                    grants: 0,
                    loss_accepted: false,
                    is_upgrade: *reason == CloseReason::Switchover
                        && event.operation.is_some()
                        && event.operation == upgrade_operation,
                });
            }
            (EventKind::StopProven { closed, .. }, Some(t)) if *closed == t.closed => {
                t.stopped_ms = since(t);
            }
            (EventKind::Granted { member, data_loss_accepted, .. }, Some(t)) => {
                (t.granted_ms, t.to) = (since(t), Some(member.clone()));
                t.promoted_ms = None;
                t.grants += 1;
                t.loss_accepted |= data_loss_accepted;
            }
            (EventKind::Promoted { .. }, Some(t)) => t.promoted_ms = since(t),
            (EventKind::Activated { .. }, Some(t)) => t.active_ms = since(t),
            _ => {}
        }
    }
    records.reverse();
    records.truncate(FAILOVERS_MAX);
    records
}

/// Whether this kind of operation makes the primary step down as soon as the operation starts.
fn hands_over(kind: &OperationKind) -> bool {
    matches!(kind, OperationKind::Switchover { .. } | OperationKind::RestartPrimary { .. })
}

//! Changes of primary, put together from the events of a history.

use quorate_types::{Epoch, MemberName, WallMillis};

use crate::event::EventKind;
use crate::state::{CloseReason, ClusterState, OperationKind};

/// How many are told, from the newest back.
pub const TAKEOVERS_MAX: usize = 12;

/// From the end of one leadership to the first write of the next. Times count from `begun`, in
/// milliseconds by the wall clocks of the leaders: for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Takeover {
    /// The epoch that ended.
    pub closed: Epoch,
    /// Whose it was.
    pub from: MemberName,
    /// Why it ended.
    pub reason: CloseReason,
    /// Who asked for it; empty where nobody did.
    pub by: String,
    /// When the epoch was closed.
    pub begun: WallMillis,
    /// For how long before that the old primary was on its way out: since somebody asked for a change, or
    /// since it last renewed its lease.
    pub before_ms: Option<u64>,
    /// When the old primary had proven that it stopped. Without it its lease had to run out.
    pub stopped_ms: Option<u64>,
    /// When the next epoch was granted. The last counts where there were several.
    pub granted_ms: Option<u64>,
    /// To whom.
    pub to: Option<MemberName>,
    /// When that member was promoted.
    pub promoted_ms: Option<u64>,
    /// When it took writes. Until then it is not over.
    pub active_ms: Option<u64>,
    /// How many members were granted an epoch: more than one where the first did not make it.
    pub grants: u32,
    /// Whether it was granted though acknowledged commits may be missing.
    pub loss_accepted: bool,
}

/// The newest changes of primary, the newest first.
pub fn takeovers(state: &ClusterState) -> Vec<Takeover> {
    let mut found: Vec<Takeover> = Vec::new();
    let mut asked: Option<(u64, WallMillis)> = None;
    for event in &state.history {
        let since = |t: &Takeover| Some(event.at.0.saturating_sub(t.begun.0));
        let under_way = found.last_mut().filter(|t| t.active_ms.is_none());
        match (&event.kind, under_way) {
            (EventKind::OperationStarted { operation, kind, .. }, None) if hands_over(kind) => {
                asked = Some((*operation, event.at));
            }
            (EventKind::OperationStep { operation, target: Some(_), .. }, None) => {
                asked = Some((*operation, event.at));
            }
            (EventKind::EpochClosed { reason: CloseReason::Initial, .. }, _) => {}
            (EventKind::EpochClosed { closed, member, reason, stopped }, None) => {
                let asked = asked.take().filter(|(id, _)| event.operation == Some(*id));
                let asked = asked.map(|(_, at)| event.at.0.saturating_sub(at.0));
                // It is closed as soon as it has been silent for so long.
                let silent =
                    (*reason == CloseReason::LeaseLost).then_some(state.spec.timing.suspect_ms);
                found.push(Takeover {
                    closed: *closed,
                    from: member.clone(),
                    reason: *reason,
                    by: event.by.clone(),
                    begun: event.at,
                    before_ms: asked.or(silent),
                    stopped_ms: stopped.then_some(0),
                    granted_ms: None,
                    to: None,
                    promoted_ms: None,
                    active_ms: None,
                    grants: 0,
                    loss_accepted: false,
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
    found.reverse();
    found.truncate(TAKEOVERS_MAX);
    found
}

/// Whether the primary is on its way out from the beginning of the operation.
fn hands_over(kind: &OperationKind) -> bool {
    matches!(kind, OperationKind::Switchover { .. } | OperationKind::RestartPrimary { .. })
}

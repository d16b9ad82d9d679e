//! Converts operations (switchover, restart and others) to protobuf.

use quorate_domain::plan;
use quorate_domain::state::observation::Observations;
use quorate_domain::state::operation::{self, ScheduledAction};
use quorate_domain::state::stored_text;
use quorate_domain::state::{
    ClusterPause, ClusterState, FinishedOperation, Operation, OperationKind, OperationOutcome,
};
use quorate_pb::v1;
use quorate_types::ClusterName;

/// Returns the running, scheduled or finished operation with this ID, or `None` if it is unknown or
/// no longer retained. On the leader, the observations provide its progress.
pub fn find_operation(
    cluster: &ClusterName,
    state: &ClusterState,
    observations: Option<&Observations>,
    id: u64,
) -> Option<v1::Operation> {
    operations(cluster, state, observations, true).into_iter().find(|o| o.id == id)
}

/// Returns the most recently started running operation, or else the last finished one.
pub fn latest_operation(
    cluster: &ClusterName,
    state: &ClusterState,
    observations: Option<&Observations>,
) -> Option<v1::Operation> {
    let latest = state
        .running_operations()
        .max_by_key(|o| o.id)
        .map(|o| in_progress(cluster, state, observations, o));
    latest.or_else(|| state.finished.back().map(|f| finished(cluster, state, f)))
}

/// Returns the running and scheduled operations, ordered by ID. Optionally includes the retained
/// finished ones.
pub fn operations(
    cluster: &ClusterName,
    state: &ClusterState,
    observations: Option<&Observations>,
    include_finished: bool,
) -> Vec<v1::Operation> {
    let now = state.running_operations().map(|o| in_progress(cluster, state, observations, o));
    let past =
        state.finished.iter().filter(|_| include_finished).map(|f| finished(cluster, state, f));
    let mut all: Vec<_> = now.chain(scheduled(cluster, state)).chain(past).collect();
    all.sort_by_key(|o| o.id);
    all
}

/// Returns a cluster's operations that are scheduled for later, as protobuf messages.
pub(super) fn scheduled<'a>(
    cluster: &'a ClusterName,
    state: &'a ClusterState,
) -> impl Iterator<Item = v1::Operation> + 'a {
    state.scheduled.values().map(|o| v1::Operation {
        state: v1::OperationState::Scheduled.into(),
        started_unix_ms: 0,
        ..running(cluster, o)
    })
}

/// Converts a running operation, such as a switchover, to protobuf, with its progress if known.
pub(super) fn in_progress(
    cluster: &ClusterName,
    state: &ClusterState,
    observations: Option<&Observations>,
    operation: &Operation,
) -> v1::Operation {
    let progress =
        observations.map(|observations| plan::describe_progress(state, observations, operation));
    v1::Operation { progress: progress.unwrap_or_default(), ..running(cluster, operation) }
}

pub(super) fn paused(paused: &ClusterPause) -> v1::Paused {
    v1::Paused {
        by: paused.by.clone(),
        at_unix_ms: paused.at.0,
        until_unix_ms: paused.until.map_or(0, |until| until.0),
    }
}

/// An operation's kind and parameters, flattened into message fields.
#[derive(Debug, Default)]
pub(super) struct OperationDetails {
    pub(super) kind: v1::OperationKind,
    pub(super) scheduled_kind: v1::OperationKind,
    pub(super) target: String,
    pub(super) member: String,
    pub(super) accept_data_loss: bool,
    pub(super) scheduled_unix_ms: u64,
    pub(super) to_major: u32,
}

pub(super) fn kind(kind: &OperationKind) -> OperationDetails {
    use v1::OperationKind as K;
    let of = |kind| OperationDetails { kind, ..OperationDetails::default() };
    let about =
        |kind, member: &dyn ToString| OperationDetails { member: member.to_string(), ..of(kind) };
    match kind {
        OperationKind::Switchover { target, .. } => {
            OperationDetails { target: target.to_string(), ..of(K::Switchover) }
        }
        OperationKind::Failover { target, accept_data_loss } => OperationDetails {
            target: target.as_ref().map(ToString::to_string).unwrap_or_default(),
            accept_data_loss: *accept_data_loss,
            ..of(K::Failover)
        },
        OperationKind::RestartPrimary { member } => about(K::RestartPrimary, member),
        OperationKind::RollingRestart { target, .. } => OperationDetails {
            target: target.as_ref().map(ToString::to_string).unwrap_or_default(),
            ..of(K::RollingRestart)
        },
        OperationKind::Restart { member, .. } => about(K::Restart, member),
        OperationKind::Reload { member } => about(K::Reload, member),
        OperationKind::Reinitialise { member, .. } => about(K::Reinitialise, member),
        OperationKind::Restore { member } => about(K::Restore, member),
        OperationKind::Upgrade(upgrade) => OperationDetails {
            to_major: upgrade.request.to,
            ..of(if upgrade.request.check_only { K::UpgradeCheck } else { K::Upgrade })
        },
        OperationKind::RevertUpgrade(_) => of(K::RevertUpgrade),
        OperationKind::Later { at, what } => {
            let scheduled = OperationDetails { scheduled_unix_ms: at.0, ..of(K::Scheduled) };
            match what {
                ScheduledAction::Switchover { target } => OperationDetails {
                    scheduled_kind: K::Switchover,
                    target: target.as_ref().map(ToString::to_string).unwrap_or_default(),
                    ..scheduled
                },
                ScheduledAction::Restart { member: Some(member), in_place, .. } => {
                    OperationDetails {
                        scheduled_kind: if *in_place { K::RestartPrimary } else { K::Restart },
                        member: member.to_string(),
                        ..scheduled
                    }
                }
                ScheduledAction::Restart { member: None, .. } => {
                    OperationDetails { scheduled_kind: K::RollingRestart, ..scheduled }
                }
            }
        }
    }
}

/// Converts a finished operation's outcome to its protobuf state, the new primary's name and the
/// failure reason.
pub(super) fn outcome(outcome: &OperationOutcome) -> (v1::OperationState, String, String) {
    match outcome {
        OperationOutcome::Done { primary } => {
            (v1::OperationState::Done, primary.to_string(), String::new())
        }
        OperationOutcome::Completed => (v1::OperationState::Done, String::new(), String::new()),
        OperationOutcome::Cancelled { by } => {
            (v1::OperationState::Cancelled, String::new(), format!("canceled by {by}"))
        }
        OperationOutcome::Failed { why } => {
            (v1::OperationState::Failed, String::new(), failure_text(why))
        }
    }
}

/// Returns the reason that an operation failed, worded as in the event history.
pub(super) fn failure_text(why: &str) -> String {
    match stored_text::parse_wrong_primary(why) {
        Some((primary, target)) => format!("{primary} became primary instead of {target}"),
        None => stored_text::operation_failure(why),
    }
}

fn running(cluster: &ClusterName, operation: &Operation) -> v1::Operation {
    let details = kind(&operation.kind);
    v1::Operation {
        id: operation.id,
        cluster: cluster.to_string(),
        kind: details.kind.into(),
        later: details.scheduled_kind.into(),
        target: details.target,
        member: details.member,
        accept_data_loss: details.accept_data_loss,
        scheduled_unix_ms: details.scheduled_unix_ms,
        to_major: details.to_major,
        requested_by: operation.by.clone(),
        epoch: operation.epoch.0,
        started_unix_ms: operation.at.0,
        deadline_ms: operation.deadline_ms(),
        state: v1::OperationState::Running.into(),
        ..Default::default()
    }
}

fn finished(
    cluster: &ClusterName,
    state: &ClusterState,
    ended: &FinishedOperation,
) -> v1::Operation {
    let (outcome, primary, message) = outcome(&ended.outcome);
    let failure = match &ended.outcome {
        OperationOutcome::Failed { why } => {
            operation::explain_failure(state, ended.operation.id, why)
        }
        _ => message,
    };
    v1::Operation {
        state: outcome.into(),
        primary,
        failure,
        ended_unix_ms: ended.at.0,
        ..running(cluster, &ended.operation)
    }
}

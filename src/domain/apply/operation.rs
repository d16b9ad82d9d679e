//! Applies the start, steps, scheduling, cancellation and completion of operations.

use quorate_types::{Epoch, MemberName, WallMillis};

use super::verify::expect_verified;
use super::{
    APPLIED, bounded, close_epoch, expect_epoch, expect_member, expect_no_operation,
    expect_not_paused, expect_open, expect_promotable, phase_name, record_event,
    record_operation_event, stage_name,
};
use crate::state::command::{Change, CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::operation::{
    DEADLINE_MS_MAX, OperationStep, Restart, SCHEDULE_AHEAD_MS_MAX, SCHEDULED_MAX, ScheduledAction,
};
use crate::state::upgrade::UpgradeRefusal;
use crate::state::{
    CloseReason, ClusterPause, ClusterPhase, ClusterState, FinishedOperation, OPERATIONS_MAX,
    Operation, OperationKind, OperationOutcome, TenureStage,
};

/// Requester and deadline of an operation.
pub(super) struct OperationRequest<'a> {
    by: &'a str,
    deadline_ms: u64,
    /// ID that the starting operation already has because it was scheduled earlier; `None` if it
    /// was not.
    scheduled: Option<u64>,
}

impl<'a> OperationRequest<'a> {
    pub(super) fn immediate(by: &'a str) -> Self {
        Self { by, deadline_ms: 0, scheduled: None }
    }
}

pub(super) fn change(
    state: &mut ClusterState,
    at: WallMillis,
    change: &Change,
) -> Result<CommandReply, Rejection> {
    match change {
        Change::StartScheduled { operation, change } => {
            if !state.scheduled.contains_key(operation) {
                return Err(Rejection::NoSuchOperation { id: *operation });
            }
            start(state, at, change, Some(*operation))
        }
        Change::StepOperation { operation, step } => next_step(state, at, *operation, step),
        Change::Schedule { at: when, what, by } => schedule(state, at, *when, what, by),
        Change::CancelOperation { operation, by } => cancel(state, at, *operation, by),
        Change::Pause { until, by } => pause(state, at, *until, by),
        Change::Resume { over, by } => {
            let Some(paused) = &state.paused else { return Err(Rejection::NotPaused) };
            if over.is_some() && *over != paused.until {
                // A different pause is in effect by now.
                return Ok(CommandReply::Nothing);
            }
            state.paused = None;
            record_event(state, at, EventKind::Resumed { by: bounded(by) });
            Ok(APPLIED)
        }
        Change::FinishOperation { operation, outcome } => {
            let Some(finished) = take_operation(state, *operation) else {
                return Err(Rejection::NoSuchOperation { id: *operation });
            };
            record_outcome(state, at, finished, outcome.clone());
            Ok(APPLIED)
        }
        starting => start(state, at, starting, None),
    }
}

fn start(
    state: &mut ClusterState,
    at: WallMillis,
    change: &Change,
    scheduled: Option<u64>,
) -> Result<CommandReply, Rejection> {
    match change {
        Change::StartSwitchover { expect_epoch, target, by, requires_slots } => {
            let request = OperationRequest { scheduled, ..OperationRequest::immediate(by) };
            start_switchover(state, at, *expect_epoch, target, *requires_slots, &request)
        }
        Change::StartRestart { expect_epoch, restart, deadline_ms, by } => {
            let request = OperationRequest { by, deadline_ms: *deadline_ms, scheduled };
            start_restart(state, at, *expect_epoch, restart, &request)
        }
        _ if scheduled.is_some() => Err(Rejection::BadSchedule {
            why: "only a switchover or a restart can be scheduled".to_owned(),
        }),
        Change::StartFailover { expect_epoch, target, accept_data_loss, primary_is_down, by } => {
            let reply =
                start_failover(state, at, *expect_epoch, target.as_ref(), *accept_data_loss, by)?;
            if *primary_is_down {
                super::failsafe::waive_witnesses(state);
            }
            Ok(reply)
        }
        Change::StartRestore { expect_epoch, member, by } => {
            start_restore(state, at, *expect_epoch, member, by)
        }
        Change::StartReload { member, by } => {
            expect_no_job(state, member)?;
            let kind = OperationKind::Reload { member: member.clone() };
            Ok(begin_operation(state, at, kind, &OperationRequest::immediate(by)))
        }
        Change::StartReinitialise { expect_epoch, member, deadline_ms, by } => {
            expect_no_operation(state)?;
            expect_standby(state, *expect_epoch, member)?;
            if state.is_kept_back(member) {
                return Err(UpgradeRefusal::Unfinished { member: member.clone() }.into());
            }
            expect_deadline(*deadline_ms)?;
            let request = OperationRequest { by, deadline_ms: *deadline_ms, scheduled };
            let kind = OperationKind::Reinitialise { member: member.clone(), begun: false };
            Ok(begin_operation(state, at, kind, &request))
        }
        _ => Ok(CommandReply::Nothing),
    }
}

// ---- preconditions ----

/// Checks that the member exists and has no running job (restart, reload or reinitialization).
pub(super) fn expect_no_job(state: &ClusterState, member: &MemberName) -> Result<(), Rejection> {
    expect_member(state, member)?;
    match state.jobs.get(member) {
        Some(job) => Err(Rejection::MemberBusy { member: member.clone(), id: job.id }),
        None => Ok(()),
    }
}

fn expect_not_drained(state: &ClusterState, member: &MemberName) -> Result<(), Rejection> {
    match state.drained_node_of(member) {
        Some(node) => Err(Rejection::Drained { member: member.clone(), node: node.clone() }),
        None => Ok(()),
    }
}

pub(super) fn expect_active(state: &ClusterState, epoch: Epoch) -> Result<&MemberName, Rejection> {
    let tenure = expect_open(state, epoch)?;
    match tenure.stage {
        TenureStage::Active { .. } => Ok(&tenure.member),
        stage => Err(Rejection::WrongStage { epoch, stage: stage_name(&stage) }),
    }
}

/// Checks that the member is a standby of a primary that is open for writes, and has no running job
/// (restart, reload or reinitialization).
fn expect_standby(
    state: &ClusterState,
    epoch: Epoch,
    member: &MemberName,
) -> Result<(), Rejection> {
    expect_no_job(state, member)?;
    if state.follows_steadily() {
        return expect_epoch(state, epoch);
    }
    match expect_active(state, epoch)? {
        primary if primary == member => Err(Rejection::IsPrimary { member: member.clone() }),
        _ => Ok(()),
    }
}

pub(super) fn expect_deadline(ms: u64) -> Result<(), Rejection> {
    match ms {
        ms if ms > DEADLINE_MS_MAX => Err(Rejection::BadSchedule {
            why: format!("the deadline of {ms} ms exceeds the maximum of {DEADLINE_MS_MAX} ms"),
        }),
        _ => Ok(()),
    }
}

// ---- start and completion ----

pub(super) fn begin_operation(
    state: &mut ClusterState,
    at: WallMillis,
    kind: OperationKind,
    request: &OperationRequest<'_>,
) -> CommandReply {
    let id = match request.scheduled {
        Some(id) => id,
        None => {
            let id = state.next_operation;
            state.next_operation += 1;
            id
        }
    };
    state.scheduled.remove(&id);
    let by = bounded(request.by);
    let operation = Operation {
        id,
        kind: kind.clone(),
        epoch: state.epoch,
        by: by.clone(),
        at,
        deadline_ms: request.deadline_ms,
    };
    match kind.job_member() {
        _ if matches!(kind, OperationKind::Later { .. }) => {
            _ = state.scheduled.insert(id, operation);
        }
        Some(member) => _ = state.jobs.insert(member.clone(), operation),
        None => state.operation = Some(operation),
    }
    record_event(state, at, EventKind::OperationStarted { operation: id, kind, by });
    CommandReply::Applied { operation: Some(id) }
}

/// Completes the running cluster-wide operation.
pub(super) fn finish(state: &mut ClusterState, at: WallMillis, outcome: OperationOutcome) {
    if let Some(operation) = state.operation.take() {
        record_outcome(state, at, operation, outcome);
    }
}

/// Removes and returns the running or scheduled operation with this ID.
fn take_operation(state: &mut ClusterState, id: u64) -> Option<Operation> {
    if state.operation.as_ref().is_some_and(|op| op.id == id) {
        return state.operation.take();
    }
    if let Some(scheduled) = state.scheduled.remove(&id) {
        return Some(scheduled);
    }
    let member = state.jobs.iter().find(|(_, job)| job.id == id)?.0.clone();
    state.jobs.remove(&member)
}

fn record_outcome(
    state: &mut ClusterState,
    at: WallMillis,
    operation: Operation,
    outcome: OperationOutcome,
) {
    let outcome = match outcome {
        OperationOutcome::Failed { why: reason } => {
            OperationOutcome::Failed { why: bounded(&reason) }
        }
        OperationOutcome::Cancelled { by } => OperationOutcome::Cancelled { by: bounded(&by) },
        done => done,
    };
    let event = EventKind::OperationFinished { operation: operation.id, outcome: outcome.clone() };
    record_operation_event(state, at, event, Some(&operation));
    state.finished.push_back(FinishedOperation { operation, outcome, at });
    while state.finished.len() > OPERATIONS_MAX {
        state.finished.pop_front();
    }
}

// ---- switchover, failover and restore ----

fn start_switchover(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    target: &MemberName,
    requires_slots: bool,
    request: &OperationRequest<'_>,
) -> Result<CommandReply, Rejection> {
    expect_no_operation(state)?;
    expect_not_paused(state)?;
    expect_promotable(state, target)?;
    expect_no_job(state, target)?;
    let tenure = expect_open(state, epoch)?;
    if tenure.member == *target {
        return Err(Rejection::AlreadyPrimary { member: target.clone() });
    }
    expect_not_drained(state, target)?;
    expect_active(state, epoch)?;
    let kind = OperationKind::Switchover { target: target.clone(), requires_slots };
    Ok(begin_operation(state, at, kind, request))
}

fn start_failover(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    target: Option<&MemberName>,
    accept_data_loss: bool,
    by: &str,
) -> Result<CommandReply, Rejection> {
    expect_no_operation(state)?;
    expect_not_paused(state)?;
    if let Some(target) = target {
        expect_promotable(state, target)?;
    }
    expect_epoch(state, epoch)?;
    let Some(tenure) = &state.tenure else {
        return Err(Rejection::WrongPhase { phase: phase_name(&state.phase) });
    };
    if tenure.closed.is_none() && target == Some(&tenure.member) {
        return Err(Rejection::AlreadyPrimary { member: tenure.member.clone() });
    }
    let open = tenure.closed.is_none();
    let kind = OperationKind::Failover { target: target.cloned(), accept_data_loss };
    let reply = begin_operation(state, at, kind, &OperationRequest::immediate(by));
    if open {
        close_epoch(state, at, CloseReason::Failover, false);
    }
    Ok(reply)
}

/// Starts an in-place restore. The current primary keeps its lease until the restoring member has
/// verified that the restored data exists.
fn start_restore(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    member: &MemberName,
    by: &str,
) -> Result<CommandReply, Rejection> {
    expect_no_operation(state)?;
    expect_not_paused(state)?;
    expect_verified(state)?;
    expect_promotable(state, member)?;
    expect_no_job(state, member)?;
    expect_epoch(state, epoch)?;
    match &state.tenure {
        None => return Err(Rejection::WrongPhase { phase: phase_name(&state.phase) }),
        Some(tenure) if tenure.closed.is_none() => _ = expect_active(state, epoch)?,
        Some(_) => {}
    }
    Ok(begin_operation(
        state,
        at,
        OperationKind::Restore { member: member.clone() },
        &OperationRequest::immediate(by),
    ))
}

// ---- restarts ----

fn start_restart(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    restart: &Restart,
    request: &OperationRequest<'_>,
) -> Result<CommandReply, Rejection> {
    expect_no_operation(state)?;
    expect_deadline(request.deadline_ms)?;
    let kind = match restart {
        Restart::Member { member, guard } => {
            if state.phase == ClusterPhase::AwaitingMembers {
                // Only the members of a standby cluster run a server in this phase.
                expect_no_job(state, member)?;
                expect_epoch(state, epoch)?;
            } else {
                expect_standby(state, epoch, member)?;
            }
            OperationKind::Restart { member: member.clone(), guard: guard.clone() }
        }
        Restart::Primary { member } => {
            expect_not_paused(state)?;
            expect_promotable(state, member)?;
            let primary = expect_active(state, epoch)?;
            if primary != member {
                return Err(Rejection::StaleEpoch { expected: epoch, actual: state.epoch });
            }
            OperationKind::RestartPrimary { member: member.clone() }
        }
        Restart::Rolling { guards } => {
            expect_not_paused(state)?;
            expect_active(state, epoch)?;
            for member in guards.keys() {
                expect_no_job(state, member)?;
            }
            if guards.is_empty() {
                return Err(Rejection::BadSchedule {
                    why: "the rolling restart includes no members".to_owned(),
                });
            }
            OperationKind::RollingRestart { guards: guards.clone(), at: None, target: None }
        }
    };
    Ok(begin_operation(state, at, kind, request))
}

fn next_step(
    state: &mut ClusterState,
    at: WallMillis,
    id: u64,
    step: &OperationStep,
) -> Result<CommandReply, Rejection> {
    if *step == OperationStep::Copy {
        return begin_reinitialize(state, id);
    }
    let (guards, current) = match &state.operation {
        Some(op) if op.id == id => match &op.kind {
            OperationKind::RollingRestart { guards, at: current, target: None } => {
                (guards, current)
            }
            _ => return Err(Rejection::NoSuchOperation { id }),
        },
        _ => return Err(Rejection::NoSuchOperation { id }),
    };
    let epoch = state.operation.as_ref().map_or(state.epoch, |op| op.epoch);
    let primary = expect_active(state, epoch)?.clone();
    let (member, target) = match step {
        OperationStep::Restart(member) => {
            expect_no_job(state, member)?;
            if *member == primary {
                return Err(Rejection::IsPrimary { member: member.clone() });
            }
            if !guards.contains_key(member) || current.as_ref() == Some(member) {
                return Err(Rejection::NoSuchOperation { id });
            }
            (member.clone(), None)
        }
        OperationStep::HandOver(target) => {
            expect_not_paused(state)?;
            expect_promotable(state, target)?;
            expect_no_job(state, target)?;
            if *target != primary {
                expect_not_drained(state, target)?;
            }
            (primary, Some(target.clone()))
        }
        OperationStep::Copy => return Ok(CommandReply::Nothing),
    };
    if let Some(Operation {
        kind: OperationKind::RollingRestart { at: current, target: to, .. },
        ..
    }) = &mut state.operation
    {
        (*current, *to) = (Some(member.clone()), target.clone());
    }
    record_event(state, at, EventKind::OperationStep { operation: id, member, target });
    Ok(APPLIED)
}

/// Marks a reinitialization as started. From then on the member acknowledges no commits and the
/// operation cannot be canceled, because the member may replace its data at any moment.
fn begin_reinitialize(state: &mut ClusterState, id: u64) -> Result<CommandReply, Rejection> {
    if !state.follows_steadily() {
        expect_active(state, state.epoch)?;
    }
    let sync_containing =
        |m: &MemberName| state.syncs.iter().find(|c| c.members.contains(m)).cloned();
    let job = state.jobs.values().find(|job| job.id == id);
    let Some(member) = job.and_then(|job| job.kind.job_member()).cloned() else {
        return Err(Rejection::NoSuchOperation { id });
    };
    if let Some(config) = sync_containing(&member) {
        let reason = format!("{member} cannot be re-cloned while it is a synchronous standby");
        return Err(Rejection::BadSync { config: config.to_string(), why: reason });
    }
    match state.jobs.get_mut(&member).map(|job| &mut job.kind) {
        Some(OperationKind::Reinitialise { begun, .. }) if !*begun => *begun = true,
        _ => return Ok(CommandReply::Nothing),
    }
    Ok(APPLIED)
}

// ---- scheduling and cancellation ----

fn schedule(
    state: &mut ClusterState,
    at: WallMillis,
    when: WallMillis,
    what: &ScheduledAction,
    by: &str,
) -> Result<CommandReply, Rejection> {
    let bad = |reason: String| Err(Rejection::BadSchedule { why: reason });
    if state.scheduled.len() >= SCHEDULED_MAX {
        return bad(format!("the limit of {SCHEDULED_MAX} scheduled operations is reached"));
    }
    match when.0.checked_sub(at.0) {
        None | Some(0) => return bad("the start time is in the past".to_owned()),
        Some(ahead) if ahead > SCHEDULE_AHEAD_MS_MAX => {
            return bad("the start time is more than a year ahead".to_owned());
        }
        Some(_) => {}
    }
    match what {
        ScheduledAction::Switchover { target: Some(target) } => expect_promotable(state, target)?,
        ScheduledAction::Restart { member: Some(member), .. } => expect_member(state, member)?,
        ScheduledAction::Switchover { target: None }
        | ScheduledAction::Restart { member: None, .. } => {}
    }
    let kind = OperationKind::Later { at: when, what: what.clone() };
    Ok(begin_operation(state, at, kind, &OperationRequest::immediate(by)))
}

fn cancel(
    state: &mut ClusterState,
    at: WallMillis,
    id: u64,
    by: &str,
) -> Result<CommandReply, Rejection> {
    if let Some(op) = state.operation.as_ref().filter(|op| op.id == id) {
        // A primary's shutdown cannot be reverted. A restore can be canceled until the restored
        // data is granted an epoch: the previous data then takes over again. An upgrade or its
        // reversal can be canceled until its commit.
        let cancelable = matches!(op.kind, OperationKind::RollingRestart { target: None, .. })
            || state.pending_restore().is_some()
            || state.pending_upgrade().is_some()
            || state.pending_revert().is_some();
        if !cancelable {
            return Err(Rejection::Irrevocable { id });
        }
    }
    if state.jobs.iter().any(|(member, job)| job.id == id && state.is_data_discarded(member)) {
        return Err(Rejection::Irrevocable { id });
    }
    let Some(finished) = take_operation(state, id) else {
        return Err(Rejection::NoSuchOperation { id });
    };
    record_outcome(state, at, finished, OperationOutcome::Cancelled { by: by.to_owned() });
    Ok(APPLIED)
}

fn pause(
    state: &mut ClusterState,
    at: WallMillis,
    until: Option<WallMillis>,
    by: &str,
) -> Result<CommandReply, Rejection> {
    // Pausing would leave a running operation half done.
    expect_no_operation(state)?;
    if let Some(tenure) = state.open_tenure()
        && !matches!(tenure.stage, TenureStage::Active { .. })
    {
        let stage = stage_name(&tenure.stage);
        return Err(Rejection::WrongStage { epoch: tenure.epoch, stage });
    }
    if until.is_some_and(|until| until <= at) {
        return Err(Rejection::BadSchedule {
            why: "the end time of the pause is in the past".to_owned(),
        });
    }
    let by = bounded(by);
    if state.paused.as_ref().is_some_and(|p| p.until == until) {
        return Ok(CommandReply::Nothing);
    }
    state.paused = Some(ClusterPause { by: by.clone(), at, until });
    record_event(state, at, EventKind::Paused { by, until });
    Ok(APPLIED)
}

//! Reads the cluster's event history from the committed state, for reports, counters and checkers.
//!
//! Every decision is recorded as an event. An observer can miss a state when several commands are
//! applied at once, but it cannot miss an event.

use quorate_domain::state::event::{DataLossRisk, Event, EventKind};
use quorate_domain::state::{ClusterState, OperationKind, OperationOutcome, TenureStage};
use quorate_types::Epoch;
use quorate_world::check::SyncCoverage;

/// Counters of primary changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrimaryChanges {
    /// Number of primaries that opened for writes, excluding the first. Includes switchovers.
    pub failovers: u64,
    /// Number of switchovers that completed as requested.
    pub switchovers: u64,
}

/// A newly observed history event.
#[derive(Debug, Clone, PartialEq)]
pub struct ObservedEvent {
    pub event: Event,
    /// For a grant that accepts data loss: its epoch and the synchronous configurations that were
    /// in force.
    pub accepted_loss: Option<(u64, Vec<SyncCoverage>)>,
}

/// Incremental reader of the cluster's history.
#[derive(Debug, Clone, Default)]
pub struct HistoryReader {
    /// ID of the next unread event.
    next_event: u64,
    activations: u64,
    counts: PrimaryChanges,
    switchovers: Vec<u64>,
}

impl HistoryReader {
    /// Returns the events added since the last call, oldest first.
    pub fn new_events(&mut self, state: &ClusterState) -> Vec<ObservedEvent> {
        let mut events = Vec::new();
        if state.next_event <= self.next_event {
            return events;
        }
        let next = self.next_event;
        for event in state.history.iter().filter(|e| e.id >= next) {
            self.count_event(event);
            let accepted_loss = match &event.kind {
                EventKind::Granted { at_stake: Some(stake), .. } => {
                    Some((event.epoch.0, sync_coverage(state, event.epoch, stake)))
                }
                _ => None,
            };
            events.push(ObservedEvent { event: event.clone(), accepted_loss });
        }
        self.next_event = state.next_event;
        events
    }

    /// Returns the counters so far.
    pub fn counts(&self) -> PrimaryChanges {
        let failovers = self.activations.saturating_sub(1);
        PrimaryChanges { failovers, ..self.counts }
    }

    fn count_event(&mut self, event: &Event) {
        match &event.kind {
            EventKind::Activated { .. } => self.activations += 1,
            EventKind::OperationStarted {
                operation,
                kind: OperationKind::Switchover { .. },
                ..
            } => self.switchovers.push(*operation),
            EventKind::OperationFinished { operation, outcome: OperationOutcome::Done { .. } } => {
                self.counts.switchovers += u64::from(self.switchovers.contains(operation));
            }
            _ => {}
        }
    }
}

/// Returns the synchronous configurations in force when `epoch` was granted. Covered configurations
/// stay in force until the epoch is active. After that, only the uncovered ones are known.
fn sync_coverage(state: &ClusterState, epoch: Epoch, stake: &DataLossRisk) -> Vec<SyncCoverage> {
    let uncovered = stake.uncovered.iter().map(|u| u.config.epoch);
    let mut coverage: Vec<SyncCoverage> =
        uncovered.map(|of| SyncCoverage { epoch: of.0, covered: false }).collect();
    let active = state
        .tenure
        .as_ref()
        .is_none_or(|t| t.epoch != epoch || matches!(t.stage, TenureStage::Active { .. }));
    if !active {
        let covered = state.syncs.iter().filter(|c| c.epoch < epoch);
        coverage.extend(covered.map(|c| SyncCoverage { epoch: c.epoch.0, covered: true }));
    }
    coverage
}

/// Describes an event in English.
pub fn describe_event(event: &Event) -> String {
    let epoch = event.epoch;
    match &event.kind {
        EventKind::ClusterCreated => "the cluster is created".to_owned(),
        EventKind::MemberRegistered { member, .. } => format!("{member} registers"),
        EventKind::MemberChanged { member } => format!("{member} has changed"),
        EventKind::AdoptionStarted { member, .. } => {
            format!("the data of {member} is to be adopted")
        }
        EventKind::Adopted { member, .. } => format!("the data of {member} is adopted"),
        EventKind::ClusterDefined { by } => format!("{by} creates the cluster"),
        EventKind::MemberRemovalStarted { member, .. } => format!("{member} is to be removed"),
        EventKind::MemberRemovalAbandoned { member, why } => format!("{member} stays: {why}"),
        EventKind::MemberRemoved { member, .. } => format!("{member} is removed"),
        EventKind::MemberPermitted { member, .. } => format!("{member} may come back"),
        EventKind::BootstrapStarted { member } => format!("{member} is to make the data"),
        EventKind::BootstrapFinished { member, .. } => format!("{member} has made the data"),
        EventKind::BootstrapAbandoned { member, why } => {
            format!("{member} is not to make the data any more: {why}")
        }
        EventKind::EpochClosed { closed, member, reason, stopped } => {
            let stopped = if *stopped { ", its stop is proven" } else { "" };
            format!("epoch {closed} of {member} is closed: {reason:?}{stopped}")
        }
        EventKind::StopProven { closed, member } => {
            format!("{member} has proved that it stopped in epoch {closed}")
        }
        EventKind::Granted { member, wal_epoch, lsn, data_loss_accepted, at_stake, sync } => {
            let loss = match (data_loss_accepted, at_stake) {
                (false, None) => String::new(),
                (_, stake) => {
                    let configs = stake.iter().flat_map(|s| &s.uncovered);
                    let names: Vec<String> = configs.map(|u| u.config.to_string()).collect();
                    format!(", giving up what {} stood for", names.join(" and "))
                }
            };
            format!(
                "epoch {epoch} is granted to {member} at ({wal_epoch}, {lsn}) with {sync}{loss}"
            )
        }
        EventKind::Promoted { member, start } => {
            format!("{member} is promoted to timeline {epoch}, which begins at {start}")
        }
        EventKind::Activated { member } => format!("{member} opens for writes in epoch {epoch}"),
        EventKind::SyncChanging { to } => format!("{to} is put in force beside what is"),
        EventKind::SyncChanged { to } => format!("{to} alone is in force"),
        EventKind::OperationStep { operation, member, target: None } => {
            format!("operation {operation}: it is the turn of {member}")
        }
        EventKind::OperationStep { operation, member, target: Some(target) } => {
            format!("operation {operation}: {member} is to leave its role to {target}")
        }
        EventKind::Paused { by, .. } => format!("{by} pauses the cluster"),
        EventKind::Resumed { by } => format!("{by} resumes the cluster"),
        EventKind::ControlPlaneRecovered { generation, node, .. } => {
            format!("generation {generation} of the control plane begins on {node}")
        }
        EventKind::EpochRaised { from, known, .. } => {
            format!("the epoch is raised from {from}, above {known}")
        }
        EventKind::AlarmRaised { member, alarm } => format!("{member} raises {:?}", alarm.code),
        EventKind::AlarmCleared { member, code, .. } => format!("{member} clears {code:?}"),
        EventKind::Noticed { member, code, text } => format!("{member} notices {code:?}: {text}"),
        EventKind::SpecChanged { revision, by, .. } => {
            format!("the specification has revision {revision} by {by}")
        }
        EventKind::SpecRolledBack { revision, refused, to, member, .. } => {
            format!("the specification goes back to {to} as {revision}: {member} refuses {refused}")
        }
        EventKind::OperationStarted { operation, kind, .. } => {
            format!("operation {operation} begins: {kind:?}")
        }
        EventKind::OperationFinished { operation, outcome } => {
            format!("operation {operation} ends: {outcome:?}")
        }
    }
}

//! Reads the cluster's event history from the committed state, for reports, counters and checkers.
//!
//! Every decision is recorded as an event. An observer can miss a state when several commands are
//! applied at once, but it cannot miss an event.

use quorate_domain::state::event::{DataLossRisk, Event, EventKind};
use quorate_domain::state::source::SourceEvent;
use quorate_domain::state::{
    CloseReason, ClusterState, OperationKind, OperationOutcome, TenureStage,
};
use quorate_types::Epoch;
use quorate_world::check::SyncCoverage;

/// Counters of primary changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrimaryChanges {
    /// Number of primaries that opened for writes, excluding the first. Includes switchovers.
    pub failovers: u64,
    /// Number of switchovers that completed as requested.
    pub switchovers: u64,
    /// Number of cutovers from the source, and back to it.
    pub promotions: u64,
    pub demotions: u64,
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
    /// Whether clients commit asynchronously, so that every failover may lose their writes.
    async_commits: bool,
    /// Why the last epoch was closed.
    close_reason: Option<CloseReason>,
}

impl HistoryReader {
    /// Creates a reader for a run whose clients do or do not commit asynchronously.
    pub fn new(async_commits: bool) -> Self {
        Self { async_commits, ..Self::default() }
    }

    /// Returns the events added since the last call, oldest first.
    pub fn new_events(&mut self, state: &ClusterState) -> Vec<ObservedEvent> {
        let mut events = Vec::new();
        if state.next_event <= self.next_event {
            return events;
        }
        let next = self.next_event;
        for event in state.history.iter().filter(|e| e.id >= next) {
            self.count_event(event);
            if let EventKind::EpochClosed { reason, .. } = &event.kind {
                self.close_reason = Some(*reason);
            }
            let is_switchover = self.close_reason == Some(CloseReason::Switchover);
            let accepted_loss = match &event.kind {
                // No synchronous configuration protects an asynchronous commit.
                EventKind::Granted { .. } if self.async_commits && !is_switchover => {
                    Some((event.epoch.0, Vec::new()))
                }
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
            EventKind::Source { event: SourceEvent::Promoted { .. }, .. } => {
                self.counts.promotions += 1
            }
            EventKind::Source { event: SourceEvent::Released, .. } => self.counts.demotions += 1,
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
        EventKind::ZoneChanged { member, zone } => format!("{member} is in zone {zone:?}"),
        EventKind::MemberChanged { member } => format!("{member} has changed"),
        EventKind::Source { event, .. } => format!("source: {event:?}"),
        EventKind::AdoptionStarted { member, .. } => {
            format!("adopting the data directory of {member}")
        }
        EventKind::Adopted { member, .. } => format!("adopted the data directory of {member}"),
        EventKind::ClusterDefined { by } => format!("{by} creates the cluster"),
        EventKind::MemberRemovalStarted { member, .. } => format!("removing {member}"),
        EventKind::MemberRemovalAbandoned { member, why } => {
            format!("removal of {member} aborted: {why}")
        }
        EventKind::MemberRemoved { member, .. } => format!("{member} is removed"),
        EventKind::MemberPermitted { member, .. } => format!("{member} may rejoin"),
        EventKind::BootstrapStarted { member } => format!("{member} is chosen to run initdb"),
        EventKind::BootstrapFinished { member, .. } => format!("{member} has finished initdb"),
        EventKind::BootstrapAbandoned { member, why } => {
            format!("bootstrap on {member} aborted: {why}")
        }
        EventKind::EpochClosed { closed, member, reason, stopped } => {
            let stopped = if *stopped { ", shutdown verified" } else { "" };
            format!("epoch {closed} of {member} is closed: {reason:?}{stopped}")
        }
        EventKind::StopProven { closed, member } => {
            format!("shutdown of {member} in epoch {closed} is verified")
        }
        EventKind::Granted { member, wal_epoch, lsn, data_loss_accepted, at_stake, sync } => {
            let loss = match (data_loss_accepted, at_stake) {
                (false, None) => String::new(),
                (_, stake) => {
                    let configs = stake.iter().flat_map(|s| &s.uncovered);
                    let names: Vec<String> = configs.map(|u| u.config.to_string()).collect();
                    format!(", accepting the loss of commits under {}", names.join(" and "))
                }
            };
            format!(
                "epoch {epoch} is granted to {member} at ({wal_epoch}, {lsn}) with {sync}{loss}"
            )
        }
        EventKind::Promoted { member, start } => {
            format!("{member} is promoted to timeline {epoch}, which begins at {start}")
        }
        EventKind::Activated { member } => format!("{member} accepts writes in epoch {epoch}"),
        EventKind::SyncChanging { to } => format!("synchronous configuration is changing to {to}"),
        EventKind::SyncChanged { to } => format!("synchronous configuration changed to {to}"),
        EventKind::OperationStep { operation, member, target: None } => {
            format!("operation {operation}: processing {member}")
        }
        EventKind::OperationStep { operation, member, target: Some(target) } => {
            format!("operation {operation}: switchover from {member} to {target}")
        }
        EventKind::Paused { by, .. } => format!("{by} pauses the cluster"),
        EventKind::Resumed { by } => format!("{by} resumes the cluster"),
        EventKind::ControlPlaneRecovered { generation, node, .. } => {
            format!("control plane recovered on {node} as generation {generation}")
        }
        EventKind::EpochRaised { from, known, .. } => {
            format!("epoch raised from {from} to above {known}")
        }
        EventKind::AlarmRaised { member, alarm } => {
            format!("{member} raises alarm {:?}", alarm.code)
        }
        EventKind::AlarmCleared { member, code, .. } => format!("{member} clears alarm {code:?}"),
        EventKind::Noticed { member, code, text } => format!("{member} reports {code:?}: {text}"),
        EventKind::SpecChanged { revision, by, .. } => {
            format!("{by} changed the cluster configuration to revision {revision}")
        }
        EventKind::Upgrade(event) => event.to_string(),
        EventKind::TimingApplied { revision } => format!("timing of {revision} is in effect"),
        EventKind::SpecRolledBack { revision, refused, to, member, .. } => {
            format!("configuration rolled back to {to} as {revision}: {member} rejected {refused}")
        }
        EventKind::OperationStarted { operation, kind, .. } => {
            format!("operation {operation} begins: {kind:?}")
        }
        EventKind::OperationFinished { operation, outcome } => {
            format!("operation {operation} ends: {outcome:?}")
        }
    }
}

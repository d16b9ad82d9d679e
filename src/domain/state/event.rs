//! Cluster events: the typed, ordered history that is kept in the replicated state for operators.

use quorate_types::{Epoch, Lsn, MemberName, NodeName, SystemId, WallMillis, ZoneName};
use serde::{Deserialize, Serialize};

use crate::protocol::sync_config::{SyncConfig, UncoveredConfig};
use crate::spec::SpecChange;
use crate::state::access::Caller;
use crate::state::alarm::{Alarm, AlarmCode, NoticeCode};
use crate::state::generation::Generation;
use crate::state::recovery::RecoverySource;
use crate::state::{CloseReason, Operation, OperationKind, OperationOutcome};

/// One entry in a cluster's event history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Sequence number of the event in its cluster's history, incremented by one.
    pub id: u64,
    /// Time by the proposer's wall clock. For display only; no decision depends on it.
    pub at: WallMillis,
    /// The highest epoch that the cluster had assigned to a primary after this event.
    pub epoch: Epoch,
    /// ID of the operation that the event is a step of, if any.
    #[serde(default)]
    pub operation: Option<u64>,
    /// Requester of the operation that the event belongs to; empty if there is none.
    #[serde(default)]
    pub by: String,
    /// The caller, as identified by the node that received the API call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller: Option<Caller>,
    pub kind: EventKind,
}

impl Event {
    /// Creates an event that belongs to no operation.
    pub fn new(id: u64, at: WallMillis, epoch: Epoch, kind: EventKind) -> Self {
        Self { id, at, epoch, operation: None, by: String::new(), caller: None, kind }
    }

    /// Links the event to `operation` if events of this kind can be operation steps. An event that
    /// names an operation is linked only to that one.
    pub fn with_operation(mut self, operation: Option<&Operation>) -> Self {
        let (named, by) = self.kind.operation_and_requester();
        let by = by.map(str::to_owned);
        self.operation = named;
        let fits = |op: &&Operation| match named {
            Some(id) => op.id == id,
            None => self.kind.is_step(),
        };
        match (by, operation.filter(fits)) {
            (Some(by), _) => self.by = by,
            (None, Some(operation)) => {
                self.operation = Some(operation.id);
                self.by = operation.by.clone();
            }
            (None, None) => {}
        }
        self
    }
}

/// The acknowledged commits put at risk by promoting a member that was not proven to have them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLossRisk {
    /// Who accepted the possible data loss: the operation's requester, or the cluster's
    /// `max_lag_bytes`.
    pub by: String,
    /// Synchronous configurations whose acknowledged commits were not proven to be on the member
    /// chosen as primary.
    pub uncovered: Vec<UncoveredConfig>,
    /// Last known LSN of the primary, if any.
    #[serde(default)]
    pub primary_end: Option<Lsn>,
}

impl EventKind {
    /// Whether the event was reported by a member, as opposed to decided by the control plane.
    pub fn is_member_report(&self) -> bool {
        matches!(self, Self::AlarmRaised { .. } | Self::AlarmCleared { .. } | Self::Noticed { .. })
    }

    /// Whether the event counts as a step of a running operation. Member reports, registrations and
    /// pauses do not.
    pub fn is_step(&self) -> bool {
        let unrelated = matches!(
            self,
            Self::ClusterCreated
                | Self::MemberRegistered { .. }
                | Self::MemberChanged { .. }
                | Self::ZoneChanged { .. }
                | Self::Paused { .. }
                | Self::Resumed { .. }
                | Self::TimingApplied { .. }
        );
        !unrelated && !self.is_member_report()
    }

    /// Returns the operation ID and the requester that the event itself names, if any.
    fn operation_and_requester(&self) -> (Option<u64>, Option<&str>) {
        match self {
            Self::OperationStarted { operation, by, .. } => (Some(*operation), Some(by)),
            Self::OperationStep { operation, .. } | Self::OperationFinished { operation, .. } => {
                (Some(*operation), None)
            }
            Self::Paused { by, .. } | Self::Resumed { by } => (None, Some(by)),
            _ => (None, None),
        }
    }
}

/// Kinds of cluster events.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// A step of following an external primary, or of a cutover. `by` is empty for the planner.
    Source { event: super::source::SourceEvent, by: String },
    /// The cluster was created from a configuration.
    ClusterCreated,
    /// A member registered for the first time.
    MemberRegistered {
        member: MemberName,
        node: NodeName,
        /// Address of the member's PostgreSQL.
        address: String,
    },
    /// The adoption of an existing data directory started.
    AdoptionStarted {
        /// Member whose data becomes the primary's.
        member: MemberName,
        system_id: SystemId,
        /// Timeline of the data directory being adopted.
        epoch: Epoch,
        /// Whether the operator chose the member whose data is adopted.
        named: bool,
        /// Who requested the adoption.
        by: String,
    },
    /// An existing data directory was adopted.
    Adopted {
        member: MemberName,
        system_id: SystemId,
        /// Timeline of the adopted data directory.
        epoch: Epoch,
    },
    /// A step of a major version upgrade. Needs `FeatureLevel::THIRD`.
    Upgrade(crate::state::upgrade::UpgradeEvent),
    /// The operator created the cluster.
    ClusterDefined {
        /// Who requested the creation of the cluster.
        by: String,
    },
    /// The removal of a member started.
    MemberRemovalStarted {
        member: MemberName,
        /// Who requested the member's removal.
        by: String,
    },
    /// The removal of a member was canceled.
    MemberRemovalAbandoned { member: MemberName, why: String },
    /// A member was removed.
    MemberRemoved {
        member: MemberName,
        /// Who requested the member's removal.
        by: String,
    },
    /// The operator allowed a removed member to register again under its name.
    MemberPermitted {
        member: MemberName,
        /// Who permitted the removed member to register again.
        by: String,
    },
    /// A member's address, priority or tag changed.
    MemberChanged { member: MemberName },
    /// A member's zone was set, changed or removed. Needs `FeatureLevel::THIRD`.
    ZoneChanged { member: MemberName, zone: Option<ZoneName> },
    /// A member was chosen to run `initdb` for the new cluster.
    BootstrapStarted { member: MemberName },
    /// The first data directory was created.
    BootstrapFinished { member: MemberName, system_id: SystemId },
    /// The member could not run `initdb`. Another may be chosen.
    BootstrapAbandoned { member: MemberName, why: String },
    /// An epoch was closed: its primary's lease is no longer renewed.
    EpochClosed {
        closed: Epoch,
        member: MemberName,
        reason: CloseReason,
        /// Whether the epoch's primary was proven to have stopped when the epoch was closed.
        stopped: bool,
    },
    /// A deposed primary's PostgreSQL was confirmed to have stopped.
    StopProven { closed: Epoch, member: MemberName },
    /// The control plane was recovered manually after losing its majority, as a new Raft group
    /// (generation).
    ControlPlaneRecovered {
        generation: Generation,
        /// Source of the recovered state.
        source: RecoverySource,
        /// First controller of the Raft group that the control plane recovery created.
        node: String,
        /// The operator who ran the recovery.
        by: String,
        /// Nodes that the operator declared permanently lost.
        lost: Vec<String>,
        /// Controllers whose Raft store was retired for the control plane recovery, so that it
        /// never votes or leads again.
        retired: Vec<String>,
        /// Whether the recovered control plane state was proven to be the latest.
        proven: bool,
        /// Whether the operator confirmed that the recovered control plane state lists all members
        /// of every cluster.
        #[serde(default)]
        members_complete: bool,
    },
    /// After a control plane recovery, the cluster's epoch was raised above every epoch known to a
    /// member.
    EpochRaised {
        /// The cluster's epoch before it was raised.
        from: Epoch,
        /// Highest epoch known to a member.
        known: Epoch,
        /// Members that did not report their known epochs before the epoch was raised.
        unheard: Vec<MemberName>,
    },
    /// A member was chosen as the primary of a new epoch.
    Granted {
        member: MemberName,
        /// Epoch of the member's last WAL record when it was chosen as primary.
        wal_epoch: Epoch,
        /// The member's last LSN when it was chosen as primary.
        lsn: Lsn,
        /// Whether the operator overrode the check that the new primary has every acknowledged
        /// commit, so that some may be lost.
        data_loss_accepted: bool,
        /// The synchronous configurations whose commits the new primary may lack, and who accepted
        /// that risk.
        #[serde(default)]
        at_stake: Option<DataLossRisk>,
        /// Synchronous configuration of the new epoch.
        sync: SyncConfig,
    },
    /// A member was promoted to the timeline of its epoch.
    Promoted {
        member: MemberName,
        /// LSN at which the promoted member's new timeline starts.
        start: Lsn,
    },
    /// A primary opened for writes.
    Activated { member: MemberName },
    /// A change of the synchronous configuration began: both the old and the new one are in force.
    SyncChanging { to: SyncConfig },
    /// A change of the synchronous configuration ended.
    SyncChanged { to: SyncConfig },
    /// An alarm was raised for a member.
    AlarmRaised { member: MemberName, alarm: Alarm },
    /// An alarm was cleared.
    AlarmCleared { member: MemberName, code: AlarmCode, subject: String },
    /// A member reported a notice.
    Noticed {
        member: MemberName,
        code: NoticeCode,
        /// Human-readable text of the member's notice.
        text: String,
    },
    /// The cluster configuration was changed.
    SpecChanged {
        /// New revision of the cluster configuration.
        revision: u64,
        /// Who requested the configuration change.
        by: String,
        /// Changes made to the cluster configuration, at most `CHANGES_MAX`.
        changes: Vec<SpecChange>,
        /// Number of configuration changes omitted from the event's list.
        #[serde(default)]
        more: u64,
    },
    /// The lease timing that `revision` set has taken effect. Needs `FeatureLevel::THIRD`.
    TimingApplied { revision: u64 },
    /// A configuration that PostgreSQL rejected was rolled back.
    SpecRolledBack {
        /// Revision of the cluster configuration that the rollback created.
        revision: u64,
        /// Revision of the cluster configuration that PostgreSQL rejected.
        refused: u64,
        /// Revision whose parameters and access rules are in force again.
        to: u64,
        /// Member whose PostgreSQL rejected the revision.
        member: MemberName,
        /// Setting named in PostgreSQL's error; may be empty.
        setting: String,
        /// PostgreSQL's error message.
        why: String,
        changes: Vec<SpecChange>,
        /// Number of configuration changes omitted from the event's list.
        #[serde(default)]
        more: u64,
    },
    /// An operation started.
    OperationStarted {
        operation: u64,
        kind: OperationKind,
        /// Who requested the operation.
        by: String,
    },
    /// A rolling restart advanced to the next member.
    OperationStep {
        operation: u64,
        member: MemberName,
        /// The next primary, if the member to restart is the current primary.
        target: Option<MemberName>,
    },
    /// Automatic actions were paused.
    Paused {
        /// Who requested the pause of automatic actions.
        by: String,
        /// When the pause of automatic actions expires.
        until: Option<WallMillis>,
    },
    /// Automatic actions were resumed.
    Resumed {
        /// Who resumed automatic actions or, if the pause expired, who had paused them.
        by: String,
    },
    /// An operation finished.
    OperationFinished { operation: u64, outcome: OperationOutcome },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation() -> Operation {
        let kind = OperationKind::Failover { target: None, accept_data_loss: false };
        let (epoch, at) = (Epoch(3), WallMillis(5));
        Operation { id: 7, kind, epoch, by: "ada@ops".to_owned(), at, deadline_ms: 0 }
    }

    fn event(kind: EventKind) -> Event {
        Event::new(1, WallMillis(6), Epoch(3), kind).with_operation(Some(&operation()))
    }

    #[test]
    fn only_operation_steps_carry_the_requester() {
        let member = MemberName::new("a").unwrap();
        let step = event(EventKind::Activated { member: member.clone() });
        assert_eq!((step.operation, step.by.as_str()), (Some(7), "ada@ops"));
        let unrelated = [
            EventKind::MemberChanged { member: member.clone() },
            EventKind::Noticed { member, code: NoticeCode::Rewound, text: String::new() },
        ];
        for kind in unrelated {
            let event = event(kind);
            assert_eq!((event.operation, event.by.as_str()), (None, ""));
        }
    }

    #[test]
    fn event_naming_an_operation_is_linked_to_no_other() {
        let finished = |operation| {
            event(EventKind::OperationFinished { operation, outcome: OperationOutcome::Completed })
        };
        assert_eq!((finished(7).operation, finished(7).by.as_str()), (Some(7), "ada@ops"));
        assert_eq!((finished(8).operation, finished(8).by.as_str()), (Some(8), ""));
        let by = "bob@ops".to_owned();
        let paused = event(EventKind::Paused { by, until: None });
        assert_eq!((paused.operation, paused.by.as_str()), (None, "bob@ops"));
    }

    #[test]
    fn events_of_older_versions_belong_to_no_operation() {
        let old = r#"{"id":4,"at":9,"epoch":2,"kind":{"activated":{"member":"a"}}}"#;
        let event: Event = serde_json::from_str(old).unwrap();
        assert_eq!((event.id, event.operation, event.by.as_str()), (4, None, ""));
    }
}

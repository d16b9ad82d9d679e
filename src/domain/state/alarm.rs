//! Alarms and notices: problems that an agent finds with its member, and what it did about them.
//!
//! An *alarm* is a lasting condition: it is raised, shown in the status, and cleared. A *notice* is
//! a one-time event. The leader records both in the replicated history.

use serde::{Deserialize, Serialize};

use crate::state::cause::Cause;
use crate::state::feature_level::FeatureLevel;

/// Maximum number of alarms accepted per member.
pub const ALARMS_MAX: usize = 32;
/// Maximum number of notices (one-time events) in a member's status report. The newest are kept.
pub const NOTICES_MAX: usize = 32;

/// Maximum stored length, in bytes, of a text from an operator, an agent or an error.
pub const TEXT_BYTES_MAX: usize = 500;

/// Truncates a text to the maximum length stored in the replicated state, at a character boundary.
pub fn bounded(text: &str) -> String {
    let mut end = text.len().min(TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

/// The kind of an alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlarmCode {
    /// A file system is filling up.
    SpaceLow,
    /// A file system is nearly full; the member is not promoted.
    SpaceCritical,
    /// PostgreSQL does not respond on an existing connection.
    HeldConnection,
    /// PostgreSQL does not respond to new connections.
    NewConnection,
    /// Writes are not being flushed to disk.
    LocalWrite,
    /// The checkpointer makes no progress.
    Checkpointer,
    /// All connection slots except the superuser's are in use.
    ConnectionsExhausted,
    /// Some roles or databases are configured to acknowledge commits without waiting for a
    /// synchronous standby.
    WeakenedCommits,
    /// The primary has logical replication slots that a failover would lose.
    LogicalSlots,
    /// A client that is not a member connects to the primary under a member's name.
    Impostor,
    /// PostgreSQL parameters that Quorate manages were changed manually.
    SettingsChanged,
    /// Parameter changes are pending a restart of PostgreSQL.
    PendingRestart,
    /// The cluster's parameters are refused by PostgreSQL.
    ParametersRefused,
    /// PostgreSQL is running but would fail to restart.
    NextStart,
    /// A required role, database or extension is missing and could not be created.
    ObjectsMissing,
    /// WAL that the member needs is no longer available, so it must be reinitialized.
    WalMissing,
    /// There is not enough disk space to reinitialize the member.
    NoRoomForCopy,
    /// A PostgreSQL that the agent did not start is running on the data directory.
    ForeignServer,
    /// Something else on the machine is set up to start PostgreSQL on the data directory.
    StartsByItself,
    /// Too few synchronous standbys acknowledge, so commits wait.
    CommitsWait,
    /// The configured upstream cannot serve the member, so it streams from the primary.
    UpstreamLost,
    /// The controller on the member's node is not participating in Raft.
    ControllerDown,
    /// The node's port could not be bound, so other nodes cannot reach its agent.
    PortTaken,
    /// A replication slot retains a lot of WAL, or has lost the WAL that it retained.
    SlotHoldsWal,
    /// WAL is not archived.
    ArchiveFailing,
    /// The `after_bootstrap` hook failed.
    BootstrapHook,
    /// No controller responds; the primary keeps running because all other members promise not to
    /// take part in a failover.
    Failsafe,
    /// PostgreSQL is starting but makes no progress.
    StartStuck,
    /// The node's secret or one of its certificates is unusable or expiring.
    Credentials,
    /// The primary's host does not have the virtual IP.
    AddressMissing,
    /// The PostgreSQL executable or a library was replaced on disk under the running server.
    BinariesReplaced,
    /// A failover readiness check fails. The subject names the check.
    ReadinessCheck,
    /// Base backups or their WAL do not reach the repositories.
    Backup,
    /// A database approaches transaction ID or multixact wraparound.
    Wraparound,
    /// `pg_basebackup` keeps failing for this member, or would fail with this member as its source.
    CopyFailing,
    /// The node lacks a locale or locale provider of the cluster's `initdb` options.
    LocaleMissing,
    /// The cluster spans zones, but commits are acknowledged without leaving the primary's zone.
    /// Only the leader raises it, once zones are recorded, which needs [`FeatureLevel::THIRD`].
    SingleZoneCommits,
    /// The controller on the member's node refuses a machine that claims a node's identity.
    NodeCopy,
    /// An old data or WAL directory may hold acknowledged commits that the cluster lacks.
    LostCommits,
    /// Indexes that a major version upgrade affects are not rebuilt yet.
    StaleIndexes,
    /// A major version upgrade has lost a replication slot, or the contents of unlogged tables.
    UpgradeLoss,
    /// Subscriptions are disabled, because the cluster has returned to older data.
    StaleSubscriptions,
    /// Stored values that a major version upgrade affects are not recomputed yet.
    StaleData,
    /// The server writes encrypted WAL, or pages of a nonstandard size.
    UnsupportedBuild,
    /// A server of the source accepts writes although the cluster is promoted.
    SourceWritable,
    /// The proxy or the backup process of the member's node cannot start, or keeps exiting.
    ChildProcess,
}

impl AlarmCode {
    /// Returns the alarm code's machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            AlarmCode::SpaceLow => "space-low",
            AlarmCode::SpaceCritical => "space-critical",
            AlarmCode::HeldConnection => "held-connection",
            AlarmCode::NewConnection => "new-connection",
            AlarmCode::LocalWrite => "local-write",
            AlarmCode::Checkpointer => "checkpointer",
            AlarmCode::ConnectionsExhausted => "connections-exhausted",
            AlarmCode::WeakenedCommits => "weakened-commits",
            AlarmCode::LogicalSlots => "logical-slots",
            AlarmCode::Impostor => "impostor",
            AlarmCode::SettingsChanged => "settings-changed",
            AlarmCode::PendingRestart => "pending-restart",
            AlarmCode::ParametersRefused => "parameters-refused",
            AlarmCode::NextStart => "next-start",
            AlarmCode::ObjectsMissing => "objects-missing",
            AlarmCode::WalMissing => "wal-missing",
            AlarmCode::NoRoomForCopy => "no-room-for-copy",
            AlarmCode::ForeignServer => "foreign-server",
            AlarmCode::StartsByItself => "starts-by-itself",
            AlarmCode::CommitsWait => "commits-wait",
            AlarmCode::UpstreamLost => "upstream-lost",
            AlarmCode::ControllerDown => "controller-down",
            AlarmCode::PortTaken => "port-taken",
            AlarmCode::SlotHoldsWal => "slot-holds-wal",
            AlarmCode::ArchiveFailing => "archive-failing",
            AlarmCode::BootstrapHook => "bootstrap-hook",
            AlarmCode::Failsafe => "failsafe",
            AlarmCode::StartStuck => "start-stuck",
            AlarmCode::Credentials => "credentials",
            AlarmCode::AddressMissing => "address-missing",
            AlarmCode::BinariesReplaced => "binaries-replaced",
            AlarmCode::ReadinessCheck => "readiness-check",
            AlarmCode::Backup => "backup",
            AlarmCode::Wraparound => "wraparound",
            AlarmCode::CopyFailing => "copy-failing",
            AlarmCode::LocaleMissing => "locale-missing",
            AlarmCode::SingleZoneCommits => "single-zone-commits",
            AlarmCode::NodeCopy => "node-copy",
            AlarmCode::LostCommits => "lost-commits",
            AlarmCode::StaleIndexes => "stale-indexes",
            AlarmCode::UpgradeLoss => "upgrade-loss",
            AlarmCode::StaleSubscriptions => "stale-subscriptions",
            AlarmCode::StaleData => "stale-data",
            AlarmCode::SourceWritable => "source-writable",
            AlarmCode::UnsupportedBuild => "unsupported-build",
            AlarmCode::ChildProcess => "child-process",
        }
    }
}

/// Alarm codes that came with [`FeatureLevel::SECOND`], each with the older code that reports it
/// below that level. An older controller or agent cannot read a report with an unknown code.
const ALARMS_OF_SECOND: &[(AlarmCode, AlarmCode)] = &[
    (AlarmCode::StartStuck, AlarmCode::NewConnection),
    (AlarmCode::Credentials, AlarmCode::SettingsChanged),
    (AlarmCode::AddressMissing, AlarmCode::PortTaken),
    (AlarmCode::Backup, AlarmCode::ArchiveFailing),
];
/// Alarm codes that came with [`FeatureLevel::THIRD`], each with the older code that reports it
/// below that level.
const ALARMS_OF_THIRD: &[(AlarmCode, AlarmCode)] = &[
    (AlarmCode::BinariesReplaced, AlarmCode::PendingRestart),
    (AlarmCode::ReadinessCheck, AlarmCode::SettingsChanged),
    (AlarmCode::Wraparound, AlarmCode::SettingsChanged),
    (AlarmCode::CopyFailing, AlarmCode::SettingsChanged),
    (AlarmCode::LocaleMissing, AlarmCode::SettingsChanged),
];
/// Alarm codes that came with [`FeatureLevel::FOURTH`], each with the older code that reports it
/// below that level.
const ALARMS_OF_FOURTH: &[(AlarmCode, AlarmCode)] = &[
    (AlarmCode::StaleIndexes, AlarmCode::SettingsChanged),
    (AlarmCode::StaleData, AlarmCode::SettingsChanged),
    (AlarmCode::SourceWritable, AlarmCode::ForeignServer),
    (AlarmCode::UnsupportedBuild, AlarmCode::SettingsChanged),
    (AlarmCode::ChildProcess, AlarmCode::SettingsChanged),
    (AlarmCode::NodeCopy, AlarmCode::SettingsChanged),
    (AlarmCode::StaleSubscriptions, AlarmCode::LogicalSlots),
    (AlarmCode::UpgradeLoss, AlarmCode::LogicalSlots),
    (AlarmCode::LostCommits, AlarmCode::WeakenedCommits),
];
/// Notice codes that came with the second feature level, each with the older code that reports it
/// to nodes below that level.
const NOTICES_OF_SECOND: &[(NoticeCode, NoticeCode)] = &[];

fn fallback_code<T: Copy + PartialEq>(code: T, level: FeatureLevel, newer: &[(T, T)]) -> Option<T> {
    let entry = newer.iter().find(|(new, _)| *new == code && level < FeatureLevel::SECOND);
    entry.map(|(_, old)| *old)
}

/// All alarm codes that the health monitor can raise.
pub const HEALTH_ALARMS: &[AlarmCode] = &[
    AlarmCode::HeldConnection,
    AlarmCode::NewConnection,
    AlarmCode::LocalWrite,
    AlarmCode::Checkpointer,
    AlarmCode::ConnectionsExhausted,
];

/// A lasting problem with a member.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Alarm {
    pub code: AlarmCode,
    /// The affected object, such as a path, role or slot. Together with the code it identifies the
    /// alarm.
    #[serde(default)]
    pub subject: String,
    /// Human-readable description of the alarm, with a hint.
    pub text: String,
    /// Set only in reports. Read it with [`Alarm::cause()`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

impl Alarm {
    /// Creates an alarm about a member as a whole, rather than one of its paths, roles or slots.
    pub fn new(code: AlarmCode, text: impl Into<String>) -> Self {
        Self { code, subject: String::new(), text: text.into(), cause: None }
    }

    /// Creates an alarm about one object of a member, such as a path, role or slot.
    pub fn with_subject(
        code: AlarmCode,
        subject: impl Into<String>,
        text: impl Into<String>,
    ) -> Self {
        Self { code, subject: subject.into(), text: text.into(), cause: None }
    }

    /// Converts the alarm to a form that nodes at this feature level can read.
    pub fn for_level(&self, level: FeatureLevel) -> Self {
        let third = ALARMS_OF_THIRD
            .iter()
            .find(|(new, _)| *new == self.code && level < FeatureLevel::THIRD);
        let fourth = ALARMS_OF_FOURTH
            .iter()
            .find(|(new, _)| *new == self.code && level < FeatureLevel::FOURTH);
        let code = third.or(fourth).map_or(self.code, |(_, old)| *old);
        let code = fallback_code(code, level, ALARMS_OF_SECOND).unwrap_or(code);
        if code == self.code {
            return self.clone();
        }
        // Prefix the subject, to keep it distinct from real alarms with the older code.
        let subject = [self.code.name(), &self.subject].join(" ").trim_end().to_owned();
        Self { code, subject, ..self.clone() }
    }

    /// Returns the alarm as it is stored: with truncated texts, and without the cause, which older
    /// controllers would drop.
    pub fn bounded(&self) -> Self {
        Self::with_subject(self.code, bounded(&self.subject), bounded(&self.text))
    }

    /// Returns the code and subject, which identify the alarm.
    pub fn key(&self) -> (AlarmCode, &str) {
        (self.code, &self.subject)
    }
}

/// The kind of a notice, which is a one-time event on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoticeCode {
    /// The data directory was rewound.
    Rewound,
    /// The member's data directory was cloned from another member.
    Copied,
    /// A copied or rewound data directory counts in quorums again.
    CopyProven,
    /// The replication slot of an unreachable member was dropped.
    SlotDropped,
    /// A replication slot was recreated, because it was missing or had lost its WAL.
    SlotMade,
    /// The slot of an unreachable member no longer holds back the removal of dead rows.
    SlotReleased,
    /// A manually changed parameter was restored.
    SettingsRepaired,
    /// A connection that falsely used a member's name was terminated.
    ImpostorEnded,
    /// The member was promoted outside Quorate.
    PromotedByHand,
    /// PostgreSQL was declared hung.
    GivenUp,
    /// PostgreSQL exited on its own or was stopped manually.
    Ended,
    /// An old data directory, which had been set aside when it was replaced, was removed.
    AsideRemoved,
    /// PostgreSQL was stopped for a restart that the operator requested.
    Restarted,
    /// The agent began to obey a new generation of the control plane, created by a manual recovery
    /// from a lost majority.
    GenerationObeyed,
    /// A sealed standby fetched WAL from another during a failover. Used only from
    /// [`FeatureLevel::THIRD`] on.
    CaughtUp,
    /// One of the operator's hook commands ran.
    HookRan,
    /// One of the operator's hook commands failed or timed out.
    HookFailed,
    /// No controller responded, and the primary kept running because all other members promised not
    /// to take part in a failover.
    FailsafeBegan,
    /// A controller acknowledged the lease of a primary in failsafe mode again.
    FailsafeEnded,
    /// The distribution's automatic start of a server on the data directory was disabled.
    StartTurnedOff,
}

impl NoticeCode {
    /// Returns the notice code's machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            NoticeCode::Rewound => "rewound",
            NoticeCode::Copied => "copied",
            NoticeCode::CopyProven => "copy-proven",
            NoticeCode::SlotDropped => "slot-dropped",
            NoticeCode::SlotMade => "slot-made",
            NoticeCode::SlotReleased => "slot-released",
            NoticeCode::SettingsRepaired => "settings-repaired",
            NoticeCode::ImpostorEnded => "impostor-ended",
            NoticeCode::PromotedByHand => "promoted-by-hand",
            NoticeCode::GivenUp => "given-up",
            NoticeCode::Ended => "ended",
            NoticeCode::AsideRemoved => "aside-removed",
            NoticeCode::Restarted => "restarted",
            NoticeCode::GenerationObeyed => "generation-obeyed",
            NoticeCode::CaughtUp => "caught-up",
            NoticeCode::HookRan => "hook-ran",
            NoticeCode::HookFailed => "hook-failed",
            NoticeCode::FailsafeBegan => "failsafe-began",
            NoticeCode::FailsafeEnded => "failsafe-ended",
            NoticeCode::StartTurnedOff => "start-turned-off",
        }
    }
}

/// A one-time event on a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Sequence number within one run of the agent, starting at 1.
    pub number: u64,
    pub code: NoticeCode,
    /// Human-readable description of the event on the member.
    pub text: String,
}

impl Notice {
    /// Converts the notice to a form that nodes at this feature level can read.
    pub fn for_level(&self, level: FeatureLevel) -> Self {
        let code = fallback_code(self.code, level, NOTICES_OF_SECOND).unwrap_or(self.code);
        Self { code, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_code_falls_back_below_its_level() {
        let newer = [(AlarmCode::Failsafe, AlarmCode::ControllerDown)];
        let at = |level| fallback_code(AlarmCode::Failsafe, level, &newer);
        assert_eq!(at(FeatureLevel::FIRST), Some(AlarmCode::ControllerDown));
        assert_eq!(at(FeatureLevel::SECOND), None);
        assert_eq!(fallback_code(AlarmCode::SpaceLow, FeatureLevel::FIRST, &newer), None);
        // One fallback step is enough: a fallback code is never new itself.
        for (_, old) in ALARMS_OF_SECOND {
            assert_eq!(fallback_code(*old, FeatureLevel::FIRST, ALARMS_OF_SECOND), None, "{old:?}");
        }
        for (_, old) in NOTICES_OF_SECOND {
            assert_eq!(
                fallback_code(*old, FeatureLevel::FIRST, NOTICES_OF_SECOND),
                None,
                "{old:?}"
            );
        }
    }
}

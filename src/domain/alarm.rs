//! What an agent finds wrong with its member, and what it did about it, for operators.
//!
//! An *alarm* holds for a time: it is raised, shown in the status, and cleared. A *notice* is a
//! thing that happened once. The leader takes both into the replicated history.

use serde::{Deserialize, Serialize};

use crate::level::Level;

/// Most alarms of one member that are taken.
pub const ALARMS_MAX: usize = 32;
/// Most notices that one report carries: the newest.
pub const NOTICES_MAX: usize = 32;

/// Longest text of a person, an agent or an error that is kept, in bytes.
pub const TEXT_BYTES_MAX: usize = 500;

/// A text, cut to what is kept of it.
pub fn bounded(text: &str) -> String {
    let mut end = text.len().min(TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

/// What kind of trouble.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlarmCode {
    /// A file system is filling up.
    SpaceLow,
    /// A file system is as good as full: the member is not promoted.
    SpaceCritical,
    /// A connection that is open is not answered.
    HeldConnection,
    /// No new connection is answered.
    NewConnection,
    /// Nothing is flushed to disk.
    LocalWrite,
    /// The checkpointer does not move.
    Checkpointer,
    /// All connections but the superuser's are taken.
    ConnectionsExhausted,
    /// Roles or databases acknowledge commits without a standby.
    WeakenedCommits,
    /// Logical slots that a failover would lose.
    LogicalSlots,
    /// Somebody who is no member calls itself one to the primary.
    Impostor,
    /// Settings that are ours were changed by hand.
    SettingsChanged,
    /// Settings wait for a restart of PostgreSQL.
    PendingRestart,
    /// The cluster's parameters are refused by PostgreSQL.
    ParametersRefused,
    /// PostgreSQL runs, and would not start again.
    NextStart,
    /// A role, a database or an extension that has to exist is missing, and could not be made.
    ObjectsMissing,
    /// What the member needs to follow is gone: it has to be copied.
    WalMissing,
    /// There is no room for the copy that the member needs.
    NoRoomForCopy,
    /// A PostgreSQL that we did not start runs on the data directory.
    ForeignServer,
    /// Something of the machine would start a PostgreSQL on the data directory beside us.
    StartsByItself,
    /// Too few standbys confirm: commits wait.
    CommitsWait,
    /// The member it should replicate from cannot serve it: it follows the primary.
    UpstreamLost,
    /// The controller of the member's node takes no part.
    ControllerDown,
    /// The node's port could not be had: others cannot reach its agent.
    PortTaken,
    /// A slot keeps much WAL on the disk, or has lost what it kept.
    SlotHoldsWal,
    /// WAL is not archived.
    ArchiveFailing,
    /// The operator's program that was to run after the bootstrap failed.
    BootstrapHook,
    /// No controller answers: the primary goes on by the promises of all other members.
    Failsafe,
    /// PostgreSQL starts, and does nothing for it.
    StartStuck,
    /// The secret of the node, or a certificate of it, cannot be used, or ends.
    Credentials,
    /// The machine of the primary does not have the address that moves with it.
    AddressMissing,
    /// The PostgreSQL executable or a library was replaced on disk under the running server.
    BinariesReplaced,
    /// A failover readiness check fails. The subject names the check.
    ReadinessCheck,
    /// Backups, or the log that belongs to them, do not get to where they should.
    Backup,
    /// A database approaches transaction ID or multixact wraparound.
    Wraparound,
    /// `pg_basebackup` keeps failing for this member, or would fail with this member as its source.
    CopyFailing,
}

impl AlarmCode {
    /// The name, for programs.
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
        }
    }
}

/// Kinds that came with [`Level::SECOND`], each with the older kind that it is told as before: a
/// controller or an agent of an older version cannot read a report with a kind that it does not know.
const ALARMS_OF_SECOND: &[(AlarmCode, AlarmCode)] = &[
    (AlarmCode::StartStuck, AlarmCode::NewConnection),
    (AlarmCode::Credentials, AlarmCode::SettingsChanged),
    (AlarmCode::AddressMissing, AlarmCode::PortTaken),
    (AlarmCode::Backup, AlarmCode::ArchiveFailing),
];
/// Alarm codes that came with [`Level::THIRD`], each with the older code that reports it below that level.
const ALARMS_OF_THIRD: &[(AlarmCode, AlarmCode)] = &[
    (AlarmCode::BinariesReplaced, AlarmCode::PendingRestart),
    (AlarmCode::ReadinessCheck, AlarmCode::SettingsChanged),
    (AlarmCode::Wraparound, AlarmCode::SettingsChanged),
    (AlarmCode::CopyFailing, AlarmCode::SettingsChanged),
];
/// The same of notices.
const NOTICES_OF_SECOND: &[(NoticeCode, NoticeCode)] = &[];

fn older<T: Copy + PartialEq>(code: T, level: Level, newer: &[(T, T)]) -> Option<T> {
    let known = newer.iter().find(|(new, _)| *new == code && level < Level::SECOND);
    known.map(|(_, old)| *old)
}

/// Something that is wrong with a member, for as long as it is.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Alarm {
    /// What kind.
    pub code: AlarmCode,
    /// What it is about, such as a path, a role, a slot; with the code it tells alarms apart.
    #[serde(default)]
    pub subject: String,
    /// What is wrong and what to do, for a person.
    pub text: String,
}

impl Alarm {
    /// An alarm about the member as a whole.
    pub fn new(code: AlarmCode, text: impl Into<String>) -> Self {
        Self { code, subject: String::new(), text: text.into() }
    }

    /// An alarm about a part of it.
    pub fn about(code: AlarmCode, subject: impl Into<String>, text: impl Into<String>) -> Self {
        Self { code, subject: subject.into(), text: text.into() }
    }

    /// The same as whoever knows this level can read it.
    pub fn as_of(&self, level: Level) -> Self {
        let third =
            ALARMS_OF_THIRD.iter().find(|(new, _)| *new == self.code && level < Level::THIRD);
        let code = third.map_or(self.code, |(_, old)| *old);
        let code = older(code, level, ALARMS_OF_SECOND).unwrap_or(code);
        if code == self.code {
            return self.clone();
        }
        // Told apart from alarms that are of that kind.
        let subject = [self.code.name(), &self.subject].join(" ").trim_end().to_owned();
        Self { code, subject, text: self.text.clone() }
    }

    /// The same with texts as they are kept.
    pub fn bounded(&self) -> Self {
        Self { code: self.code, subject: bounded(&self.subject), text: bounded(&self.text) }
    }

    /// What tells it from others.
    pub fn key(&self) -> (AlarmCode, &str) {
        (self.code, &self.subject)
    }
}

/// What happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoticeCode {
    /// The data directory was rewound.
    Rewound,
    /// The data directory was copied.
    Copied,
    /// A copy or a rewind counts again.
    CopyProven,
    /// A slot of a member that is away was dropped.
    SlotDropped,
    /// A slot was made again, or made anew since its WAL was lost.
    SlotMade,
    /// A slot of a member that is away no longer holds back the removal of dead rows.
    SlotReleased,
    /// A setting that was changed by hand was put right.
    SettingsRepaired,
    /// A connection of somebody who called itself a member was ended.
    ImpostorEnded,
    /// The member was promoted by somebody else.
    PromotedByHand,
    /// PostgreSQL was given up as hung.
    GivenUp,
    /// PostgreSQL ended by itself, or by hand.
    Ended,
    /// A data directory that was kept aside was removed.
    AsideRemoved,
    /// PostgreSQL was stopped to start again, as the operator asked.
    Restarted,
    /// A new generation of the control plane is obeyed.
    GenerationObeyed,
    /// A sealed standby fetched WAL from another during a failover. Used only from [`Level::THIRD`] on.
    CaughtUp,
    /// A program of the operator ran.
    HookRan,
    /// A program of the operator failed, or took too long.
    HookFailed,
    /// No controller answered, and the primary went on by the promises of all other members.
    FailsafeBegan,
    /// A controller has acknowledged the lease of such a primary again.
    FailsafeEnded,
    /// What of the distribution would start a server on the data directory was turned off.
    StartTurnedOff,
}

impl NoticeCode {
    /// The name, for programs.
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

/// Something that happened to a member once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Number within the run of the agent, growing by one from 1.
    pub number: u64,
    /// What.
    pub code: NoticeCode,
    /// What, for a person.
    pub text: String,
}

impl Notice {
    /// The same as whoever knows this level can read it.
    pub fn as_of(&self, level: Level) -> Self {
        let code = older(self.code, level, NOTICES_OF_SECOND).unwrap_or(self.code);
        Self { code, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_kind_is_told_as_an_older_one() {
        let newer = [(AlarmCode::Failsafe, AlarmCode::ControllerDown)];
        let at = |level| older(AlarmCode::Failsafe, level, &newer);
        assert_eq!(at(Level::FIRST), Some(AlarmCode::ControllerDown));
        assert_eq!(at(Level::SECOND), None);
        assert_eq!(older(AlarmCode::SpaceLow, Level::FIRST, &newer), None);
        // One step back is enough: what stands for a newer kind is not newer itself.
        for (_, old) in ALARMS_OF_SECOND {
            assert_eq!(older(*old, Level::FIRST, ALARMS_OF_SECOND), None, "{old:?}");
        }
        for (_, old) in NOTICES_OF_SECOND {
            assert_eq!(older(*old, Level::FIRST, NOTICES_OF_SECOND), None, "{old:?}");
        }
    }
}

//! Typed causes of the problems and alarms that a member reports.
//!
//! The leader acts on these, and only displays the texts. They are never stored in Raft.

mod text;

use serde::{Deserialize, Serialize};

use crate::state::alarm::Alarm;
use crate::state::observation::MemberReport;

/// The cause of a problem or an alarm.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Cause {
    pub kind: CauseKind,
    pub error: ErrorClass,
}

/// The kind of problem that the agent detected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CauseKind {
    PromotionFailed,
    /// PostgreSQL keeps exiting.
    PostgresExited,
    /// The node's file differs from the cluster configuration.
    ConfigurationDiffers,
    /// The primary serves clients while it prepares its shutdown, which can take long.
    PreparingShutdown,
    /// A peer does not answer the TCP handshake.
    PeerUnreachable,
    /// A peer has reached `max_wal_senders`.
    NoWalSender,
    #[default]
    #[serde(other)]
    Other,
}

/// The underlying error of PostgreSQL, its programs or the operating system. It selects a hint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorClass {
    InvalidPassword,
    LoginRefused,
    InsufficientPrivilege,
    Wraparound,
    DiskFull,
    OutOfMemory,
    DataCorrupted,
    TooManyConnections,
    ReadOnlyTransaction,
    UndefinedFile,
    ReadOnlyFileSystem,
    ControlFileUnreadable,
    CopyChecksum,
    CopyPermission,
    CopyFailed,
    #[default]
    #[serde(other)]
    Other,
}

impl Cause {
    /// Creates the cause of a message that this node wrote, classifying any error that it quotes.
    pub fn new(kind: CauseKind, message: &str) -> Self {
        Self { kind, error: text::error_class(message) }
    }
}

impl Alarm {
    /// Sets the cause, unless the alarm has one.
    pub fn or_caused_by(mut self, kind: CauseKind) -> Self {
        self.cause = self.cause.or_else(|| Some(Cause::new(kind, &self.text)));
        self
    }

    /// Returns the cause, also for an alarm from an older node or from the replicated state.
    pub fn cause(&self) -> Cause {
        self.cause.unwrap_or_else(|| text::alarm_cause(&self.text))
    }
}

impl MemberReport {
    /// Returns each problem with its cause, also for a report from an older node.
    pub fn problems_with_causes(&self) -> impl Iterator<Item = (&str, Cause)> {
        self.problems.iter().enumerate().map(|(i, problem)| {
            let cause = self.problem_causes.get(i).copied();
            (problem.as_str(), cause.unwrap_or_else(|| text::problem_cause(problem)))
        })
    }

    /// Returns the description of the problem of this kind, if the member has one.
    pub fn problem(&self, kind: CauseKind) -> Option<&str> {
        self.problems_with_causes().find(|(_, cause)| cause.kind == kind).map(|(text, _)| text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::standby;
    use crate::state::alarm::AlarmCode;

    #[test]
    fn wording_counts_only_without_a_cause() {
        let mut report = standby("b", 2, 500);
        report.problems = vec!["promotion failed: x".to_owned(), "reworded".to_owned()];
        assert_eq!(report.problem(CauseKind::PromotionFailed), Some("promotion failed: x"));
        report.problem_causes = vec![Cause::default(), Cause::new(CauseKind::PromotionFailed, "")];
        assert_eq!(report.problem(CauseKind::PromotionFailed), Some("reworded"));

        let alarm = Alarm::new(AlarmCode::ReadinessCheck, "role max_wal_senders does not exist");
        assert_eq!(alarm.cause().kind, CauseKind::NoWalSender);
        assert_eq!(alarm.or_caused_by(CauseKind::Other).cause().kind, CauseKind::Other);
    }

    #[test]
    fn a_stored_alarm_is_the_same_on_older_controllers() {
        let alarm = Alarm::new(AlarmCode::Backup, "x").or_caused_by(CauseKind::Other);
        let stored = serde_json::to_string(&alarm.bounded()).unwrap();
        assert_eq!(stored, r#"{"code":"backup","subject":"","text":"x"}"#);
    }

    #[test]
    fn causes_from_later_versions_are_readable() {
        let cause: Cause = serde_json::from_str(r#"{"kind":"new","error":"new"}"#).unwrap();
        assert_eq!(cause, Cause::default());
    }
}

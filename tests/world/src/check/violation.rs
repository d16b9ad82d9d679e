//! Checked rules, with their names and descriptions, and violations of them.

use std::fmt;

use super::rows::{RowId, RowSet};
use crate::schedule::NodeIndex;

/// True time since the start of the run, in microseconds.
pub type Micros = u64;

/// A rule that every run must satisfy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckRule {
    /// An acknowledged write is present in every later state of any writable server.
    AcknowledgedKept,
    /// A row read on a writable primary never disappears.
    ReadKept,
    /// A server that shows a write shows all writes acknowledged before that one started.
    InOrder,
    /// A server that shows a write shows all earlier commits of the same session.
    SessionInOrder,
    /// A session never sees fewer rows than before.
    SessionMonotonic,
    /// A refused write never appears.
    RefusedAbsent,
    /// Nothing appears that was not submitted.
    NothingInvented,
    /// No write appears twice.
    Once,
    /// At most one server would acknowledge a write at an instant.
    OneWriter,
    /// Only one server acknowledges the writes of an epoch. Once a later epoch has acknowledged a
    /// write, no write is started and acknowledged in an earlier one.
    EpochsInOrder,
    /// The committed state satisfies the domain's invariants.
    Invariants,
    /// All controllers apply the same state at each index, and none goes backward.
    Agreement,
    /// A term has one leader.
    OneLeader,
    /// The cluster recovers after faults end.
    Heals,
    /// All members hold the same rows in the end.
    SameInTheEnd,
    /// Faults on a single Raft follower end no epoch.
    Calm,
    /// The number of failovers is within the range that the plan states.
    Failovers,
    /// Writes pause for no longer than the plan allows.
    WritePause,
    /// A write is acknowledged only once it is outside the zone of its primary.
    OutsideZone,
    /// Epochs are granted only to data of the committed major version, and all members end on it.
    OneVersion,
    /// No server starts on relation files that do not match its catalogs.
    IntactData,
    /// A write that the reversal of an upgrade discards does not return.
    DiscardedAbsent,
    /// The control plane is at rest soon after an overload.
    AtRest,
    /// No process panics.
    NoPanic,
}

impl CheckRule {
    pub const ALL: &[CheckRule] = &[
        CheckRule::AcknowledgedKept,
        CheckRule::ReadKept,
        CheckRule::InOrder,
        CheckRule::SessionInOrder,
        CheckRule::SessionMonotonic,
        CheckRule::RefusedAbsent,
        CheckRule::NothingInvented,
        CheckRule::Once,
        CheckRule::OneWriter,
        CheckRule::EpochsInOrder,
        CheckRule::Invariants,
        CheckRule::Agreement,
        CheckRule::OneLeader,
        CheckRule::Heals,
        CheckRule::SameInTheEnd,
        CheckRule::Calm,
        CheckRule::Failovers,
        CheckRule::WritePause,
        CheckRule::OutsideZone,
        CheckRule::OneVersion,
        CheckRule::IntactData,
        CheckRule::DiscardedAbsent,
        CheckRule::AtRest,
        CheckRule::NoPanic,
    ];

    /// Returns the machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            CheckRule::AcknowledgedKept => "acknowledged-kept",
            CheckRule::ReadKept => "read-kept",
            CheckRule::InOrder => "in-order",
            CheckRule::SessionInOrder => "session-in-order",
            CheckRule::SessionMonotonic => "session-monotonic",
            CheckRule::RefusedAbsent => "refused-absent",
            CheckRule::NothingInvented => "nothing-invented",
            CheckRule::Once => "once",
            CheckRule::OneWriter => "one-writer",
            CheckRule::EpochsInOrder => "epochs-in-order",
            CheckRule::Invariants => "invariants",
            CheckRule::Agreement => "agreement",
            CheckRule::OneLeader => "one-leader",
            CheckRule::Heals => "heals",
            CheckRule::SameInTheEnd => "same-in-the-end",
            CheckRule::Calm => "calm",
            CheckRule::Failovers => "failovers",
            CheckRule::WritePause => "write-pause",
            CheckRule::OutsideZone => "outside-zone",
            CheckRule::OneVersion => "one-version",
            CheckRule::IntactData => "intact-data",
            CheckRule::DiscardedAbsent => "discarded-absent",
            CheckRule::AtRest => "at-rest",
            CheckRule::NoPanic => "no-panic",
        }
    }

    /// Looks up a rule by name.
    pub fn from_name(name: &str) -> Option<CheckRule> {
        Self::ALL.iter().copied().find(|rule| rule.name() == name)
    }

    /// Returns the human-readable description.
    pub fn description(self) -> &'static str {
        match self {
            CheckRule::AcknowledgedKept => {
                "an acknowledged write is present in every later state of any writable server"
            }
            CheckRule::ReadKept => "a row read on a writable primary never disappears",
            CheckRule::InOrder => {
                "a server that has a write also has all writes acknowledged before that one started"
            }
            CheckRule::SessionInOrder => {
                "a server that has a write also has all earlier writes of the same session"
            }
            CheckRule::SessionMonotonic => "reads within a session are monotonic",
            CheckRule::RefusedAbsent => "a refused write is never visible",
            CheckRule::NothingInvented => "every visible row was submitted by a client",
            CheckRule::Once => "no write is applied twice",
            CheckRule::OneWriter => "at most one server can acknowledge writes at any instant",
            CheckRule::EpochsInOrder => {
                "an epoch has one writer, whose writes precede those of any later epoch"
            }
            CheckRule::Invariants => "the replicated state satisfies its invariants",
            CheckRule::Agreement => {
                "all controllers apply the same Raft log entries in the same order"
            }
            CheckRule::OneLeader => "a Raft term has at most one leader",
            CheckRule::Heals => {
                "after faults stop, one primary accepts writes and all standbys follow it"
            }
            CheckRule::SameInTheEnd => "all members have the same rows at the end of the run",
            CheckRule::Failovers => "the faults cause the expected number of failovers",
            CheckRule::WritePause => "writes pause for no longer than the plan allows",
            CheckRule::Calm => "faults of a single Raft follower never cause a failover",
            CheckRule::OutsideZone => "an acknowledged write exists outside its primary's zone",
            CheckRule::OneVersion => "the cluster runs only on data of its committed major version",
            CheckRule::IntactData => "no server starts on files that do not match its catalogs",
            CheckRule::DiscardedAbsent => "writes that a reverted upgrade discards do not return",
            CheckRule::AtRest => "the control plane is at rest 10 s after an overload",
            CheckRule::NoPanic => "no process panics",
        }
    }
}

impl fmt::Display for CheckRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: CheckRule,
    /// Time of detection.
    pub at: Micros,
    /// The nodes involved, if any.
    pub nodes: Vec<NodeIndex>,
    /// The writes involved.
    pub values: RowSet,
    /// Human-readable description.
    pub message: String,
}

impl Violation {
    /// Creates a violation that involves no writes.
    pub fn new(
        rule: CheckRule,
        at: Micros,
        nodes: &[NodeIndex],
        message: impl Into<String>,
    ) -> Self {
        let nodes = nodes.to_vec();
        Self { rule, at, nodes, values: RowSet::default(), message: message.into() }
    }

    /// Sets the writes involved.
    pub fn with_rows(mut self, values: impl IntoIterator<Item = RowId>) -> Self {
        self.values = values.into_iter().collect();
        self
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at as f64 / 1e6;
        write!(f, "{} at {seconds:.3} s: {}", self.rule, self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_names_are_unique() {
        for rule in CheckRule::ALL {
            assert_eq!(CheckRule::from_name(rule.name()), Some(*rule));
            assert!(!rule.description().is_empty());
        }
        assert_eq!(CheckRule::from_name("nothing"), None);
    }
}

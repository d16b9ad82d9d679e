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
                "a write that was acknowledged is in every later state of whoever is open for writes"
            }
            CheckRule::ReadKept => "what was read on an open primary never vanishes",
            CheckRule::InOrder => {
                "a server that shows a write shows all that were acknowledged before it was begun"
            }
            CheckRule::SessionInOrder => {
                "a server that shows a write shows all that its session had done before"
            }
            CheckRule::SessionMonotonic => "a session never sees less than it saw before",
            CheckRule::RefusedAbsent => "a write that was refused never appears",
            CheckRule::NothingInvented => "nothing appears that no client has submitted",
            CheckRule::Once => "no write is there twice",
            CheckRule::OneWriter => "at most one server would acknowledge a write at an instant",
            CheckRule::EpochsInOrder => {
                "an epoch has one writer, and ends before a later one begins"
            }
            CheckRule::Invariants => "agreed state keeps the invariants of the domain",
            CheckRule::Agreement => "all controllers apply the same, in the same order",
            CheckRule::OneLeader => "a term of the control plane has one leader",
            CheckRule::Heals => {
                "once faults have ended, one primary takes writes and all members follow"
            }
            CheckRule::SameInTheEnd => "in the end all members hold the same rows",
            CheckRule::Failovers => "the faults cause the expected number of failovers",
            CheckRule::Calm => "trouble of one controller that does not lead ends no epoch",
            CheckRule::NoPanic => "no process ends by a defect of its own",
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

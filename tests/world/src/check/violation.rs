//! Checked rules, with their names and descriptions, and violations of them.

use std::fmt;

use super::rows::{Rows, Value};
use crate::schedule::Node;

/// True time since the start of the run, in microseconds.
pub type Micros = u64;

/// A rule that every run must satisfy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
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

impl Rule {
    pub const ALL: &[Rule] = &[
        Rule::AcknowledgedKept,
        Rule::ReadKept,
        Rule::InOrder,
        Rule::SessionInOrder,
        Rule::SessionMonotonic,
        Rule::RefusedAbsent,
        Rule::NothingInvented,
        Rule::Once,
        Rule::OneWriter,
        Rule::EpochsInOrder,
        Rule::Invariants,
        Rule::Agreement,
        Rule::OneLeader,
        Rule::Heals,
        Rule::SameInTheEnd,
        Rule::Calm,
        Rule::Failovers,
        Rule::NoPanic,
    ];

    /// Returns the machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Rule::AcknowledgedKept => "acknowledged-kept",
            Rule::ReadKept => "read-kept",
            Rule::InOrder => "in-order",
            Rule::SessionInOrder => "session-in-order",
            Rule::SessionMonotonic => "session-monotonic",
            Rule::RefusedAbsent => "refused-absent",
            Rule::NothingInvented => "nothing-invented",
            Rule::Once => "once",
            Rule::OneWriter => "one-writer",
            Rule::EpochsInOrder => "epochs-in-order",
            Rule::Invariants => "invariants",
            Rule::Agreement => "agreement",
            Rule::OneLeader => "one-leader",
            Rule::Heals => "heals",
            Rule::SameInTheEnd => "same-in-the-end",
            Rule::Calm => "calm",
            Rule::Failovers => "failovers",
            Rule::NoPanic => "no-panic",
        }
    }

    /// Looks up a rule by name.
    pub fn named(name: &str) -> Option<Rule> {
        Self::ALL.iter().copied().find(|rule| rule.name() == name)
    }

    /// Returns the human-readable description.
    pub fn says(self) -> &'static str {
        match self {
            Rule::AcknowledgedKept => {
                "a write that was acknowledged is in every later state of whoever is open for writes"
            }
            Rule::ReadKept => "what was read on an open primary never vanishes",
            Rule::InOrder => {
                "a server that shows a write shows all that were acknowledged before it was begun"
            }
            Rule::SessionInOrder => {
                "a server that shows a write shows all that its session had done before"
            }
            Rule::SessionMonotonic => "a session never sees less than it saw before",
            Rule::RefusedAbsent => "a write that was refused never appears",
            Rule::NothingInvented => "nothing appears that no client has submitted",
            Rule::Once => "no write is there twice",
            Rule::OneWriter => "at most one server would acknowledge a write at an instant",
            Rule::EpochsInOrder => "an epoch has one writer, and ends before a later one begins",
            Rule::Invariants => "agreed state keeps the invariants of the domain",
            Rule::Agreement => "all controllers apply the same, in the same order",
            Rule::OneLeader => "a term of the control plane has one leader",
            Rule::Heals => {
                "once faults have ended, one primary takes writes and all members follow"
            }
            Rule::SameInTheEnd => "in the end all members hold the same rows",
            Rule::Failovers => "the faults cause the expected number of failovers",
            Rule::Calm => "trouble of one controller that does not lead ends no epoch",
            Rule::NoPanic => "no process ends by a defect of its own",
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    /// Time of detection.
    pub at: Micros,
    /// The nodes involved, if any.
    pub nodes: Vec<Node>,
    /// The writes involved.
    pub values: Rows,
    /// Human-readable description.
    pub found: String,
}

impl Violation {
    /// Creates a violation that involves no writes.
    pub fn new(rule: Rule, at: Micros, nodes: &[Node], found: impl Into<String>) -> Self {
        let nodes = nodes.to_vec();
        Self { rule, at, nodes, values: Rows::default(), found: found.into() }
    }

    /// Sets the writes involved.
    pub fn about(mut self, values: impl IntoIterator<Item = Value>) -> Self {
        self.values = values.into_iter().collect();
        self
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at as f64 / 1e6;
        write!(f, "{} at {seconds:.3} s: {}", self.rule, self.found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_have_names_of_their_own() {
        for rule in Rule::ALL {
            assert_eq!(Rule::named(rule.name()), Some(*rule));
            assert!(!rule.says().is_empty());
        }
        assert_eq!(Rule::named("nothing"), None);
    }
}

//! Event log of a simulation run, with each event's class of importance.

use crate::check::{Micros, Value};
use crate::schedule::Node;

/// Classes of events, most important first. A report omits the last ones first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// A rule was violated.
    Violation,
    /// A fault started or ended.
    Fault,
    /// An operator action.
    Operator,
    /// An epoch was closed, granted, recorded or opened, or a configuration changed.
    Control,
    /// A server's role changed.
    Server,
    /// A member was sealed, rewound or cloned, or a process started or exited.
    Member,
    /// A controller gained or lost Raft leadership.
    Leader,
    /// Clients lost or regained the ability to write.
    Clients,
    /// A single write or read.
    Row,
    /// Any other log message.
    Log,
}

impl Class {
    /// Returns the label shown before an entry's text.
    pub fn name(self) -> &'static str {
        match self {
            Class::Violation => "VIOLATION",
            Class::Fault => "fault",
            Class::Operator => "operator",
            Class::Control => "control",
            Class::Server => "server",
            Class::Member => "member",
            Class::Leader => "leader",
            Class::Clients => "clients",
            Class::Row => "row",
            Class::Log => "log",
        }
    }
}

/// One event of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub at: Micros,
    /// The node on which it happened, if any.
    pub node: Option<Node>,
    pub class: Class,
    /// One-line description.
    pub text: String,
    /// The row that it concerns, if any.
    pub row: Option<Value>,
}

/// All events of a run in chronological order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    entries: Vec<Entry>,
}

impl Timeline {
    /// Records an event.
    pub fn note(&mut self, at: Micros, node: Option<Node>, class: Class, text: impl Into<String>) {
        self.entries.push(Entry { at, node, class, text: text.into(), row: None });
    }

    /// Records a write or read of a row.
    pub fn row(&mut self, at: Micros, node: Option<Node>, row: Value, text: impl Into<String>) {
        let (class, text, row) = (Class::Row, text.into(), Some(row));
        self.entries.push(Entry { at, node, class, text, row });
    }

    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }
}

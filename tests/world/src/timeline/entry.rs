//! Event log of a simulation run, with each event's class of importance.

use crate::check::{Micros, RowId};
use crate::schedule::NodeIndex;

/// Classes of events, most important first. A report omits the last ones first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventClass {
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

impl EventClass {
    /// Returns the label shown before an entry's text.
    pub fn name(self) -> &'static str {
        match self {
            EventClass::Violation => "VIOLATION",
            EventClass::Fault => "fault",
            EventClass::Operator => "operator",
            EventClass::Control => "control",
            EventClass::Server => "server",
            EventClass::Member => "member",
            EventClass::Leader => "leader",
            EventClass::Clients => "clients",
            EventClass::Row => "row",
            EventClass::Log => "log",
        }
    }
}

/// One event of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub at: Micros,
    /// The node on which it happened, if any.
    pub node: Option<NodeIndex>,
    pub class: EventClass,
    /// One-line description.
    pub text: String,
    /// The row that it concerns, if any.
    pub row: Option<RowId>,
}

/// All events of a run in chronological order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventLog {
    entries: Vec<LogEntry>,
}

impl EventLog {
    /// Records an event.
    pub fn record(
        &mut self,
        at: Micros,
        node: Option<NodeIndex>,
        class: EventClass,
        text: impl Into<String>,
    ) {
        self.entries.push(LogEntry { at, node, class, text: text.into(), row: None });
    }

    /// Records a write or read of a row.
    pub fn record_row(
        &mut self,
        at: Micros,
        node: Option<NodeIndex>,
        row: RowId,
        text: impl Into<String>,
    ) {
        let (class, text, row) = (EventClass::Row, text.into(), Some(row));
        self.entries.push(LogEntry { at, node, class, text, row });
    }

    pub fn entries(&self) -> &[LogEntry] {
        &self.entries
    }
}

//! Tracks the last event shown for a cluster, so that none is shown twice and gaps are reported.

use std::fmt;

/// An inclusive range of event IDs that are no longer retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EventGap {
    from: u64,
    to: u64,
}

impl EventGap {
    /// Returns the number of missing events.
    pub(super) fn count(self) -> u64 {
        self.to.saturating_sub(self.from).saturating_add(1)
    }
}

impl fmt::Display for EventGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count() {
            1 => write!(f, "event {} is no longer retained", self.from),
            n => write!(f, "{n} events, {} to {}, are no longer retained", self.from, self.to),
        }
    }
}

/// The ID of the last event accepted for a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EventCursor(u64);

impl EventCursor {
    /// Creates a cursor that accepts all events after `last`.
    pub(super) fn after(last: u64) -> Self {
        Self(last)
    }

    /// Returns the ID of the last accepted event.
    pub(super) fn last(&self) -> u64 {
        self.0
    }

    /// Advances the cursor to event `id`. Returns `None` for an event that was already shown, and
    /// otherwise the range of events missed before it, if any.
    pub(super) fn advance(&mut self, id: u64) -> Option<Option<EventGap>> {
        if id <= self.0 {
            return None;
        }
        let next = self.0 + 1;
        self.0 = id;
        Some((id > next).then(|| EventGap { from: next, to: id - 1 }))
    }

    /// Rewinds the event cursor if the Raft leader's newest event is older than the last one shown,
    /// which means that the control plane was reverted to an earlier state. Returns whether it
    /// rewound.
    pub(super) fn rewind_to(&mut self, newest: u64) -> bool {
        let reverted = newest < self.0;
        if reverted {
            self.0 = newest;
        }
        reverted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_are_skipped_and_gaps_are_reported() {
        let mut cursor = EventCursor::after(4);
        assert_eq!(cursor.advance(4), None);
        assert_eq!(cursor.advance(5), Some(None));
        assert_eq!(cursor.advance(5), None);
        let gap = cursor.advance(9).unwrap().unwrap();
        assert_eq!((gap.count(), cursor.last()), (3, 9));
        assert_eq!(gap.to_string(), "3 events, 6 to 8, are no longer retained");
        assert_eq!(cursor.advance(7), None);
        let one = cursor.advance(11).unwrap().unwrap();
        assert_eq!(one.to_string(), "event 10 is no longer retained");
    }

    #[test]
    fn reverted_control_plane_is_detected() {
        let mut cursor = EventCursor::after(9);
        assert!(!cursor.rewind_to(9) && !cursor.rewind_to(12));
        assert!(cursor.rewind_to(3));
        assert_eq!(cursor.advance(4), Some(None));
    }
}

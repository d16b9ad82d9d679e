//! The event history of a cluster.
//!
//! The history is most of a cluster's size. A copy of the cluster shares it, and an append to a
//! shared history copies pointers, not events.

use std::collections::VecDeque;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::cow::CowArc;
use super::event::Event;

/// The events of a cluster, oldest first. Serializes as a list.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EventHistory(CowArc<VecDeque<CowArc<Event>>>);

/// Iterator over an [`EventHistory`], oldest event first.
pub type Iter<'a> = std::iter::Map<
    std::collections::vec_deque::Iter<'a, CowArc<Event>>,
    fn(&CowArc<Event>) -> &Event,
>;

impl EventHistory {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> Iter<'_> {
        let unwrap: fn(&CowArc<Event>) -> &Event = |event| event;
        self.0.iter().map(unwrap)
    }

    /// Iterates mutably, and copies each shared event that it yields.
    pub fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut Event> {
        self.0.iter_mut().map(|event| &mut **event)
    }

    pub fn front(&self) -> Option<&Event> {
        self.0.front().map(|event| &**event)
    }

    pub fn back(&self) -> Option<&Event> {
        self.0.back().map(|event| &**event)
    }

    pub fn back_mut(&mut self) -> Option<&mut Event> {
        self.0.back_mut().map(|event| &mut **event)
    }

    pub fn push_back(&mut self, event: Event) {
        self.0.push_back(event.into());
    }

    pub fn remove(&mut self, index: usize) {
        self.0.remove(index);
    }

    /// Discards all events without copying a shared history.
    pub fn clear(&mut self) {
        if !self.is_empty() {
            *self = Self::default();
        }
    }
}

impl<'a> IntoIterator for &'a EventHistory {
    type Item = &'a Event;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl Extend<Event> for EventHistory {
    fn extend<I: IntoIterator<Item = Event>>(&mut self, events: I) {
        events.into_iter().for_each(|event| self.push_back(event));
    }
}

impl fmt::Debug for EventHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use crate::fixture::Bench;
    use crate::state::command::Change;

    #[test]
    fn command_shares_the_earlier_events() {
        let mut bench = Bench::active("a b c", 1);
        let before = bench.state().clone();
        assert!(before.history.0.ptr_eq(&bench.state().history.0));
        bench.ok(Change::Pause { by: "a test".to_owned(), until: None });
        let after = &bench.state().history;
        assert_eq!(after.len(), before.history.len() + 1);
        assert!(before.history.iter().zip(after).all(|(old, new)| std::ptr::eq(old, new)));
    }
}

//! A follower's record of the last message from its Raft leader.

use quorate_host::watch;

use crate::types::Vote;

/// The last message from the leader of the highest term, and what has happened since.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaderContact<I> {
    /// The leader's vote, which holds its term and its ID.
    pub(crate) vote: Vote,
    pub(crate) at: I,
    /// TCP probes find the leader down.
    pub(crate) is_down: bool,
    /// This node supports a better candidate in an early election, and does not compete with it.
    pub(crate) has_yielded: bool,
}

/// Shares the [`LeaderContact`] between the RPC service and the background tasks.
#[derive(Debug, Clone)]
pub(crate) struct SharedContact<I>(watch::Sender<Option<LeaderContact<I>>>);

impl<I: Copy + PartialEq> SharedContact<I> {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    pub(crate) fn get(&self) -> Option<LeaderContact<I>> {
        self.0.get()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<LeaderContact<I>>> {
        self.0.subscribe()
    }

    /// Records a message from the leader with `vote`, unless a later leader is known.
    pub(crate) fn record(&self, vote: Vote, at: I) {
        self.0.send_if_modified(|last| {
            let is_current = last.is_none_or(|c| c.vote.leader_id.term <= vote.leader_id.term);
            if is_current {
                *last = Some(LeaderContact { vote, at, is_down: false, has_yielded: false });
            }
            is_current
        });
    }

    /// Applies `change` unless another message has arrived since `contact`.
    pub(crate) fn update(
        &self,
        contact: &LeaderContact<I>,
        change: impl FnOnce(&mut LeaderContact<I>),
    ) {
        self.0.send_if_modified(|last| {
            last.as_mut().filter(|last| last.is_same_message(contact)).map(change).is_some()
        });
    }
}

impl<I: PartialEq> LeaderContact<I> {
    pub(crate) fn is_same_message(&self, other: &Self) -> bool {
        self.vote == other.vote && self.at == other.at
    }
}

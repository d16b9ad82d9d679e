//! Detects controllers that have applied different Raft logs.
//!
//! A reverted controller and one that was down can elect a leader that lacks committed entries,
//! even in a term that was already used. Raft compares only terms and indexes, so a third
//! controller would keep its own state unnoticed, and later act on it as the leader.
//!
//! Every controller therefore chains a digest over the commands that it applies, and sends it with
//! each message. Controllers whose digests conflict count none of each other's votes or
//! acknowledgments.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use quorate_domain::mutant::{Mutant, without};
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};

use crate::commit_floor::is_testing_durability;
use crate::types::{LogId, Proposal};

/// Number of commands and of terms that can be compared. A peer that is further behind is compared
/// once it has caught up.
const RECENT_MAX: usize = 4096;
const TERMS_MAX: usize = 64;

/// An applied command, with the digest of the chain up to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Link {
    term: u64,
    index: u64,
    digest: u32,
}

impl Link {
    /// Whether one Raft log can have both commands, in which terms never decrease.
    fn is_in_order_with(&self, other: &Self) -> bool {
        self.term == other.term || self.term.cmp(&other.term) == self.index.cmp(&other.index)
    }
}

/// The end of a controller's chain, as its peers receive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedDigest {
    /// Index of the first command. Chains that start elsewhere have unrelated digests.
    origin: u64,
    /// The first command in the term of `last`. It reveals a term that was used twice, however far
    /// apart the two controllers are.
    term_start: Link,
    last: Link,
}

/// The part of a chain that is stored in a Raft snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredChain {
    end: Option<AppliedDigest>,
    term_starts: VecDeque<Link>,
}

impl StoredChain {
    pub(crate) fn is_empty(&self) -> bool {
        self.end.is_none()
    }
}

#[derive(Debug, Default)]
struct Chain {
    stored: StoredChain,
    recent: VecDeque<Link>,
}

/// This controller's chain. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct DigestChain(Arc<Mutex<Chain>>);

impl DigestChain {
    /// Adds an applied command.
    pub(crate) fn extend(&self, id: LogId, proposal: &Proposal) {
        let Chain { stored, recent } = &mut *self.0.lock_unpoisoned();
        let (term, index, end) = (id.leader_id.term, id.index, stored.end);
        // Versions serialize a command differently, so only what identifies it is hashed.
        let (proposed_at, cluster) = identify(proposal);
        let numbers = [term, index, proposed_at].map(u64::to_be_bytes);
        let digest = [numbers.as_flattened(), cluster.as_bytes()]
            .into_iter()
            .fold(end.map_or(0, |end| end.last.digest), crc32c::crc32c_append);
        let last = Link { term, index, digest };
        let term_start = end.map(|end| end.term_start).filter(|start| start.term == term);
        if term_start.is_none() {
            push_bounded(&mut stored.term_starts, last, TERMS_MAX);
        }
        push_bounded(recent, last, RECENT_MAX);
        let origin = end.map_or(index, |end| end.origin);
        stored.end = Some(AppliedDigest { origin, term_start: term_start.unwrap_or(last), last });
    }

    pub(crate) fn end(&self) -> Option<AppliedDigest> {
        self.0.lock_unpoisoned().stored.end
    }

    pub(crate) fn stored(&self) -> StoredChain {
        self.0.lock_unpoisoned().stored.clone()
    }

    /// Replaces the chain by that of an installed snapshot.
    pub(crate) fn restore(&self, stored: StoredChain) {
        let recent = stored.end.iter().map(|end| end.last).collect();
        *self.0.lock_unpoisoned() = Chain { stored, recent };
    }

    /// Whether a peer has provably applied another Raft log. Often only the controller that is ahead
    /// can tell, so both requests and replies must be checked.
    pub(crate) fn conflicts_with(&self, theirs: Option<AppliedDigest>) -> bool {
        let Chain { stored, recent } = &*self.0.lock_unpoisoned();
        let Some((ours, theirs)) = stored.end.zip(theirs) else { return false };
        // The check would hide the forks that these mutants cause.
        if ours == theirs || without(Mutant::RevertedVotes) || is_testing_durability() {
            return false;
        }
        let is_in_order = (stored.term_starts.iter().chain([&ours.last])).all(|own| {
            own.is_in_order_with(&theirs.term_start) && own.is_in_order_with(&theirs.last)
        });
        let same_term = stored.term_starts.iter().find(|own| own.term == theirs.term_start.term);
        let same_index = recent.binary_search_by_key(&theirs.last.index, |own| own.index);
        let digests_differ = same_term.is_some_and(|own| *own != theirs.term_start)
            || match same_index {
                Ok(at) => recent[at] != theirs.last,
                Err(at) => (1..recent.len()).contains(&at),
            };
        !is_in_order || (ours.origin == theirs.origin && digests_differ)
    }
}

/// Returns the time at which a command was proposed, and its cluster.
fn identify(proposal: &Proposal) -> (u64, &str) {
    match proposal {
        Proposal::Cluster(command) => (command.at.0, command.cluster.as_str()),
        Proposal::Nodes(command) => (command.nodes_at.0, ""),
        Proposal::Access(command) => (command.access_at.0, ""),
        Proposal::Level(_) => (0, ""),
        Proposal::Asked(asked) => identify(&asked.asked),
    }
}

fn push_bounded(links: &mut VecDeque<Link>, link: Link, max: usize) {
    if links.len() >= max {
        links.pop_front();
    }
    links.push_back(link);
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::command::{Change, Command};
    use quorate_types::{ClusterName, WallMillis};

    use super::*;
    use crate::types::log_id;

    /// The term, index and time of each command.
    type Log<'a> = &'a [(u64, u64, u64)];

    const LOG: Log<'_> = &[(1, 2, 10), (1, 3, 11), (2, 5, 12), (2, 6, 13), (2, 8, 14), (4, 10, 15)];

    fn chain(log: Log<'_>) -> DigestChain {
        let chain = DigestChain::default();
        for &(term, index, at) in log {
            let change = Change::RecordFlushed { clusters: [].into() };
            let cluster = ClusterName::new("main").unwrap();
            let command = Command { cluster, at: WallMillis(at), change };
            chain.extend(log_id(term, index), &Proposal::Cluster(command));
        }
        chain
    }

    fn conflict(a: &DigestChain, b: &DigestChain) -> bool {
        a.conflicts_with(b.end()) || b.conflicts_with(a.end())
    }

    #[test]
    fn parts_of_one_log_never_conflict() {
        let parts = || (0..=LOG.len()).flat_map(|end| (0..=end).map(move |start| &LOG[start..end]));
        for (a, b) in parts().flat_map(|a| parts().map(move |b| (a, b))) {
            assert!(!conflict(&chain(a), &chain(b)), "{a:?} and {b:?}");
        }
    }

    #[test]
    fn forks_conflict() {
        for (case, shared, other) in [
            ("a later term", 3, (3, 7, 99)),
            ("a term used twice", 2, (2, 5, 99)),
            ("a resumed leader", 3, (2, 6, 99)),
            ("a command in place of a membership", 4, (2, 7, 99)),
        ] {
            let fork = chain(&[&LOG[..shared], &[other]].concat());
            assert!(conflict(&chain(LOG), &fork), "{case}");
        }
    }

    #[test]
    fn a_term_used_twice_conflicts_after_a_snapshot() {
        let restarted = DigestChain::default();
        restarted.restore(chain(LOG).stored());
        assert!(conflict(&restarted, &chain(&[LOG[0], LOG[1], (2, 5, 99)])));
        assert!(!conflict(&restarted, &chain(&LOG[..3])));
    }

    #[test]
    fn later_commands_do_not_hide_a_fork() {
        let mut other = LOG.to_vec();
        other[1].2 = 99;
        assert!(conflict(&chain(LOG), &chain(&other)));
    }
}

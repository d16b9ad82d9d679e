//! Keeps Raft working on disks whose syncs take longer than its timeouts.
//!
//! Every message reports its sender's sync latency once that is high, so none of these rules affects
//! a group with fast disks:
//! - openraft's timeout for a vote is fixed. So a candidate has a slow voter write its vote first,
//!   and counts that voter's Pre-Vote only afterwards. The election then needs no write there.
//! - A voter gives a slow election time to finish before it starts another.
//! - A follower answers heartbeats while it syncs entries.
//! - A slow leader steps down only if faster controllers can elect a successor.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_types::lock::MutexExt;

use crate::types::{LogId, Vote};

/// A sync that takes longer than this is reported, and no longer delays heartbeats.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(150);
/// A disk on which a write takes longer than this is hung. A write may have to wait for two syncs.
pub(crate) const HUNG_SYNC: Duration = Duration::from_secs(6);

/// Measurements of this controller's disk.
pub(crate) trait LocalDisk: Send + Sync {
    /// Returns the duration of the last recent sync, or of a pending one if that is longer.
    fn sync_latency(&self) -> Duration;
    /// Returns the last vote that was saved since the start, and the time since then.
    fn last_vote(&self) -> Option<(Vote, Duration)>;
}

/// The sync latencies of all controllers. Clones share them.
#[derive(Clone)]
pub(crate) struct SyncLatencies {
    own_id: u64,
    local: Arc<dyn LocalDisk>,
    peers: Arc<Mutex<BTreeMap<u64, Duration>>>,
}

impl fmt::Debug for SyncLatencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncLatencies").field("peers", &self.peers).finish_non_exhaustive()
    }
}

impl SyncLatencies {
    pub(crate) fn new(own_id: u64, local: Arc<dyn LocalDisk>) -> Self {
        Self { own_id, local, peers: Arc::default() }
    }

    /// Returns the value for this controller's message headers.
    pub(crate) fn report(&self) -> Option<u64> {
        let latency = self.local.sync_latency();
        (latency > SLOW_SYNC).then(|| latency.as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Notes the value in a peer's message header.
    pub(crate) fn note(&self, peer: u64, sync_ms: Option<u64>) {
        self.peers.lock_unpoisoned().insert(peer, Duration::from_millis(sync_ms.unwrap_or(0)));
    }

    /// Returns a controller's sync latency, up to [`HUNG_SYNC`].
    pub(crate) fn of(&self, id: u64) -> Duration {
        let latency = match id == self.own_id {
            true => self.local.sync_latency(),
            false => self.peers.lock_unpoisoned().get(&id).copied().unwrap_or_default(),
        };
        latency.min(HUNG_SYNC)
    }

    /// Whether a controller may be unable to write a vote within `vote_timeout`.
    pub(crate) fn is_slow_voter(&self, id: u64, vote_timeout: Duration) -> bool {
        self.of(id) > vote_timeout / 2
    }

    /// Whether the election in which this controller last voted is slow, and may still succeed.
    pub(crate) fn is_election_pending(&self, vote_timeout: Duration) -> bool {
        let Some((vote, age)) = self.local.last_vote().filter(|(vote, _)| !vote.committed) else {
            return false;
        };
        let parties = [self.own_id, vote.leader_id.voted_for];
        let remaining = match vote.leader_id.voted_for == self.own_id {
            true => vote_timeout,
            // The candidate has yet to repeat its Pre-Vote and to write its own vote.
            false => 3 * vote_timeout + 2 * self.of(parties[0]).max(self.of(parties[1])),
        };
        age < remaining && parties.iter().any(|id| self.is_slow_voter(*id, vote_timeout))
    }
}

/// The peers that support this candidate's Pre-Vote. A vote is requested in advance only with a
/// majority, because its higher term would depose a leader that this candidate cannot reach.
#[derive(Default)]
pub(crate) struct PreVoteGrants(Mutex<BTreeMap<u64, PreVoteGrant>>);

struct PreVoteGrant {
    vote: Vote,
    is_asked_again: bool,
}

impl PreVoteGrants {
    /// Notes a request to `peer`. Its grant lasts for one more round.
    pub(crate) fn ask(&self, peer: u64) {
        let mut grants = self.0.lock_unpoisoned();
        grants
            .retain(|id, grant| *id != peer || !std::mem::replace(&mut grant.is_asked_again, true));
    }

    /// Notes a grant. Returns the number of supporters, including the candidate.
    pub(crate) fn grant(&self, peer: u64, vote: Vote) -> usize {
        let mut grants = self.0.lock_unpoisoned();
        grants.insert(peer, PreVoteGrant { vote, is_asked_again: false });
        1 + grants.values().filter(|grant| grant.vote == vote).count()
    }
}

/// The last entry that this follower has acknowledged as durable, and to which leader.
#[derive(Default)]
pub(crate) struct AcknowledgedEntry(Mutex<Option<(Vote, Option<LogId>)>>);

impl AcknowledgedEntry {
    pub(crate) fn record(&self, leader: Vote, entry: Option<LogId>) {
        let mut last = self.0.lock_unpoisoned();
        let before = last.filter(|(vote, _)| *vote == leader).and_then(|(_, entry)| entry);
        *last = Some((leader, entry.max(before)));
    }

    /// Whether a heartbeat of `leader` may succeed without waiting for the disk.
    ///
    /// Its reply states that `previous` is durable, and that this follower had supported no later
    /// leader when the heartbeat arrived. A vote counts only after it is `saved`, so read that after
    /// the arrival.
    pub(crate) fn covers(
        &self,
        leader: Vote,
        previous: Option<LogId>,
        saved: Option<Vote>,
    ) -> bool {
        let last = self.0.lock_unpoisoned().filter(|(vote, _)| *vote == leader);
        saved == Some(leader) && previous <= last.and_then(|(_, entry)| entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn only_recent_grants_of_the_same_pre_vote_add_up() {
        let (grants, vote) = (PreVoteGrants::default(), Vote::new(4, 1));
        grants.grant(4, Vote::new(3, 1));
        assert_eq!(grants.grant(2, vote), 2);
        grants.ask(2);
        assert_eq!(grants.grant(3, vote), 3);
        grants.ask(2);
        assert_eq!(grants.grant(3, vote), 2);
    }

    #[test]
    fn an_early_reply_confirms_no_unsynced_entry_and_no_deposed_leader() {
        let (leader, next) = (Vote::new_committed(3, 1), Vote::new_committed(4, 2));
        let acknowledged = AcknowledgedEntry::default();
        acknowledged.record(leader, Some(log_id(3, 7)));
        acknowledged.record(leader, None);
        assert!(acknowledged.covers(leader, Some(log_id(3, 7)), Some(leader)));
        assert!(!acknowledged.covers(leader, Some(log_id(3, 8)), Some(leader)));
        assert!(!acknowledged.covers(leader, None, Some(Vote::new(4, 2))));
        assert!(!acknowledged.covers(next, Some(log_id(3, 7)), Some(next)));
    }
}

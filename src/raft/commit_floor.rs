//! Protects elections from a controller whose store was reverted to a snapshot.
//!
//! Such a controller has forgotten entries that it acknowledged and votes that it cast, and cannot
//! tell from its own disk. So every controller tracks the newest entry that it knows to be
//! committed, from a leader's appends and from its peers at startup. It supports no candidate whose
//! log ends before that entry, itself included, and no leader of an earlier term. With an intact
//! store these rules only refuse what a majority would refuse anyway.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::AsyncRuntime;
use quorate_domain::mutant::{Mutant, without};
use quorate_host::watch;

use crate::transport::network::PeerCaller;
use crate::transport::wire::{Hello, HelloReply, Method, StoreId, Transport};
use crate::types::{LogId, Peer};

/// Maximum time that a starting controller delays Raft requests for a peer that is down.
const STARTUP_DELAY_MAX: Duration = Duration::from_millis(300);
/// Timeout for asking peers at startup for their newest committed Raft entry. A reply is still used
/// if it arrives after this node has stopped waiting and begun to serve Raft requests.
const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a test has enabled a deliberate bug that loses Raft votes or entries. If so, the
/// election checks that protect against a store restored from an old snapshot are skipped, because
/// they would hide the bug.
pub(super) fn is_testing_durability() -> bool {
    use Mutant::{AppendNotSynced, LeaderRestored, OtherStoreAdmitted, VoteNotSynced};
    [AppendNotSynced, LeaderRestored, OtherStoreAdmitted, VoteNotSynced].into_iter().any(without)
}

/// The newest entry known to be committed. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct CommitFloor {
    committed: watch::Sender<Option<LogId>>,
    asking_peers: watch::Sender<bool>,
}

impl CommitFloor {
    pub(super) fn get(&self) -> Option<LogId> {
        self.committed.get()
    }

    pub(super) fn raise(&self, committed: Option<LogId>) {
        if without(Mutant::RevertedVotes) || is_testing_durability() {
            return;
        }
        self.committed.send_if_modified(|known| {
            *known = committed.max(*known);
            false
        });
    }

    /// Whether a Raft candidate whose log ends at `last` may be supported: its log must reach the
    /// newest entry known to be committed.
    pub(super) fn admits_candidate(&self, last: Option<LogId>) -> bool {
        last >= self.get()
    }

    /// Whether a Raft leader of `term` is acceptable: no later term is known to have committed an
    /// entry.
    pub(super) fn admits_term(&self, term: u64) -> bool {
        self.get().is_none_or(|committed| term >= committed.leader_id.term)
    }

    /// Waits until the peers have been asked at startup for their newest committed Raft entry.
    pub(super) async fn initialized(&self) {
        if self.asking_peers.get() {
            let _ = self.asking_peers.subscribe().wait_for(|asking| !*asking).await;
        }
    }

    /// Asks the peers for their committed entry, in the background.
    pub(super) fn initialize<RT: AsyncRuntime, T: Transport>(
        &self,
        caller: Arc<PeerCaller<T>>,
        peers: BTreeSet<(u64, Peer)>,
        store: StoreId,
        hello: Hello,
    ) {
        self.asking_peers.send_replace(true);
        let floor = self.clone();
        let asking = RT::spawn(async move {
            let (caller, floor, store, hello) = (&caller, &floor, &store, &hello);
            let replies = peers.iter().map(|(id, peer)| async move {
                let to = (*id, peer);
                let reply = caller.call::<RT, _, HelloReply>(
                    to,
                    Method::Hello,
                    (hello, &[]),
                    HELLO_TIMEOUT,
                );
                // A peer that does not know this store may belong to another group.
                if let Ok((_, reply)) = reply.await
                    && reply.known.as_ref() == Some(store)
                {
                    floor.raise(reply.committed);
                }
            });
            join_all(replies).await;
        });
        let floor = self.clone();
        drop(RT::spawn(async move {
            let _ = RT::timeout(STARTUP_DELAY_MAX, asking).await;
            floor.asking_peers.send_replace(false);
        }));
    }
}

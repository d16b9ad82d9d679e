//! Tells the node's own agent about each new Raft leader.
//!
//! A call to a leader whose host is gone fails only at its timeout. The node's controller knows the
//! successor earlier, and a failover cannot begin until the standbys have reported to it.

use quorate_host::runtime;

use crate::Consensus;

/// Calls `notify` with the address of each leader, once that can serve agents. Never returns.
pub async fn announce_leaders<R: Consensus>(raft: R, notify: impl Fn(&str) + Send) {
    let (mut role, mut applied) = (raft.role(), raft.applied());
    loop {
        let (current, term) = (role.borrow_and_update().clone(), applied.borrow_and_update().term);
        // A leader refuses agents until an entry of its term is committed.
        let is_ready = if current.is_leader { current.established } else { term == current.term };
        match current.leader.filter(|_| is_ready) {
            Some(leader) => {
                notify(&leader.peer.address);
                role.changed_or_pending().await;
            }
            None => {
                let (role, applied) = (role.changed_or_pending(), applied.changed_or_pending());
                runtime::first_of(vec![Box::pin(role), Box::pin(applied)]).await;
            }
        }
    }
}

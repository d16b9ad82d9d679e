//! Bootstrap of a controller with an empty store: create the Raft group, join it, wait, or refuse
//! to start.
//!
//! The rules:
//! - A peer knows this node under another store ID: the disk was wiped, so refuse.
//! - A member does not respond: wait. The group may exist through the votes of the unreachable
//!   members, and a member that was always partitioned from it knows nothing of it. Such a member
//!   and a wiped node would create a second group.
//! - No member has an entry from a leader: create the group. All members do so with the same member
//!   list, which gives the same first entry; one may have done so already.
//! - A member has entries from a leader: the group exists and this node is new, so join. Any peer
//!   that ever counted its vote or acknowledgment would remember its store ID, and none knows
//!   another one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::AsyncRuntime;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::generation::Generation;

use crate::options::Options;
use crate::removal::broadcast_hello;
use crate::transport::network::PeerCaller;
use crate::transport::wire::{Hello, HelloReply, StoreId, Transport};
use crate::types::Peer;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Number of polling rounds between log messages while a new controller waits for its peers to form
/// the Raft group.
const REPORT_EVERY_ROUNDS: u32 = 50;

/// Reason why this node must not join the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormationError {
    /// This node's Raft store is empty, but a peer knows it as a voter with another store.
    #[error(
        "this controller's Raft store is empty, but {peer} knows node {node_id} with another \
         store ({known}): its disk was wiped or replaced, so it must not vote under its old \
         identity. Restore the old data directory, or remove node {node_id} with `hactl node \
         remove` and add this host again with `hactl node add`, which assigns a new ID"
    )]
    Wiped {
        node_id: u64,
        /// The peer that knows this node under another Raft store ID.
        peer: Peer,
        /// The store ID that the peer remembers.
        known: StoreId,
    },
    #[error(
        "node {node_id} was removed from the control plane (reported by {peer}) and cannot \
         rejoin with this ID; add the host again with `hactl node add`, which assigns a new ID"
    )]
    Removed {
        node_id: u64,
        /// The peer that reported that this node was removed from the Raft group.
        peer: Peer,
    },
    /// The initial members are not the same everywhere.
    #[error(
        "{peer} has a different list of controllers than this node: the [[controller]] entries \
         (IDs, names and addresses) must be identical on all controllers before the first start"
    )]
    MembersDiffer {
        /// The peer that is configured with a different list of initial controllers.
        peer: Peer,
    },
}

/// Whether a controller with an empty store creates the Raft group, joins it, or waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FormationDecision {
    /// Create the group.
    Create,
    /// Join the existing group and wait for its leader.
    Join,
    /// Neither create nor join the Raft group until the controllers with these node IDs have
    /// responded.
    Wait(Vec<u64>),
}

/// Returns the highest control plane generation among the peers that already belong to a Raft
/// group, or the first generation if none does.
pub(super) fn newest_generation(replies: &BTreeMap<u64, HelloReply>) -> Generation {
    let groups = replies.values().filter(|a| a.established).map(|a| a.generation);
    groups.max().unwrap_or(Generation::FIRST)
}

/// Decides from the other members' hello replies whether to create the Raft group, join it or wait.
/// A member without an entry has not responded.
pub(super) fn decide(
    node_id: u64,
    store: &StoreId,
    members_digest: u32,
    members: &BTreeMap<u64, Peer>,
    replies: &BTreeMap<u64, HelloReply>,
) -> Result<FormationDecision, FormationError> {
    let others = members.iter().filter(|(id, _)| **id != node_id);
    let newest = newest_generation(replies);
    let mut missing = Vec::new();
    let mut exists = false;
    for (id, peer) in others {
        let Some(reply) = replies.get(id) else {
            missing.push(*id);
            continue;
        };
        // Remnants of an older generation do not represent the group.
        if reply.established && reply.generation < newest {
            continue;
        }
        if let Some(known) = reply.known.as_ref().filter(|known| *known != store)
            && !without(Mutant::OtherStoreAdmitted)
        {
            let (peer, known) = (peer.clone(), known.clone());
            return Err(FormationError::Wiped { node_id, peer, known });
        }
        if reply.established && reply.gone.contains(&node_id) {
            return Err(FormationError::Removed { node_id, peer: peer.clone() });
        }
        if !reply.established && reply.members != members_digest {
            return Err(FormationError::MembersDiffer { peer: peer.clone() });
        }
        exists |= reply.established;
    }
    Ok(match exists {
        _ if !missing.is_empty() => FormationDecision::Wait(missing),
        true => FormationDecision::Join,
        false => FormationDecision::Create,
    })
}

/// Updates which controllers to poll before this node creates or joins the Raft group, from the
/// replies of peers that are already in it. Adds current members, which may have counted this
/// node's vote before, and drops removed ones, which need not respond. Returns whether the set
/// changed.
pub(super) fn update_members(
    members: &mut BTreeMap<u64, Peer>,
    replies: &BTreeMap<u64, HelloReply>,
) -> bool {
    let before: Vec<u64> = members.keys().copied().collect();
    let established = || replies.values().filter(|a| a.established);
    let removed: BTreeSet<u64> = established().flat_map(|a| &a.gone).copied().collect();
    for (id, peer) in established().flat_map(|a| &a.group) {
        members.entry(*id).or_insert_with(|| peer.clone());
    }
    for (id, address) in established().flat_map(|a| &a.moved) {
        if let Some(peer) = members.get_mut(id).filter(|_| !replies.contains_key(id)) {
            peer.address.clone_from(address);
        }
    }
    members.retain(|id, _| !removed.contains(id));
    !members.keys().eq(&before)
}

/// Polls the other members until this controller can decide whether to create or join the Raft
/// group.
pub(super) async fn await_decision<RT: AsyncRuntime, T: Transport>(
    caller: &PeerCaller<T>,
    store: &StoreId,
    options: &Options,
) -> Result<(FormationDecision, Generation), FormationError> {
    let node_id = options.node_id;
    let members_digest = options.members_digest();
    let hello = Hello::new(members_digest);
    let mut members = options.members.clone();
    for (id, peer) in &options.learned {
        members.entry(*id).or_insert_with(|| peer.clone());
    }
    let mut round = 0_u32;
    loop {
        let others = members.iter().filter(|(id, _)| **id != node_id);
        let others = others.map(|(id, peer)| (*id, peer.clone())).collect();
        let replies = broadcast_hello::<RT, T>(caller, &others, &hello).await;
        let decision = decide(node_id, store, members_digest, &members, &replies)?;
        if update_members(&mut members, &replies) {
            continue;
        }
        match decision {
            FormationDecision::Create if !options.may_found => {
                if round.is_multiple_of(REPORT_EVERY_ROUNDS) {
                    tracing::warn!(
                        "waiting to join the Raft group: no known controller belongs to one, and \
                         this controller will not create a new one"
                    );
                }
            }
            FormationDecision::Wait(missing) => {
                if round.is_multiple_of(REPORT_EVERY_ROUNDS) {
                    tracing::info!(
                        ?missing,
                        "waiting for other controllers before the Raft group can be formed or joined"
                    );
                }
            }
            decision => return Ok((decision, newest_generation(&replies))),
        }
        round = round.wrapping_add(1);
        RT::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(replies: &[(u64, bool, Option<u8>)]) -> Result<FormationDecision, FormationError> {
        let store = StoreId::from_bytes([1; 16]);
        let members = (1..=3).map(|id| (id, Peer::default())).collect();
        let replies = replies
            .iter()
            .map(|(id, established, known)| {
                let known = known.map(|b| StoreId::from_bytes([b; 16]));
                let reply = HelloReply {
                    established: *established,
                    known,
                    members: 5,
                    ..Default::default()
                };
                (*id, reply)
            })
            .collect();
        decide(1, &store, 5, &members, &replies)
    }

    #[test]
    fn formation_decision_table() {
        assert_eq!(run(&[]), Ok(FormationDecision::Wait(vec![2, 3])));
        // The third member may know of a group in which this node had another store.
        assert_eq!(run(&[(2, false, None)]), Ok(FormationDecision::Wait(vec![3])));
        assert_eq!(run(&[(2, false, Some(1)), (3, false, None)]), Ok(FormationDecision::Create));
        assert_eq!(run(&[(2, true, None)]), Ok(FormationDecision::Wait(vec![3])));
        assert_eq!(run(&[(2, true, None), (3, false, None)]), Ok(FormationDecision::Join));
        assert_eq!(run(&[(2, true, Some(1)), (3, true, None)]), Ok(FormationDecision::Join));
        for wiped in [vec![(2, true, Some(9))], vec![(2, true, None), (3, true, Some(9))]] {
            assert!(matches!(run(&wiped), Err(FormationError::Wiped { .. })));
        }
    }

    #[test]
    fn polled_members_follow_group_membership() {
        let peer = |n: &str| Peer { name: n.to_owned(), address: format!("{n}:1") };
        // A configured list from before the group grew and lost one of its initial members.
        let mut members = BTreeMap::from([(1, peer("a")), (2, peer("b"))]);
        let mut reply = HelloReply { members: 9, ..HelloReply::default() };
        reply.group = [(1, peer("a")), (4, peer("d"))].into();
        reply.gone = [2].into();
        // A peer that has not joined a group is ignored.
        let mut before = members.clone();
        assert!(!update_members(&mut before, &[(1, reply.clone())].into()));
        reply.established = true;
        assert!(update_members(&mut members, &[(1, reply.clone())].into()));
        assert_eq!(members.keys().copied().collect::<Vec<_>>(), [1, 4]);
        reply.moved = [(4, "moved:1".to_owned())].into();
        let replies = [(1, reply.clone())].into();
        assert!(!update_members(&mut members, &replies));
        assert_eq!(members[&4].address, "moved:1");
        let store = StoreId::from_bytes([1; 16]);
        // The fourth may be the only one that once counted this node's vote.
        assert_eq!(decide(5, &store, 5, &members, &replies), Ok(FormationDecision::Wait(vec![4])));
        assert!(matches!(
            decide(2, &store, 5, &members, &replies),
            Err(FormationError::Removed { node_id: 2, .. })
        ));
    }

    #[test]
    fn different_members_are_refused_and_single_node_bootstraps() {
        let store = StoreId::from_bytes([1; 16]);
        let members: BTreeMap<_, _> = [(1, Peer::default()), (2, Peer::default())].into();
        let reply = HelloReply { members: 6, ..HelloReply::default() };
        let replies = [(2, reply)].into();
        let result = decide(1, &store, 5, &members, &replies);
        assert!(matches!(result, Err(FormationError::MembersDiffer { .. })));
        let alone = [(1, Peer::default())].into();
        assert_eq!(decide(1, &store, 5, &alone, &BTreeMap::new()), Ok(FormationDecision::Create));
    }
}

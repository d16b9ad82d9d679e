//! Elects a successor at once when a majority of the voters finds the Raft leader down.
//!
//! A candidate sends a Pre-Vote with `leadership_transfer` set. A voter whose own probes find the
//! leader down grants it although the leader's lease has not expired. Older versions ignore the
//! flag. With a majority, the candidate starts the election that a leadership transfer would start.
//! That overrides only openraft's leader lease, on which no read barrier relies. So a false alarm
//! costs one election, and every rule about terms, logs and the commit floor still applies.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};

use crate::health::disk_probe::can_elect;
use crate::health::leader_contact::SharedContact;
use crate::options::Options;
use crate::transport::network::PeerCaller;
use crate::transport::service::RaftCore;
use crate::transport::wire::{Method, Transport};
use crate::types::{Peer, TypeConfig, Vote};

/// Maximum time that a voter waits for its own probes, which run at about the same time as the
/// candidate's.
const VERDICT_TIMEOUT: Duration = Duration::from_millis(100);

/// Asks the other voters whether they too find the leader with vote `leader` down, and starts an
/// election if a majority does.
pub(crate) async fn campaign<RT: AsyncRuntime, T: Transport>(
    core: &RaftCore<RT>,
    caller: &PeerCaller<T>,
    contact: &SharedContact<RT::Instant>,
    leader: Vote,
    options: &Options,
) {
    let own = options.node_id;
    let stored = core.metrics().borrow_watched().membership_config.clone();
    let membership = stored.membership();
    let mut voters: BTreeSet<u64> = membership.voter_ids().collect();
    voters.remove(&leader.leader_id.voted_for);
    let Some((rank, _)) = (0u32..).zip(&voters).find(|(_, id)| **id == own) else { return };
    if rank > 0 {
        // All followers find the leader down at the same time, and would split the vote.
        RT::sleep(options.heartbeat / 4 * rank).await;
    }
    let last_log_id = core.data_metrics().borrow_watched().last_log;
    let may_run = || {
        contact.get().is_some_and(|c| c.vote == leader && c.is_down && !c.has_yielded)
            && caller.floor.admits_candidate(last_log_id)
            && !caller.fitness().get().disk_stalled
    };
    if !may_run() {
        return;
    }
    let vote = Vote::new(leader.leader_id.term + 1, own);
    let request = &VoteRequest::<TypeConfig<RT>> { vote, last_log_id, leadership_transfer: true };
    let timeout = options.vote_timeout();
    let mut replies = FuturesUnordered::new();
    for id in voters.into_iter().filter(|id| *id != own) {
        let Some(peer) = membership.get_node(&id) else { continue };
        let peer: Peer = caller.addresses.resolve(id, peer);
        replies.push(async move {
            let reply = caller.call::<RT, _, VoteResponse<TypeConfig<RT>>>(
                (id, &peer),
                Method::PreVote,
                (request, &[]),
                timeout,
            );
            reply.await.is_ok_and(|(_, reply)| reply.vote_granted).then_some(id)
        });
    }
    let mut granted = BTreeSet::from([own]);
    while !can_elect(membership.get_joint_config(), &granted) {
        let Some(voter) = replies.next().await else { return };
        granted.extend(voter);
    }
    drop(replies);
    if may_run() {
        tracing::info!("a majority finds the Raft leader down; starting an early election");
        // The core ignores this if it no longer follows that leader.
        let transfer = TransferLeaderRequest::new(leader, own, None);
        let _ = RT::timeout(timeout, core.handle_transfer_leader(transfer)).await;
    }
}

/// Answers the Pre-Vote of an early election on node `own`.
pub(crate) async fn answer_pre_vote<RT: AsyncRuntime>(
    core: &RaftCore<RT>,
    contact: &SharedContact<RT::Instant>,
    own: u64,
    request: VoteRequest<TypeConfig<RT>>,
) -> Result<VoteResponse<TypeConfig<RT>>, RaftError<TypeConfig<RT>>> {
    let mut contacts = contact.subscribe();
    let _ = RT::timeout(VERDICT_TIMEOUT, contacts.wait_for(|c| c.is_some_and(|c| c.is_down))).await;
    let (candidate, last_log_id) = (request.vote.leader_id, request.last_log_id);
    let mut reply = core.pre_vote(request).await?;
    let Some(down) = contact.get().filter(|c| c.is_down && c.vote == reply.vote) else {
        return Ok(reply);
    };
    // These are the core's rules, without the leader's lease.
    reply.vote_granted =
        candidate.term > reply.vote.leader_id.term && last_log_id >= reply.last_log_id;
    let is_better = (last_log_id, Reverse(candidate.voted_for)) > (reply.last_log_id, Reverse(own));
    if reply.vote_granted && is_better {
        contact.update(&down, |c| c.has_yielded = true);
    }
    Ok(reply)
}

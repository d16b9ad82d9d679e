//! Tells controllers of a move that they cannot learn from the Raft log.
//!
//! That is a move that an operator has forced because there is no leader to record it, one that a
//! peer missed while it was down, or a new name for an address at which the controller still
//! responds. The controller announces its address. Each peer calls back before it uses the address,
//! and the Raft leader then records it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join, join_all};
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use quorate_domain::CommandReply;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::nodes::{self, NodesAction, NodesCommand};
use quorate_host::clock::Clock;
use tracing::{info, warn};

use super::AddressClaim;
use crate::handle::RaftHandle;
use crate::transport::network::{PeerCallError, PeerCaller};
use crate::transport::wire::{Announcement, HelloReply, Method, StoreId, Transport};
use crate::types::Peer;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks for a lost leader while no controller is moving.
const IDLE_INTERVAL: Duration = Duration::from_secs(3);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);

type HelloResult = Result<(StoreId, HelloReply), PeerCallError>;

/// Function that sends this controller's address to one controller, at exactly the given address.
pub(crate) type Announcer = Arc<dyn Fn(u64, Peer) -> BoxFuture<'static, HelloResult> + Send + Sync>;

pub(crate) fn announcer<RT: AsyncRuntime, T: Transport>(
    caller: Arc<PeerCaller<T>>,
    members_digest: u32,
) -> Announcer {
    Arc::new(move |id, peer| {
        let caller = caller.clone();
        let address = Some(caller.addresses.own_address());
        let consent = caller.addresses.own_consent();
        let hello = Announcement { members: members_digest, address, consent };
        Box::pin(async move {
            caller.call::<RT, _, _>((id, &peer), Method::Hello, (&hello, &[]), HELLO_TIMEOUT).await
        })
    })
}

impl<RT: AsyncRuntime> RaftHandle<RT> {
    /// Authorizes this controller's move to its configured address, until the process exits.
    pub fn force_move(&self) {
        self.0.addresses.set_forced(true);
    }

    /// Announces this controller's address, verifies those that peers announce, and records them
    /// while this node is the leader. Runs until the future is dropped.
    pub async fn follow_moves(self, clock: Arc<dyn Clock>) {
        let announcing = async {
            let mut logged = BTreeSet::new();
            let mut changes = self.0.addresses.0.changes.subscribe();
            loop {
                self.0.addresses.drop_overridden();
                self.update_consent();
                let is_confirmed = self.announce(&mut logged).await;
                self.record_moves(is_confirmed, &*clock).await;
                if self.is_address_settled() && !self.0.addresses.has_unrecorded() {
                    let _ = RT::timeout(IDLE_INTERVAL, changes.changed_or_pending()).await;
                } else {
                    RT::sleep(POLL_INTERVAL).await;
                }
            }
        };
        let verifying = async {
            let mut changes = self.0.addresses.0.changes.subscribe();
            loop {
                self.0.addresses.drop_overridden();
                self.verify_claims().await;
                RT::sleep(POLL_INTERVAL).await;
                changes.changed_or_pending().await;
            }
        };
        join(announcing, verifying).await;
    }

    /// Returns the members of the Raft group at their replicated addresses.
    fn stored_members(&self) -> BTreeMap<u64, Peer> {
        let metrics = self.0.core.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let stored = |(id, peer): (&u64, &Peer)| {
            let address = self.0.addresses.recorded(*id).unwrap_or_else(|| peer.address.clone());
            (*id, Peer { name: peer.name.clone(), address })
        };
        membership.membership().nodes().map(stored).collect()
    }

    fn is_address_stored(&self) -> bool {
        let stored = self.stored_members().remove(&self.0.node_id);
        stored.is_some_and(|stored| stored.address == self.0.addresses.own_address())
    }

    fn update_consent(&self) {
        if self.is_address_stored() {
            self.0.addresses.set_forced(false);
        } else if self.0.role.get().is_leader
            && self.0.applied.get().state.level < FeatureLevel::THIRD
        {
            // It was moved under a release that recorded no moves.
            self.force_move();
        }
    }

    /// Whether the replicated state has this controller's address, and every peer can learn it from
    /// a leader. A peer that missed the move refuses this controller as its leader.
    fn is_address_settled(&self) -> bool {
        let is_known = match self.0.role.get().is_leader {
            true => {
                self.0.addresses.recorded(self.0.node_id).is_none()
                    || self.reachable().len() >= self.stored_members().len()
            }
            false => self.known_leader().is_some(),
        };
        is_known && self.is_address_stored()
    }

    /// Announces this controller's address if a peer may lack it. Returns whether a majority of the
    /// voters has accepted it as a new address. `logged` holds the refusals that were reported.
    async fn announce(&self, logged: &mut BTreeSet<(u64, String)>) -> bool {
        let (book, own) = (&self.0.addresses, self.0.addresses.own_address());
        let mut members = self.stored_members();
        if members.remove(&self.0.node_id).is_none() || self.is_address_settled() {
            return false;
        }
        // If all controllers moved at once, only the configuration file has their addresses.
        let configured = book.configured().iter().filter(|(id, _)| members.contains_key(*id));
        let mut targets: BTreeSet<_> = configured.map(|(id, peer)| (*id, peer.clone())).collect();
        targets.extend(members.iter().map(|(id, peer)| (*id, book.resolve(*id, peer))));
        let calls = targets.into_iter().map(|(id, peer)| async move {
            let (_, reply) = (self.0.announce)(id, peer.clone()).await.ok()?;
            Some((id, peer, reply))
        });
        let mut accepted = BTreeSet::from([self.0.node_id]);
        for (id, peer, reply) in join_all(calls).await.into_iter().flatten() {
            if reply.accepted_address.as_ref() == Some(&own) {
                accepted.insert(id);
            } else if let Some(reason) = reply.address_refusal
                && logged.insert((id, reason.clone()))
            {
                warn!(peer = %peer.name, address = %own, %reason, "a peer refuses this controller's new address");
            }
        }
        let voters = self.metrics().voters;
        // The only controller cannot tell whether it is a copy.
        (voters.len() > 1 || book.is_forced())
            && 2 * voters.keys().filter(|id| accepted.contains(*id)).count() > voters.len()
    }

    async fn verify_claims(&self) {
        let claims = self.0.addresses.take_claims();
        if claims.values().all(|claim| !claim.is_pending) {
            return;
        }
        let (members, claims) = (&self.stored_members(), &claims);
        let pending = claims.iter().filter(|(_, claim)| claim.is_pending);
        let checks = pending.map(|(id, claim)| async move {
            let Some(stored) = members.get(id) else { return };
            let refusal = match self.address_owner(*id, &claim.address, members, claims) {
                Some(owner) => Some(format!("controller {owner} has this address")),
                None => self.verify(*id, stored, claim).await.err(),
            };
            if self.0.addresses.set_refusal(*id, &claim.address, refusal.clone())
                && let Some(reason) = refusal
            {
                warn!(controller = %stored.name, address = %claim.address, %reason, "refused a controller's new address");
            }
        });
        join_all(checks.collect::<Vec<_>>()).await;
    }

    /// Returns the name of a controller other than `id` that has `address` and is not leaving it.
    fn address_owner(
        &self,
        id: u64,
        address: &str,
        members: &BTreeMap<u64, Peer>,
        claims: &BTreeMap<u64, AddressClaim>,
    ) -> Option<String> {
        let mut others = members.iter().filter(|(other, _)| **other != id);
        let owner = others.find(|(other, stored)| {
            self.0.addresses.resolve(**other, stored).address == address
                && claims.get(*other).is_none_or(|claim| claim.address == address)
        });
        owner.map(|(_, stored)| stored.name.clone())
    }

    /// Calls controller `id` at the address that it claims and at its previous one, and accepts the
    /// new address if that is safe.
    async fn verify(&self, id: u64, stored: &Peer, claim: &AddressClaim) -> Result<(), String> {
        let book = &self.0.addresses;
        let current = book.resolve(id, stored).address;
        let is_known = stored.address == claim.address || book.accepted(id).is_some();
        if current == claim.address && is_known {
            return Ok(());
        }
        let previous = if current == claim.address { stored.address.clone() } else { current };
        let call = |address: &str| {
            (self.0.announce)(id, Peer { name: stored.name.clone(), address: address.to_owned() })
        };
        let (at_new, at_previous) = join(call(&claim.address), call(&previous)).await;
        check_replies(claim, &at_new, (&previous, &at_previous))?;
        // The configuration file may name another route to a controller that has not moved.
        if at_previous.is_err() || stored.address != claim.address {
            info!(controller = %stored.name, from = %previous, to = %claim.address, "verified a controller's new address");
            book.accept(id, claim.address.clone());
        }
        Ok(())
    }

    /// Proposes the addresses that differ from the replicated state, if this node is the leader.
    async fn record_moves(&self, is_own_confirmed: bool, clock: &dyn Clock) {
        let state = self.0.applied.get().state.clone();
        if !self.0.role.get().established || !self.is_fit() || state.level < FeatureLevel::THIRD {
            return;
        }
        let (book, reachable) = (&self.0.addresses, self.reachable());
        let moves = state.nodes.members.iter().filter_map(|(id, member)| {
            let address = match *id == self.0.node_id {
                true => is_own_confirmed.then(|| book.own_address())?,
                false => book.accepted(*id).filter(|_| reachable.contains(id))?,
            };
            (address != member.address).then_some((*id, address))
        });
        let addresses: Vec<_> = moves.collect();
        if addresses.is_empty() {
            return;
        }
        let (by, act) = ("the control plane".to_owned(), NodesAction::Move { addresses });
        let command = NodesCommand { nodes_at: clock.wall(), by, act };
        // Half of a swap is rejected until the other half is verified, and must not fill the log.
        if matches!(nodes::apply(&mut state.nodes.clone(), &command), CommandReply::Applied { .. })
            && let Err(error) = self.propose_nodes(command, PROPOSE_TIMEOUT).await
        {
            warn!(%error, "could not record a controller's new address; retrying");
        }
    }
}

/// Checks that the announcing controller responds at its new address, and that no second copy of it
/// runs at the previous one. Two copies of one Raft store could vote twice in a term.
fn check_replies(
    claim: &AddressClaim,
    at_new: &HelloResult,
    (previous, at_previous): (&str, &HelloResult),
) -> Result<(), String> {
    let is_claimant = |(store, reply): &(StoreId, HelloReply)| {
        *store == claim.store && reply.address.as_ref() == Some(&claim.address)
    };
    match (at_new, at_previous) {
        (Err(error), _) => Err(format!("could not verify the controller there: {error}")),
        (Ok(new), _) if !is_claimant(new) => {
            Err("another copy of the controller responds there".to_owned())
        }
        // One process can respond at both, as when a host name replaces its IP address.
        (_, Ok(old)) if !is_claimant(old) && !claim.is_committed => {
            Err(format!("another copy of the controller still runs at {previous}"))
        }
        (_, Err(_)) if !claim.is_authorized => {
            Err(format!("the controller is recorded at {previous}; a move needs `hactl node move`"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::wire::{PeerRefusal, TransportError};

    #[test]
    fn only_the_sole_copy_of_a_controller_may_move() {
        let store = |byte| StoreId::from_bytes([byte; 16]);
        let address = "new:1".to_owned();
        let claim = AddressClaim {
            address,
            store: store(1),
            is_committed: false,
            is_authorized: true,
            is_pending: true,
            refusal: None,
        };
        let reply = |byte, address: Option<&str>| -> HelloResult {
            let address = address.map(str::to_owned);
            Ok((store(byte), HelloReply { address, ..HelloReply::default() }))
        };
        let claimant = || reply(1, Some("new:1"));
        let down = || -> HelloResult { Err(TransportError::Timeout.into()) };
        let other = || -> HelloResult { Err(PeerRefusal::WrongNode { node: 7 }.into()) };
        let check = |new, old| check_replies(&claim, &new, ("old:1", &old));
        for old in [down(), other(), claimant()] {
            assert_eq!(check(claimant(), old), Ok(()));
        }
        let unauthorized = AddressClaim { is_authorized: false, ..claim.clone() };
        for (old, is_accepted) in [(down(), false), (other(), false), (claimant(), true)] {
            let outcome = check_replies(&unauthorized, &claimant(), ("old:1", &old));
            assert_eq!(outcome.is_ok(), is_accepted);
        }
        for (new, old, reason) in [
            (down(), down(), "timed out"),
            (other(), down(), "belongs to node 7"),
            (reply(2, Some("new:1")), down(), "responds there"),
            (reply(1, Some("old:1")), down(), "responds there"),
            (claimant(), reply(1, Some("old:1")), "still runs at old:1"),
            (claimant(), reply(1, None), "still runs at old:1"),
        ] {
            let refusal = check(new, old).unwrap_err();
            assert!(refusal.contains(reason), "{refusal}");
        }
    }
}

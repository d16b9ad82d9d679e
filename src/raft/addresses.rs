//! Decides at which address this controller contacts each peer.
//!
//! The first of these applies:
//! 1. an address that the peer has announced and this controller has verified,
//! 2. a move recorded in the replicated state,
//! 3. the configuration file,
//! 4. the Raft membership.
//!
//! A wrong address costs only availability. Every message names its recipient and every reply its
//! sender and store, so no vote or acknowledgment is ever credited to another node.

mod moves;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::watch;
use quorate_types::lock::MutexExt as _;

pub(crate) use moves::{Announcer, announcer};

use crate::storage::state_machine::AppliedState;
use crate::transport::wire::{MoveConsent, StoreId};
use crate::types::Peer;

/// The addresses of the controllers. Clones share them.
#[derive(Clone)]
pub(crate) struct AddressBook(Arc<Inner>);

struct Inner {
    own_id: u64,
    configured: BTreeMap<u64, Peer>,
    applied: OnceLock<watch::Receiver<Arc<AppliedState>>>,
    claims: Mutex<BTreeMap<u64, AddressClaim>>,
    verified: Mutex<BTreeMap<u64, VerifiedAddress>>,
    /// Whether an operator has forced this controller's move, and it is not recorded yet.
    is_forced: AtomicBool,
    /// Signals each claim and each verified address.
    changes: watch::Sender<()>,
}

/// The address that a peer last announced.
#[derive(Clone)]
struct AddressClaim {
    address: String,
    store: StoreId,
    /// Whether the peer has applied a move that this controller has not.
    is_committed: bool,
    /// Whether an operator has agreed to the address.
    is_authorized: bool,
    /// Whether it was announced again since it was last checked.
    is_pending: bool,
    /// Why it failed its last check.
    refusal: Option<String>,
}

struct VerifiedAddress {
    address: String,
    /// The recorded move at the time of the verification. A later one takes precedence.
    overrides: Option<String>,
}

impl AddressBook {
    pub(crate) fn new(own_id: u64, configured: BTreeMap<u64, Peer>) -> Self {
        let (claims, verified) = (Mutex::default(), Mutex::default());
        let (applied, changes) = (OnceLock::new(), watch::Sender::new(()));
        let is_forced = AtomicBool::new(false);
        Self(Arc::new(Inner { own_id, is_forced, configured, applied, claims, verified, changes }))
    }

    /// Starts using the moves in the applied state.
    pub(crate) fn follow(&self, applied: watch::Receiver<Arc<AppliedState>>) {
        // Set only once, at startup.
        let _ = self.0.applied.set(applied);
    }

    pub(crate) fn configured(&self) -> &BTreeMap<u64, Peer> {
        &self.0.configured
    }

    /// Returns the address in this controller's own configuration file.
    pub(crate) fn own_address(&self) -> String {
        self.0.configured.get(&self.0.own_id).map(|own| own.address.clone()).unwrap_or_default()
    }

    /// Returns where to contact controller `id`. `stored` is its entry in the Raft membership.
    pub(crate) fn resolve(&self, id: u64, stored: &Peer) -> Peer {
        let mut peer = self.0.configured.get(&id).unwrap_or(stored).clone();
        if let Some(address) = self.accepted(id).filter(|_| id != self.0.own_id) {
            peer.address = address;
        }
        peer
    }

    /// Returns the verified or recorded address of a controller that has moved.
    pub(crate) fn accepted(&self, id: u64) -> Option<String> {
        let recorded = self.recorded(id);
        match self.0.verified.lock_unpoisoned().get(&id) {
            Some(verified) if verified.overrides == recorded => Some(verified.address.clone()),
            _ => recorded,
        }
    }

    fn recorded(&self, id: u64) -> Option<String> {
        self.0.applied.get()?.get().state.nodes.moved.get(&id).cloned()
    }

    /// Returns the number of voters in the applied state, or else of the founders.
    pub(crate) fn voter_count(&self) -> usize {
        let applied =
            self.0.applied.get().map(|applied| applied.get().state.nodes.voters().count());
        applied.filter(|count| *count > 0).unwrap_or(self.0.configured.len())
    }

    fn is_forced(&self) -> bool {
        self.0.is_forced.load(Ordering::Acquire)
    }

    fn set_forced(&self, is_forced: bool) {
        if self.0.is_forced.swap(is_forced, Ordering::AcqRel) != is_forced {
            self.0.changes.send_replace(());
        }
    }

    /// Like [`Self::accepted`], but includes this controller's own forced move.
    pub(crate) fn authorized(&self, id: u64) -> Option<String> {
        match id == self.0.own_id && self.is_forced() {
            true => Some(self.own_address()),
            false => self.accepted(id),
        }
    }

    fn own_consent(&self) -> Option<MoveConsent> {
        if self.is_forced() {
            return Some(MoveConsent::Forced);
        }
        let applied = self.0.applied.get()?.get();
        let nodes = &applied.state.nodes;
        (*nodes.moved.get(&self.0.own_id)? == self.own_address())
            .then_some(MoveConsent::Recorded { next_event: nodes.next_event })
    }

    /// Notes an announced address for verification. Returns the reason if it was refused before.
    pub(crate) fn claim(
        &self,
        id: u64,
        store: &StoreId,
        address: String,
        consent: Option<MoveConsent>,
    ) -> Option<String> {
        let state = self.0.applied.get()?.get().state.clone();
        let is_committed = matches!(
            consent,
            Some(MoveConsent::Recorded { next_event }) if next_event > state.nodes.next_event
        );
        let is_unchanged = self.accepted(id).is_none()
            && state.nodes.members.get(&id).is_some_and(|member| member.address == address);
        // Before moves can be recorded, an operator moves a controller by editing every file.
        let is_listed = state.level < FeatureLevel::THIRD
            && self.0.configured.get(&id).is_some_and(|peer| peer.address == address);
        let is_authorized =
            is_committed || is_unchanged || is_listed || consent == Some(MoveConsent::Forced);
        let mut claims = self.0.claims.lock_unpoisoned();
        let refusal = claims.remove(&id).filter(|c| c.address == address).and_then(|c| c.refusal);
        let (store, is_pending) = (store.clone(), true);
        claims.insert(
            id,
            AddressClaim {
                address,
                store,
                is_committed,
                is_authorized,
                is_pending,
                refusal: refusal.clone(),
            },
        );
        self.0.changes.send_replace(());
        refusal
    }

    /// Returns all claims, and marks them as checked.
    fn take_claims(&self) -> BTreeMap<u64, AddressClaim> {
        let mut claims = self.0.claims.lock_unpoisoned();
        let taken = claims.clone();
        for claim in claims.values_mut() {
            claim.is_pending = false;
        }
        taken
    }

    fn accept(&self, id: u64, address: String) {
        let overrides = self.recorded(id);
        self.0.verified.lock_unpoisoned().insert(id, VerifiedAddress { address, overrides });
        self.0.changes.send_replace(());
    }

    /// Stores the outcome of checking a claim. Returns whether it differs from the previous one.
    fn set_refusal(&self, id: u64, address: &str, refusal: Option<String>) -> bool {
        let mut claims = self.0.claims.lock_unpoisoned();
        let Some(claim) = claims.get_mut(&id).filter(|claim| claim.address == address) else {
            return false;
        };
        std::mem::replace(&mut claim.refusal, refusal) != claim.refusal
    }

    /// Whether a verified address has yet to be recorded in the replicated state.
    fn has_unrecorded(&self) -> bool {
        !self.0.verified.lock_unpoisoned().is_empty()
    }

    /// Drops overridden verifications, which would apply again if a controller moved back.
    fn drop_overridden(&self) {
        let mut verified = self.0.verified.lock_unpoisoned();
        verified.retain(|id, verified| verified.overrides == self.recorded(*id));
    }
}

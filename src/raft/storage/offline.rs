//! Offline access to a stopped controller's Raft store: read it, retire it, or start a new
//! generation from it.
//!
//! A new generation is written as a single-voter group that openraft can resume: a snapshot that
//! names the voter, an empty log after it, and a vote no older than the snapshot. All of this is
//! one synced batch, so a store never mixes two generations.
//!
//! Every log entry present counts as committed. An uncommitted entry is like one that a new leader
//! finds in its log. An entry that was overwritten elsewhere belongs to a state that is in doubt
//! anyway; see `quorate_domain::state::recovery`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, mpsc};

use openraft::{EntryPayload, Membership};
use quorate_domain::ControlState;
use quorate_domain::apply::RaftPosition;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_host::boot_runtime::BootRuntime;

use crate::fork::StoredChain;
use crate::removal;
use crate::storage::identity::{
    self, EndOfService, IdentityError, PeerStores, RecoveringController, StoreIdentity,
};
use crate::storage::kv::{Batch, Error, Keyspace, KvEngine};
use crate::storage::log_store::{COMMITTED_KEY, LogStore, PURGED_KEY, VOTE_KEY};
use crate::storage::record;
use crate::storage::snapshot::{self, SnapshotStore};
use crate::storage::state_machine::StateMachine;
use crate::transport::wire::StoreId;
use crate::types::{Entry, LogId, Peer, SnapshotMeta, StoredMembership, Vote, log_id};

#[derive(Debug, Clone)]
pub struct StoreContents {
    /// The node that owns the store.
    pub node_id: u64,
    /// Name of the control plane.
    pub control_plane: String,
    pub store: StoreId,
    /// Control plane generation of the store's Raft group. Each recovery from a lost majority
    /// starts a higher one.
    pub generation: Generation,
    /// The reason why this Raft store is permanently out of service, if it is.
    pub ended: Option<EndOfService>,
    /// Whether the store records that it was removed from its group.
    pub removed: bool,
    /// The highest Raft term in which this node has voted.
    pub vote_term: u64,
    /// Term and index of the last log entry.
    pub last: (u64, u64),
    /// Voter sets of the last membership. More than one during a membership change.
    pub voters: Vec<BTreeSet<u64>>,
    /// Known store IDs of the other nodes.
    pub peers: BTreeMap<u64, StoreId>,
    /// All nodes of the last membership.
    pub nodes: BTreeMap<u64, Peer>,
    /// The control plane state after applying the last entry of the Raft log.
    pub state: ControlState,
}

#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error(transparent)]
    Store(#[from] Error),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the Raft store is empty: this node has never been a controller")]
    Empty,
    #[error(
        "this controller has not joined a Raft group yet: its store contains no replicated state"
    )]
    NoGroup,
    /// The Raft store was already retired for a recovery on a different controller.
    #[error(
        "this Raft store was already retired for {}, and can be retired for only one controller: \
         recover there, or declare this node lost with --lost", .0.as_deref().unwrap_or("an unnamed controller")
    )]
    RetiredBefore(Option<String>),
    #[error(
        "this Raft store was superseded by control plane generation {0}: it can no longer vote, \
         so a receipt is not needed"
    )]
    Superseded(Generation),
    /// openraft rejected the new membership.
    #[error("could not write the Raft membership: {0}")]
    Membership(String),
}

/// Reads a whole store and runs the same checks as node startup.
pub fn read(engine: &Arc<dyn KvEngine>) -> Result<StoreContents, OfflineError> {
    let own = StoreIdentity::load(&**engine)?.ok_or(OfflineError::Empty)?;
    identity::check_level(own.level, FeatureLevel::KNOWN)?;
    let log = LogStore::<BootRuntime>::open(engine.clone())?;
    log.check_vote()?;
    let (machine, _) = StateMachine::open(engine.clone())?;
    machine.check_snapshot_covers_purged(&log)?;
    let mut state = ControlState::default();
    let mut applied: Option<LogId> = None;
    let mut membership = StoredMembership::default();
    if let Some(snapshot) = SnapshotStore::open(engine.clone())?.load()? {
        state = snapshot::decode_state(&snapshot.snapshot).map_err(|e| Error::Corrupt {
            what: "snapshot".to_owned(),
            reason: format!("this version cannot decode the state: {e}"),
        })?;
        applied = snapshot.meta.last_log_id;
        membership = snapshot.meta.last_membership;
    }
    let mut problem = None;
    engine.range(Keyspace::Log, &[], None, &mut |raw_key, raw| {
        let entry = match record::decode::<Entry>(Keyspace::Log, raw_key, raw) {
            Ok(entry) => entry,
            Err(e) => {
                problem = Some(e);
                return ControlFlow::Break(());
            }
        };
        let id = entry.log_id;
        if applied.is_some_and(|a| id.index <= a.index) {
            return ControlFlow::Continue(());
        }
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => {
                let position = RaftPosition { term: id.leader_id.term, index: id.index };
                proposal.apply(&mut state, position);
            }
            EntryPayload::Membership(m) => {
                let nodes = m.nodes().map(|(id, p)| (*id, (p.name.clone(), p.address.clone())));
                state.nodes.apply_membership(m.get_joint_config(), &nodes.collect());
                membership = StoredMembership::new(Some(id), m);
            }
        }
        applied = Some(id);
        ControlFlow::Continue(())
    })?;
    if let Some(e) = problem {
        return Err(e.into());
    }
    identity::check_level(state.level, FeatureLevel::KNOWN)?;
    let peer_stores = PeerStores::open(engine.clone())?;
    let vote: Option<Vote> = record::get(&**engine, Keyspace::Meta, VOTE_KEY)?;
    let Some(last) = applied else { return Err(OfflineError::NoGroup) };
    if let Some(batch) = identity::backfill_generation(&**engine)? {
        write_blocking(&**engine, batch)?;
    }
    let StoreIdentity { node_id, control_plane, store, generation, ended, .. } = own;
    let generation = generation.or_first();
    let current = |(id, peer): (&u64, &Peer)| {
        let address = state.nodes.moved.get(id).unwrap_or(&peer.address).clone();
        (*id, Peer { name: peer.name.clone(), address })
    };
    let nodes = membership.membership().nodes().map(current).collect();
    Ok(StoreContents {
        node_id,
        control_plane,
        store,
        generation,
        ended,
        removed: removal::is_removed(&**engine)?,
        vote_term: vote.map_or(0, |vote| vote.leader_id.term),
        last: (last.leader_id.term, last.index),
        peers: membership
            .membership()
            .nodes()
            .filter_map(|(id, _)| Some((*id, peer_stores.get(*id)?)))
            .collect(),
        voters: membership.membership().get_joint_config().clone(),
        nodes,
        state,
    })
}

/// Returns `true` if the store has an identity, which means that it has been used.
pub fn is_used(engine: &dyn KvEngine) -> Result<bool, OfflineError> {
    Ok(StoreIdentity::load(engine)?.is_some())
}

/// Marks a Raft store so that it never votes or leads again, allowing the control plane to be
/// recovered on the controller `beneficiary` only. Idempotent. Fails if the store was retired for
/// another controller, because the receipt for that may already have been used in a recovery.
pub fn retire(
    engine: &dyn KvEngine,
    beneficiary: &RecoveringController,
) -> Result<(), OfflineError> {
    let mut own = StoreIdentity::load(engine)?.ok_or(OfflineError::Empty)?;
    match &own.ended {
        None => {}
        Some(EndOfService::RetiredFor(before)) if before == beneficiary => return Ok(()),
        Some(EndOfService::RetiredFor(before)) => {
            return Err(OfflineError::RetiredBefore(Some(before.name.clone())));
        }
        Some(EndOfService::Retired) => return Err(OfflineError::RetiredBefore(None)),
        Some(EndOfService::Superseded { by }) => return Err(OfflineError::Superseded(*by)),
    }
    own.ended = Some(EndOfService::RetiredFor(beneficiary.clone()));
    let mut batch = Batch::new();
    own.put(&mut batch)?;
    Ok(write_blocking(engine, batch)?)
}

/// Initial contents of the Raft store for a new control plane generation, created by a recovery or
/// restore.
#[derive(Debug, Clone)]
pub struct NewGeneration {
    /// Node ID of the only voter in the new Raft group.
    pub node_id: u64,
    /// Name and address of the only voter in the new Raft group.
    pub peer: Peer,
    /// Name of the control plane.
    pub control_plane: String,
    pub store: StoreId,
    pub generation: Generation,
    /// Raft term and log index at which the new generation's state starts. Later than everything
    /// known from older generations.
    pub at: (u64, u64),
    pub state: ControlState,
}

/// Replaces all contents of the store with a recovered control plane: a new Raft group, with a
/// higher generation, whose only voter is this node.
pub fn begin_generation(
    engine: &dyn KvEngine,
    initial: &NewGeneration,
) -> Result<(), OfflineError> {
    let NewGeneration { node_id, peer, control_plane, store, generation, at, state } = initial;
    let (term, index) = *at;
    let at = log_id(term, index);
    let nodes = BTreeMap::from([(*node_id, peer.clone())]);
    let membership = Membership::new(vec![BTreeSet::from([*node_id])], nodes)
        .map_err(|e| OfflineError::Membership(e.to_string()))?;
    let meta = SnapshotMeta {
        last_log_id: Some(at),
        last_membership: StoredMembership::new(Some(at), membership),
    };
    let mut batch = Batch::new();
    // Delete peer IDs, markers and everything else about the old group.
    for space in [Keyspace::Meta, Keyspace::Log] {
        engine.range(space, &[], None, &mut |raw_key, _| {
            batch.delete(space, raw_key);
            ControlFlow::Continue(())
        })?;
    }
    let mut own = StoreIdentity::new(*node_id, control_plane, store.clone());
    own.generation = *generation;
    own.raise_level(state.level);
    own.put(&mut batch)?;
    record::put(&mut batch, Keyspace::Meta, VOTE_KEY, &Vote::new(term, *node_id))?;
    record::put(&mut batch, Keyspace::Meta, COMMITTED_KEY, &at)?;
    record::put(&mut batch, Keyspace::Meta, PURGED_KEY, &at)?;
    snapshot::put(&mut batch, &meta, &snapshot::encode_state(state, &StoredChain::default())?)?;
    Ok(write_blocking(engine, batch)?)
}

/// Writes with a sync and blocks. Needs no async runtime.
fn write_blocking(engine: &dyn KvEngine, batch: Batch) -> Result<(), Error> {
    let (tx, rx) = mpsc::channel();
    engine.submit(batch, true, Box::new(move |result| drop(tx.send(result))));
    rx.recv().unwrap_or(Err(Error::Closed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::kv_mem::KvMem;

    #[test]
    fn new_generation_discards_old_group_metadata() {
        let engine: Arc<dyn KvEngine> = Arc::new(KvMem::new());
        let mut batch = Batch::new();
        for key in [&b"removed"[..], b"peer/12345678", b"a later version's"] {
            record::put(&mut batch, Keyspace::Meta, key, &true).unwrap();
        }
        write_blocking(&*engine, batch).unwrap();
        assert!(removal::is_removed(&*engine).unwrap());
        let initial = NewGeneration {
            node_id: 1,
            peer: Peer { name: "n1".to_owned(), address: "h1:1".to_owned() },
            control_plane: "cp".to_owned(),
            store: StoreId::from_bytes([1; 16]),
            generation: Generation(9),
            at: (5, 41),
            state: ControlState::default(),
        };
        begin_generation(&*engine, &initial).unwrap();
        let mut keys = Vec::new();
        let mut note = |key: &[u8], _: &[u8]| {
            keys.push(String::from_utf8_lossy(key).into_owned());
            ControlFlow::Continue(())
        };
        engine.range(Keyspace::Meta, &[], None, &mut note).unwrap();
        assert_eq!(keys.len(), 4, "{keys:?}");
        assert!(!read(&engine).unwrap().removed);
    }
}

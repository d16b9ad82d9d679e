//! Store identities: this node's own, and those remembered for its peers.
//!
//! A controller whose disk was wiped has forgotten its vote and its acknowledgments. As a voter
//! under its old node ID it could help elect a leader that lacks entries it once acknowledged. So
//! every store has a random ID that every message carries. A peer durably remembers the first ID it
//! saw for a node and refuses any other.
//!
//! The identity also holds the store's feature level. It is on disk before any state of that level
//! is published or stored, so that an older version refuses the store with a clear error.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::AsyncRuntime;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_types::lock::MutexExt;
use rand::Rng;
use serde::{Deserialize, Serialize};

use crate::storage::kv::{Batch, Error, Keyspace, KvEngine};
use crate::storage::log_store::{submit_synced, write_synced};
use crate::storage::record;
use crate::transport::wire::{PeerRefusal, StoreId};

const IDENTITY_KEY: &[u8] = b"identity";
const PEER_PREFIX: &[u8] = b"peer/";
/// Format version of the store.
const FORMAT: u32 = 1;
/// Format version of a Raft store whose state uses a feature level above the first. Releases that
/// predate feature levels refuse to open it.
const FORMAT_OF_LEVELS: u32 = 2;

/// The identity record of this node's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreIdentity {
    pub(crate) format: u32,
    pub(crate) node_id: u64,
    pub(crate) control_plane: String,
    pub(crate) store: StoreId,
    /// Control plane generation of the Raft group that this store belongs to; none before it has
    /// joined one.
    #[serde(default)]
    pub(crate) generation: Generation,
    /// Highest feature level that the stored state may use. Versions that do not support it refuse
    /// the store.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    pub(crate) level: FeatureLevel,
    /// Set once the store is permanently out of service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ended: Option<EndOfService>,
}

/// Reason why a store is permanently out of service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndOfService {
    /// The operator permanently disabled this Raft store without naming the controller on which the
    /// control plane is to be recovered. A safe recovery needs a majority of the old stores to be
    /// disabled, and this one does not count toward it.
    Retired,
    /// The operator permanently disabled this Raft store so that the control plane can be recovered
    /// on the given controller. It counts toward a majority only for that controller, so that two
    /// recoveries of the same Raft group cannot both have a majority.
    RetiredFor(RecoveringController),
    /// A recovered control plane with a higher generation has replaced this store's Raft group.
    Superseded { by: Generation },
}

/// The surviving controller on which the control plane is to be recovered, and for which other
/// controllers' stores are retired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveringController {
    /// Node ID.
    pub id: u64,
    /// Node name.
    pub name: String,
}

impl StoreIdentity {
    pub(crate) fn new(node_id: u64, control_plane: &str, store: StoreId) -> Self {
        let control_plane = control_plane.to_owned();
        let (generation, level, ended) = (Generation::NONE, FeatureLevel::FIRST, None);
        Self { format: FORMAT, node_id, control_plane, store, generation, level, ended }
    }

    pub(crate) fn raise_level(&mut self, level: FeatureLevel) {
        if level > self.level {
            (self.format, self.level) = (FORMAT_OF_LEVELS, level);
        }
    }

    pub(crate) fn load(engine: &dyn KvEngine) -> Result<Option<Self>, IdentityError> {
        match record::get::<Self>(engine, Keyspace::Meta, IDENTITY_KEY)? {
            Some(identity) if !matches!(identity.format, FORMAT | FORMAT_OF_LEVELS) => {
                Err(IdentityError::Format { got: identity.format })
            }
            identity => Ok(identity),
        }
    }

    pub(crate) fn put(&self, batch: &mut Batch) -> Result<(), Error> {
        record::put(batch, Keyspace::Meta, IDENTITY_KEY, self)
    }
}

/// Serializes all changes to an open store's identity, so that none overwrites another that has not
/// reached the disk yet.
pub(crate) struct IdentityManager {
    engine: Arc<dyn KvEngine>,
    supported_level: FeatureLevel,
    identity: Mutex<Option<StoreIdentity>>,
}

impl IdentityManager {
    /// Loads the Raft store's identity record. Fails if the stored state may use features newer
    /// than `supported`, the highest feature level of this version.
    pub(crate) fn open(
        engine: Arc<dyn KvEngine>,
        supported: FeatureLevel,
    ) -> Result<Self, IdentityError> {
        let identity = StoreIdentity::load(&*engine)?;
        let manager = Self { engine, supported_level: supported, identity: Mutex::new(identity) };
        manager.check(manager.level())?;
        Ok(manager)
    }

    fn lock(&self) -> MutexGuard<'_, Option<StoreIdentity>> {
        self.identity.lock_unpoisoned()
    }

    /// The control plane generation of the Raft group that this store belongs to.
    pub(crate) fn generation(&self) -> Generation {
        self.lock().as_ref().map_or(Generation::NONE, |identity| identity.generation)
    }

    fn level(&self) -> FeatureLevel {
        self.lock().as_ref().map_or(FeatureLevel::FIRST, |identity| identity.level)
    }

    fn check(&self, level: FeatureLevel) -> Result<(), IdentityError> {
        check_level(level, self.supported_level)
    }

    /// Durably records a feature level before any state uses it, so that older versions refuse the
    /// store. Fails with [`IdentityError::Level`] if this version does not support it.
    pub(crate) async fn raise_level<RT: AsyncRuntime>(
        &self,
        level: FeatureLevel,
    ) -> Result<(), IdentityError> {
        self.check(level)?;
        if level <= self.level() {
            return Ok(());
        }
        self.update::<RT>(|identity| identity.raise_level(level)).await
    }

    /// Durably records the control plane generation of the Raft group that this store belongs to.
    pub(crate) async fn set_generation<RT: AsyncRuntime>(
        &self,
        generation: Generation,
    ) -> Result<(), IdentityError> {
        self.update::<RT>(|identity| identity.generation = generation).await
    }

    /// Durably records that the store is permanently out of service.
    pub(crate) async fn end_service<RT: AsyncRuntime>(
        &self,
        ended: EndOfService,
    ) -> Result<(), IdentityError> {
        self.update::<RT>(|identity| identity.ended = Some(ended)).await
    }

    async fn update<RT: AsyncRuntime>(
        &self,
        change: impl FnOnce(&mut StoreIdentity),
    ) -> Result<(), IdentityError> {
        let written = {
            let mut identity = self.lock();
            let Some(identity) = identity.as_mut() else { return Ok(()) };
            change(identity);
            let mut batch = Batch::new();
            identity.put(&mut batch)?;
            // Submitted under the lock, so that changes reach the disk in order.
            submit_synced::<RT>(&*self.engine, batch)
        };
        Ok(written.await.unwrap_or(Err(Error::Closed))?)
    }
}

/// Rejects a feature level that this version does not support.
pub(crate) fn check_level(
    level: FeatureLevel,
    supported: FeatureLevel,
) -> Result<(), IdentityError> {
    if level <= supported {
        Ok(())
    } else {
        Err(IdentityError::Level { got: level, known: supported })
    }
}

/// Builds the write that upgrades a Raft store from a release without generation numbers (which
/// tell Raft groups from before and after a recovery apart) by assigning it the first one. Returns
/// `None` if nothing needs writing.
pub(crate) fn backfill_generation(engine: &dyn KvEngine) -> Result<Option<Batch>, IdentityError> {
    let Some(mut identity) = StoreIdentity::load(engine)? else { return Ok(None) };
    if identity.generation != Generation::NONE {
        return Ok(None);
    }
    identity.generation = Generation::FIRST;
    let mut batch = Batch::new();
    identity.put(&mut batch)?;
    Ok(Some(batch))
}

/// The store cannot be used by this node or this version.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    Store(#[from] Error),
    /// The store was created for another node or control plane.
    #[error(
        "the Raft store belongs to node {node_id} of control plane {control_plane:?}: check \
         node.id, control_plane and node.data_dir in hanode.toml"
    )]
    Foreign { node_id: u64, control_plane: String },
    #[error(
        "this controller's Raft store was retired by `hactl retire`: it can no longer vote or \
         become the Raft leader. Move its raft directory away, and add this node to the current \
         control plane with `hactl node add`"
    )]
    Retired,
    #[error(
        "this controller belongs to control plane generation {own}, but the control plane was \
         recovered without it as generation {by}: it can no longer vote or become the Raft \
         leader. Move its raft directory away, and add this node to the current control plane \
         with `hactl node add`"
    )]
    Superseded {
        /// The control plane generation that this controller belongs to. Each recovery from a lost
        /// majority starts a higher one.
        own: Generation,
        /// The higher generation of a recovered control plane that has replaced this controller's
        /// Raft group.
        by: Generation,
    },
    #[error(
        "the control plane uses feature level {got}, but this version of hanode supports only up \
         to level {known}. Reinstall the newer version that all nodes ran before, or a later \
         one, on this node"
    )]
    Level {
        /// Feature level that the stored control plane state uses.
        got: FeatureLevel,
        /// Highest feature level that this release supports.
        known: FeatureLevel,
    },
    #[error(
        "the Raft store has format version {got}, but this version of hanode supports only up to \
         {FORMAT_OF_LEVELS}"
    )]
    Format { got: u32 },
}

/// Reads the store's ID, or generates one for a new store. The ID is on disk before this returns.
pub async fn load_or_create<RT: AsyncRuntime>(
    engine: &dyn KvEngine,
    node_id: u64,
    control_plane: &str,
) -> Result<StoreId, IdentityError> {
    if let Some(identity) = StoreIdentity::load(engine)? {
        if identity.node_id != node_id || identity.control_plane != control_plane {
            let StoreIdentity { node_id, control_plane, .. } = identity;
            return Err(IdentityError::Foreign { node_id, control_plane });
        }
        return match identity.ended {
            None => Ok(identity.store),
            Some(EndOfService::Retired | EndOfService::RetiredFor(_)) => {
                Err(IdentityError::Retired)
            }
            Some(EndOfService::Superseded { by }) => {
                Err(IdentityError::Superseded { own: identity.generation, by })
            }
        };
    }
    if engine.last(Keyspace::Log)?.is_some() {
        return Err(IdentityError::Store(Error::Corrupt {
            what: "identity".to_owned(),
            reason: "the record is missing, but the Raft log is not empty".to_owned(),
        }));
    }
    let mut bytes = [0; 16];
    RT::thread_rng().fill_bytes(&mut bytes);
    let store = StoreId::from_bytes(bytes);
    let mut batch = Batch::new();
    StoreIdentity::new(node_id, control_plane, store.clone()).put(&mut batch)?;
    write_synced::<RT>(engine, batch).await?;
    Ok(store)
}

struct PeerStore {
    store: StoreId,
    on_disk: bool,
}

/// The first Raft store ID seen for each peer, remembered to detect a peer whose disk was wiped.
pub struct PeerStores {
    engine: Arc<dyn KvEngine>,
    known: Mutex<BTreeMap<u64, PeerStore>>,
}

impl PeerStores {
    /// Loads the remembered store IDs.
    pub fn open(engine: Arc<dyn KvEngine>) -> Result<Self, Error> {
        let mut known = BTreeMap::new();
        let mut problem = None;
        let mut end = PEER_PREFIX.to_vec();
        end.push(0xff);
        engine.range(Keyspace::Meta, PEER_PREFIX, Some(&end), &mut |key, raw| {
            match record::decode::<(u64, StoreId)>(Keyspace::Meta, key, raw) {
                Ok((node, store)) => {
                    known.insert(node, PeerStore { store, on_disk: true });
                }
                Err(e) => problem = Some(e),
            }
            std::ops::ControlFlow::Continue(())
        })?;
        match problem {
            Some(e) => Err(e),
            None => Ok(Self { engine, known: Mutex::new(known) }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, PeerStore>> {
        self.known.lock_unpoisoned()
    }

    /// Returns the store ID remembered for `node`.
    pub fn get(&self, node: u64) -> Option<StoreId> {
        self.lock().get(&node).map(|k| k.store.clone())
    }

    /// Admits `node` if `store` matches its remembered ID. A first ID is on disk before this
    /// returns; only then may the node's votes and acknowledgments count.
    pub async fn admit<RT: AsyncRuntime>(
        &self,
        node: u64,
        store: &StoreId,
    ) -> Result<(), PeerRefusal> {
        {
            let mut known = self.lock();
            let entry = known
                .entry(node)
                .or_insert_with(|| PeerStore { store: store.clone(), on_disk: false });
            if entry.store != *store && !without(Mutant::OtherStoreAdmitted) {
                return Err(PeerRefusal::OtherStore {
                    node,
                    known: entry.store.clone(),
                    got: store.clone(),
                });
            }
            if entry.on_disk {
                return Ok(());
            }
        }
        let not_ready = |e: Error| PeerRefusal::NotReady(e.to_string());
        let mut batch = Batch::new();
        let key = [PEER_PREFIX, &node.to_be_bytes()].concat();
        record::put(&mut batch, Keyspace::Meta, &key, &(node, store)).map_err(not_ready)?;
        write_synced::<RT>(&*self.engine, batch).await.map_err(not_ready)?;
        if let Some(entry) = self.lock().get_mut(&node) {
            entry.on_disk = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_host::boot_runtime::BootRuntime;

    use super::*;
    use crate::storage::kv_mem::KvMem;

    type Rt = BootRuntime;

    #[test]
    fn a_store_keeps_its_identity_and_serves_one_node() {
        Rt::new(1).block_on(async {
            let engine = KvMem::new();
            let store_id = load_or_create::<Rt>(&engine, 1, "cp").await.unwrap();
            assert_eq!(engine.losable_writes(), 0, "the store ID is durable before it is returned");
            assert_eq!(load_or_create::<Rt>(&engine, 1, "cp").await.unwrap(), store_id);
            for (node, control_plane) in [(2, "cp"), (1, "other")] {
                let refused = load_or_create::<Rt>(&engine, node, control_plane).await;
                assert!(matches!(refused, Err(IdentityError::Foreign { node_id: 1, .. })));
            }
            let other = load_or_create::<Rt>(&KvMem::new(), 1, "cp").await.unwrap();
            assert_ne!(store_id, other);
        });
    }

    #[test]
    fn raft_log_without_identity_is_corruption() {
        Rt::new(1).block_on(async {
            let engine = KvMem::new();
            load_or_create::<Rt>(&engine, 1, "cp").await.unwrap();
            let mut batch = Batch::new();
            batch.put(Keyspace::Log, [0; 8], Vec::new());
            batch.delete(Keyspace::Meta, IDENTITY_KEY);
            write_synced::<Rt>(&engine, batch).await.unwrap();
            let refused = load_or_create::<Rt>(&engine, 1, "cp").await;
            assert!(matches!(refused, Err(IdentityError::Store(Error::Corrupt { .. }))));
        });
    }

    #[test]
    fn first_peer_store_id_survives_a_crash() {
        Rt::new(1).block_on(async {
            let (first, second) = (StoreId::from_bytes([1; 16]), StoreId::from_bytes([2; 16]));
            let engine = KvMem::new();
            let peers = PeerStores::open(Arc::new(engine.clone())).unwrap();
            assert_eq!(peers.get(7), None);
            peers.admit::<Rt>(7, &first).await.unwrap();
            peers.admit::<Rt>(7, &first).await.unwrap();
            assert!(matches!(
                peers.admit::<Rt>(7, &second).await,
                Err(PeerRefusal::OtherStore { node: 7, .. })
            ));
            let peers = PeerStores::open(Arc::new(engine.crash(0))).unwrap();
            assert_eq!(peers.get(7), Some(first));
            assert!(peers.admit::<Rt>(7, &second).await.is_err());
            peers.admit::<Rt>(8, &second).await.unwrap();
        });
    }
}

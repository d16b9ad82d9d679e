//! The Raft state machine, a thin wrapper around `quorate_domain::apply`.
//!
//! Holds the state in memory, publishes it and builds snapshots. The meaning of commands is defined
//! in `domain`.
//!
//! The state is not written to disk for each entry. The log is durable, the commit index is stored
//! with it, and the log is never purged beyond the last snapshot. A restart loads the snapshot and
//! reapplies the log after it, which gives the same state because `apply` is pure.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{AsyncRuntime, EntryPayload, Membership, OptionalSend, RaftSnapshotBuilder};
use quorate_domain::apply::RaftPosition;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::{CommandReply, ControlState};
use quorate_host::watch;

use crate::fork::{DigestChain, StoredChain};
use crate::storage::identity::IdentityManager;
use crate::storage::kv::{Error, KvEngine};
use crate::storage::log_store::LogStore;
use crate::storage::log_tail::next_index;
use crate::storage::snapshot::{
    SnapshotStore, decode_preamble, decode_state, encode_state, is_compressed, to_batch,
};
use crate::types::{
    Entry, LogId, Peer, Proposal, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// Maximum number of Raft entries applied before the state is published to subscribers, so that a
/// long catch-up shows progress.
const PUBLISH_ENTRIES_MAX: usize = 64;

/// Minimum number of entries between two snapshots, per cluster. A snapshot costs time in
/// proportion to the clusters, so this keeps its cost per entry constant.
const SNAPSHOT_ENTRIES_PER_CLUSTER: u64 = 4;
/// Number of different snapshot intervals among the controllers. Writing a large snapshot delays a
/// controller's Raft log, so a majority must not do that at the same time.
const SNAPSHOT_INTERVALS: u64 = 5;
/// Largest state, in clusters or in serialized bytes, that is encoded or decoded on a runtime
/// worker. A larger one gets a thread, so that it delays no heartbeat or lease renewal.
const INLINE_CLUSTERS_MAX: usize = 16;
const INLINE_BYTES_MAX: usize = 1 << 20;

/// The control plane state as of the last applied Raft log entry.
#[derive(Debug, Clone, Default)]
pub struct AppliedState {
    pub state: Arc<ControlState>,
    /// Index of the last applied entry; also 0 before the first.
    pub index: u64,
    /// Raft term of the last applied entry. It must not be used as a fencing token for PostgreSQL
    /// primaries.
    pub term: u64,
}

pub struct StateMachine {
    state: Arc<ControlState>,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    snapshots: SnapshotStore,
    /// Number of entries between two snapshots of a large state, per cluster.
    snapshot_entries_per_cluster: u64,
    /// Persists the feature level of the store.
    identity: Option<Arc<IdentityManager>>,
    chain: DigestChain,
    publish: watch::Sender<Arc<AppliedState>>,
}

impl StateMachine {
    /// Creates an empty state machine on `engine`. Before anything else, openraft installs the
    /// stored snapshot and applies the committed log after it.
    pub fn open(
        engine: Arc<dyn KvEngine>,
    ) -> Result<(Self, watch::Receiver<Arc<AppliedState>>), Error> {
        let (publish, applied) = watch::channel(Arc::default());
        let machine = Self {
            state: Arc::default(),
            last_applied: None,
            membership: StoredMembership::default(),
            snapshots: SnapshotStore::open(engine)?,
            snapshot_entries_per_cluster: SNAPSHOT_ENTRIES_PER_CLUSTER,
            identity: None,
            chain: DigestChain::default(),
            publish,
        };
        Ok((machine, applied))
    }

    /// Gives this controller its own interval between large snapshots.
    pub(crate) fn staggered(self, node_id: u64) -> Self {
        let entries = SNAPSHOT_ENTRIES_PER_CLUSTER + node_id % SNAPSHOT_INTERVALS;
        Self { snapshot_entries_per_cluster: entries, ..self }
    }

    /// Attaches the store identity, in which the feature level of the state is recorded.
    pub(crate) fn with_identity(self, identity: Arc<IdentityManager>) -> Self {
        Self { identity: Some(identity), ..self }
    }

    /// Attaches the digest chain that this controller compares with its peers.
    pub(crate) fn with_chain(self, chain: DigestChain) -> Self {
        Self { chain, ..self }
    }

    /// Records a feature level in the store, so that older versions refuse to open it. Must happen
    /// before any state uses that level.
    async fn record_level<RT: AsyncRuntime>(&self, level: FeatureLevel) -> Result<(), io::Error> {
        match &self.identity {
            Some(identity) => identity.raise_level::<RT>(level).await.map_err(io::Error::other),
            None => Ok(()),
        }
    }

    /// Checks that the stored snapshot covers all entries purged from `log`. Otherwise openraft
    /// would start with an empty state.
    pub fn check_snapshot_covers_purged<RT: AsyncRuntime>(
        &self,
        log: &LogStore<RT>,
    ) -> Result<(), Error> {
        let (covered, begins) = (self.snapshots.covered(), next_index(log.purged()));
        if covered >= begins {
            return Ok(());
        }
        let reason = format!(
            "the snapshot covers {covered} entries, but the Raft log starts at index {begins}"
        );
        Err(Error::Corrupt { what: "snapshot".to_owned(), reason })
    }

    fn apply_one(&mut self, entry: Entry) -> CommandReply {
        let LogId { leader_id, index } = entry.log_id;
        self.last_applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => CommandReply::default(),
            EntryPayload::Normal(proposal) => {
                // Copies the state once per publication, not once per entry.
                let position = RaftPosition { term: leader_id.term, index };
                let reply = proposal.apply(Arc::make_mut(&mut self.state), position);
                // Below this level, a snapshot may come from a version that keeps no chain.
                if self.state.level >= FeatureLevel::FOURTH {
                    self.chain.extend(entry.log_id, &proposal);
                }
                reply
            }
            EntryPayload::Membership(membership) => {
                note_membership(Arc::make_mut(&mut self.state), &membership);
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                CommandReply::default()
            }
        }
    }

    /// Publishes the applied state to subscribers before replying to proposals, so that a client
    /// reads its own write.
    fn publish<RT: AsyncRuntime>(
        &mut self,
        replies: &mut Vec<(ApplyResponder<TypeConfig<RT>>, CommandReply)>,
    ) {
        self.publish.send_replace(Arc::new(AppliedState {
            state: self.state.clone(),
            index: self.last_applied.map_or(0, |id| id.index),
            term: self.last_applied.map_or(0, |id| id.leader_id.term),
        }));
        for (responder, reply) in replies.drain(..) {
            responder.send(reply);
        }
    }

    /// Checks whether enough entries were applied to justify a snapshot of a state of this size.
    fn is_snapshot_due(&self) -> bool {
        let entries = next_index(self.last_applied).saturating_sub(self.snapshots.covered());
        !is_large(&self.state)
            || entries >= self.snapshot_entries_per_cluster * self.state.clusters.len() as u64
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() }
    }
}

fn is_large(state: &ControlState) -> bool {
    state.clusters.len() > INLINE_CLUSTERS_MAX
}

/// Runs `work` on its own thread if `is_slow`, and otherwise inline.
async fn offload<RT: AsyncRuntime, T: Send + 'static>(
    is_slow: bool,
    work: impl FnOnce() -> Result<T, io::Error> + Send + 'static,
) -> Result<T, io::Error> {
    if is_slow { RT::spawn_blocking(work).await? } else { work() }
}

fn invalid_data(error: serde_json::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn note_membership(state: &mut ControlState, membership: &Membership<u64, Peer>) {
    let nodes = membership.nodes();
    let nodes = nodes.map(|(id, p)| (*id, (p.name.clone(), p.address.clone())));
    state.nodes.apply_membership(membership.get_joint_config(), &nodes.collect());
}

impl<RT: AsyncRuntime> RaftStateMachine<TypeConfig<RT>> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder<RT>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig<RT>>, io::Error>> + Unpin + OptionalSend,
    {
        let mut replies = Vec::new();
        let mut unpublished = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = match next {
                Ok(next) => next,
                Err(e) => {
                    self.publish(&mut replies);
                    return Err(e);
                }
            };
            if let EntryPayload::Normal(Proposal::Level(command)) = &entry.payload
                && let Err(e) = self.record_level::<RT>(command.raise_level).await
            {
                self.publish(&mut replies);
                return Err(e);
            }
            let reply = self.apply_one(entry);
            replies.extend(responder.map(|responder| (responder, reply)));
            unpublished += 1;
            if unpublished == PUBLISH_ENTRIES_MAX {
                self.publish(&mut replies);
                unpublished = 0;
            }
        }
        if unpublished > 0 {
            self.publish(&mut replies);
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder<RT>> {
        if !force && !self.is_snapshot_due() {
            return None;
        }
        Some(RaftStateMachine::<TypeConfig<RT>>::get_snapshot_builder(self).await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<RT> {
        SnapshotBuilder {
            state: self.state.clone(),
            meta: self.meta(),
            chain: self.chain.stored(),
            snapshots: self.snapshots.clone(),
            runtime: std::marker::PhantomData,
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Vec<u8>,
    ) -> Result<(), io::Error> {
        let is_slow = snapshot.len() > INLINE_BYTES_MAX || is_compressed(&snapshot);
        // Check the level first: a state of an unknown level may not be parsable.
        let (preamble, snapshot) = offload::<RT, _>(is_slow, move || {
            Ok((decode_preamble(&snapshot).map_err(invalid_data)?, snapshot))
        })
        .await?;
        self.record_level::<RT>(preamble.level).await?;
        let stored_meta = meta.clone();
        let (mut state, batch) = offload::<RT, _>(is_slow, move || {
            let state = decode_state(&snapshot).map_err(invalid_data)?;
            Ok((state, to_batch(&stored_meta, &snapshot)?))
        })
        .await?;
        self.snapshots.save::<RT>(meta, batch).await?;
        if state.nodes.members.is_empty() {
            // The snapshot is from a version that did not store the nodes. Every node derives the
            // same ones from its membership.
            note_membership(&mut state, meta.last_membership.membership());
        }
        self.state = Arc::new(state);
        self.chain.restore(preamble.chain);
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.publish::<RT>(&mut Vec::new());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshots = self.snapshots.clone();
        offload::<RT, _>(is_large(&self.state), move || Ok(snapshots.load()?)).await
    }
}

/// Builds and stores a Raft snapshot of the control plane state as of this builder's creation.
pub struct SnapshotBuilder<RT> {
    state: Arc<ControlState>,
    meta: SnapshotMeta,
    chain: StoredChain,
    snapshots: SnapshotStore,
    runtime: std::marker::PhantomData<fn() -> RT>,
}

impl<RT: AsyncRuntime> RaftSnapshotBuilder<TypeConfig<RT>> for SnapshotBuilder<RT> {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (state, meta, chain) = (self.state.clone(), self.meta.clone(), self.chain.clone());
        let (batch, data) = offload::<RT, _>(is_large(&state), move || {
            let data = encode_state(&state, &chain)?;
            Ok((to_batch(&meta, &data)?, data))
        })
        .await?;
        self.snapshots.save::<RT>(&self.meta, batch).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: data })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use quorate_domain::state::feature_level::RaiseLevelCommand;
    use quorate_domain::state::{ClusterSpec, ClusterState};
    use quorate_host::boot_runtime::BootRuntime;

    use super::*;
    use crate::storage::kv_mem::KvMem;
    use crate::types::log_id;

    type Types = TypeConfig<BootRuntime>;

    async fn builder_at(
        machine: &mut StateMachine,
        index: u64,
    ) -> Option<SnapshotBuilder<BootRuntime>> {
        machine.last_applied = Some(log_id(1, index));
        RaftStateMachine::<Types>::try_create_snapshot_builder(machine, false).await
    }

    #[tokio::test]
    async fn snapshot_interval_grows_with_the_clusters() {
        let open = || StateMachine::open(Arc::new(KvMem::new())).unwrap();
        let (mut machine, _) = open();
        assert!(builder_at(&mut machine, 1).await.is_some());
        let cluster = ClusterState::new(ClusterSpec::new(Vec::new()));
        let names = (0..3000).map(|n| quorate_types::ClusterName::new(format!("c{n}")).unwrap());
        let clusters = names.map(|name| (name, cluster.clone().into()));
        Arc::make_mut(&mut machine.state).clusters.extend(clusters);

        assert!(builder_at(&mut machine, 10_000).await.is_none());
        let built = builder_at(&mut machine, 12_000).await.unwrap().build_snapshot().await.unwrap();
        assert!(builder_at(&mut machine, 22_000).await.is_none());
        assert!(builder_at(&mut machine, 24_000).await.is_some());

        assert!(built.snapshot.len() > INLINE_BYTES_MAX);
        let (mut follower, _) = open();
        RaftStateMachine::<Types>::install_snapshot(&mut follower, &built.meta, built.snapshot)
            .await
            .unwrap();
        assert!(follower.state.clusters == machine.state.clusters);
    }

    #[tokio::test]
    async fn snapshot_carries_the_digest_chain() {
        let open = || StateMachine::open(Arc::new(KvMem::new())).unwrap().0;
        let (mut leader, mut follower) = (open(), open());
        let command = Proposal::Level(RaiseLevelCommand { raise_level: FeatureLevel::FOURTH });
        leader.apply_one(Entry { log_id: log_id(1, 1), payload: EntryPayload::Normal(command) });
        let built = builder_at(&mut leader, 1).await.unwrap().build_snapshot().await.unwrap();
        RaftStateMachine::<Types>::install_snapshot(&mut follower, &built.meta, built.snapshot)
            .await
            .unwrap();
        assert!(leader.chain.end().is_some());
        assert_eq!(follower.chain.stored(), leader.chain.stored());
    }

    #[tokio::test]
    async fn old_snapshot_derives_nodes_from_its_membership() {
        let peer = |id: u64| Peer { name: format!("n{id}"), address: format!("h{id}:1") };
        let nodes: BTreeMap<u64, Peer> = (1..=4).map(|id| (id, peer(id))).collect();
        let membership =
            Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).expect("create the membership");
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(2, 9)),
            last_membership: StoredMembership::new(Some(log_id(1, 4)), membership),
        };
        let (mut machine, applied) = StateMachine::open(Arc::new(KvMem::new())).unwrap();
        let data = serde_json::to_vec(&ControlState::default()).unwrap();
        RaftStateMachine::<TypeConfig<BootRuntime>>::install_snapshot(&mut machine, &meta, data)
            .await
            .unwrap();
        let state = applied.get().state.clone();
        let voters: Vec<_> = state.nodes.voters().map(|(id, n)| (*id, n.name.as_str())).collect();
        assert_eq!(voters, [(1, "n1"), (2, "n2"), (3, "n3")]);
        assert_eq!((state.nodes.members.len(), state.nodes.next_id), (4, 5));
        // Nodes that are already in the state are not overwritten.
        let mut stored = (*state).clone();
        stored.nodes.members.remove(&4);
        let data = serde_json::to_vec(&stored).unwrap();
        RaftStateMachine::<TypeConfig<BootRuntime>>::install_snapshot(&mut machine, &meta, data)
            .await
            .unwrap();
        assert_eq!(*applied.get().state, stored);
    }
}

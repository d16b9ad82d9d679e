//! Simulated Raft node that uses its store as Raft does and records everything that it wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::stream;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, Membership};
use quorate_domain::{ControlState, RaftPosition, apply};
use quorate_raft::storage::identity::{PeerStores, load_or_create};
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::storage::log_store::LogStore;
use quorate_raft::storage::state_machine::StateMachine;
use quorate_raft::transport::wire::StoreId;
use quorate_raft::types::{
    Entry, LeaderId, LogId, Peer, Proposal, SnapshotMeta, StoredMembership, Vote, log_id,
};

use super::{CONTROL_PLANE, RecoveredStore, Rt, Types};
use crate::input::FuzzInput;
use crate::{generate, states};

pub struct SimulatedRaftNode {
    pub engine: KvMem,
    pub vote: Option<Vote>,
    store: StoreId,
    log: LogStore<Rt>,
    machine: StateMachine,
    peers: PeerStores,
    term: u64,
    /// Current entries of the Raft log, and all entries that it ever held.
    entries: BTreeMap<u64, Entry>,
    all_written: BTreeMap<u64, Vec<Entry>>,
    last: Option<LogId>,
    committed: Option<LogId>,
    /// State after each committed entry.
    states: BTreeMap<Option<u64>, ControlState>,
    /// Last index covered by a snapshot.
    snapshot: Option<u64>,
}

fn index(id: Option<LogId>) -> Option<u64> {
    id.map(|id| id.index)
}

fn membership() -> Membership<u64, Peer> {
    let peers =
        (1..=3).map(|id| (id, Peer { name: format!("n{id}"), address: format!("n{id}:7400") }));
    Membership::new(vec![BTreeSet::from([1, 2, 3])], peers.collect::<BTreeMap<_, _>>())
        .expect("a valid membership")
}

impl SimulatedRaftNode {
    pub async fn new() -> Self {
        let engine = KvMem::new();
        let shared = || Arc::new(engine.clone());
        let store =
            load_or_create::<Rt>(&engine, 1, CONTROL_PLANE).await.expect("create the store");
        Self {
            vote: None,
            store,
            log: LogStore::open(shared()).expect("open the Raft log"),
            machine: StateMachine::open(shared()).expect("open the state machine").0,
            peers: PeerStores::open(shared()).expect("load the peer store IDs"),
            term: 0,
            entries: BTreeMap::new(),
            all_written: BTreeMap::new(),
            last: None,
            committed: None,
            states: [(None, ControlState::default())].into(),
            snapshot: None,
            engine,
        }
    }

    pub async fn run_operation(&mut self, input: &mut FuzzInput<'_>) {
        match input.below(12) {
            0 => self.save_vote(input).await,
            1..=4 => self.append_entries(input).await,
            5..=7 => self.commit_entries(input).await,
            8 => self.truncate_log(input).await,
            9 => self.take_snapshot(input).await,
            10 => self.install_snapshot(input).await,
            _ => {
                let peer = 2 + input.below(3) as u64;
                let store = StoreId::from_bytes([peer as u8; 16]);
                self.peers.admit::<Rt>(peer, &store).await.expect("each peer keeps its store ID");
            }
        }
    }

    async fn save_vote(&mut self, input: &mut FuzzInput<'_>) {
        self.term += 1;
        let leader_id = LeaderId { term: self.term, voted_for: 1 + input.below(3) as u64 };
        let vote = Vote { leader_id, committed: input.flag() };
        self.log.save_vote(&vote).await.expect("save");
        self.vote = Some(vote);
    }

    /// Appends entries from the current term's leader. The very first entry is the membership, in
    /// term 0.
    async fn append_entries(&mut self, input: &mut FuzzInput<'_>) {
        let mut new = Vec::new();
        let state = self.states.values().next_back().cloned().unwrap_or_default();
        for _ in 0..1 + input.below(4) {
            let next = index(self.last).map_or(0, |last| last + 1);
            let payload = match next {
                0 => EntryPayload::Membership(membership()),
                _ if input.below(4) == 1 => EntryPayload::Blank,
                _ => {
                    let command = generate::command(input, &state, states::BASE_TIME, self.term);
                    EntryPayload::Normal(Proposal::Cluster(command))
                }
            };
            // Before the first leader, only the first entry can exist.
            if next > 0 && self.term == 0 {
                break;
            }
            let log_id = log_id(if next == 0 { 0 } else { self.term }, next);
            let entry = Entry { log_id, payload };
            self.last = Some(log_id);
            self.entries.insert(next, entry.clone());
            self.all_written.entry(next).or_default().push(entry.clone());
            new.push(entry);
        }
        self.log.append(new, IOFlushed::noop()).await.expect("append");
    }

    async fn commit_entries(&mut self, input: &mut FuzzInput<'_>) {
        let from = index(self.committed).map_or(0, |i| i + 1);
        let upto = self.entries.range(from..).nth(input.below(6)).map(|(_, e)| e.log_id);
        let Some(upto) = upto else { return };
        self.log.save_committed(Some(upto)).await.expect("queue the write");
        let entries: Vec<Entry> =
            self.entries.range(from..=upto.index).map(|(_, e)| e.clone()).collect();
        for entry in &entries {
            let mut state = self.states[&index(self.committed)].clone();
            let position =
                RaftPosition { term: entry.log_id.leader_id.term, index: entry.log_id.index };
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => {
                    proposal.apply(&mut state, position);
                }
                EntryPayload::Membership(members) => {
                    let named = members.nodes();
                    let named = named.map(|(id, p)| (*id, (p.name.clone(), p.address.clone())));
                    state.nodes.apply_membership(members.get_joint_config(), &named.collect());
                }
            }
            self.committed = Some(entry.log_id);
            self.states.insert(Some(entry.log_id.index), state);
        }
        let items = entries.into_iter().map(|entry| Ok((entry, None)));
        let items = stream::iter(items);
        RaftStateMachine::<Types>::apply(&mut self.machine, items).await.expect("apply");
    }

    /// Truncates uncommitted entries, as a new leader with a different log would.
    async fn truncate_log(&mut self, input: &mut FuzzInput<'_>) {
        let from = index(self.committed).map_or(0, |i| i + 1);
        let keep = self.entries.range(from..).nth(input.below(4)).map(|(i, _)| *i);
        let Some(keep) = keep else { return };
        let Some(last_retained) = self.entries.get(&keep).map(|e| e.log_id) else { return };
        self.save_vote(input).await;
        self.log.truncate_after(Some(last_retained)).await.expect("queue the write");
        self.entries.split_off(&(keep + 1));
        self.last = Some(last_retained);
    }

    async fn take_snapshot(&mut self, input: &mut FuzzInput<'_>) {
        let Some(committed) = self.committed else { return };
        let mut builder = RaftStateMachine::<Types>::get_snapshot_builder(&mut self.machine).await;
        builder.build_snapshot().await.expect("build the snapshot");
        self.snapshot = self.snapshot.max(Some(committed.index));
        // The Raft log up to the snapshot may be purged now or later.
        if input.flag() {
            self.purge_log(committed).await;
        }
    }

    async fn purge_log(&mut self, upto: LogId) {
        self.log.purge(upto).await.expect("queue the write");
        self.entries = self.entries.split_off(&(upto.index + 1));
        if index(self.last) <= Some(upto.index) {
            self.last = Some(upto);
        }
    }

    /// Installs a snapshot from a leader that is far ahead.
    async fn install_snapshot(&mut self, input: &mut FuzzInput<'_>) {
        self.save_vote(input).await;
        let ahead = index(self.last).unwrap_or(0) + 1 + input.below(5) as u64;
        let upto = log_id(self.term, ahead);
        let mut state = self.states.values().next_back().cloned().unwrap_or_default();
        let command = generate::command(input, &state, states::BASE_TIME, self.term);
        apply(&mut state, RaftPosition { term: self.term, index: ahead }, &command);
        if state.nodes.members.is_empty() {
            // An installed snapshot always includes the nodes of its membership.
            let members = membership();
            let named = members.nodes().map(|(id, p)| (*id, (p.name.clone(), p.address.clone())));
            state.nodes.apply_membership(members.get_joint_config(), &named.collect());
        }
        let meta = SnapshotMeta {
            last_log_id: Some(upto),
            last_membership: StoredMembership::new(Some(log_id(0, 0)), membership()),
        };
        let data = serde_json::to_vec(&state).expect("serialize the state");
        RaftStateMachine::<Types>::install_snapshot(&mut self.machine, &meta, data)
            .await
            .expect("install the snapshot");
        self.states.insert(Some(ahead), state);
        self.committed = Some(upto);
        self.snapshot = Some(ahead);
        self.purge_log(upto).await;
    }

    /// Checks recovery after a crash without corruption: all synced data must be present, and with
    /// `all`, everything that was written.
    pub fn assert_recovered(&self, recovered: &RecoveredStore, all: bool) {
        assert_eq!(recovered.store, self.store, "the recovered store ID differs");
        assert_eq!(recovered.vote, self.vote, "the recovered vote differs");
        self.assert_nothing_invented(recovered);
        // Every append is synced before it is acknowledged.
        for (index, entry) in &self.entries {
            assert_eq!(recovered.entries.get(index), Some(entry), "a Raft log entry was lost");
        }
        assert!(recovered.applied >= self.snapshot, "a snapshot was lost");
        assert_eq!(
            *recovered.state, self.states[&recovered.applied],
            "the recovered state differs"
        );
        if all {
            assert_eq!(recovered.applied, index(self.committed), "the commit index was lost");
            assert_eq!(recovered.entries, self.entries, "the recovered Raft log differs");
        }
    }

    pub fn assert_nothing_invented(&self, recovered: &RecoveredStore) {
        for (index, entry) in &recovered.entries {
            let was_written =
                self.all_written.get(index).is_some_and(|versions| versions.contains(entry));
            assert!(was_written, "recovered an entry that was never written: {entry:?}");
        }
        if let Some(state) = self.states.get(&recovered.applied) {
            assert!(
                *recovered.state == *state,
                "the recovered state differs at {:?}",
                recovered.applied
            );
        }
    }

    pub fn assert_committed_preserved(&self, recovered: &RecoveredStore) {
        self.assert_nothing_invented(recovered);
        assert_eq!(
            *recovered.state, self.states[&recovered.applied],
            "the recovered state differs"
        );
        let Some(committed) = self.committed else { return };
        let missing = (0..=committed.index).find(|index| {
            Some(*index) > recovered.applied && !recovered.entries.contains_key(index)
        });
        assert_eq!(missing, None, "the node started although a committed entry was lost");
    }
}

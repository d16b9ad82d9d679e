//! Fuzz target for opening the Raft store after a crash or corruption. The node must either start
//! with everything that was committed there, or refuse to start.

mod damage;
mod node;

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{RaftLogReader, StorageHelper};
use openraft_rt_tokio::TokioRuntime;
use quorate_domain::ControlState;
use quorate_raft::storage::identity::{PeerStores, load_or_create};
use quorate_raft::storage::kv::Keyspace;
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::storage::log_store::LogStore;
use quorate_raft::storage::state_machine::StateMachine;
use quorate_raft::transport::wire::StoreId;
use quorate_raft::types::{Entry, TypeConfig, Vote};
use quorate_store::wal_check;

use crate::executor::block_on;
use crate::input::FuzzInput;
use damage::Damage;
use node::SimulatedRaftNode;

type Rt = TokioRuntime;
type Types = TypeConfig<Rt>;

const CONTROL_PLANE: &str = "demo";
const STEPS_MAX: usize = 32;
const DAMAGES_MAX: usize = 3;

/// The first byte sets the number of corruptions, followed by the node's operations and the
/// corruptions. If it is 255, the rest is a RocksDB write-ahead log.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    match input.byte() {
        255 => _ = wal_check::check(input.rest()),
        first => block_on(crash_and_restart(usize::from(first) % (DAMAGES_MAX + 1), &mut input)),
    }
}

/// State recovered from disk at startup.
struct RecoveredStore {
    store: StoreId,
    vote: Option<Vote>,
    entries: BTreeMap<u64, Entry>,
    applied: Option<u64>,
    state: Arc<ControlState>,
}

async fn crash_and_restart(damages: usize, input: &mut FuzzInput<'_>) {
    let mut node = SimulatedRaftNode::new().await;
    let steps = input.below(STEPS_MAX);
    for _ in 0..steps {
        node.run_operation(input).await;
    }
    // Do not combine lost writes with corruption: together they could explain almost any outcome.
    let losable = node.engine.losable_writes();
    let keep = if damages == 0 { input.below(losable + 1) } else { losable };
    let engine = node.engine.crash(keep);
    let mut inflicted = Vec::new();
    for _ in 0..damages {
        inflicted.extend(damage::inflict(input, &engine));
    }
    let recovered = start(&engine).await;
    match (inflicted.as_slice(), recovered) {
        ([], Err(error)) => panic!("startup failed after a crash without corruption: {error}"),
        ([], Ok(recovered)) => node.assert_recovered(&recovered, keep == losable),
        ([one], Ok(recovered)) => check_single_damage(&node, one, &recovered),
        ([Damage::Replaced], Err(_)) => {}
        ([_], Err(error)) => {
            assert!(!error.is_empty());
        }
        // After several corruptions much may be missing, but whatever remains must have been
        // written once.
        (many, Ok(recovered)) if !many.iter().any(|d| matches!(d, Damage::Replaced)) => {
            node.assert_nothing_invented(&recovered);
        }
        _ => {}
    }
}

fn check_single_damage(node: &SimulatedRaftNode, damage: &Damage, recovered: &RecoveredStore) {
    match damage {
        Damage::Changed { location } => panic!("corruption in {location} was not detected"),
        // Arbitrary bytes with a valid checksum are not corruption. They must only not cause a
        // panic.
        Damage::Replaced => {}
        Damage::Lost { space, key } => {
            let vote_lost = (*space, key.as_slice()) == (Keyspace::Meta, b"vote");
            let identity_lost = (*space, key.as_slice()) == (Keyspace::Meta, b"identity");
            let knows_a_term = recovered.entries.values().any(|e| e.log_id.leader_id.term > 0);
            assert!(!(vote_lost && knows_a_term), "the lost vote was not detected");
            let has_more = !recovered.entries.is_empty();
            assert!(!(identity_lost && has_more), "the lost store identity was not detected");
            node.assert_committed_preserved(recovered);
            if !vote_lost {
                assert_eq!(recovered.vote, node.vote, "the recovered vote differs");
            }
        }
    }
}

/// Opens the store in the same way as `raft::start`.
async fn start(engine: &KvMem) -> Result<RecoveredStore, String> {
    let to_message = |e: &dyn std::fmt::Display| e.to_string();
    let shared = || Arc::new(engine.clone());
    let store = load_or_create::<Rt>(engine, 1, CONTROL_PLANE).await.map_err(|e| to_message(&e))?;
    let mut log = LogStore::<Rt>::open(shared()).map_err(|e| to_message(&e))?;
    log.check_vote().map_err(|e| to_message(&e))?;
    PeerStores::open(shared()).map_err(|e| to_message(&e))?;
    let (mut machine, applied) = StateMachine::open(shared()).map_err(|e| to_message(&e))?;
    machine.check_snapshot_covers_purged(&log).map_err(|e| to_message(&e))?;
    let vote = log.read_vote().await.map_err(|e| to_message(&e))?;
    let mut helper = StorageHelper::<Types, _, _>::new(&mut log, &mut machine).with_id(1);
    helper.get_initial_state().await.map_err(|e| to_message(&e))?;
    let (last, _) =
        RaftStateMachine::<Types>::applied_state(&mut machine).await.map_err(|e| to_message(&e))?;
    let mut reader = log.get_log_reader().await;
    let read = reader.try_get_log_entries(..).await.map_err(|e| to_message(&e))?;
    let entries = read.into_iter().map(|e| (e.log_id.index, e)).collect();
    let state = applied.get().state.clone();
    Ok(RecoveredStore { store, vote, entries, applied: last.map(|id| id.index), state })
}

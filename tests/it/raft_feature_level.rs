//! Tests a Raft group with controllers of two versions: a feature is not used until all of them
//! support it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use quorate_controller::LeaderMemory;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::nodes::{NodesAction, NodesCommand};
use quorate_host::clock::BootClock;
use quorate_raft::storage::kv::{Keyspace, KvEngine};
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::{AsyncRuntime, IdentityError, Method, Options, RaftHandle, StartError};
use quorate_types::{NodeName, WallMillis};

use crate::raft_group::{Group, Rt, SHORT_TIMEOUT, members, run, stable_leader, until};

/// Sets the supported feature level to `known` for the last node and to 1 for the others.
fn with_last_node_level(options: Options, known: &AtomicU32) -> Options {
    let last = options.node_id == options.members.len() as u64;
    let level = if last { known.load(Ordering::SeqCst) } else { 1 };
    Options { level: FeatureLevel(level), ..options }
}

/// Spawns the membership task that every controller runs next to its Raft core.
fn spawn_membership_task(node: &RaftHandle<Rt>) {
    let memory = Arc::new(LeaderMemory::default());
    let changing = quorate_controller::change_nodes(node.clone(), memory, Arc::new(BootClock));
    drop(Rt::spawn(changing));
}

fn level(node: &RaftHandle<Rt>) -> FeatureLevel {
    node.applied().get().state.level
}

async fn start(group: &mut Group, ids: &[u64]) {
    group.start(ids).await;
    ids.iter().for_each(|id| spawn_membership_task(&group.nodes[id]));
}

#[test]
fn feature_level_waits_for_all_nodes_and_never_drops() {
    static LAST_NODE_LEVEL: AtomicU32 = AtomicU32::new(0);
    run(async {
        let mut group = Group::new(3);
        group.options = |o| with_last_node_level(o, &LAST_NODE_LEVEL);
        start(&mut group, &[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        let hellos = || (1..=2).map(|id| group.net.calls(id, Method::Hello)).sum::<u64>();
        // Only a newer node can raise the level, and it queries its peers first.
        while group.leader(&[1, 2, 3]).await == 3 {
            let _ = group.nodes[&3].transfer_leadership(1, SHORT_TIMEOUT).await;
        }
        let before = hellos();
        until("the leader has queried all nodes", || hellos() >= before + 4).await;
        assert!(group.nodes.values().all(|node| level(node) == FeatureLevel::FIRST));

        group.stop(3).await;
        LAST_NODE_LEVEL.store(1, Ordering::SeqCst);
        start(&mut group, &[3]).await;
        for (id, node) in &group.nodes {
            until(&format!("node {id} is at feature level 1"), || level(node) == FeatureLevel(1))
                .await;
        }

        // A version with a lower level refuses the store and names both levels.
        LAST_NODE_LEVEL.store(0, Ordering::SeqCst);
        group.stop(3).await;
        let refused = group.try_open(3, members(3)).await.err().expect("the older node is refused");
        let StartError::Identity(IdentityError::Level { got, known }) = refused else {
            panic!("{refused}");
        };
        assert_eq!((got, known), (FeatureLevel(1), FeatureLevel::FIRST));
        // Versions that predate feature levels check the format number, so that changes too.
        let raw = group.stores[&3].get(Keyspace::Meta, b"identity").unwrap().unwrap();
        let text = String::from_utf8_lossy(&raw[4..]).into_owned();
        assert!(text.contains("\"format\":2"), "{text}");
        LAST_NODE_LEVEL.store(1, Ordering::SeqCst);
        group.start(&[3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        group.wait_for_count(2).await;
    });
}

#[test]
fn older_node_cannot_join() {
    static LAST_NODE_LEVEL: AtomicU32 = AtomicU32::new(1);
    run(async {
        let mut group = Group::new(3);
        group.options = |o| with_last_node_level(stable_leader(o), &LAST_NODE_LEVEL);
        start(&mut group, &[1, 2, 3]).await;
        let leader = group.leader(&[1, 2, 3]).await;
        let node = group.nodes[&leader].clone();
        until("the feature level is 1", || level(&node) == FeatureLevel(1)).await;

        LAST_NODE_LEVEL.store(0, Ordering::SeqCst);
        group.stores.insert(4, KvMem::new());
        let older = group.open_among(4, members(4)).await;
        let act = NodesAction::Add {
            id: 4,
            name: NodeName::new("node-4").unwrap(),
            address: members(4)[&4].address.clone(),
            expires_at: WallMillis(u64::MAX),
        };
        let command = NodesCommand { nodes_at: WallMillis(1), by: "test".to_owned(), act };
        node.propose_nodes(command, SHORT_TIMEOUT).await.unwrap();
        let asked = |id| group.net.calls(id, Method::Hello);
        let before: u64 = (1..=3).map(asked).sum();
        until("the joining node is queried", || (1..=3).map(asked).sum::<u64>() > before + 8).await;
        let metrics = node.metrics();
        assert!(!metrics.learners.contains_key(&4) && !metrics.voters.contains_key(&4));
        drop(older);

        LAST_NODE_LEVEL.store(1, Ordering::SeqCst);
        let newer = group.open_among(4, members(4)).await;
        group.nodes.insert(4, newer.start().await.unwrap());
        let all = || node.metrics().voters.into_keys().collect::<BTreeSet<_>>();
        until("node 4 is a voter", || all().len() == 4).await;
        until("node 4 is at feature level 1", || level(&group.nodes[&4]) == FeatureLevel(1)).await;
    });
}

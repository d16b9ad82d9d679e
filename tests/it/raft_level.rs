//! Tests a Raft group with controllers of two versions: a feature is not used until all of them
//! support it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use quorate_controller::Memory;
use quorate_domain::level::Level;
use quorate_domain::nodes::{NodesAct, NodesCommand};
use quorate_host::clock::BootClock;
use quorate_raft::kv::{KvEngine, Space};
use quorate_raft::kv_mem::KvMem;
use quorate_raft::{AsyncRuntime, Handle, IdentityError, Method, Options, StartError};
use quorate_types::{NodeName, WallMillis};

use crate::raft_group::{Group, Rt, SHORT, members, run, until};

/// Sets the supported feature level to `known` for the last node and to 1 for the others.
fn last_knows(options: Options, known: &AtomicU32) -> Options {
    let last = options.node_id == options.members.len() as u64;
    let level = if last { known.load(Ordering::SeqCst) } else { 1 };
    Options { level: Level(level), ..options }
}

/// Spawns the membership task that every controller runs next to its Raft core.
fn change_nodes(node: &Handle<Rt>) {
    let memory = Arc::new(Memory::default());
    let changing = quorate_controller::change_nodes(node.clone(), memory, Arc::new(BootClock));
    drop(Rt::spawn(changing));
}

fn level(node: &Handle<Rt>) -> Level {
    node.applied().get().state.level
}

async fn start(group: &mut Group, ids: &[u64]) {
    group.start(ids).await;
    ids.iter().for_each(|id| change_nodes(&group.nodes[id]));
}

#[test]
fn new_features_wait_for_the_last_node_and_are_never_given_up() {
    static LAST_KNOWS: AtomicU32 = AtomicU32::new(0);
    run(async {
        let mut group = Group::new(3);
        group.options = |o| last_knows(o, &LAST_KNOWS);
        start(&mut group, &[1, 2, 3]).await;
        group.add(&[1, 2, 3]).await;
        let hellos = || (1..=2).map(|id| group.net.calls(id, Method::Hello)).sum::<u64>();
        // Only a newer node can raise the level, and it queries its peers first.
        while group.leader(&[1, 2, 3]).await == 3 {
            let _ = group.nodes[&3].transfer_leadership(1, SHORT).await;
        }
        let before = hellos();
        until("everybody is asked", || hellos() >= before + 4).await;
        assert!(group.nodes.values().all(|node| level(node) == Level::FIRST));

        group.stop(3).await;
        LAST_KNOWS.store(1, Ordering::SeqCst);
        start(&mut group, &[3]).await;
        for (id, node) in &group.nodes {
            until(&format!("node {id} is of level 1"), || level(node) == Level(1)).await;
        }

        // A version with a lower level refuses the store and names both levels.
        LAST_KNOWS.store(0, Ordering::SeqCst);
        group.stop(3).await;
        let refused = group.try_open(3, members(3)).await.err().expect("a refusal");
        let StartError::Identity(IdentityError::Level { got, known }) = refused else {
            panic!("{refused}");
        };
        assert_eq!((got, known), (Level(1), Level::FIRST));
        // Versions that predate feature levels check the format number, so that changes too.
        let raw = group.stores[&3].get(Space::Meta, b"identity").unwrap().unwrap();
        let text = String::from_utf8_lossy(&raw[4..]).into_owned();
        assert!(text.contains("\"format\":2"), "{text}");
        LAST_KNOWS.store(1, Ordering::SeqCst);
        group.start(&[3]).await;
        group.add(&[1, 2, 3]).await;
        group.all_have(2).await;
    });
}

#[test]
fn an_older_node_is_not_let_in() {
    static LAST_KNOWS: AtomicU32 = AtomicU32::new(1);
    run(async {
        let mut group = Group::new(3);
        group.options = |o| last_knows(o, &LAST_KNOWS);
        start(&mut group, &[1, 2, 3]).await;
        let leader = group.leader(&[1, 2, 3]).await;
        let node = group.nodes[&leader].clone();
        until("level 1", || level(&node) == Level(1)).await;

        LAST_KNOWS.store(0, Ordering::SeqCst);
        group.stores.insert(4, KvMem::new());
        let older = group.open_among(4, members(4)).await;
        let act = NodesAct::Add {
            id: 4,
            name: NodeName::new("node-4").unwrap(),
            address: members(4)[&4].address.clone(),
            expires_at: WallMillis(u64::MAX),
        };
        let command = NodesCommand { nodes_at: WallMillis(1), by: "test".to_owned(), act };
        node.propose_nodes(command, SHORT).await.unwrap();
        let asked = |id| group.net.calls(id, Method::Hello);
        let before: u64 = (1..=3).map(asked).sum();
        until("it is asked", || (1..=3).map(asked).sum::<u64>() > before + 8).await;
        let metrics = node.metrics();
        assert!(!metrics.learners.contains_key(&4) && !metrics.voters.contains_key(&4));
        drop(older);

        LAST_KNOWS.store(1, Ordering::SeqCst);
        let newer = group.open_among(4, members(4)).await;
        group.nodes.insert(4, newer.start().await.unwrap());
        let all = || node.metrics().voters.into_keys().collect::<BTreeSet<_>>();
        until("it votes", || all().len() == 4).await;
        until("it has the level", || level(&group.nodes[&4]) == Level(1)).await;
    });
}

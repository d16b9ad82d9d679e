//! Tests of the rules for recovering a control plane from a surviving Raft store or a snapshot.

use std::sync::Arc;

use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::nodes::{RaftMember, RemovedNode};
use quorate_raft::Peer;
use quorate_raft::storage::identity::{EndOfService, RecoveringController};
use quorate_raft::storage::kv::KvEngine;
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::storage::offline::{self, NewGeneration, StoreContents};
use quorate_raft::transport::wire::StoreId;
use quorate_types::WallMillis;

use super::offline_store::{OfflineStore, OfflineStoreError};
use super::receipt::Receipt;
use super::recover::{OperatorStatement, RecoveryRefusal, plan};
use super::snapshot_file::{ControllerInfo, SavedSnapshot};
use super::{EnvelopeError, generation_after, restore};

const AT: WallMillis = WallMillis(1_700_000_000_000);

fn peer(id: u64) -> Peer {
    Peer { name: format!("n{id}"), address: format!("h{id}:1") }
}

fn for_node(id: u64) -> RecoveringController {
    RecoveringController { id, name: format!("n{id}") }
}

/// Returns the store contents of controller 1 of three.
fn contents(last: (u64, u64)) -> StoreContents {
    StoreContents {
        node_id: 1,
        control_plane: "cp".to_owned(),
        store: StoreId::from_bytes([1; 16]),
        generation: Generation(1),
        ended: None,
        removed: false,
        vote_term: last.0,
        last,
        voters: vec![[1, 2, 3].into()],
        peers: [(2, StoreId::from_bytes([2; 16]))].into(),
        nodes: (1..=3).map(|id| (id, peer(id))).collect(),
        state: Default::default(),
    }
}

fn receipt(id: u8, last: (u64, u64)) -> Receipt {
    Receipt {
        control_plane: "cp".to_owned(),
        generation: Generation(1),
        id: id.into(),
        node: format!("n{id}"),
        store: StoreId::from_bytes([id; 16]),
        vote_term: last.0 + 1,
        last,
        beneficiary: Some(for_node(1)),
        at: AT,
    }
}

fn statement(receipts: Vec<Receipt>, lost: &[&str]) -> OperatorStatement {
    let lost = lost.iter().map(|n| (*n).to_owned()).collect();
    OperatorStatement { receipts, lost, members_complete: false, by: "me".to_owned(), at: AT }
}

#[test]
fn every_other_controller_is_accounted_for() {
    let own = contents((3, 10));
    let rule = |s: &OperatorStatement| plan(&own, s).unwrap_err().rule().name;
    assert_eq!(rule(&statement(vec![], &["n2"])), "recovery.all-controllers");
    assert_eq!(rule(&statement(vec![], &["n2", "n1"])), "recovery.statement");
    assert_eq!(rule(&statement(vec![], &["n2", "nx"])), "recovery.statement");
    assert_eq!(rule(&statement(vec![receipt(2, (3, 9))], &["n2", "n3"])), "recovery.statement");
    let stated = plan(&own, &statement(vec![], &["n2", "n3"])).unwrap();
    assert!(!stated.recovery.proven);
    assert_eq!(stated.new_generation.at, (4, 11));
    assert_eq!(
        stated.new_generation.state.nodes.next_id, 1004,
        "node IDs that may have been assigned elsewhere are skipped"
    );
    assert_eq!(stated.recovery.generation, Generation(AT.0 * 1000 + 1));
    let proven = plan(&own, &statement(vec![receipt(2, (3, 10))], &["n3"])).unwrap();
    assert!(proven.recovery.proven, "two of three stores are a majority");
    assert_eq!(proven.new_generation.state.nodes.next_id, 4);
    assert_eq!(proven.new_generation.at, (5, 11), "no Raft term with a vote is reused");
}

#[test]
fn both_halves_of_a_joint_membership_need_a_majority() {
    let mut own = contents((3, 10));
    own.voters = vec![[1, 2, 3].into(), [3, 4, 5].into()];
    own.nodes.extend([(4, peer(4)), (5, peer(5))]);
    let receipts = vec![receipt(2, (3, 9)), receipt(4, (3, 9))];
    let half = plan(&own, &statement(receipts.clone(), &["n3", "n5"])).unwrap();
    assert!(!half.recovery.proven);
    let both = [receipts, vec![receipt(5, (3, 9))]].concat();
    assert!(plan(&own, &statement(both, &["n3"])).unwrap().recovery.proven);
}

#[test]
fn longest_log_wins_and_foreign_receipts_are_rejected() {
    let own = contents((3, 10));
    for longer in [(3, 11), (4, 2)] {
        let refused = plan(&own, &statement(vec![receipt(2, longer)], &["n3"])).unwrap_err();
        let RecoveryRefusal::Behind { node, .. } = &refused else { panic!("{refused}") };
        assert_eq!(node, "n2");
    }
    let mutations: [fn(&mut Receipt); 7] = [
        |r| r.beneficiary = Some(for_node(3)),
        |r| r.beneficiary = None,
        |r| r.control_plane = "other".to_owned(),
        |r| r.generation = Generation(7),
        |r| r.id = 9,
        |r| r.id = 1,
        |r| r.store = StoreId::from_bytes([9; 16]),
    ];
    for change in mutations {
        let mut receipt = receipt(2, (3, 9));
        change(&mut receipt);
        let refused = plan(&own, &statement(vec![receipt], &["n3"])).unwrap_err();
        assert_eq!(refused.rule().name, "recovery.receipt");
    }
}

#[test]
fn superseded_store_cannot_recover() {
    let mut own = contents((3, 10));
    own.ended =
        Some(quorate_raft::storage::identity::EndOfService::Superseded { by: Generation(5) });
    let refused = plan(&own, &statement(vec![], &["n2", "n3"])).unwrap_err();
    assert_eq!(refused.rule().name, "recovery.newest-generation");
}

#[test]
fn at_most_one_recovery_of_a_generation_is_proven() {
    let own = contents((3, 10));
    let serves_one = receipt(3, (3, 10));
    assert!(plan(&own, &statement(vec![serves_one.clone()], &["n2"])).unwrap().recovery.proven);
    // The second controller is only partitioned, and has the same receipt.
    let mut second = contents((3, 10));
    (second.node_id, second.store) = (2, StoreId::from_bytes([2; 16]));
    let refused = plan(&second, &statement(vec![serves_one], &["n1"])).unwrap_err();
    assert_eq!(refused.rule().name, "recovery.receipt");
    // A store that is retired for another node may recover on the operator's statement, but the
    // recovery is not proven.
    let mut third = contents((3, 10));
    (third.node_id, third.store) = (3, StoreId::from_bytes([3; 16]));
    let mut of_two = receipt(2, (3, 10));
    of_two.beneficiary = Some(for_node(3));
    let planned =
        |third: &StoreContents| plan(third, &statement(vec![of_two.clone()], &["n1"])).unwrap();
    assert!(planned(&third).recovery.proven);
    for ended in [EndOfService::Retired, EndOfService::RetiredFor(for_node(1))] {
        third.ended = Some(ended);
        assert!(!planned(&third).recovery.proven);
    }
}

#[test]
fn a_store_is_retired_for_another_voter() {
    let own = contents((3, 10));
    assert_eq!(Receipt::beneficiary(&own, "n2").unwrap(), for_node(2));
    assert_eq!(Receipt::beneficiary(&own, "n1").unwrap_err().rule().name, "recovery.statement");
    assert_eq!(Receipt::beneficiary(&own, "nx").unwrap_err().rule().name, "recovery.statement");
}

#[test]
fn removed_node_cannot_recover() {
    let own = StoreContents { removed: true, ..contents((3, 10)) };
    let refused = plan(&own, &statement(vec![receipt(2, (3, 9))], &["n3"])).unwrap_err();
    assert_eq!(refused.rule().name, "recovery.removed");
    assert!(refused.to_string().contains("n2, n3"), "{refused}");
}

#[test]
fn generations_only_grow_and_two_recoveries_differ() {
    assert_eq!(generation_after(Generation(1), AT, 3), Generation(AT.0 * 1000 + 3));
    assert_eq!(generation_after(Generation(u64::MAX - 1), AT, 3), Generation(u64::MAX));
    let wrong_clock = WallMillis(0);
    let last = Generation(AT.0 * 1000 + 3);
    for at in [AT, wrong_clock] {
        let [one, two] = [1, 2].map(|node| generation_after(last, at, node));
        assert!(last < one && one < two);
    }
}

#[test]
fn file_corruption_is_detected() {
    let mut saved = SavedSnapshot {
        control_plane: "cp".to_owned(),
        generation: Generation(1),
        node: "n1".to_owned(),
        from_leader: true,
        at: AT,
        term: 3,
        index: 10,
        controllers: vec![ControllerInfo {
            id: 1,
            name: "n1".to_owned(),
            address: "h1:1".to_owned(),
        }],
        state: Default::default(),
    };
    let bytes = saved.encode().unwrap();
    assert_eq!(SavedSnapshot::decode(&bytes).unwrap(), saved);
    for cut in 0..bytes.len() {
        assert!(SavedSnapshot::decode(&bytes[..cut]).is_err(), "{cut}");
    }
    for at in 0..bytes.len() {
        let mut bad = bytes.clone();
        bad[at] ^= 1;
        assert!(SavedSnapshot::decode(&bad).is_err(), "{at}");
    }
    assert!(matches!(Receipt::decode(&bytes), Err(EnvelopeError::Kind { .. })));
    let receipt = receipt(2, (3, 9));
    assert_eq!(Receipt::decode(&receipt.encode().unwrap()).unwrap(), receipt);
    // Older versions read only version 1, and would drop unknown fields of a state.
    assert!(bytes.starts_with(b"quorate-snapshot 1 "));
    saved.state.level = FeatureLevel::SECOND;
    let bytes = saved.encode().unwrap();
    assert!(bytes.starts_with(b"quorate-snapshot 2 "));
    assert_eq!(SavedSnapshot::decode(&bytes).unwrap(), saved);
}

#[test]
fn a_restored_state_is_in_doubt_and_has_the_highest_generation() {
    let names = ["n1", "n2", "n3"];
    let controller = |(i, name): (usize, &&str)| ControllerInfo {
        id: i as u64 + 1,
        name: (*name).to_owned(),
        address: format!("{name}:1"),
    };
    let saved = SavedSnapshot {
        control_plane: "cp".to_owned(),
        generation: Generation(3),
        node: "n2".to_owned(),
        from_leader: true,
        at: AT,
        term: 7,
        index: 99,
        controllers: names.iter().enumerate().map(controller).collect(),
        state: Default::default(),
    };
    let store = StoreId::from_bytes([5; 16]);
    let node = saved.controllers[0].clone();
    let restore =
        |s: &OperatorStatement, above| restore::plan(&saved, &node, store.clone(), s, above);
    let refused = restore(&statement(vec![], &["n2"]), Generation(0)).unwrap_err();
    assert_eq!(refused, RecoveryRefusal::Unaccounted(vec!["n3".to_owned()]));
    let plan =
        restore(&statement(vec![], &["n2", "n3"]), Generation(1_700_086_400_000_000)).unwrap();
    assert!(!plan.recovery.proven);
    assert_eq!(plan.recovery.generation, Generation(1_700_086_400_001_001));
    assert_eq!((plan.new_generation.at, plan.new_generation.node_id), ((8, 100), 1));
    let refused =
        restore(&statement(vec![], &["n2", "n3"]), Generation(1_700_086_401_000_000)).unwrap_err();
    assert_eq!(refused.rule().name, "recovery.above");

    // No ID that the snapshot knows of is reused.
    let mut saved = saved.clone();
    let node = |id| RaftMember { name: format!("n{id}"), address: format!("n{id}:1"), voter: true };
    saved.state.nodes.members = (1..=3).map(|id| (id, node(id))).collect();
    saved.state.nodes.removed =
        [(5, RemovedNode { name: "n5".to_owned(), at: AT })].into_iter().collect();
    saved.state.nodes.next_id = 7;
    let lost = statement(vec![], &["n2", "n3"]);
    let restore = |id, name: &str| {
        let node = ControllerInfo { id, name: name.to_owned(), address: "n1:1".to_owned() };
        restore::plan(&saved, &node, store.clone(), &lost, Generation(0))
    };
    for (id, name) in [(2, "n1"), (5, "n1"), (5, "n5"), (6, "n1")] {
        assert_eq!(restore(id, name).unwrap_err().rule().name, "recovery.id", "{id} {name}");
    }
    assert_eq!(restore(1, "n1").unwrap().new_generation.state.nodes.next_id, 1007);
    assert_eq!(restore(9, "n1").unwrap().new_generation.state.nodes.next_id, 1010);
}

#[test]
fn store_is_initialized_read_and_retired() {
    let engine: Arc<dyn KvEngine> = Arc::new(KvMem::new());
    assert!(offline::read(&engine).is_err());
    assert!(!offline::is_used(&*engine).unwrap());
    let beginning = NewGeneration {
        node_id: 4,
        peer: peer(4),
        control_plane: "cp".to_owned(),
        store: StoreId::from_bytes([4; 16]),
        generation: Generation(9),
        at: (5, 41),
        state: Default::default(),
    };
    offline::begin_generation(&*engine, &beginning).unwrap();
    let read = offline::read(&engine).unwrap();
    assert_eq!(
        (read.node_id, read.generation, read.last, read.vote_term),
        (4, Generation(9), (5, 41), 5)
    );
    assert_eq!(read.voters, vec![[4].into()]);
    assert_eq!(read.nodes, [(4, peer(4))].into());
    assert!(read.ended.is_none());
    // A store that predates generations.
    let old = NewGeneration { generation: Generation::NONE, ..beginning };
    offline::begin_generation(&*engine, &old).unwrap();
    assert_eq!(offline::read(&engine).unwrap().generation, Generation::FIRST);
    offline::retire(&*engine, &for_node(1)).unwrap();
    offline::retire(&*engine, &for_node(1)).unwrap();
    assert!(
        offline::retire(&*engine, &for_node(2)).is_err(),
        "a store is retired for only one recovery"
    );
    assert_eq!(offline::read(&engine).unwrap().ended, Some(EndOfService::RetiredFor(for_node(1))));
}

#[test]
fn directory_of_another_user_is_rejected() {
    if !nix::unistd::geteuid().is_root() {
        quorate_testkit::skip!("changing the owner of a directory needs root");
    }
    let dir = tempfile::tempdir().unwrap();
    drop(OfflineStore::create(&dir.path().join("data/dir")).unwrap());
    std::os::unix::fs::chown(dir.path(), Some(1), None).unwrap();
    let other = dir.path().join("other/dir");
    assert!(matches!(OfflineStore::create(&other), Err(OfflineStoreError::WrongUser { .. })));
    assert!(!dir.path().join("other").exists(), "no directory is created");
    let data_dir = dir.path().join("data/dir");
    drop(OfflineStore::open(&data_dir));
    std::os::unix::fs::chown(&data_dir, Some(1), None).unwrap();
    assert!(matches!(OfflineStore::open(&data_dir), Err(OfflineStoreError::WrongUser { .. })));
}

//! Tests recovery of a Raft group from one store after its majority is lost, and the effect on the
//! other stores.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_domain::state::generation::Generation;
use quorate_raft::storage::kv::{Batch, Keyspace, KvEngine};
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::storage::offline;
use quorate_raft::{
    AsyncRuntime as _, FatalReason, IdentityError, ProposeError, RaftHandle, StartError,
};
use quorate_store::rescue::receipt::Receipt;
use quorate_store::rescue::recover::{self, OperatorStatement, RecoveryPlan};
use quorate_types::WallMillis;

use crate::raft_group::{
    Group, Rt, SHORT_TIMEOUT, WAIT_TIMEOUT, add, add_voter, cluster_count, members, run, until,
};

const RECOVERY_TIME: WallMillis = WallMillis(1_700_000_000_000);

fn engine(group: &Group, id: u64) -> Arc<dyn KvEngine> {
    Arc::new(group.stores[&id].clone())
}

fn receipt(group: &Group, id: u64, beneficiary: u64) -> Receipt {
    let engine = engine(group, id);
    let contents = offline::read(&engine).unwrap();
    let name = format!("node-{beneficiary}");
    let beneficiary = Receipt::beneficiary(&contents, &name).unwrap();
    offline::retire(&*engine, &beneficiary).unwrap();
    Receipt::new(&contents, beneficiary, RECOVERY_TIME)
}

/// Recovers from the store of the stopped node `id`.
fn recover(group: &Group, id: u64, receipts: Vec<Receipt>, lost: &[u64]) -> RecoveryPlan {
    let engine = engine(group, id);
    let contents = offline::read(&engine).unwrap();
    let lost = lost.iter().map(|id| format!("node-{id}")).collect();
    let statement = OperatorStatement {
        receipts,
        lost,
        members_complete: false,
        by: "test".to_owned(),
        at: RECOVERY_TIME,
    };
    let plan = recover::plan(&contents, &statement).unwrap();
    offline::begin_generation(&*engine, &plan.new_generation).unwrap();
    plan
}

async fn wait_for_fatal(node: &RaftHandle<Rt>) -> FatalReason {
    Rt::timeout(WAIT_TIMEOUT, node.wait_for_fatal())
        .await
        .expect("the node stops with a fatal error")
}

async fn open_error(group: &Group, id: u64) -> StartError {
    match group.try_open(id, members(3)).await {
        Ok(_) => panic!("node {id} rejoined the group"),
        Err(error) => error,
    }
}

/// The operator's statement is wrong: the two other nodes are still running behind a partition.
#[test]
fn old_majority_stops_on_contact_with_the_new_generation() {
    run(async {
        let mut group = Group::new(3);
        group.start(&[1, 2, 3]).await;
        for n in 1..=5 {
            assert_eq!(group.add_cluster(&[1, 2, 3]).await, n);
        }
        group.wait_for_count(5).await;
        group.stop(1).await;
        group.net.isolate(1, [2, 3]);
        let plan = recover(&group, 1, vec![], &[2, 3]);
        assert!(!plan.recovery.proven);
        let generation = plan.recovery.generation;
        group.start(&[1]).await;
        assert_eq!(group.leader(&[1]).await, 1);
        assert_eq!(group.nodes[&1].generation(), generation);
        assert_eq!(group.add_cluster(&[1]).await, 6, "no earlier entry is lost");
        // The old nodes are unaware and continue. Their decisions belong to the old generation.
        assert_eq!(group.add_cluster(&[2, 3]).await, 6);
        assert_eq!(group.nodes[&2].generation(), Generation::FIRST);

        group.net.heal();
        for id in [2, 3] {
            let reason = wait_for_fatal(&group.nodes[&id]).await;
            let wanted = FatalReason::Superseded { own: Generation::FIRST, by: generation };
            assert_eq!(reason, wanted, "node {id}");
            let propose = group.nodes[&id].propose(add(), SHORT_TIMEOUT).await.unwrap_err();
            assert!(matches!(propose, ProposeError::Fatal(FatalReason::Superseded { .. })));
            assert!(group.nodes[&id].read_barrier(SHORT_TIMEOUT).await.is_err());
        }
        assert_eq!(group.leader(&[1]).await, 1, "the recovered node is still the leader");
        assert_eq!(cluster_count(&group.nodes[&1]), 6);
        for id in [2, 3] {
            group.stop(id).await;
            let error = open_error(&group, id).await;
            let StartError::Identity(IdentityError::Superseded { by, .. }) = error else {
                panic!("{error}");
            };
            assert_eq!(by, generation, "the node is permanently superseded");
        }
    });
}

/// With receipts from a majority, recovery is safe even if the operator's statement is wrong.
#[test]
fn receipts_of_a_majority_make_recovery_safe() {
    run(async {
        let mut group = Group::new(3);
        group.start(&[1, 2, 3]).await;
        group.add_cluster(&[1, 2, 3]).await;
        group.wait_for_count(1).await;
        group.stop(1).await;
        group.stop(2).await;
        let receipt = receipt(&group, 2, 1);
        let plan = recover(&group, 1, vec![receipt], &[3]);
        assert!(plan.recovery.proven);
        let error = open_error(&group, 2).await;
        assert!(matches!(error, StartError::Identity(IdentityError::Retired)), "{error}");
        // The third node never stopped. Alone it has no quorum, and it shuts down once it contacts
        // the first.
        assert!(group.nodes[&3].read_barrier(SHORT_TIMEOUT).await.is_err());
        group.start(&[1]).await;
        assert!(matches!(wait_for_fatal(&group.nodes[&3]).await, FatalReason::Superseded { .. }));
        assert_eq!(group.add_cluster(&[1]).await, 2);
    });
}

#[test]
fn a_recovered_group_survives_restarts_and_grows_again() {
    run(async {
        let mut group = Group::new(3);
        // The Raft log is purged behind a snapshot before the recovery.
        group.options = |o| quorate_raft::Options { snapshot_entries: 10, keep_entries: 2, ..o };
        group.start(&[1, 2, 3]).await;
        for n in 1..=40 {
            assert_eq!(group.add_cluster(&[1, 2, 3]).await, n);
        }
        group.wait_for_count(40).await;
        for id in 1..=3 {
            group.stop(id).await;
        }
        let generation = recover(&group, 2, vec![], &[1, 3]).recovery.generation;
        for n in 41..=43 {
            group.start(&[2]).await;
            assert_eq!(group.add_cluster(&[2]).await, n);
            group.stop(2).await;
        }
        // A wiped controller joins under a new ID.
        group.stores.insert(4, KvMem::new());
        group.start(&[2]).await;
        let both: BTreeMap<_, _> =
            members(4).into_iter().filter(|(id, _)| [2, 4].contains(id)).collect();
        let new = group.open_among(4, both.clone()).await;
        let joined = Rt::spawn(new.start());
        let node = joined.await.unwrap().unwrap();
        assert_eq!(node.generation(), generation);
        group.leader(&[2]).await;
        add_voter(&group.nodes[&2], 4, both[&4].clone()).await;
        group.nodes.insert(4, node);
        assert_eq!(group.add_cluster(&[2, 4]).await, 44);
        group.wait_for_count(44).await;
        until("both nodes are voters", || group.nodes[&4].metrics().voters.len() == 2).await;
    });
}

/// The group was formed by a version that had no generations or did not store one.
#[test]
fn group_without_a_generation_becomes_the_first_generation() {
    run(async {
        for written in [None, Some(0)] {
            let mut group = Group::new(3);
            group.start(&[1, 2, 3]).await;
            group.add_cluster(&[1, 2, 3]).await;
            group.wait_for_count(1).await;
            for id in 1..=3 {
                group.stop(id).await;
                let engine = engine(&group, id);
                write_generation(&*engine, written);
            }
            group.start(&[1, 2, 3]).await;
            for id in 1..=3 {
                assert_eq!(group.nodes[&id].generation(), Generation::FIRST, "{written:?}");
            }
            assert_eq!(group.add_cluster(&[1, 2, 3]).await, 2);
            group.wait_for_count(2).await;
            group.stop(1).await;
            assert_eq!(offline::read(&engine(&group, 1)).unwrap().generation, Generation::FIRST);
            let generation = recover(&group, 1, vec![], &[2, 3]).recovery.generation;
            group.start(&[1]).await;
            assert_eq!(group.nodes[&1].generation(), generation);
        }
    });
}

/// Rewrites the identity record of a store in the form of an older version.
fn write_generation(engine: &dyn KvEngine, generation: Option<u64>) {
    const IDENTITY: &[u8] = b"identity";
    let record = engine.get(Keyspace::Meta, IDENTITY).unwrap().expect("the identity record exists");
    let mut own: serde_json::Value = serde_json::from_slice(&record[4..]).unwrap();
    let fields = own.as_object_mut().expect("a JSON object");
    match generation {
        Some(number) => fields.insert("generation".to_owned(), number.into()),
        None => fields.remove("generation"),
    };
    let mut batch = Batch::new();
    let value = serde_json::to_vec(&own).unwrap();
    let covered = [&[Keyspace::Meta.tag()], IDENTITY, &value].concat();
    let record = [&crc32c::crc32c(&covered).to_le_bytes()[..], &value].concat();
    batch.put(Keyspace::Meta, IDENTITY, record);
    let (done, ended) = std::sync::mpsc::channel();
    engine.submit(batch, true, Box::new(move |result| drop(done.send(result))));
    ended.recv().unwrap().unwrap();
}

//! Tests of in-process Raft groups whose syncs take longer than the election timeout.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::{AsyncRuntime, Options};

use crate::raft_group::{Group, Rt, WAIT_TIMEOUT, add, run, stable_leader, until};

/// Returns a store, and a flag that makes it complete its writes only once per `sync`.
#[allow(clippy::disallowed_methods, reason = "the disk has its own threads")]
fn slow_store(sync: Duration) -> (KvMem, Arc<AtomicBool>) {
    let (is_slow, own) = (Arc::new(AtomicBool::new(false)), Arc::new(OnceLock::<KvMem>::new()));
    let (flag, store, disk) = (is_slow.clone(), own.clone(), Arc::new(Mutex::new(())));
    let store = KvMem::queued(move || {
        let (flag, store, disk) = (flag.clone(), store.get().unwrap().clone(), disk.clone());
        std::thread::spawn(move || {
            let _busy = disk.lock().unwrap();
            if store.queued_writes() > 0 && flag.load(Ordering::SeqCst) {
                std::thread::sleep(sync);
            }
            for _ in 0..store.queued_writes() {
                store.step();
            }
        });
    });
    assert!(own.set(store.clone()).is_ok());
    (store, is_slow)
}

/// Starts `size` controllers. Returns them with the flags that slow their disks down, in ID order.
async fn start_group(
    size: u64,
    sync: Duration,
    options: fn(Options) -> Options,
) -> (Group, Vec<Arc<AtomicBool>>) {
    let (mut group, mut flags) = (Group::new(size), Vec::new());
    group.options = options;
    let all: Vec<u64> = (1..=size).collect();
    for id in 1..=size {
        let (store, is_slow) = slow_store(sync);
        group.stores.insert(id, store);
        flags.push(is_slow);
    }
    group.start(&all).await;
    let count = group.add_cluster(&all).await;
    group.wait_for_count(count).await;
    (group, flags)
}

/// Stops the leader and as many others as the group tolerates.
async fn elect_without_the_leader(size: u64, slow_followers: usize) {
    let (mut group, flags) = start_group(size, Duration::from_secs(2), |options| options).await;
    let mut rest: Vec<u64> = (1..=size).collect();
    let old = group.leader(&rest).await;
    rest.retain(|id| *id != old);
    for id in rest.split_off(size as usize / 2 + 1) {
        group.stop(id).await;
    }
    for id in &rest[..slow_followers] {
        flags[*id as usize - 1].store(true, Ordering::SeqCst);
    }
    group.stop(old).await;
    assert_eq!(group.add_cluster(&rest).await, 2);
}

#[test]
fn a_leader_is_elected_with_slow_syncs() {
    run(async {
        let cases = [(3, 1), (3, 2), (5, 3)];
        join_all(cases.map(|(size, slow)| elect_without_the_leader(size, slow))).await;
    });
}

#[test]
fn a_leader_stays_and_passes_read_barriers_while_all_disks_are_slow() {
    run(async {
        // A sync outlasts both the election timeout and a read barrier.
        let (group, flags) = start_group(3, Duration::from_millis(3500), stable_leader).await;
        let leader = &group.nodes[&group.leader(&[1, 2, 3]).await];
        let term = leader.metrics().term;
        flags.iter().for_each(|is_slow| is_slow.store(true, Ordering::SeqCst));
        let index = leader.applied().get().index;
        let renewals = async {
            while leader.read_barrier(WAIT_TIMEOUT).await.unwrap().index == index {
                Rt::sleep(Duration::from_millis(100)).await;
            }
        };
        join(leader.propose(add(), WAIT_TIMEOUT), renewals).await.0.unwrap();
        until("the leader knows the slow disks", || leader.slow_disks().len() == 3).await;
        assert!(leader.is_slow_to_elect(leader.node_id() % 3 + 1));
        assert_eq!(leader.metrics().term, term);
    });
}

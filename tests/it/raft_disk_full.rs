//! Tests a Raft store on a full disk: it fails immediately, releases its resources, and reopens in
//! the same process with every acknowledged entry.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::state::ClusterSpec;
use quorate_domain::state::command::Change;
use quorate_domain::{Command, CommandReply};
use quorate_harness::{STEP_TIMEOUT, SmallDisk, poll_until};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::BootClock;
use quorate_raft::{
    FatalReason, Method, Options, Peer, ProposeError, RaftHandle, Transport, TransportError,
};
use quorate_store::StoreDisk;
use quorate_store::kv_rocks::KvRocks;
use quorate_types::{ClusterName, MemberName, WallMillis};

type Rt = BootRuntime;

/// Transport of a single-node group. Every call fails.
struct NoPeers;

impl Transport for NoPeers {
    async fn call(
        &self,
        _target: &Peer,
        _method: Method,
        _payload: Vec<u8>,
        _deadline: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        Err(TransportError::Unreachable("nobody".to_owned()))
    }
}

async fn open(disk: &StoreDisk) -> (Arc<KvRocks>, RaftHandle<Rt>) {
    let engine = Arc::new(KvRocks::open(disk.dir()).expect("open the store"));
    let peer = Peer { name: "n1".to_owned(), address: "n1:1".to_owned() };
    let options = Options::new(1, BTreeMap::from([(1, peer)]), "full");
    let clock = Arc::new(BootClock);
    let starting = quorate_raft::open::<Rt, _>(options, engine.clone(), NoPeers, clock)
        .await
        .expect("open the Raft node");
    let handle = starting.start().await.expect("start the Raft node");
    let role = handle.role();
    poll_until("the node is the Raft leader", STEP_TIMEOUT, || {
        role.get().established.then_some(())
    })
    .await;
    (engine, handle)
}

fn command(number: usize) -> Command {
    let mut spec = ClusterSpec::new(vec![MemberName::new("x").expect("a valid name")]);
    spec.parameters.insert("filler".to_owned(), "x".repeat(300 << 10));
    let cluster = ClusterName::new(format!("c{number}")).expect("a valid name");
    Command { cluster, at: WallMillis(0), change: Change::CreateCluster { spec } }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_is_reopened_after_a_full_disk() {
    let dir = tempfile::tempdir().expect("create a directory");
    let Some(small) = SmallDisk::mount(&dir.path().join("raft"), 60) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    let disk = StoreDisk::new(&dir.path().join("raft"));
    let mut acknowledged = Vec::new();
    let mut number = 0;
    for round in 0..2 {
        let (engine, handle) = open(&disk).await;
        let state = handle.applied().get().state.clone();
        for name in &acknowledged {
            assert!(state.cluster(name).is_some(), "round {round}: {name} is lost");
        }
        assert!(disk.check_space().expect("check disk space").reserved);
        small.fill_to(0);
        let refused = loop {
            number += 1;
            assert!(number < 1_000, "the disk never fills");
            let command = command(number);
            let name = command.cluster.clone();
            match handle.propose(command, STEP_TIMEOUT).await {
                Ok(CommandReply::Applied { .. }) => acknowledged.push(name),
                Ok(other) => panic!("{other:?}"),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, ProposeError::Fatal(_) | ProposeError::Unknown), "{refused}");
        assert!(matches!(handle.wait_for_fatal().await, FatalReason::Store(_)));
        assert!(handle.read_barrier(STEP_TIMEOUT).await.is_err(), "the failed node refuses reads");
        handle.shutdown().await;
        drop(handle);
        poll_until("all references to the store are dropped", STEP_TIMEOUT, || {
            (Arc::strong_count(&engine) == 1).then_some(())
        })
        .await;
        drop(engine);
        small.remove_ballast();
    }
}

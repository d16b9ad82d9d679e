//! Raft microbenchmark: three nodes in one process, with the production transport and storage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::pending;
use quorate_domain::command::Change;
use quorate_domain::{Command, Reply};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::BootClock;
use quorate_net::{DialOptions, Identity, Keys, Seed};
use quorate_node::rpc::raft::{self, GrpcTransport};
use quorate_raft::{AsyncRuntime, Handle, Options, Peer};
use quorate_store::kv_rocks::KvRocks;
use quorate_types::{ClusterName, MemberName, WallMillis};
use tonic::service::Routes;

use crate::calls::{self, Calls};
use crate::since_ms;

type Rt = BootRuntime;

const LIMIT: Duration = Duration::from_secs(10);
/// Payload size of a proposal in bytes, about the value size in etcd's benchmarks.
pub const BYTES: usize = 256;

/// Measures proposals and read barriers: three nodes in one process, gRPC on loopback, RocksDB, synced.
pub fn measure(calls: usize, encrypted: bool) -> Vec<Calls> {
    Rt::new(2).block_on(async move {
        let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
        let nodes = start(&dirs, encrypted).await;
        let leader = leader(&nodes).await;
        let value = run(&leader, calls).await;
        for node in &nodes {
            node.shutdown().await;
        }
        value
    })
}

async fn start(dirs: &[tempfile::TempDir], encrypted: bool) -> Vec<Handle<Rt>> {
    let mut identity = Identity::new("bench", "a-token-of-benchmarks").expect("an identity");
    if encrypted {
        let seed = Seed { id: 7, key: [7; 32] };
        let keys = Keys::new("bench", "node", &[seed], None).expect("certificates");
        identity = identity.with_keys(keys);
    }
    let (mut listeners, mut members) = (Vec::new(), BTreeMap::new());
    for id in 1..=dirs.len() as u64 {
        let listener = quorate_net::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.address.to_string();
        members.insert(id, Peer { name: format!("node-{id}"), address });
        listeners.push((id, listener));
    }
    let mut starting = Vec::new();
    for ((id, listener), dir) in listeners.into_iter().zip(dirs) {
        let options = Options::new(id, members.clone(), "bench");
        let transport = GrpcTransport::new(identity.clone(), DialOptions::default());
        let engine = Arc::new(KvRocks::open(dir.path()).expect("a store"));
        let clock = Arc::new(BootClock);
        let node = quorate_raft::open::<Rt, _>(options, engine, transport, clock).await;
        let node = node.expect("a node");
        let services = Routes::new(raft::server(node.service()));
        drop(Rt::spawn(quorate_net::serve(listener, services, identity.clone(), pending())));
        starting.push(Rt::spawn(node.start()));
    }
    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(node.await.expect("no panic").expect("it starts"));
    }
    nodes
}

async fn leader(nodes: &[Handle<Rt>]) -> Handle<Rt> {
    let begun = Instant::now();
    loop {
        for node in nodes {
            if node.role().get().is_leader && node.read_barrier(LIMIT).await.is_ok() {
                return node.clone();
            }
        }
        assert!(begun.elapsed() < 3 * LIMIT, "no leader was elected");
        Rt::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns a command of typical size that is written, replicated and then rejected on apply because
/// its cluster is unknown. The state therefore does not grow during the measurement.
fn command() -> Command {
    Command {
        cluster: ClusterName::new("none").expect("a name"),
        at: WallMillis(0),
        change: Change::AbandonBootstrap {
            member: MemberName::new("a").expect("a name"),
            why: "x".repeat(BYTES),
        },
    }
}

async fn propose_ms(node: Handle<Rt>) -> f64 {
    let begun = Instant::now();
    let reply = node.propose(command(), LIMIT).await.expect("an answer");
    assert!(matches!(reply, Reply::Rejected(_)), "{reply:?}");
    since_ms(begun)
}

async fn barrier_ms(node: Handle<Rt>) -> f64 {
    let begun = Instant::now();
    node.read_barrier(LIMIT).await.expect("a barrier");
    since_ms(begun)
}

async fn run(leader: &Handle<Rt>, calls: usize) -> Vec<Calls> {
    for _ in 0..50 {
        propose_ms(leader.clone()).await;
    }
    let mut all =
        calls::measure(&format!("propose {BYTES} bytes"), leader, calls, propose_ms).await;
    all.extend(calls::measure("read barrier", leader, calls, barrier_ms).await);
    all
}

//! Raft microbenchmark: three nodes in one process, with the production transport and storage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::pending;
use quorate_domain::state::command::Change;
use quorate_domain::{Command, CommandReply};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::BootClock;
use quorate_net::{CaSeed, DialOptions, NodeCertificates, NodeIdentity};
use quorate_node::rpc::raft::{self, GrpcTransport};
use quorate_raft::{AsyncRuntime, Options, Peer, RaftHandle};
use quorate_store::kv_rocks::KvRocks;
use quorate_types::{ClusterName, MemberName, WallMillis};
use tonic::service::Routes;

use crate::latency::{self, CallStats};
use crate::since_ms;

type Rt = BootRuntime;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Payload size of a proposal in bytes, about the value size in etcd's benchmarks.
pub const PAYLOAD_BYTES: usize = 256;

/// Measures proposals and read barriers: three nodes in one process, gRPC on loopback, RocksDB,
/// synced.
pub fn measure(calls: usize, encrypted: bool) -> Vec<CallStats> {
    Rt::new(2).block_on(async move {
        let dirs: Vec<_> =
            (0..3).map(|_| tempfile::tempdir().expect("create a directory")).collect();
        let nodes = start(&dirs, encrypted).await;
        let leader = wait_for_leader(&nodes).await;
        let value = run(&leader, calls).await;
        for node in &nodes {
            node.shutdown().await;
        }
        value
    })
}

async fn start(dirs: &[tempfile::TempDir], encrypted: bool) -> Vec<RaftHandle<Rt>> {
    let mut identity =
        NodeIdentity::new("bench", "a-token-of-benchmarks").expect("create the node identity");
    if encrypted {
        let seed = CaSeed { id: 7, key: [7; 32] };
        let keys =
            NodeCertificates::new("bench", "node", &[seed], None).expect("create the certificates");
        identity = identity.with_certificates(keys);
    }
    let (mut listeners, mut members) = (Vec::new(), BTreeMap::new());
    for id in 1..=dirs.len() as u64 {
        let listener = quorate_net::bind("127.0.0.1:0").await.expect("bind a port");
        let address = listener.address.to_string();
        members.insert(id, Peer { name: format!("node-{id}"), address });
        listeners.push((id, listener));
    }
    let mut starting = Vec::new();
    for ((id, listener), dir) in listeners.into_iter().zip(dirs) {
        let options = Options::new(id, members.clone(), "bench");
        let transport = GrpcTransport::new(identity.clone(), DialOptions::default());
        let engine = Arc::new(KvRocks::open(dir.path()).expect("open the Raft store"));
        let clock = Arc::new(BootClock);
        let node = quorate_raft::open::<Rt, _>(options, engine, transport, clock).await;
        let node = node.expect("open the Raft node");
        let services = Routes::new(raft::server(None, node.service()));
        drop(Rt::spawn(quorate_net::serve(listener, services, identity.clone(), pending())));
        starting.push(Rt::spawn(node.start()));
    }
    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(node.await.expect("the task did not panic").expect("start the Raft node"));
    }
    nodes
}

async fn wait_for_leader(nodes: &[RaftHandle<Rt>]) -> RaftHandle<Rt> {
    let started = Instant::now();
    loop {
        for node in nodes {
            if node.role().get().is_leader && node.read_barrier(CALL_TIMEOUT).await.is_ok() {
                return node.clone();
            }
        }
        assert!(started.elapsed() < 3 * CALL_TIMEOUT, "no leader was elected");
        Rt::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns a command of typical size that is written, replicated and then rejected on apply because
/// its cluster is unknown. The state therefore does not grow during the measurement.
fn command() -> Command {
    Command {
        cluster: ClusterName::new("none").expect("a valid name"),
        at: WallMillis(0),
        change: Change::AbandonBootstrap {
            member: MemberName::new("a").expect("a valid name"),
            why: "x".repeat(PAYLOAD_BYTES),
        },
    }
}

async fn propose_ms(node: RaftHandle<Rt>) -> f64 {
    let started = Instant::now();
    let reply = node.propose(command(), CALL_TIMEOUT).await.expect("commit the proposal");
    assert!(matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
    since_ms(started)
}

async fn barrier_ms(node: RaftHandle<Rt>) -> f64 {
    let started = Instant::now();
    node.read_barrier(CALL_TIMEOUT).await.expect("complete the read barrier");
    since_ms(started)
}

async fn run(leader: &RaftHandle<Rt>, calls: usize) -> Vec<CallStats> {
    for _ in 0..50 {
        propose_ms(leader.clone()).await;
    }
    let mut all =
        latency::measure(&format!("propose {PAYLOAD_BYTES} bytes"), leader, calls, propose_ms)
            .await;
    all.extend(latency::measure("read barrier", leader, calls, barrier_ms).await);
    all
}

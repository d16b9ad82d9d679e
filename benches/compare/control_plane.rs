//! Compares the control plane with etcd: three members each, on the same disk and loopback
//! interface.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use quorate_bench::etcd::{self, EtcdClient, EtcdMember};
use quorate_bench::group::{self, PAYLOAD_BYTES};
use quorate_bench::latency::{self, CallStats};
use quorate_bench::{runtime, since_ms};
use quorate_harness::until;
use serde_json::{Value, json};

/// Number of calls in the single-caller case.
const CALLS: usize = 2000;

/// An etcd process that is killed on drop.
struct EtcdProcess(Child);

impl Drop for EtcdProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Measures both systems, prints a table for each and returns the results as JSON.
pub fn measure(etcd: &std::path::Path) -> Value {
    let ours = group::measure(CALLS, true);
    let ours = latency::print_results(
        "Quorate: three nodes, gRPC encrypted, synced; asked by the leader itself",
        &ours,
    );
    let theirs = runtime().block_on(measure_etcd(etcd));
    let theirs = latency::print_results(
        "etcd: three members, gRPC in clear text, synced; asked by a client",
        &theirs,
    );
    json!({ "quorate": ours, "etcd": theirs })
}

async fn measure_etcd(program: &std::path::Path) -> Vec<CallStats> {
    let dir = tempfile::tempdir().expect("create a directory");
    let member = |i: u16| EtcdMember::new("127.0.0.1".to_owned(), 2379 + 10 * i, 2380 + 10 * i);
    let members: Vec<EtcdMember> = (0..3).map(member).collect();
    let start = |i: usize| {
        let arguments = etcd::arguments(&members, i, &dir.path().join(i.to_string()));
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        EtcdProcess(command.spawn().expect("etcd"))
    };
    let _running: Vec<EtcdProcess> = (0..members.len()).map(start).collect();
    let leader = until("etcd has a leader", Duration::from_secs(30), || async {
        for member in &members {
            let mut client = EtcdClient::connect(member).await?;
            if client.check_leader().await && client.put(PAYLOAD_BYTES).await.is_ok() {
                return Some(client);
            }
        }
        None
    })
    .await;
    for _ in 0..50 {
        put(leader.clone()).await;
    }
    let mut all =
        latency::measure(&format!("put {PAYLOAD_BYTES} bytes"), &leader, CALLS, put).await;
    all.extend(latency::measure("read, confirmed", &leader, CALLS, linearizable_read).await);
    // Shows the cost of the client's round trip alone.
    all.extend(latency::measure("read, unconfirmed", &leader, CALLS, serializable_read).await);
    all
}

async fn put(mut client: EtcdClient) -> f64 {
    let started = Instant::now();
    client.put(PAYLOAD_BYTES).await.expect("etcd responds");
    since_ms(started)
}

async fn linearizable_read(mut client: EtcdClient) -> f64 {
    let started = Instant::now();
    client.get(true).await.expect("etcd responds");
    since_ms(started)
}

async fn serializable_read(mut client: EtcdClient) -> f64 {
    let started = Instant::now();
    client.get(false).await.expect("etcd responds");
    since_ms(started)
}

//! Background load: calls to the Raft leader, as from the agents of many other nodes.
//!
//! The callers are the worst case. They find a new leader at once, and keep their rate whether
//! their calls are served, refused or lost.

use std::time::Duration;

use quorate_agent_rpc::{Method, Transport};
use quorate_domain::state::ClusterSpec;
use quorate_types::{BootTime, MemberName};
use quorate_world::exec::{self, RngStream};
use serde_json::json;

use crate::node::SimNode;
use crate::world::{Observer, cluster_name};

/// Interval between two bursts of calls.
const BURST_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout of a call, as for an agent's report.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of clusters that the callers register. Each waits for a member that never starts.
const CLUSTERS: u64 = 4;

/// Sends `per_second` calls to the current Raft leader until the future is dropped.
pub(super) async fn send_calls(nodes: Vec<SimNode>, observer: Observer, per_second: u64) {
    let mut rng = exec::rng_stream("load");
    let (started, mut sent) = (exec::now(), 0);
    let mut report = None;
    loop {
        exec::sleep(BURST_INTERVAL).await;
        let due = (exec::now() - started) * per_second / 1_000_000_000;
        let burst = due - std::mem::replace(&mut sent, due);
        let (leader, index) = {
            let observed = observer.observed();
            let leading = observed.roles.iter().filter(|(_, role)| role.is_leader);
            (leading.max_by_key(|(_, role)| role.term).map(|(n, _)| *n), observed.newest.index)
        };
        let Some(leader) = leader.map(|node| &nodes[node]) else { continue };
        report = report.or_else(|| unregistered_report(leader));
        for _ in 0..burst {
            let (method, body) = match (rng.below(100), &report) {
                (0, _) => (Method::Register, registration(&mut rng)),
                (1..70, Some(report)) => (Method::Report, report.clone()),
                _ => (Method::Poll, poll(index)),
            };
            let (transport, address) = (leader.transport().clone(), leader.peer().address);
            drop(exec::spawn_on(exec::current_scope(), async move {
                drop(Transport::call(&transport, &address, method, body, CALL_TIMEOUT).await);
            }));
        }
    }
}

/// Returns a copy of a member's report in the name of an unknown member. The leader decodes and
/// rejects it, so it never stands in for a real report.
fn unregistered_report(leader: &SimNode) -> Option<Vec<u8>> {
    let clusters = leader.active_controller()?.memory.clusters(BootTime::default());
    let report = &clusters.get(&cluster_name())?.observations.members.values().next()?.report;
    let request = json!({"cluster": "other", "member": "a", "node": "other", "report": report});
    Some(request.to_string().into_bytes())
}

fn registration(rng: &mut RngStream) -> Vec<u8> {
    let name = format!("other{}", rng.below(CLUSTERS));
    let members = ["a", "b"].into_iter().filter_map(|member| MemberName::new(member).ok());
    let request = json!({
        "cluster": name,
        "spec": ClusterSpec::new(members.collect()),
        "member": "a",
        "node": name,
        "address": format!("{name}:5432"),
        "priority": 0,
        "tags": quorate_types::Tags::default(),
    });
    request.to_string().into_bytes()
}

fn poll(index: u64) -> Vec<u8> {
    format!(r#"{{"clusters":["other0"],"known_index":{index},"wait_ms":500}}"#).into_bytes()
}

//! Registers a node's members, as `src/agent/worker/register.rs` does.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_agent_rpc::wire::RegisterRequest;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::generation::Generation;
use quorate_host::clock::boot_now;
use quorate_types::{BootTime, SystemId};

use super::member::{NAMES, member_name};
use super::node::{HostedMember, SimulatedNode, sleep_until};

const REGISTER_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Clone, Default)]
struct Registration {
    /// The system identifier, if any, with which the member last registered.
    registered: Option<Option<SystemId>>,
    next_attempt: BootTime,
    is_open: bool,
}

/// Registers each member until its cluster lists it, and again once it has data.
pub async fn run(node: &SimulatedNode) {
    let mut registrations = vec![Registration::default(); node.members.len()];
    let mut open = FuturesUnordered::new();
    loop {
        let (now, mut wake_at) = (boot_now(), None);
        for (i, (hosted, registration)) in node.members.iter().zip(&mut registrations).enumerate() {
            let (is_listed, is_primary, system_id) = {
                let member = &node.world.cluster(hosted.n).members[hosted.m];
                (member.is_listed(), member.lease().is_some(), member.system_id())
            };
            let is_current = is_primary || registration.registered == Some(system_id);
            if registration.is_open || (is_listed && is_current) {
                continue;
            }
            if now >= registration.next_attempt {
                registration.next_attempt = now.plus(RETRY_INTERVAL);
                if let Some(turn) = node.client.take_registration_turn(now) {
                    registration.is_open = true;
                    let request = request(node, hosted, system_id);
                    open.push(async move {
                        let _turn = turn;
                        (i, system_id, node.client.register(&request, REGISTER_TIMEOUT).await)
                    });
                    continue;
                }
            }
            wake_at = wake_at.into_iter().chain([registration.next_attempt]).min();
        }
        tokio::select! {
            biased;
            Some((i, system_id, outcome)) = open.next() => {
                registrations[i].is_open = false;
                match outcome {
                    Ok(_) => registrations[i].registered = Some(system_id),
                    Err(failure) => node.world.count_failure("register", &failure),
                }
            }
            () = node.wake_registrar.notified() => {}
            () = sleep_until(wake_at) => {}
        }
    }
}

fn request(
    node: &SimulatedNode,
    hosted: &HostedMember,
    system_id: Option<SystemId>,
) -> RegisterRequest {
    let members = (0..NAMES.len()).map(member_name).collect();
    RegisterRequest {
        cluster: hosted.cluster.clone(),
        spec: ClusterSpec { failsafe: node.world.settings.failsafe, ..ClusterSpec::new(members) },
        member: hosted.name.clone(),
        node: node.name.clone(),
        address: format!("127.0.0.{}:5432", hosted.m + 1),
        agent_address: None,
        priority: 0,
        tags: Default::default(),
        system_id,
        adopt: false,
        generation: Generation::FIRST,
    }
}

//! Long-polls the committed state of a node's clusters, as `src/agent/state_poll.rs` does.

use std::time::Duration;

use quorate_agent_rpc::wire::{ChangesOnly, PollRequest, PresenceRevision};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_host::clock::boot_now;
use quorate_types::BootTime;
use tokio::time::sleep;

use super::node::SimulatedNode;

const LONG_POLL_TIMEOUT: Duration = Duration::from_millis(500);
const IDLE_POLL_TIMEOUT: Duration = Duration::from_secs(25);
const REPLY_GRACE: Duration = Duration::from_millis(400);
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

pub async fn run(node: &SimulatedNode) {
    let (client, world) = (&node.client, &node.world);
    let (mut known_index, mut known_access, mut revision) = (0, 0, PresenceRevision::default());
    let mut versions = vec![None; node.members.len()];
    loop {
        let is_held = *node.has_heartbeat.borrow();
        let wait = client.pacing().poll_wait(LONG_POLL_TIMEOUT);
        let request = PollRequest {
            clusters: node.members.iter().map(|hosted| hosted.cluster.clone()).collect(),
            known_index,
            known_access,
            wait_ms: wait.as_millis() as u64,
            generation: Generation::FIRST,
            changes_only: is_held.then(|| ChangesOnly {
                node: node.name.clone(),
                known: revision,
                idle_ms: IDLE_POLL_TIMEOUT.as_millis() as u64,
            }),
        };
        let timeout = if is_held { IDLE_POLL_TIMEOUT } else { wait } + REPLY_GRACE;
        let outcome = tokio::select! {
            biased;
            outcome = client.poll(&request, timeout) => outcome,
            () = until_lost(node, boot_now()), if is_held => continue,
        };
        let reply = match outcome {
            Ok(reply) => reply,
            Err(failure) => {
                world.count_failure("poll", &failure);
                sleep(client.backoff(&failure, RETRY_BACKOFF)).await;
                continue;
            }
        };
        world.calls().polls += 1;
        client.update_controllers(reply.controllers, (reply.generation, reply.index));
        if reply.index < known_index {
            continue;
        }
        revision = reply.revision;
        known_access = reply.access.map_or(known_access, |access| access.revision);
        if !is_held && reply.level >= FeatureLevel::THIRD {
            node.has_heartbeat.send_replace(true);
        }
        if std::mem::replace(&mut known_index, reply.index) == reply.index {
            continue;
        }
        world.calls().states += reply.clusters.len() as u64;
        for (hosted, version) in node.members.iter().zip(&mut versions) {
            let Some(state) = reply.clusters.get(&hosted.cluster) else { continue };
            // A real agent repeats its report after each event of the cluster.
            let current = (state.next_event, state.epoch);
            if version.replace(current) != Some(current) {
                node.outbox().forget(&(hosted.cluster.clone(), hosted.name.clone()));
            }
            world.update(hosted.n, |cluster| cluster.apply_state(hosted.m, state));
        }
        node.wake_renewer.notify_one();
        node.wake_registrar.notify_one();
    }
}

/// Completes when the heartbeat shows that the poll that was sent at `sent` will get no reply.
async fn until_lost(node: &SimulatedNode, sent: BootTime) {
    let (mut term, mut doubts) = (node.term.subscribe(), node.poll_doubted_at.subscribe());
    let (grace, address) = (node.client.extend_timeout(REPLY_GRACE), node.client.target());
    let is_doubted = async {
        drop(doubts.wait_for(|at| *at >= sent.plus(grace / 2)).await);
        sleep(grace).await;
        sleep(node.client.queue_allowance(&address)).await;
    };
    tokio::select! {
        _ = term.changed() => {}
        () = is_doubted => {}
    }
}

//! Sends a node's heartbeats and renews its leases, as `src/agent/lease_renewal.rs` does.

use quorate_agent_rpc::pipeline::CompletedCall;
use quorate_agent_rpc::renewals::{RenewalNeeds, Renewals};
use quorate_agent_rpc::wire::{HeartbeatReply, LeaseClaim, RenewRequest};
use quorate_bench::ms;
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::state::generation::Generation;
use quorate_host::clock::boot_now;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, Epoch};

use super::node::{SimulatedNode, sleep_until};

/// The cluster index, member index and epoch of a claim.
type ClaimKey = (usize, usize, Epoch);

pub async fn run(node: &SimulatedNode) {
    let world = &node.world;
    let mut renewals: Renewals<'_, _, (Vec<ClaimKey>, bool)> = Renewals::new(&node.client);
    let mut held = Vec::new();
    loop {
        let now = boot_now();
        let Claims { keys, claims, needs, next_expiry } = collect_claims(node, now);
        if keys.iter().any(|key| !held.contains(key)) {
            renewals.force();
        }
        held = keys;
        if renewals.update(needs, now) {
            node.poll_doubted_at.send_replace(now);
            world.calls().late_heartbeats += 1;
        }
        if now >= renewals.due_at() {
            let heartbeat = node.outbox().heartbeat(now, needs.interval);
            let confirms_all = heartbeat.unconfirmed.is_empty();
            let request = RenewRequest {
                node: node.name.clone(),
                claims,
                timing_changes: [].into(),
                generation: Generation::FIRST,
                heartbeat: Some(heartbeat),
            };
            renewals.send(&request, (held.clone(), confirms_all), now);
        }
        let wake_at = next_expiry.into_iter().chain([renewals.due_at()]).min();
        let CompletedCall { key: (claimed, confirms_all), sent, result, .. } = tokio::select! {
            biased;
            completed = renewals.next(boot_now) => completed,
            () = sleep_until(wake_at) => continue,
            () = node.wake_renewer.notified() => continue,
        };
        match result {
            Ok(reply) => {
                world.heartbeat_ms.lock_unpoisoned().0.push(ms(boot_now().since(sent)));
                world.calls().heartbeats += 1;
                for ((n, m, epoch), renewal) in claimed.into_iter().zip(&reply.renewals) {
                    world.update(n, |cluster| cluster.apply_renewal(m, epoch, renewal, sent));
                }
                if let Some(reply) = reply.heartbeat {
                    apply_reply(node, reply, sent);
                }
                if confirms_all {
                    *node.confirmed_at.lock_unpoisoned() = sent;
                }
            }
            Err(failure) => {
                world.count_failure("heartbeat", &failure);
                world.calls().late_heartbeats += 1;
                node.poll_doubted_at.send_replace(boot_now());
            }
        }
    }
}

/// The leases that a node's members want renewed.
#[derive(Default)]
struct Claims {
    keys: Vec<ClaimKey>,
    claims: Vec<LeaseClaim>,
    needs: RenewalNeeds,
    next_expiry: Option<BootTime>,
}

/// Stops the primaries whose lease has expired, and returns the claims of the others.
fn collect_claims(node: &SimulatedNode, now: BootTime) -> Claims {
    let mut all = Claims::default();
    for hosted in &node.members {
        node.world.update(hosted.n, |cluster| {
            cluster.advance_lease(hosted.m, now);
            let member = &cluster.members[hosted.m];
            if let Some(claim) = member.claim() {
                all.keys.push((hosted.n, hosted.m, claim.epoch));
                all.claims.push(claim);
                all.needs
                    .add_lease(&LeaseTiming::default(), member.gets_promises(&cluster.members));
            }
            let expiry = member.lease().map(|lease| lease.stop_at);
            all.next_expiry = all.next_expiry.into_iter().chain(expiry).min();
        });
    }
    all
}

fn apply_reply(node: &SimulatedNode, reply: HeartbeatReply, sent: BootTime) {
    if reply.resend {
        node.outbox().resend();
        node.world.wake_reporter[node.index].notify_one();
    }
    if node.outbox().observe_term(reply.term) {
        node.new_leader.notify_one();
    }
    node.term.send_if_modified(|term| std::mem::replace(term, reply.term) != reply.term);
    if !reply.polling {
        node.poll_doubted_at.send_replace(sent);
    }
}

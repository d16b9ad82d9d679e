//! Sends a node's heartbeats and renews its leases, as `src/agent/lease_renewal.rs` does.

use std::time::Duration;

use quorate_agent_rpc::Method;
use quorate_agent_rpc::pipeline::{CompletedCall, Pipeline};
use quorate_agent_rpc::wire::{HeartbeatReply, LeaseClaim, RenewReply, RenewRequest};
use quorate_bench::ms;
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::state::generation::Generation;
use quorate_host::clock::boot_now;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, Epoch};

use super::node::{SimulatedNode, sleep_until};

const HEDGE_DELAY: Duration = Duration::from_millis(400);
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// The cluster index, member index and epoch of a claim.
type ClaimKey = (usize, usize, Epoch);

pub async fn run(node: &SimulatedNode) {
    let (client, world, timing) = (&node.client, &node.world, LeaseTiming::default());
    let interval = timing.renew_interval();
    let mut requests: Pipeline<'_, _, (Vec<ClaimKey>, bool), RenewReply> =
        Pipeline::new(client, Method::Renew, HEDGE_DELAY);
    let (mut due, mut held) = (boot_now(), Vec::new());
    loop {
        let now = boot_now();
        let (keys, claims, next_expiry) = collect_claims(node, now);
        let has_new_claim = keys.iter().any(|key| !held.contains(key));
        held = keys;
        let overdue = requests.expire(now);
        if overdue {
            node.poll_doubted_at.send_replace(now);
            world.calls().late_heartbeats += 1;
        }
        if now >= due || has_new_claim || overdue {
            let heartbeat = node.outbox().heartbeat(now, interval);
            let confirms_all = heartbeat.unconfirmed.is_empty();
            let request = RenewRequest {
                node: node.name.clone(),
                claims,
                timing_changes: [].into(),
                generation: Generation::FIRST,
                heartbeat: Some(heartbeat),
            };
            let timeout = timing.write_window() * if held.is_empty() { 2 } else { 1 };
            requests.send(&request, (held.clone(), confirms_all), now, timeout);
            due = now.plus(interval.max(HEDGE_DELAY));
            if held.is_empty() {
                due = due.max(requests.overdue_at().unwrap_or(due));
            }
        }
        let wake_at = [Some(due), requests.overdue_at(), next_expiry].into_iter().flatten().min();
        let CompletedCall { key: (claimed, confirms_all), sent, is_newest, result } = tokio::select! {
            biased;
            completed = requests.next(boot_now) => completed,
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
                if is_newest {
                    due = sent.plus(interval);
                }
            }
            Err(failure) => {
                world.count_failure("heartbeat", &failure);
                world.calls().late_heartbeats += 1;
                node.poll_doubted_at.send_replace(boot_now());
                due = boot_now().plus(client.retry_pacing().renew_backoff(RETRY_BACKOFF));
            }
        }
    }
}

/// Stops the primaries whose lease has expired. Returns the claims of the others, and the time at
/// which the next lease expires.
fn collect_claims(
    node: &SimulatedNode,
    now: BootTime,
) -> (Vec<ClaimKey>, Vec<LeaseClaim>, Option<BootTime>) {
    let (mut keys, mut claims, mut next_expiry) = (Vec::new(), Vec::new(), None);
    for hosted in &node.members {
        node.world.update(hosted.n, |cluster| {
            cluster.expire_lease(hosted.m, now);
            cluster.run_failsafe(hosted.m, now);
            let member = &cluster.members[hosted.m];
            if let Some(claim) = member.claim() {
                keys.push((hosted.n, hosted.m, claim.epoch));
                claims.push(claim);
            }
            let expiry = member.lease().map(|lease| lease.stop_at);
            next_expiry = next_expiry.into_iter().chain(expiry).min();
        });
    }
    (keys, claims, next_expiry)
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

//! Sends the changed reports of a node's members, as `src/agent/report_batch.rs` does.

use std::time::Duration;

use quorate_agent_rpc::Method;
use quorate_agent_rpc::pipeline::{CompletedCall, Pipeline};
use quorate_agent_rpc::wire::{ReportsReply, ReportsRequest};
use quorate_host::clock::boot_now;
use quorate_types::BootTime;

use super::node::{SimulatedNode, sleep_until};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
const HEDGE_DELAY: Duration = Duration::from_millis(500);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

pub async fn run(node: &SimulatedNode) {
    let (client, world) = (&node.client, &node.world);
    let mut requests: Pipeline<'_, _, ReportsRequest, ReportsReply> =
        Pipeline::new(client, Method::Reports, HEDGE_DELAY);
    let mut retry_at = boot_now();
    // A real agent scans its members at every interval. Here no status changes without an event,
    // so the scans are needed only until the last rejected report is due again.
    let mut scan_until = BootTime::default();
    loop {
        let now = boot_now();
        for hosted in &node.members {
            let report = world.cluster(hosted.n).take_report(hosted.m, node.run);
            if let Some(report) = report {
                node.outbox().offer(node.report_request(hosted, report), now, Duration::ZERO);
            }
        }
        requests.expire(now);
        if now >= retry_at && requests.overdue_at().is_none() {
            let due = node.outbox().due(now);
            if let Some(request) = due {
                requests.send_queued(&request.clone(), request, now, REQUEST_TIMEOUT);
            }
        }
        let next_scan = (now < scan_until).then(|| now.plus(REPORT_INTERVAL));
        let timers = [next_scan, requests.overdue_at(), (now < retry_at).then_some(retry_at)];
        let completed = tokio::select! {
            biased;
            completed = requests.next(boot_now) => Some(completed),
            () = node.new_leader.notified() => None,
            () = world.wake_reporter[node.index].notified() => continue,
            () = sleep_until(timers.into_iter().flatten().min()) => continue,
        };
        match completed {
            Some(CompletedCall { key: request, result: Ok(reply), .. }) => {
                let again_at = boot_now().plus(client.pacing().repeat_interval(REPORT_INTERVAL));
                node.outbox().delivered(&request, &reply, again_at);
                world.calls().reports += request.reports.len() as u64;
                for (report, reply) in request.reports.iter().zip(&reply.replies) {
                    if reply.as_ref().is_ok_and(|reply| reply.wants_catalogue) {
                        super::catalog::send(node, report);
                    }
                }
                if !reply.replies.iter().all(|r| r.as_ref().is_ok_and(|r| !r.wants_catalogue)) {
                    scan_until = again_at;
                }
            }
            Some(CompletedCall { result: Err(failure), .. }) => {
                world.count_failure("reports", &failure);
                retry_at = boot_now().plus(client.backoff(&failure, RETRY_BACKOFF));
            }
            None => {
                // Calls to the previous leader may never be answered.
                requests = Pipeline::new(client, Method::Reports, HEDGE_DELAY);
                retry_at = boot_now();
            }
        }
    }
}

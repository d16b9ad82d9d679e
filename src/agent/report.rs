//! Reports one member's status periodically and on every change, until all controllers understand
//! heartbeats. `report_batch` then takes over.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::pipeline::{CompletedCall, Pipeline};
use quorate_agent_rpc::wire::{ReportReply, ReportRequest};
use quorate_agent_rpc::{Method, RpcClient, Transport};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use tracing::debug;

use crate::driver::Database;
use crate::shared::MemberContext;

/// Time without a reply to a status report after which a newer report goes to the next controller.
/// The first request stays open.
pub(super) const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Timeout of a status report to a controller.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay after a status report could not be delivered.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(50);

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    client: RpcClient<T>,
) {
    let mut requests = Pipeline::new(&client, Method::Report, HEDGE_DELAY);
    let mut changes = shared.state_cache.watch();
    loop {
        drop(changes.borrow_and_update());
        if crate::heartbeat::is_supported(&shared.state_cache) {
            changes.changed_or_pending().await;
            continue;
        }
        let delivered = match request(&shared) {
            None => true,
            Some(request) => {
                requests.send(&request, (), shared.clock.now(), REQUEST_TIMEOUT);
                await_reply::<RT, T, D, C>(&shared, &mut requests).await
            }
        };
        let wait = match delivered {
            true => client.pacing().repeat_interval(shared.options.report_interval),
            false => client.retry_pacing().repeat_interval(RETRY_BACKOFF),
        };
        // Report a withheld seal as soon as the failsafe promise expires.
        let wait = shared.seal_withheld_for().map_or(wait, |withheld| wait.min(withheld));
        if delivered {
            runtime::first_of(vec![
                Box::pin(shared.wake_reporter.notified()),
                Box::pin(RT::sleep(wait)),
            ])
            .await;
            if crate::heartbeat::is_supported(&shared.state_cache) {
                // The wake-up may have been meant for the successor.
                shared.wake_reporter.notify_one();
            }
        } else {
            RT::sleep(wait).await;
        }
    }
}

/// Builds the member's current report, unless its record is not loaded yet.
pub(super) fn request<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
) -> Option<ReportRequest> {
    let (report, generation) = shared.report()?;
    Some(ReportRequest {
        cluster: shared.member.cluster.clone(),
        member: shared.member.name.clone(),
        node: shared.options.node.clone(),
        report,
        generation,
    })
}

pub(super) fn apply_reply<D: Database, C: Clock>(shared: &MemberContext<D, C>, reply: ReportReply) {
    if reply.wants_catalogue {
        shared.catalog_wanted.notify_one();
    }
    if let Some(advice) = reply.shutdown {
        shared.record_advice(advice);
    }
}

/// Waits until the newest report is answered, fails or is overdue. Returns whether it was
/// delivered.
async fn await_reply<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    requests: &mut Pipeline<'_, T, (), ReportReply>,
) -> bool {
    while let Some(overdue_at) = requests.overdue_at() {
        let wait = overdue_at.since(shared.clock.now());
        match RT::timeout(wait, requests.next(|| shared.clock.now())).await {
            Ok(CompletedCall { result: Ok(reply), is_newest, .. }) => {
                apply_reply(shared, reply);
                if is_newest {
                    return true;
                }
            }
            Ok(CompletedCall { result: Err(failure), .. }) => {
                debug!(%failure, "could not send the status report");
            }
            Err(_) => {
                requests.expire(overdue_at);
            }
        }
    }
    false
}

//! Sends the changed status reports of all members of the node in one call.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::pipeline::{CompletedCall, Pipeline};
use quorate_agent_rpc::wire::{ReportsReply, ReportsRequest};
use quorate_agent_rpc::{Method, RpcClient, Transport};
use quorate_host::clock::{Clock, next_tick};
use quorate_host::runtime::{self, Boxed, Runtime};
use tracing::debug;

use crate::driver::Database;
use crate::heartbeat::{self, LeaderSession};
use crate::report::{HEDGE_DELAY, REQUEST_TIMEOUT, RETRY_BACKOFF};
use crate::shared::MemberContext;
use crate::state_poll::StateCache;

type Members<D, C> = [Arc<MemberContext<D, C>>];

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    members: Vec<Arc<MemberContext<D, C>>>,
    client: RpcClient<T>,
    cache: StateCache,
    session: Arc<LeaderSession>,
) {
    let Some(first) = members.first() else { return std::future::pending().await };
    let (clock, interval) = (&first.clock, first.options.report_interval);
    let mut requests: Pipeline<'_, T, ReportsRequest, ReportsReply> =
        Pipeline::new(&client, Method::Reports, HEDGE_DELAY);
    let mut changes = cache.watch();
    let mut states = vec![None; members.len()];
    // The members that have announced an event since their last report.
    let mut woken = vec![true; members.len()];
    let (mut next_scan, mut retry_at) = (clock.now(), clock.now());
    loop {
        drop(changes.borrow_and_update());
        if !heartbeat::is_supported(&cache) {
            changes.changed_or_pending().await;
            continue;
        }
        let now = clock.now();
        let scan = now >= next_scan;
        if scan {
            next_scan = next_tick(now, interval);
        }
        let mut wake_at = next_scan;
        for (i, member) in members.iter().enumerate() {
            // The leader forgets the reports of a cluster that is removed and created again.
            let name = &member.member.name;
            let state = member
                .state()
                .filter(|state| {
                    state.members.contains_key(name) || state.removed.contains_key(name)
                })
                .map(|state| (state.next_event, state.epoch));
            if std::mem::replace(&mut states[i], state) != state {
                let key = (member.member.cluster.clone(), member.member.name.clone());
                session.outbox().forget(&key);
                woken[i] = true;
            }
            // Read first, so that a promise that expires meanwhile is not missed.
            let withheld = member.seal_withheld_for();
            // The leader would refuse the report of a member that is not registered.
            if (scan || woken[i])
                && state.is_some()
                && let Some(request) = crate::report::request(member)
            {
                let pace =
                    if woken[i] { Duration::ZERO } else { progress_interval(member, &client) };
                session.outbox().offer(request, now, pace);
            }
            // Report a withheld seal as soon as the failsafe promise expires.
            woken[i] = withheld.is_some();
            wake_at = withheld.map_or(wake_at, |left| wake_at.min(now.plus(left)));
        }
        requests.expire(now);
        if now < retry_at {
            wake_at = wake_at.min(retry_at);
        } else if requests.overdue_at().is_none() {
            let due = session.outbox().due(now);
            if let Some(request) = due {
                requests.send_queued(&request.clone(), request, now, REQUEST_TIMEOUT);
            }
        }
        let wait = requests.overdue_at().map_or(wake_at, |at| at.min(wake_at)).since(now);
        let (mut completed, mut new_leader) = (None, false);
        {
            let mut waits: Vec<Boxed<'_, ()>> = vec![
                Box::pin(async { completed = Some(requests.next(|| clock.now()).await) }),
                Box::pin(async {
                    session.wake_reporter.notified().await;
                    new_leader = true;
                }),
            ];
            for (member, woken) in members.iter().zip(&mut woken) {
                waits.push(Box::pin(async move {
                    member.wake_reporter.notified().await;
                    *woken = true;
                }));
            }
            waits.push(Box::pin(changes.changed_or_pending()));
            waits.push(Box::pin(RT::sleep(wait)));
            runtime::first_of(waits).await;
        }
        if new_leader {
            // Calls to the previous leader may never be answered.
            requests = Pipeline::new(&client, Method::Reports, HEDGE_DELAY);
            retry_at = clock.now();
        }
        match completed {
            Some(CompletedCall { key: request, result: Ok(reply), .. }) => {
                let retry = client.pacing().repeat_interval(interval);
                session.outbox().delivered(&request, &reply, clock.now().plus(retry));
                apply_replies(&members, &request, reply);
            }
            Some(CompletedCall { result: Err(failure), .. }) => {
                debug!(%failure, "could not send the status reports");
                retry_at = clock.now().plus(client.backoff(&failure, RETRY_BACKOFF));
            }
            None => {}
        }
    }
}

/// Returns the minimum interval between reports that only show progress. The leader must see
/// several within `shrink_after_ms`, or it would take a standby for stalled.
fn progress_interval<T: Transport, D: Database, C: Clock>(
    member: &MemberContext<D, C>,
    client: &RpcClient<T>,
) -> Duration {
    let shrink_after = member.state().map_or(0, |state| state.spec.shrink_after_ms);
    let interval = client.pacing().progress_interval().min(Duration::from_millis(shrink_after) / 4);
    interval.max(Duration::from_nanos(1))
}

fn apply_replies<D: Database, C: Clock>(
    members: &Members<D, C>,
    request: &ReportsRequest,
    reply: ReportsReply,
) {
    for (sent, outcome) in request.reports.iter().zip(reply.replies) {
        let is_sender = |m: &&Arc<MemberContext<D, C>>| {
            m.member.cluster == sent.cluster && m.member.name == sent.member
        };
        match (members.iter().find(is_sender), outcome) {
            (Some(member), Ok(reply)) => crate::report::apply_reply(member, reply),
            (_, Err(error)) => debug!(member = %sent.member, %error, "status report refused"),
            (None, Ok(_)) => {}
        }
    }
}

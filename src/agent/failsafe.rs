//! Failsafe mode: while no controller responds, a primary's lease is extended as long as enough
//! members promise not to help replace it. This module collects such promises, and gives them to
//! other primaries.
//!
//! `domain::failsafe` decides who may do so, and when. This module queries all peers concurrently
//! while the lease renewal task keeps trying the controllers. The first acknowledgment or refusal
//! from a controller ends failsafe mode.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quorate_agent_rpc::pacing::Pacing;
use quorate_agent_rpc::wire::PromiseReply;
use quorate_agent_rpc::{RpcClient, Transport};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::failsafe::{
    PromiseDenial, PromiseQuorum, PromiseRequest, RETRY_BACKOFF, check_request, extendable_tenure,
    next_request_time,
};
use quorate_domain::protocol::lease::{HolderLease, LeaseTiming};
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_host::clock::Clock;
use quorate_host::runtime::{Boxed, Runtime};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName};
use tracing::{debug, warn};

use crate::driver::{Database, ServerStatus};
use crate::lease_renewal::arm;
use crate::shared::{MemberContext, MemberRuntime};

/// Interval between checks for a primary whose lease must be extended through its peers because no
/// controller responds (failsafe mode).
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum delay between two iterations of the failsafe loop, which extends a lease while no
/// controller responds.
const MIN_DELAY: Duration = Duration::from_millis(1);

/// Topic of the member's problem while its last round has failed.
const PROBLEM: &str = "failsafe";

// ---- promises to other members ----

/// Handles a primary's request for a failsafe promise: that this member will not help to choose a
/// new primary for a time. It never blocks, and the promise is kept only in memory: a restarted
/// agent abstains as if it had just promised.
pub(super) fn handle_promise_request<D: Database, C: Clock>(
    members: &[Arc<MemberContext<D, C>>],
    request: &PromiseRequest,
) -> PromiseReply {
    let member = members
        .iter()
        .find(|s| s.member.cluster == request.cluster && s.member.name == request.peer);
    let not_here = PromiseReply::Denied(PromiseDenial::NotHere { peer: request.peer.clone() });
    let Some(shared) = member else { return not_here };
    let state = shared.state();
    let mut inner = shared.lock();
    if !inner.loaded {
        return not_here;
    }
    // Check and promise under one lock, so that the epoch promised to the control plane is current.
    let is_primary = inner.primary_epoch().is_some() || inner.postmaster.claim.is_some();
    match check_request(request, inner.record.promised, is_primary, state.as_deref()) {
        Err(denial) => PromiseReply::Denied(denial),
        Ok(()) => {
            inner.abstention.promise(request, shared.clock.now());
            let end = request.end.map(|end| (request.epoch, end));
            inner.epoch_memory.primary_end = inner.epoch_memory.primary_end.max(end);
            PromiseReply::Promised
        }
    }
}

// ---- this member's lease ----

/// A primary's lease that may be extended while no controller responds, if enough other members
/// promise not to help choose a new primary.
struct FailsafeLease {
    epoch: Epoch,
    guard: GuardId,
    timing: LeaseTiming,
    /// Time at which the primary next asks its peers to promise not to help replace it.
    due: BootTime,
    /// The primary's last observed flush LSN.
    end: Option<Lsn>,
    /// The members that the primary asks to promise not to help replace it, with their agent
    /// addresses if known.
    peers: Vec<(MemberName, Option<String>)>,
    /// How many of `peers` may fail to promise in a successful round.
    spare: usize,
}

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    client: RpcClient<T>,
) {
    let mut changes = shared.state_cache.watch();
    loop {
        // Mark the state as seen before reading it, so that no change is missed.
        drop(changes.borrow_and_update());
        // Read the clock first, so that a round with an old timing counts from before the agent
        // confirmed the new one.
        let now = shared.clock.now();
        let (state, Pacing(clusters)) = (shared.state(), client.pacing());
        let candidate = state.as_deref().and_then(|state| extendable_lease(&shared, state, now));
        let Some(candidate) = candidate else {
            let tenure = state.as_ref().and_then(|state| state.tenure.as_ref());
            let is_holder = tenure.is_some_and(|t| t.failsafe && t.member == shared.member.name);
            if !report_if_ended(&shared, clusters, now) && !is_holder {
                // This member has no lease to extend in this epoch.
                changes.changed_or_pending().await;
            } else {
                RT::sleep(IDLE_INTERVAL).await;
            }
            continue;
        };
        if now < candidate.due {
            report_if_ended(&shared, clusters, now);
            let tick = shared.clock.until_tick(IDLE_INTERVAL);
            RT::sleep(candidate.due.since(now).min(tick).max(MIN_DELAY)).await;
            continue;
        }
        let sent = now;
        let promised = request_promises::<RT, T, D, C>(&shared, &client, &candidate).await;
        match promised {
            Ok(()) => {
                if !extend::<RT, D, C>(&shared, &candidate, sent, clusters).await {
                    RT::sleep(RETRY_BACKOFF).await;
                }
            }
            Err(reason) => {
                debug!(
                    member = %shared.member.name, epoch = %candidate.epoch, why = %reason,
                    "failsafe: too few members have agreed"
                );
                report_failure(&shared, &reason);
                let delay = RETRY_BACKOFF.saturating_sub(shared.clock.now().since(sent));
                RT::sleep(delay.max(MIN_DELAY)).await;
            }
        }
    }
}

/// Reports a failed round. The lease now depends on the controllers alone.
fn report_failure<D: Database, C: Clock>(shared: &MemberContext<D, C>, reason: &str) {
    shared.set_problem(PROBLEM, Some(format!("failsafe cannot extend the lease: {reason}")));
    shared.wake_renewer.notify_one();
}

/// Checks whether failsafe can be expected to extend this primary's lease if no controller does.
pub(super) fn covers_lease<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    now: BootTime,
) -> bool {
    let Some(lease) = shared.state().and_then(|state| extendable_lease(shared, &state, now)) else {
        return false;
    };
    let inner = shared.lock();
    let Some(ServerStatus::Primary { standbys, .. }) = &inner.postmaster.status else {
        return false;
    };
    let is_missing = |(peer, _): &&(MemberName, _)| standbys.get(peer).is_none_or(|s| !s.streaming);
    lease.peers.iter().filter(is_missing).count() <= lease.spare
        && !inner.problems.contains_key(PROBLEM)
}

/// Returns this primary's lease if it may now be extended through the other members instead of a
/// controller (failsafe mode).
fn extendable_lease<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
    now: BootTime,
) -> Option<FailsafeLease> {
    let inner = shared.lock();
    let lease = valid_lease(&inner, now)?;
    let (_, guard) = inner.postmaster.claim.clone()?;
    let tenure = extendable_tenure(state, &shared.member.name, lease.epoch, &guard)?;
    let quorum = PromiseQuorum::for_round(state, tenure)?;
    let timing = state.spec.timing;
    let address = |m: &MemberName| state.members.get(m).and_then(|m| m.agent_address.clone());
    let is_asked = |m: &&MemberName| {
        !without(Mutant::OldPeersAsked) || state.spec.bootstrap_members.contains(*m)
    };
    Some(FailsafeLease {
        epoch: lease.epoch,
        guard,
        timing,
        due: next_request_time(&lease, inner.postmaster.in_failsafe, &timing),
        end: match &inner.postmaster.status {
            Some(ServerStatus::Primary { flushed, .. }) => Some(*flushed),
            _ => None,
        },
        peers: quorum.members.iter().filter(is_asked).map(|m| (m.clone(), address(m))).collect(),
        spare: quorum.members.len().saturating_sub(quorum.needed)
            + usize::from(without(Mutant::PeerMissing)),
    })
}

/// Returns the lease of a running primary if the agent is still renewing it and no controller has
/// refused a renewal. An expired lease is never revived.
fn valid_lease(inner: &MemberRuntime, now: BootTime) -> Option<HolderLease> {
    let lease = inner.postmaster.lease?;
    let runs = matches!(
        &inner.process,
        ProcessState::Primary { epoch, promoted: true, .. } if *epoch == lease.epoch
    );
    let claimed = inner.postmaster.claim.as_ref().is_some_and(|(epoch, _)| *epoch == lease.epoch);
    let refused = inner.postmaster.refused.is_some_and(|epoch| epoch >= lease.epoch);
    let fit =
        runs && claimed && !refused && !inner.postmaster.hung && lease.may_write(lease.epoch, now);
    fit.then_some(lease)
}

/// Asks the members concurrently to promise not to help choose a new primary. The round ends as soon
/// as its outcome is known, so an unreachable standby does not delay it.
async fn request_promises<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    client: &RpcClient<T>,
    candidate: &FailsafeLease,
) -> Result<(), String> {
    // A round never lasts longer than the interval to the next one.
    let deadline = candidate.timing.renew_interval();
    let mut requests: Vec<Boxed<'_, Result<(), String>>> = Vec::new();
    for (peer, address) in &candidate.peers {
        let request = PromiseRequest {
            cluster: shared.member.cluster.clone(),
            peer: peer.clone(),
            holder: shared.member.name.clone(),
            epoch: candidate.epoch,
            guard: candidate.guard.clone(),
            ttl_ms: candidate.timing.ttl_ms,
            clock_error_ppm: candidate.timing.clock_error_ppm,
            end: candidate.end,
        };
        requests.push(Box::pin(async move {
            let Some(address) = address else {
                return Err(format!("the agent address of {peer} is unknown"));
            };
            match RT::timeout(deadline, client.request_promise(address, &request, deadline)).await {
                Ok(Ok(PromiseReply::Promised)) => Ok(()),
                Ok(Ok(PromiseReply::Denied(reason))) => Err(format!("{peer} refused: {reason}")),
                Ok(Err(error)) => Err(format!("{peer} at {address}: {error}")),
                Err(_) => Err(format!("{peer} at {address}: timed out")),
            }
        }));
    }
    join_quorum(requests, candidate.spare).await
}

/// Waits until all but `spare` futures have succeeded, or more than `spare` have failed.
async fn join_quorum(
    mut futures: Vec<Boxed<'_, Result<(), String>>>,
    spare: usize,
) -> Result<(), String> {
    let mut failures = Vec::new();
    poll_fn(move |cx| {
        futures.retain_mut(|future| match future.as_mut().poll(cx) {
            Poll::Pending => true,
            Poll::Ready(outcome) => {
                failures.extend(outcome.err());
                false
            }
        });
        if failures.len() > spare {
            Poll::Ready(Err(failures.join("; ")))
        } else if failures.len() + futures.len() <= spare {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    })
    .await
}

/// Extends the primary's lease after a quorum has promised not to help replace it. The extension
/// counts from before the requests were sent. Returns whether the lease was extended.
async fn extend<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    candidate: &FailsafeLease,
    sent: BootTime,
    clusters: u32,
) -> bool {
    let lease = HolderLease::from_renewal(candidate.epoch, sent, &candidate.timing);
    let wanted = |inner: &MemberRuntime, now: BootTime| {
        valid_lease(inner, now).is_some_and(|held| {
            held.epoch == candidate.epoch
                && held.kill_at < lease.kill_at
                && inner
                    .postmaster
                    .claim
                    .as_ref()
                    .is_some_and(|(_, guard)| *guard == candidate.guard)
        })
    };
    let now = shared.clock.now();
    if !wanted(&shared.lock(), now) {
        return false;
    }
    if let Err(error) = arm::<RT, D, C>(shared, &candidate.guard, lease.kill_at).await {
        warn!(
            member = %shared.member.name, %error,
            "could not extend the guard's fencing deadline"
        );
        report_failure(shared, &format!("could not extend the guard's fencing deadline: {error}"));
        return false;
    }
    let now = shared.clock.now();
    let (is_first, announces) = {
        let mut inner = shared.lock();
        if !wanted(&inner, now) {
            return false;
        }
        inner.postmaster.lease =
            Some(inner.postmaster.lease.map_or(lease, |older| older.extend(lease)));
        inner.postmaster.in_failsafe = true;
        (!inner.failsafe_episode.is_running(), inner.failsafe_episode.record_round(clusters, now))
    };
    shared.set_problem(PROBLEM, None);
    if announces {
        let peers: Vec<&str> = candidate.peers.iter().map(|(m, _)| m.as_str()).collect();
        let text = format!(
            "no controller is renewing the lease for timeline {}; failsafe keeps {} running as \
             primary as long as {} of its standbys ({}) agree not to take part in a failover; \
             restore a majority of the controllers",
            candidate.epoch,
            shared.member.name,
            peers.len().saturating_sub(candidate.spare),
            peers.join(", ")
        );
        shared.raise_alarm(Alarm::new(AlarmCode::Failsafe, text.clone()));
        shared.notice(NoticeCode::FailsafeBegan, text);
    } else if is_first {
        warn!(
            cluster = %shared.member.cluster, member = %shared.member.name, epoch = %candidate.epoch,
            "no controller has renewed the lease in time; failsafe extends it"
        );
    }
    true
}

/// Reports the end of a failsafe episode if controllers have been renewing the lease again, or the
/// lease is gone. Returns whether the episode continues.
fn report_if_ended<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    clusters: u32,
    now: BootTime,
) -> bool {
    let (ending, continues) = {
        let mut inner = shared.lock();
        let ending = if valid_lease(&inner, now).is_none() {
            inner.postmaster.in_failsafe = false;
            let was_announced = inner.failsafe_episode.end();
            was_announced.then_some("the primary stopped, or its lease renewal was refused")
        } else {
            (!inner.postmaster.in_failsafe && inner.failsafe_episode.record_renewed(clusters, now))
                .then_some("a controller is renewing the lease again")
        };
        (ending, inner.failsafe_episode.is_running())
    };
    shared.set_problem(PROBLEM, None);
    if let Some(reason) = ending {
        shared.set_alarms(&[AlarmCode::Failsafe], Vec::new());
        shared.notice(NoticeCode::FailsafeEnded, format!("failsafe mode ended: {reason}"));
    }
    continues
}

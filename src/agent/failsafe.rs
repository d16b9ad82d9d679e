//! Failsafe: extends a primary's lease with promises from all its peers while no controller
//! responds, and gives such promises to other primaries.
//!
//! `domain::failsafe` decides who may do so, and when. This module queries all peers concurrently
//! while the renewer keeps trying the controllers. The first acknowledgment or refusal from a
//! controller ends failsafe mode.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quorate_agent_rpc::wire::PromiseReply;
use quorate_agent_rpc::{Client, Transport};
use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::failsafe::{Denial, Question, RETRY, due, judge, keepable};
use quorate_domain::lease::{HolderLease, Timing};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::reconcile::Process;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::{Boxed, Runtime};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName};
use tracing::{debug, warn};

use crate::driver::{Database, Seen};
use crate::renew::arm;
use crate::shared::{Inner, Shared};

/// Interval between checks for a lease to extend.
const IDLE: Duration = Duration::from_millis(500);
/// Minimum delay between two iterations.
const LOOK_MIN: Duration = Duration::from_millis(1);

// ---- promises to other members ----

/// Handles another agent's request for a promise. It never blocks, and the promise is kept only in
/// memory: a restarted agent abstains as if it had just promised.
pub(super) fn answer<D: Database, C: Clock>(
    members: &[Arc<Shared<D, C>>],
    question: &Question,
) -> PromiseReply {
    let asked = members
        .iter()
        .find(|s| s.member.cluster == question.cluster && s.member.name == question.peer);
    let not_here = PromiseReply::Denied(Denial::NotHere { peer: question.peer.clone() });
    let Some(shared) = asked else { return not_here };
    let state = shared.state();
    let mut inner = shared.lock();
    if !inner.loaded {
        return not_here;
    }
    // Check and promise under one lock, so that the epoch promised to the control plane is current.
    let leads = inner.primary_epoch().is_some() || inner.life.claim.is_some();
    match judge(question, inner.record.promised, leads, state.as_deref()) {
        Err(denial) => PromiseReply::Denied(denial),
        Ok(()) => {
            inner.abstention.promise(question, shared.clock.now());
            let end = question.end.map(|end| (question.epoch, end));
            inner.past.primary_end = inner.past.primary_end.max(end);
            PromiseReply::Promised
        }
    }
}

// ---- this member's lease ----

/// A lease that the peers may extend.
struct Keep {
    epoch: Epoch,
    guard: GuardId,
    timing: Timing,
    /// Time of the next request to the peers.
    due: BootTime,
    /// The primary's last observed flush LSN.
    end: Option<Lsn>,
    /// Peers to query, with their agent addresses if known.
    peers: Vec<(MemberName, Option<String>)>,
}

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<Shared<D, C>>,
    client: Client<T>,
) {
    let mut news = shared.known.watch();
    loop {
        // Mark the state as seen before reading it, so that no change is missed.
        drop(news.borrow_and_update());
        let state = shared.state();
        let now = shared.clock.now();
        let keep = state.as_deref().and_then(|state| keep(&shared, state, now));
        let Some(keep) = keep else {
            let tenure = state.as_ref().and_then(|state| state.tenure.as_ref());
            if !tell_end(&shared, now) && !tenure.is_some_and(|tenure| tenure.failsafe) {
                // This epoch has no lease to extend.
                news.another().await;
            } else {
                RT::sleep(IDLE).await;
            }
            continue;
        };
        if now < keep.due {
            tell_end(&shared, now);
            RT::sleep(keep.due.since(now).clamp(LOOK_MIN, IDLE)).await;
            continue;
        }
        let sent = shared.clock.now();
        let promised = ask_all::<RT, T, D, C>(&shared, &client, &keep).await;
        match promised {
            Ok(()) => {
                if !extend::<RT, D, C>(&shared, &keep, sent).await {
                    RT::sleep(RETRY).await;
                }
            }
            Err(why) => {
                debug!(member = %shared.member.name, epoch = %keep.epoch, %why, "not all peers promise");
                shared.problem("failsafe", Some(format!("failsafe does not hold: {why}")));
                let pause = RETRY.saturating_sub(shared.clock.now().since(sent));
                RT::sleep(pause.max(LOOK_MIN)).await;
            }
        }
    }
}

/// Returns the lease that failsafe may extend now, if any.
fn keep<D: Database, C: Clock>(
    shared: &Shared<D, C>,
    state: &ClusterState,
    now: BootTime,
) -> Option<Keep> {
    let inner = shared.lock();
    let lease = held(&inner, now)?;
    let (_, guard) = inner.life.claim.clone()?;
    let tenure = keepable(state, &shared.member.name, lease.epoch, &guard)?;
    let timing = state.spec.timing;
    let address = |m: &MemberName| state.members.get(m).and_then(|m| m.agent_address.clone());
    let is_asked = |m: &&MemberName| {
        !without(Mutant::OldPeersAsked) || state.spec.bootstrap_members.contains(*m)
    };
    Some(Keep {
        epoch: lease.epoch,
        guard,
        timing,
        due: due(&lease, inner.life.kept, &timing),
        end: match &inner.life.seen {
            Some(Seen::Primary { flushed, .. }) => Some(*flushed),
            _ => None,
        },
        peers: tenure.peers.iter().filter(is_asked).map(|m| (m.clone(), address(m))).collect(),
    })
}

/// Returns the lease of a running primary if it is claimed and was never refused. An expired lease
/// is never revived.
fn held(inner: &Inner, now: BootTime) -> Option<HolderLease> {
    let lease = inner.life.lease?;
    let runs = matches!(
        &inner.process,
        Process::Primary { epoch, promoted: true, .. } if *epoch == lease.epoch
    );
    let claimed = inner.life.claim.as_ref().is_some_and(|(epoch, _)| *epoch == lease.epoch);
    let refused = inner.life.refused.is_some_and(|epoch| epoch >= lease.epoch);
    let fit = runs && claimed && !refused && !inner.life.hung && lease.may_write(lease.epoch, now);
    fit.then_some(lease)
}

/// Requests promises from all peers concurrently. The first failure ends the round.
async fn ask_all<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: &Shared<D, C>,
    client: &Client<T>,
    keep: &Keep,
) -> Result<(), String> {
    // A round never lasts longer than the interval to the next one.
    let deadline = keep.timing.renew();
    let mut asked: Vec<Boxed<'_, Result<(), String>>> = Vec::new();
    for (peer, address) in &keep.peers {
        let Some(address) = address else {
            return Err(format!("it is not known where the agent of {peer} listens"));
        };
        let question = Question {
            cluster: shared.member.cluster.clone(),
            peer: peer.clone(),
            holder: shared.member.name.clone(),
            epoch: keep.epoch,
            guard: keep.guard.clone(),
            ttl_ms: keep.timing.ttl_ms,
            clock_error_ppm: keep.timing.clock_error_ppm,
            end: keep.end,
        };
        asked.push(Box::pin(async move {
            match RT::timeout(deadline, client.ask(address, &question, deadline)).await {
                Ok(Ok(PromiseReply::Promised)) => Ok(()),
                Ok(Ok(PromiseReply::Denied(why))) => Err(format!("{peer} does not promise: {why}")),
                Ok(Err(error)) => Err(format!("{peer} at {address}: {error}")),
                Err(_) => Err(format!("{peer} at {address}: no answer in time")),
            }
        }));
    }
    all(asked).await
}

/// Waits until all futures have succeeded or one has failed.
async fn all(mut futures: Vec<Boxed<'_, Result<(), String>>>) -> Result<(), String> {
    let mut spare = without(Mutant::PeerMissing);
    poll_fn(move |cx| {
        let mut failed = None;
        futures.retain_mut(|future| match future.as_mut().poll(cx) {
            Poll::Pending => true,
            Poll::Ready(Ok(())) => false,
            Poll::Ready(Err(_)) if std::mem::take(&mut spare) => false,
            Poll::Ready(Err(why)) => {
                failed.get_or_insert(why);
                false
            }
        });
        match failed {
            Some(why) => Poll::Ready(Err(why)),
            None if futures.is_empty() => Poll::Ready(Ok(())),
            None => Poll::Pending,
        }
    })
    .await
}

/// Extends the lease after all peers have promised, counting from before the requests were sent.
/// Returns whether it was extended.
async fn extend<RT: Runtime, D: Database, C: Clock>(
    shared: &Shared<D, C>,
    keep: &Keep,
    sent: BootTime,
) -> bool {
    let lease = HolderLease::from_renewal(keep.epoch, sent, &keep.timing);
    let wanted = |inner: &Inner, now: BootTime| {
        held(inner, now).is_some_and(|held| {
            held.epoch == keep.epoch
                && held.kill_at < lease.kill_at
                && inner.life.claim.as_ref().is_some_and(|(_, guard)| *guard == keep.guard)
        })
    };
    let now = shared.clock.now();
    if !wanted(&shared.lock(), now) {
        return false;
    }
    if let Err(error) = arm::<RT, D, C>(shared, &keep.guard, lease.kill_at).await {
        warn!(member = %shared.member.name, %error, "the guard did not take the lease");
        let text = format!("failsafe does not hold: the guard did not take the lease: {error}");
        shared.problem("failsafe", Some(text));
        return false;
    }
    let now = shared.clock.now();
    let began = {
        let mut inner = shared.lock();
        if !wanted(&inner, now) {
            return false;
        }
        inner.life.lease = Some(inner.life.lease.map_or(lease, |older| older.extend(lease)));
        !std::mem::replace(&mut inner.life.kept, true)
    };
    shared.problem("failsafe", None);
    if began {
        let peers: BTreeSet<&str> = keep.peers.iter().map(|(m, _)| m.as_str()).collect();
        let peers: Vec<&str> = peers.into_iter().collect();
        let text = format!(
            "no controller acknowledges the lease of epoch {}: {} goes on while {} all promise to \
             take no part in a failover; bring a majority of the controllers back",
            keep.epoch,
            shared.member.name,
            peers.join(", ")
        );
        shared.raise(Alarm::new(AlarmCode::Failsafe, text.clone()));
        shared.notice(NoticeCode::FailsafeBegan, text);
    }
    true
}

/// Reports the end of failsafe mode if a controller has acknowledged the lease or the lease is
/// gone. Returns whether failsafe mode continues.
fn tell_end<D: Database, C: Clock>(shared: &Shared<D, C>, now: BootTime) -> bool {
    let (over, alarmed, kept) = {
        let mut inner = shared.lock();
        let over = held(&inner, now).is_none();
        if over {
            inner.life.kept = false;
        }
        let alarmed = inner.alarms.keys().any(|(code, _)| *code == AlarmCode::Failsafe);
        (over, alarmed && !inner.life.kept, inner.life.kept)
    };
    shared.problem("failsafe", None);
    if alarmed {
        shared.set_alarms(&[AlarmCode::Failsafe], Vec::new());
        let text = match over {
            true => "the primary that went on by failsafe has ended, or its lease was refused",
            false => "a controller acknowledges the lease again",
        };
        shared.notice(NoticeCode::FailsafeEnded, text);
    }
    kept
}

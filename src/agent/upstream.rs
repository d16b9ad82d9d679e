//! Health check of the upstream standby in cascading replication.
//!
//! It runs as a separate task so that an unresponsive upstream cannot delay a seal.
//! `domain::cascade` decides how to act on the results.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_domain::desired::{Desired, FollowDuty, Upstream, desired_on};
use quorate_domain::reconcile::Process;
use quorate_domain::state::ClusterSpec;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Timeline};
use tracing::{debug, info, warn};

use crate::driver::{Database, Seen};
use crate::poll::Known;
use crate::shared::Shared;

/// Interval between checks that this member is streaming.
const LOOK: Duration = Duration::from_millis(500);
/// Interval between queries to the upstream.
const ASK_EVERY: Duration = Duration::from_secs(3);
const ANSWER: Duration = Duration::from_secs(3);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(
    shared: Arc<Shared<D, C>>,
    known: Known,
) {
    let mut asked: Option<BootTime> = None;
    let mut why = String::new();
    let mut news = known.watch();
    loop {
        // Mark the snapshot as seen before reading it, so that no update is missed.
        drop(news.borrow_and_update());
        let state = known.get().clusters.get(&shared.member.cluster).cloned();
        let (name, node) = (&shared.member.name, &shared.options.node);
        let wanted = state.as_ref().map(|state| (desired_on(state, name, node), &state.spec));
        let Some((Desired::Follow(duty @ FollowDuty { upstream: Some(upstream), .. }), spec)) =
            &wanted
        else {
            if matches!(&wanted, Some((Desired::Follow(_), _))) {
                shared.lock().upstream.forget();
            }
            shared.set_alarms(&[AlarmCode::UpstreamLost], Vec::new());
            news.another().await;
            continue;
        };
        let lost = shared.lock().upstream.is_lost();
        let now = shared.clock.now();
        let found = look(&shared, duty, upstream, now);
        if let Some(Found { foreign: Some(timeline), .. }) = found {
            check_foreign::<RT, D, C>(&shared, duty, upstream, timeline).await;
        }
        let due = asked.is_none_or(|at| now.since(at) >= ASK_EVERY);
        if found.is_some() && due {
            asked = Some(now);
            let fit = ask::<RT, D, C>(&shared, duty, upstream, spec).await;
            why = fit.as_ref().err().cloned().unwrap_or_default();
            let now = shared.clock.now();
            shared.lock().upstream.note_answer(duty.epoch, fit.is_ok(), now);
        }
        tell(&shared, upstream, lost, &why);
        RT::sleep(LOOK).await;
    }
}

/// Observed streaming state of a following standby.
struct Found {
    /// A timeline received from the upstream that is newer than the followed epoch.
    foreign: Option<Timeline>,
}

/// Records the streaming state. Returns `None` if the member is not following the duty's epoch.
fn look<D: Database, C: Clock>(
    shared: &Shared<D, C>,
    duty: &FollowDuty,
    upstream: &Upstream,
    now: BootTime,
) -> Option<Found> {
    let mut inner = shared.lock();
    let address = match &inner.process {
        Process::Following { epoch, address } if *epoch == duty.epoch => address.clone(),
        _ => return None,
    };
    let there = address == upstream.address;
    inner.upstream.ask(duty.epoch, upstream, there, now);
    let streaming = match &inner.life.seen {
        Some(Seen::Standby { streaming, .. }) => *streaming,
        Some(Seen::Starting) => None,
        // No observation is available.
        _ => return Some(Found { foreign: None }),
    };
    if there {
        inner.upstream.note_streaming(streaming.is_some(), now);
    }
    let foreign = streaming.filter(|t| there && t.epoch() > duty.epoch);
    Some(Found { foreign })
}

/// Handles an upstream that sends a timeline newer than the followed epoch.
///
/// Either the newer epoch was granted and this node has not learned of it yet; then the old primary
/// has already stopped. Or the upstream was promoted outside the control plane; then the primary is
/// still running.
async fn check_foreign<RT: Runtime, D: Database, C: Clock>(
    shared: &Shared<D, C>,
    duty: &FollowDuty,
    upstream: &Upstream,
    timeline: Timeline,
) {
    let asked = RT::timeout(ANSWER, shared.database.primary_position(duty)).await;
    if matches!(asked, Ok(Ok((epoch, _))) if epoch == duty.epoch) {
        let from = &upstream.member;
        let text = format!("it took timeline {timeline} from {from}, which nobody was granted");
        shared.lock().symptoms.distrusted = Some((None, text));
        shared.wake.notify_one();
    }
}

async fn ask<RT: Runtime, D: Database, C: Clock>(
    shared: &Shared<D, C>,
    duty: &FollowDuty,
    upstream: &Upstream,
    spec: &ClusterSpec,
) -> Result<(), String> {
    match RT::timeout(ANSWER, shared.database.check_standby(duty, upstream, spec)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {} s", ANSWER.as_secs())),
    }
}

fn tell<D: Database, C: Clock>(
    shared: &Shared<D, C>,
    upstream: &Upstream,
    was_lost: bool,
    why: &str,
) {
    let (name, from) = (&shared.member.name, &upstream.member);
    let (lost, alarm) = {
        let inner = shared.lock();
        (inner.upstream.is_lost(), inner.upstream.is_alarm(shared.clock.now()))
    };
    match (was_lost, lost) {
        (true, false) => info!(member = %name, upstream = %from, "the upstream is well"),
        (false, true) => warn!(member = %name, upstream = %from, why, "the upstream is lost"),
        _ => debug!(member = %name, upstream = %from, lost, why, "the upstream"),
    }
    if was_lost != lost {
        shared.wake.notify_one();
    }
    let alarm = alarm.then(|| {
        let why = if why.is_empty() { "it did not stream from it" } else { why };
        let text = format!("it cannot stream from {from} and follows the primary: {why}");
        Alarm::about(AlarmCode::UpstreamLost, from.as_str(), text)
    });
    shared.set_alarms(&[AlarmCode::UpstreamLost], alarm.into_iter().collect());
}

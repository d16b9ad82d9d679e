//! Health check of the upstream standby in cascading replication.
//!
//! It runs as a separate task so that an unresponsive upstream cannot delay a seal.
//! `domain::cascade` decides how to act on the results.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::desired::{DesiredState, StandbyDuty, Upstream, desired_on};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Timeline};
use tracing::{debug, info, warn};

use crate::driver::{Database, ServerStatus};
use crate::shared::MemberContext;
use crate::state_poll::StateCache;

/// Interval between checks that this cascaded standby is streaming.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between health queries to the upstream standby in cascading replication.
const QUERY_INTERVAL: Duration = Duration::from_secs(3);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    cache: StateCache,
) {
    let mut queried_at: Option<BootTime> = None;
    let mut reason = String::new();
    let mut snapshots = cache.watch();
    loop {
        // Mark the snapshot as seen before reading it, so that no update is missed.
        drop(snapshots.borrow_and_update());
        let state = cache.get().clusters.get(&shared.member.cluster).cloned();
        let (name, node) = (&shared.member.name, &shared.options.node);
        let wanted = state.as_ref().map(|state| (desired_on(state, name, node), &state.spec));
        let Some((DesiredState::Follow(duty @ StandbyDuty { upstream: Some(upstream), .. }), spec)) =
            &wanted
        else {
            if matches!(&wanted, Some((DesiredState::Follow(_), _))) {
                shared.lock().upstream.clear();
            }
            shared.set_alarms(&[AlarmCode::UpstreamLost], Vec::new());
            snapshots.changed_or_pending().await;
            continue;
        };
        let lost = shared.lock().upstream.is_lost();
        let now = shared.clock.now();
        let observation = observe_stream(&shared, duty, upstream, now);
        if let Some(StreamObservation { foreign_timeline: Some(timeline), .. }) = observation {
            check_foreign_timeline::<RT, D, C>(&shared, duty, upstream, timeline).await;
        }
        let due = queried_at.is_none_or(|at| now.since(at) >= QUERY_INTERVAL);
        if observation.is_some() && due {
            queried_at = Some(now);
            let result = query_upstream::<RT, D, C>(&shared, duty, upstream, spec).await;
            reason = result.as_ref().err().cloned().unwrap_or_default();
            let now = shared.clock.now();
            shared.lock().upstream.record_probe(duty.epoch, result.is_ok(), now);
        }
        report_upstream(&shared, upstream, lost, &reason);
        RT::sleep(shared.clock.until_tick(POLL_INTERVAL)).await;
    }
}

/// Observed streaming state of a following standby.
struct StreamObservation {
    /// A timeline received from the upstream that is newer than the followed epoch.
    foreign_timeline: Option<Timeline>,
}

/// Records whether this cascaded standby is streaming. Returns `None` if it is not configured to
/// follow the epoch that the control plane has assigned to it.
fn observe_stream<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    duty: &StandbyDuty,
    upstream: &Upstream,
    now: BootTime,
) -> Option<StreamObservation> {
    let mut inner = shared.lock();
    let address = match &inner.process {
        ProcessState::Following { epoch, address } if *epoch == duty.epoch => address.clone(),
        _ => return None,
    };
    let on_upstream = address == upstream.address;
    inner.upstream.set_upstream(duty.epoch, upstream, on_upstream, now);
    let streaming = match &inner.postmaster.status {
        Some(ServerStatus::Standby { streaming, .. }) => *streaming,
        Some(ServerStatus::Starting | ServerStatus::Locked { .. }) => None,
        // No observation is available.
        _ => return Some(StreamObservation { foreign_timeline: None }),
    };
    if on_upstream {
        inner.upstream.record_streaming(streaming.is_some(), now);
    }
    let foreign = streaming.filter(|t| on_upstream && t.epoch() > duty.epoch);
    Some(StreamObservation { foreign_timeline: foreign })
}

/// Handles an upstream that sends a timeline newer than the followed epoch.
///
/// Either the newer epoch was granted and this node has not learned of it yet; then the old primary
/// has already stopped. Or the upstream was promoted outside the control plane; then the primary is
/// still running.
async fn check_foreign_timeline<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    duty: &StandbyDuty,
    upstream: &Upstream,
    timeline: Timeline,
) {
    let result = RT::timeout(QUERY_TIMEOUT, shared.database.primary_lsn(duty)).await;
    if matches!(result, Ok(Ok((epoch, _))) if epoch == duty.epoch) {
        let from = &upstream.member;
        let text = format!(
            "received timeline {timeline} from {from}, but the control plane never assigned that \
             timeline"
        );
        shared.lock().findings.distrusted = Some((None, text));
        shared.wake.notify_one();
    }
}

async fn query_upstream<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    duty: &StandbyDuty,
    upstream: &Upstream,
    spec: &ClusterSpec,
) -> Result<(), String> {
    match RT::timeout(QUERY_TIMEOUT, shared.database.check_standby(duty, upstream, spec)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("timed out after {} s", QUERY_TIMEOUT.as_secs())),
    }
}

fn report_upstream<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    upstream: &Upstream,
    was_lost: bool,
    reason: &str,
) {
    let (name, from) = (&shared.member.name, &upstream.member);
    let (lost, alarm) = {
        let inner = shared.lock();
        (inner.upstream.is_lost(), inner.upstream.is_alarm(shared.clock.now()))
    };
    match (was_lost, lost) {
        (true, false) => {
            info!(member = %name, upstream = %from, "upstream standby is available again")
        }
        (false, true) => {
            warn!(member = %name, upstream = %from, why = reason, "upstream standby is unavailable")
        }
        _ => {
            debug!(
                member = %name, upstream = %from, lost, why = reason,
                "checked the upstream standby"
            )
        }
    }
    if was_lost != lost {
        shared.wake.notify_one();
    }
    let alarm = alarm.then(|| {
        let reason = if reason.is_empty() { "streaming did not start" } else { reason };
        let text = format!(
            "could not stream from upstream {from}, so streaming from the primary instead: \
             {reason}"
        );
        Alarm::with_subject(AlarmCode::UpstreamLost, from.as_str(), text)
    });
    shared.set_alarms(&[AlarmCode::UpstreamLost], alarm.into_iter().collect());
}

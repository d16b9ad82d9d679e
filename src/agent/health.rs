//! Monitors PostgreSQL's health and demotes a primary that hangs.
//!
//! Each probe runs independently, so an unanswered one blocks nothing else. `domain::health`
//! evaluates the results. This module schedules the probes and acts on the verdict.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_domain::member::health::{
    HEALTH_ALARMS, HealthLimits, HealthMonitor, HealthProbe, HealthProbeResult, HealthVerdict,
};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::candidate::crash_limit_exceeded;
use quorate_domain::state::Member;
use quorate_domain::state::alarm::NoticeCode;
use quorate_host::clock::{Clock, next_tick};
use quorate_host::runtime::{self, Boxed, Runtime};
use quorate_types::GuardId;
use quorate_types::lock::MutexExt;
use tracing::{error, info};

use crate::driver::Database;
use crate::shared::MemberContext;

/// Interval between runs of each PostgreSQL health probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time by which the probes precede the tick of the status query. Otherwise that query would see
/// the write probe's WAL in transit, and report it as replication lag.
const PROBE_LEAD: Duration = Duration::from_millis(500);
/// Interval between evaluations of the health probes. A probe that has been pending this long
/// triggers sampling of PostgreSQL's processes.
const EVALUATION_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for a running PostgreSQL whose health can be probed.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a probe on an open connection, after which a new one is opened.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of the new-connection probe. It is long so that connections do not pile up behind a
/// locked catalog.
const CONNECT_PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum age of the last report from a failover candidate.
const CANDIDATE_REPORT_AGE_MAX: Duration = Duration::from_secs(3);
/// Timeout for sampling the activity of PostgreSQL's processes while a health probe is pending.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The server whose health is probed: one PostgreSQL instance, from its start until it exits or
/// changes role.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MonitorTarget {
    guard: Option<GuardId>,
    primary: bool,
}

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    loop {
        match current_target(&shared) {
            Some(target) => monitor::<RT, D, C>(&shared, &target).await,
            None => RT::sleep(shared.clock.until_tick(IDLE_INTERVAL)).await,
        }
        {
            let service = &mut shared.lock().postmaster.service;
            (service.welcomes, service.barred) = (false, false);
        }
        if current_target(&shared).is_none() {
            shared.set_alarms(HEALTH_ALARMS, Vec::new());
        }
    }
}

/// Returns the server to monitor. One that is starting, stopping or changing role is not probed,
/// because a missing response would prove nothing.
fn current_target<D: Database, C: Clock>(shared: &MemberContext<D, C>) -> Option<MonitorTarget> {
    let inner = shared.lock();
    if !inner.postmaster.was_ready || inner.busy.is_some() || inner.postmaster.hung {
        return None;
    }
    let primary = match &inner.process {
        ProcessState::Primary { promoted: true, .. } => true,
        ProcessState::Following { .. } | ProcessState::Sealed { position: Some(_), .. } => false,
        _ => return None,
    };
    Some(MonitorTarget { guard: inner.postmaster.guard.clone(), primary })
}

/// Monitors the health of one run of PostgreSQL until the run ends or the primary is demoted.
/// Pending probes are then dropped.
async fn monitor<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    target: &MonitorTarget,
) {
    let limits = HealthLimits::with_stall_timeout(shared.options.hang_timeout);
    let health = Mutex::new(HealthMonitor::new(limits));
    let mut tasks: Vec<Boxed<'_, ()>> = Vec::new();
    for probe in HealthProbe::ALL {
        if target.primary || probe != HealthProbe::Write {
            tasks.push(Box::pin(run_probe::<RT, D, C>(shared, &health, probe)));
        }
    }
    tasks.push(Box::pin(evaluate::<RT, D, C>(shared, &health, target)));
    runtime::first_of(tasks).await;
}

/// Runs one PostgreSQL health probe repeatedly.
async fn run_probe<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    health: &Mutex<HealthMonitor>,
    probe: HealthProbe,
) {
    let timeout = if probe == HealthProbe::New { CONNECT_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
    loop {
        health.lock_unpoisoned().record_start(probe, shared.clock.now());
        let result = shared.database.probe(probe, timeout).await;
        if probe == HealthProbe::New {
            // The primary needs this from its standbys, and status views show it for both roles.
            let service = &mut shared.lock().postmaster.service;
            service.welcomes =
                matches!(result, HealthProbeResult::Ok { .. } | HealthProbeResult::Exhausted);
            service.barred = matches!(result, HealthProbeResult::AllSessionsRefused(_));
        }
        health.lock_unpoisoned().record_result(probe, &result, shared.clock.now());
        // Consecutive failures must be a full interval apart.
        let delay = match result {
            HealthProbeResult::Ok { .. } => {
                let shifted = shared.clock.now().plus(PROBE_LEAD);
                next_tick(shifted, PROBE_INTERVAL).since(shifted)
            }
            _ => PROBE_INTERVAL,
        };
        RT::sleep(delay).await;
    }
}

/// Evaluates the health probe results, and samples PostgreSQL's processes while probes are pending.
/// Returns when the monitored run of PostgreSQL ends.
async fn evaluate<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    health: &Mutex<HealthMonitor>,
    target: &MonitorTarget,
) {
    let mut previous = HealthVerdict::Healthy;
    loop {
        RT::sleep(shared.clock.until_tick(EVALUATION_INTERVAL)).await;
        if current_target(shared).as_ref() != Some(target) {
            return;
        }
        let checkpointer = RT::timeout(SAMPLE_TIMEOUT, shared.database.checkpointer()).await;
        if let Ok((activity, overdue)) = checkpointer {
            health.lock_unpoisoned().record_checkpointer(activity, overdue, shared.clock.now());
        }
        let since = {
            let health = health.lock_unpoisoned();
            let waiting = health.is_waiting(EVALUATION_INTERVAL, shared.clock.now());
            waiting.then(|| health.pending_since(HealthProbe::New))
        };
        if let Some(since) = since
            && let Ok(vitals) = RT::timeout(SAMPLE_TIMEOUT, shared.database.vitals(since)).await
        {
            tracing::debug!(
                member = %shared.member.name, ?vitals,
                "health probe has not responded yet"
            );
            health.lock_unpoisoned().record_snapshot(&vitals, shared.clock.now());
        }
        let has_candidate = target.primary && has_failover_candidate(shared);
        let (verdict, alarms) = {
            let mut health = health.lock_unpoisoned();
            health.set_has_replacement(has_candidate);
            health.evaluate(shared.clock.now())
        };
        shared.set_alarms(HEALTH_ALARMS, alarms);
        if let HealthVerdict::Failed { probe: rule, reason } = &verdict
            && demote(shared, target, *rule, reason)
        {
            return;
        }
        if verdict != previous {
            info!(member = %shared.member.name, ?verdict, "health");
            previous = verdict;
        }
    }
}

/// Checks whether, according to the leader, another member is eligible for promotion and accepts
/// connections. Returns `false` if there were too many recent failovers.
fn has_failover_candidate<D: Database, C: Clock>(shared: &MemberContext<D, C>) -> bool {
    let Some(state) = shared.state() else { return false };
    // No failover is possible in failsafe mode.
    if state.paused.is_some()
        || crash_limit_exceeded(&state, shared.clock.wall())
        || shared.lock().postmaster.in_failsafe
    {
        return false;
    }
    let snapshot = shared.state_cache.get();
    let presence = snapshot.presence.get(&shared.member.cluster);
    presence.into_iter().flatten().any(|(member, p)| {
        let is_reachable =
            p.heard && Duration::from_millis(p.silent_ms) <= CANDIDATE_REPORT_AGE_MAX;
        let is_eligible = state.members.get(member).is_some_and(Member::is_promotable);
        *member != shared.member.name && p.welcomes && is_reachable && is_eligible
    })
}

/// Demotes the primary by stopping its lease renewals, so that it ends with its lease even if
/// nothing else works. Returns whether it was demoted.
fn demote<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    target: &MonitorTarget,
    rule: HealthProbe,
    reason: &str,
) -> bool {
    // An unresponsive standby is sealed when that matters, or killed if sealing fails. Until then
    // it blocks nothing.
    let demoted = target.primary
        && !without(Mutant::FrozenKeepsLease)
        && shared.update(|inner| {
            let primary = matches!(inner.process, ProcessState::Primary { promoted: true, .. });
            if !primary || inner.postmaster.guard != target.guard {
                return false;
            }
            inner.postmaster.hung = true;
            inner.postmaster.claim = None;
            true
        });
    if demoted {
        let rule = rule.alarm().name();
        error!(
            member = %shared.member.name, rule, why = %reason,
            "health check failed; demoting the primary"
        );
        shared.notice(
            NoticeCode::GivenUp,
            format!("demoting the primary after a failed health check ({rule}): {reason}"),
        );
        shared.wake.notify_one();
    }
    demoted
}

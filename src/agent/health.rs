//! Monitors PostgreSQL's health and demotes a primary that hangs.
//!
//! Each probe runs independently, so an unanswered one blocks nothing else. `domain::health`
//! evaluates the results. This module schedules the probes and acts on the verdict.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_domain::alarm::NoticeCode;
use quorate_domain::candidate::crash_bound_exceeded;
use quorate_domain::health::{Answer, HEALTH_ALARMS, Health, Limits, Question, Verdict};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::reconcile::Process;
use quorate_domain::state::Member;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Boxed, Runtime};
use quorate_types::GuardId;
use tracing::{error, info};

use crate::driver::Database;
use crate::shared::Shared;

/// Interval between runs of each probe.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// Interval between evaluations. A probe that has been pending this long triggers process sampling.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Interval between checks for a server to monitor.
const IDLE: Duration = Duration::from_secs(1);
/// Timeout of a probe on an open connection, after which a new one is opened.
const PATIENCE: Duration = Duration::from_secs(15);
/// Timeout of the new-connection probe. It is long so that connections do not pile up behind a
/// locked catalog.
const PATIENCE_NEW: Duration = Duration::from_secs(60);
/// Maximum age of the last report from a failover candidate.
const HEARD: Duration = Duration::from_secs(3);
/// Timeout for sampling the processes.
const LOOK: Duration = Duration::from_secs(2);

/// Monitoring target: one run of PostgreSQL in one role.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Watched {
    guard: Option<GuardId>,
    primary: bool,
}

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<Shared<D, C>>) {
    loop {
        match life(&shared) {
            Some(life) => watch::<RT, D, C>(&shared, &life).await,
            None => RT::sleep(IDLE).await,
        }
        {
            let service = &mut shared.lock().life.service;
            (service.welcomes, service.barred) = (false, false);
        }
        if life(&shared).is_none() {
            shared.set_alarms(HEALTH_ALARMS, Vec::new());
        }
    }
}

/// Returns the server to monitor. One that is starting, stopping or changing role is not probed,
/// because a missing response would prove nothing.
fn life<D: Database, C: Clock>(shared: &Shared<D, C>) -> Option<Watched> {
    let inner = shared.lock();
    if !inner.life.was_ready || inner.busy.is_some() || inner.life.hung {
        return None;
    }
    let primary = match &inner.process {
        Process::Primary { promoted: true, .. } => true,
        Process::Following { .. } | Process::Sealed { position: Some(_), .. } => false,
        _ => return None,
    };
    Some(Watched { guard: inner.life.guard.clone(), primary })
}

/// Monitors one run until it ends or is demoted. Pending probes are then dropped.
async fn watch<RT: Runtime, D: Database, C: Clock>(shared: &Shared<D, C>, watched: &Watched) {
    let limits = Limits::with(shared.options.hung_after);
    let health = Mutex::new(Health::new(limits));
    let mut tasks: Vec<Boxed<'_, ()>> = Vec::new();
    for question in Question::ALL {
        if watched.primary || question != Question::Write {
            tasks.push(Box::pin(ask::<RT, D, C>(shared, &health, question)));
        }
    }
    tasks.push(Box::pin(judge::<RT, D, C>(shared, &health, watched)));
    runtime::first_of(tasks).await;
}

fn lock(health: &Mutex<Health>) -> MutexGuard<'_, Health> {
    health.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs one probe repeatedly.
async fn ask<RT: Runtime, D: Database, C: Clock>(
    shared: &Shared<D, C>,
    health: &Mutex<Health>,
    question: Question,
) {
    let patience = if question == Question::New { PATIENCE_NEW } else { PATIENCE };
    loop {
        lock(health).asked(question, shared.clock.now());
        let answer = shared.database.ask(question, patience).await;
        if question == Question::New {
            // The primary needs this from its standbys, and status views show it for both roles.
            let service = &mut shared.lock().life.service;
            service.welcomes = matches!(answer, Answer::Ok { .. } | Answer::Exhausted);
            service.barred = matches!(answer, Answer::Barred(_));
        }
        lock(health).answered(question, &answer, shared.clock.now());
        RT::sleep(ASK_EVERY).await;
    }
}

/// Evaluates the probe results, and samples the processes while some are pending. Returns when the
/// run ends.
async fn judge<RT: Runtime, D: Database, C: Clock>(
    shared: &Shared<D, C>,
    health: &Mutex<Health>,
    watched: &Watched,
) {
    let mut known = Verdict::Healthy;
    loop {
        RT::sleep(LOOK_EVERY).await;
        if life(shared).as_ref() != Some(watched) {
            return;
        }
        let checkpointer = RT::timeout(LOOK, shared.database.checkpointer()).await;
        if let Ok((activity, overdue)) = checkpointer {
            lock(health).see_checkpointer(activity, overdue, shared.clock.now());
        }
        let since = {
            let health = lock(health);
            let waiting = health.is_waiting(LOOK_EVERY, shared.clock.now());
            waiting.then(|| health.silent_since(Question::New))
        };
        if let Some(since) = since
            && let Ok(vitals) = RT::timeout(LOOK, shared.database.vitals(since)).await
        {
            tracing::debug!(member = %shared.member.name, ?vitals, "an answer is missing");
            lock(health).see(&vitals, shared.clock.now());
        }
        let relief = watched.primary && has_relief(shared);
        let (verdict, alarms) = {
            let mut health = lock(health);
            health.relieved_by(relief);
            health.judge(shared.clock.now())
        };
        shared.set_alarms(HEALTH_ALARMS, alarms);
        if let Verdict::GiveUp { rule, why } = &verdict
            && give_up(shared, watched, *rule, why)
        {
            return;
        }
        if verdict != known {
            info!(member = %shared.member.name, ?verdict, "health");
            known = verdict;
        }
    }
}

/// Checks whether, according to the leader, another member is eligible for promotion and accepts
/// connections. Returns `false` if there were too many recent failovers.
fn has_relief<D: Database, C: Clock>(shared: &Shared<D, C>) -> bool {
    let Some(state) = shared.state() else { return false };
    // No failover is possible in failsafe mode.
    if state.paused.is_some()
        || crash_bound_exceeded(&state, shared.clock.wall())
        || shared.lock().life.kept
    {
        return false;
    }
    let known = shared.known.get();
    let presence = known.presence.get(&shared.member.cluster);
    presence.into_iter().flatten().any(|(member, p)| {
        let heard = p.heard && Duration::from_millis(p.silent_ms) <= HEARD;
        let fit = state.members.get(member).is_some_and(Member::may_lead);
        *member != shared.member.name && p.welcomes && heard && fit
    })
}

/// Demotes the primary by stopping its lease renewals, so that it ends with its lease even if
/// nothing else works. Returns whether it was demoted.
fn give_up<D: Database, C: Clock>(
    shared: &Shared<D, C>,
    watched: &Watched,
    rule: Question,
    why: &str,
) -> bool {
    // An unresponsive standby is sealed when that matters, or killed if sealing fails. Until then
    // it blocks nothing.
    let given_up = watched.primary
        && !without(Mutant::FrozenKeepsLease)
        && shared.update(|inner| {
            let primary = matches!(inner.process, Process::Primary { promoted: true, .. });
            if !primary || inner.life.guard != watched.guard {
                return false;
            }
            inner.life.hung = true;
            inner.life.claim = None;
            true
        });
    if given_up {
        let rule = rule.alarm().name();
        error!(member = %shared.member.name, rule, %why, "PostgreSQL is given up");
        shared.notice(NoticeCode::GivenUp, format!("PostgreSQL is given up ({rule}): {why}"));
        shared.wake.notify_one();
    }
    given_up
}

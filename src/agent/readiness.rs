//! Runs the failover readiness checks of a member, and turns their results into alarms.
//!
//! Nothing runs while the member is sealed or being promoted: the alarms from before the failover
//! stay, and the leader ranks the candidates by them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::health::HEALTH_ALARMS;
use quorate_domain::member::readiness::{
    CheckResult, INSTALLATION_SUBJECT, RECHECK_DELAY, ReadinessCheck, ReadinessSchedule,
};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::clock::{Clock, next_tick};
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::{BootTime, GuardId, MemberName};

use crate::driver::{Database, Installation, ServerStatus};
use crate::shared::MemberContext;

const TICK_INTERVAL: Duration = Duration::from_millis(500);
const INSTALLATION_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before PostgreSQL's installation is checked again after a check timed out. On a hung disk,
/// every check would leave another backend behind.
const INSTALLATION_BACKOFF: Duration = Duration::from_secs(60);
/// Timeout of one failover readiness check, including all its SQL statements.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Time that a standby that cannot stream from a writable primary waits before it restarts. If the
/// primary has failed, the failover stops the standby's replication before this time is up.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum age, in milliseconds, of a peer's last report to the leader for the peer to be included
/// in failover readiness checks.
const PEER_SILENCE_MS_MAX: u64 = 3_000;
/// Number of files named in the alarm about PostgreSQL binaries that were replaced since the server
/// started.
const FILES_NAMED: usize = 2;

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    // Two loops, so that a slow peer or database never delays an urgent restart.
    let confirmed = watch::Sender::new(None);
    let results = confirmed.subscribe();
    runtime::first_of(vec![
        Box::pin(watch_installation::<RT, D, C>(&shared, confirmed)),
        Box::pin(run_checks::<RT, D, C>(&shared, results)),
    ])
    .await;
}

/// The PostgreSQL server on which failover readiness checks run: a responding writable primary, or
/// a standby that follows one.
struct CheckTarget {
    guard: GuardId,
    is_standby: bool,
    /// Whether the checked server is a standby that is not streaming.
    is_disconnected: bool,
}

fn server<D: Database, C: Clock>(shared: &MemberContext<D, C>) -> Option<CheckTarget> {
    let inner = shared.lock();
    // A server that hangs or is out of connections needs no further sessions.
    if inner.alarms.keys().any(|(code, _)| HEALTH_ALARMS.contains(code)) {
        return None;
    }
    let (is_standby, is_disconnected) = match (&inner.process, inner.postmaster.status.as_ref()?) {
        (ProcessState::Following { .. }, ServerStatus::Standby { streaming, .. }) => {
            (true, streaming.is_none())
        }
        (ProcessState::Primary { writes_open: true, .. }, ServerStatus::Primary { .. }) => {
            (false, false)
        }
        _ => return None,
    };
    Some(CheckTarget { guard: inner.postmaster.guard.clone()?, is_standby, is_disconnected })
}

async fn watch_installation<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    confirmed: watch::Sender<Option<Installation>>,
) {
    let (mut guard, mut previous) = (None, Installation::default());
    let (mut due, mut disconnected_since) = (BootTime::default(), None);
    loop {
        RT::sleep(shared.clock.until_tick(TICK_INTERVAL)).await;
        let (Some(server), Some(state)) = (server(shared), shared.state()) else {
            disconnected_since = None;
            continue;
        };
        let now = shared.clock.now();
        if guard.as_ref() != Some(&server.guard) {
            (guard, previous, due) = (Some(server.guard.clone()), Installation::default(), now);
        }
        // A WAL receiver that does not start must not wait for the next regular check.
        let since = disconnected_since.unwrap_or(now);
        if server.is_disconnected && disconnected_since.is_none() {
            due = due.min(next_tick(now, TICK_INTERVAL));
        }
        disconnected_since = server.is_disconnected.then_some(since);
        if now < due {
            continue;
        }
        let work = shared.database.check_installation(server.is_standby);
        let Ok(Ok(found)) = RT::timeout(CHECK_TIMEOUT, work).await else {
            let was_slow = shared.clock.now().since(now) >= STREAM_TIMEOUT;
            let delay = if was_slow { INSTALLATION_BACKOFF } else { INSTALLATION_INTERVAL };
            due = shared.clock.now().plus(delay);
            continue;
        };
        let awaited = state.active_primary().is_none() && !state.follows_steadily();
        let stuck = now.since(since) >= STREAM_TIMEOUT;
        let urgent = match found.receiver_error {
            Some(_) => awaited || stuck,
            None => awaited && stuck,
        };
        // A package manager may be in the middle of its work: only a result seen twice is reported.
        let is_stable = (&found.replaced, &found.defect) == (&previous.replaced, &previous.defect);
        let alarm = replaced_alarm(&found);
        {
            let mut inner = shared.lock();
            if inner.postmaster.guard != guard {
                continue;
            }
            let restart = alarm.as_ref().filter(|_| server.is_disconnected && urgent);
            inner.postmaster.restart_due = restart.map(|alarm| alarm.text.clone());
            if inner.postmaster.restart_due.is_some() {
                shared.wake.notify_one();
            }
        }
        if is_stable {
            shared.set_alarms(&[AlarmCode::BinariesReplaced], alarm.into_iter().collect());
            confirmed.send_replace(Some(found.clone()));
        }
        let soon = !is_stable || (server.is_disconnected && !found.replaced.is_empty());
        due = shared.clock.now().plus(if soon { RECHECK_DELAY } else { INSTALLATION_INTERVAL });
        previous = found;
    }
}

/// Returns the alarm about PostgreSQL binaries that were replaced since the server started, if a
/// restart would help.
fn replaced_alarm(found: &Installation) -> Option<Alarm> {
    if found.replaced.is_empty() || found.defect.is_some() {
        return None;
    }
    // File names only: an alarm's text is cut off, and PostgreSQL's error has to fit.
    let names = found.replaced.iter().filter_map(|path| path.rsplit('/').next());
    let named: Vec<&str> = names.take(FILES_NAMED).collect();
    let mut text = format!("PostgreSQL needs a restart: {}", named.join(", "));
    if found.replaced.len() > FILES_NAMED {
        text.push_str(&format!(" and {} more", found.replaced.len() - FILES_NAMED));
    }
    text.push_str(" replaced on disk since it started");
    if let Some(error) = &found.receiver_error {
        text.push_str(&format!("; a new WAL receiver cannot start: {error}"));
    }
    Some(Alarm::new(AlarmCode::BinariesReplaced, text))
}

async fn run_checks<RT: Runtime, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    installation: watch::Receiver<Option<Installation>>,
) {
    let mut schedule = ReadinessSchedule::default();
    let mut planned_at = BootTime::default();
    loop {
        RT::sleep(shared.clock.until_tick(TICK_INTERVAL)).await;
        let (Some(server), Some(state)) = (server(shared), shared.state()) else { continue };
        // Checks continue during a rolling restart, which waits for a standby that passes them.
        let in_switchover =
            state.operation.as_ref().is_some_and(|op| op.kind.handover_target().is_some());
        let is_settled =
            (state.active_primary().is_some() && !in_switchover) || state.follows_steadily();
        let now = shared.clock.now();
        if is_settled && now.since(planned_at) >= RECHECK_DELAY {
            let found = installation.borrow().clone().unwrap_or_default();
            let mut checks: BTreeSet<_> =
                found.databases.into_iter().map(ReadinessCheck::Database).collect();
            if server.is_standby {
                checks.extend([
                    ReadinessCheck::Replay,
                    ReadinessCheck::Write,
                    ReadinessCheck::Reload,
                ]);
            }
            // Until a promotion, the internal roles may have another cluster's passwords.
            if server.is_standby && state.followed_source().is_none() {
                checks.extend(replication_checks(shared, &state, &schedule));
            }
            schedule.set_checks(checks);
            planned_at = now;
        }
        if let Some(check) = schedule.next(now).filter(|_| is_settled).cloned() {
            let work = shared.database.check_readiness(&check, &state);
            let verdict = RT::timeout(CHECK_TIMEOUT, work).await.unwrap_or(CheckResult::Unknown);
            schedule.record(&check, verdict, shared.clock.now());
        }
        let defect = installation.borrow().as_ref().and_then(|found| found.defect.clone());
        let mut alarms = schedule.alarms();
        alarms.extend(defect.map(|text| {
            Alarm::with_subject(AlarmCode::ReadinessCheck, INSTALLATION_SUBJECT, text)
        }));
        shared.set_alarms(&[AlarmCode::ReadinessCheck], alarms);
    }
}

/// Returns one replication readiness check for each running peer that may be primary after a
/// failover.
fn replication_checks<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
    schedule: &ReadinessSchedule,
) -> Vec<ReadinessCheck> {
    let own = &shared.member.name;
    let snapshot = shared.state_cache.get();
    let Some(presence) = snapshot.presence.get(&shared.member.cluster) else { return Vec::new() };
    let may_lead = |name: &MemberName| state.members.get(name).is_some_and(|m| m.is_promotable());
    let running = presence.iter().filter(|(name, peer)| {
        // A peer stops streaming when the primary fails, which is when a known failure matters.
        let streams = peer.position.is_some();
        let runs = streams || schedule.fails(&ReadinessCheck::Replication((*name).clone()));
        let is_reachable = peer.silent_ms <= PEER_SILENCE_MS_MAX;
        runs && is_reachable && *name != own && may_lead(name) && may_lead(own)
    });
    running.map(|(name, _)| ReadinessCheck::Replication(name.clone())).collect()
}

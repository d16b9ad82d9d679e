//! Keeps a planned stop from becoming an outage because of replay lag.
//!
//! A standby must replay all its WAL before it is promoted, and before it streams from a new or
//! restarted primary. The planner checks reports before an operation starts, and the primary's agent
//! checks a fresh WAL record just before it stops.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use super::drain::shutdown_age;
use super::operation::current_primary_view;
use super::{OperationProblem, StandbyNeed, fresh_report};
use crate::state::observation::{MemberReport, Observations};
use crate::state::{ClusterSpec, ClusterState, SynchronousMode};

/// Replay lag from which an operation does not start.
const REPLAY_LAG_MS_MAX: u64 = 1000;
/// The smaller lag that a primary prefers to stop at, and how long it waits for that.
const PREFERRED_LAG: Duration = Duration::from_millis(250);
const PREFERRED_LAG_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a node that is shutting down switches over despite the lag. The failover after
/// its shutdown would take longer.
const SHUTDOWN_REPLAY_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the number of standbys that a new primary waits for before it accepts writes.
pub(crate) fn standbys_needed(spec: &ClusterSpec) -> usize {
    match spec.synchronous {
        SynchronousMode::Async => 0,
        _ => spec.write_quorum_min.max(1) as usize,
    }
}

/// Checks whether the standby's backlog would take long to replay even if nothing held it up.
pub(super) fn is_slow(report: &MemberReport) -> bool {
    report.replay.as_ref().is_some_and(|replay| replay.expected_ms() >= REPLAY_LAG_MS_MAX)
}

/// The standbys whose replay would prolong the write pause of a switchover or a restart in place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayQuorum {
    /// The standby to promote; `None` for a restart in place.
    target: Option<MemberName>,
    /// The standbys that can acknowledge the next primary's commits, and how many must.
    standbys: BTreeSet<MemberName>,
    needed: usize,
    /// Time from the flush of a fresh record in which they must replay it.
    pub lag_max: Duration,
}

impl ReplayQuorum {
    /// `shutdown_age` is set if the primary's node is shutting down. Otherwise the primary comes back
    /// as a standby without a backlog.
    pub fn new(
        state: &ClusterState,
        primary: &MemberName,
        target: &MemberName,
        shutdown_age: Option<Duration>,
    ) -> Self {
        let acknowledges =
            |name: &&MemberName| *name != target && state.may_acknowledge(name, target);
        let mut standbys: BTreeSet<_> =
            state.members.keys().filter(acknowledges).cloned().collect();
        let returning = usize::from(standbys.remove(primary) && shutdown_age.is_none());
        let waits = shutdown_age.is_none_or(|age| age < SHUTDOWN_REPLAY_TIMEOUT);
        standbys.retain(|_| waits);
        Self {
            target: (waits && target != primary).then(|| target.clone()),
            standbys,
            needed: standbys_needed(&state.spec).saturating_sub(returning),
            lag_max: PREFERRED_LAG,
        }
    }

    /// Accepts the lag with which the operation could start, if the primary has waited long enough.
    #[must_use]
    pub fn after_waiting(mut self, waited: Duration) -> Self {
        if waited >= PREFERRED_LAG_TIMEOUT {
            self.lag_max = Duration::from_millis(REPLAY_LAG_MS_MAX);
        }
        self
    }

    /// Returns the standbys to wait for. `is_current` gives `None` for one that receives no WAL,
    /// because waiting for its replay would not help.
    pub fn awaited(&self, is_current: impl Fn(&MemberName) -> Option<bool>) -> Vec<MemberName> {
        let current = self.standbys.iter().filter(|name| is_current(name) == Some(true)).count();
        let standbys = self.standbys.iter().filter(|_| current < self.needed);
        let relevant = self.target.iter().chain(standbys);
        relevant.filter(|name| is_current(name) == Some(false)).cloned().collect()
    }
}

fn lag_problem(
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> Option<OperationProblem> {
    let report = &fresh_report(observed, member, now)?.report;
    let replay = report.replay.as_ref()?;
    (is_slow(report) || replay.waiting_ms >= REPLAY_LAG_MS_MAX).then(|| {
        OperationProblem::ReplayLag { member: member.clone(), replay: Box::new(replay.clone()) }
    })
}

pub(super) fn is_streaming(
    state: &ClusterState,
    observed: &Observations,
    name: &MemberName,
    now: BootTime,
) -> bool {
    let view = current_primary_view(state, observed, now);
    view.and_then(|view| view.standbys.get(name)).is_some_and(|progress| progress.streaming)
}

/// Returns the replay lag that keeps `primary` from handing over to `target`, which may be itself.
pub(super) fn handover_problems(
    state: &ClusterState,
    observed: &Observations,
    primary: &MemberName,
    target: &MemberName,
    now: BootTime,
) -> Vec<OperationProblem> {
    let shutdown = shutdown_age(observed, primary, now);
    let is_current = |name: &MemberName| match lag_problem(observed, name, now) {
        Some(_) => Some(false),
        None => is_streaming(state, observed, name, now).then_some(true),
    };
    let awaited = ReplayQuorum::new(state, primary, target, shutdown).awaited(is_current);
    awaited.iter().filter_map(|name| lag_problem(observed, name, now)).collect()
}

/// Returns a problem if commits would wait for the replay of `standby` after its restart. A restart
/// ends a query or a pause that holds replay up, and follows a restartpoint, so only the backlog counts.
pub(super) fn standby_restart_problem(
    state: &ClusterState,
    observed: &Observations,
    standby: &MemberName,
    now: BootTime,
) -> Option<OperationProblem> {
    let streams = |name: &MemberName| is_streaming(state, observed, name, now);
    let is_needed =
        streams(standby) && StandbyNeed::of(state, standby, streams) != StandbyNeed::None;
    let report = &fresh_report(observed, standby, now)?.report;
    lag_problem(observed, standby, now).filter(|_| is_needed && is_slow(report))
}

/// Checks whether an operation is refused for replay lag alone, which ends without an operator.
pub(super) fn is_only_replay_lag(problems: &[OperationProblem]) -> bool {
    problems.iter().all(|problem| matches!(problem, OperationProblem::ReplayLag { .. }))
}

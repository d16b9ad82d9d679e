//! Decides when each cluster is planned next.
//!
//! A cluster is planned at every event: a report, a committed change, or a node that becomes
//! overdue or returns. The planner's timeouts all start at such an event, so the interval after it
//! can grow with its age and still end each timeout only a fraction late.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_domain::ClusterState;
use quorate_domain::plan::{Finding, Plan};
use quorate_domain::protocol::lease::LeaderLedger;
use quorate_domain::state::observation::{MemberCondition, Observations};
use quorate_types::{BootTime, ClusterName, Epoch};
use rustc_hash::FxHashMap;

use crate::proposals::Priority;

const REST_INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Maximum interval for a cluster that waits for a time of day, or has no working primary.
const ACTIVE_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The shortest intervals at which clusters are planned without an event. They grow with the number
/// of clusters that may need them, which bounds the planner's share of the CPU.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticks {
    /// For a cluster whose primary is down or being replaced, or that runs an operation.
    urgent: Duration,
    calm: Duration,
}

impl Ticks {
    pub(super) fn new(tick: Duration, clusters: usize, overdue_members: usize) -> Self {
        let millis = |count: usize| Duration::from_millis(count as u64);
        Self {
            urgent: millis(overdue_members / 4).min(ACTIVE_INTERVAL_MAX).max(tick),
            calm: millis(clusters).min(REST_INTERVAL_MIN).max(millis(clusters / 4)).max(tick),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    queue: BTreeSet<(BootTime, ClusterName)>,
    clusters: FxHashMap<ClusterName, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    due: Option<BootTime>,
    last_event: BootTime,
}

impl Schedule {
    /// Records an event, after which the cluster is due at once.
    pub(super) fn record_event(&mut self, cluster: &ClusterName, now: BootTime) {
        self.clusters.entry(cluster.clone()).or_default().last_event = now;
        self.plan_by(cluster, now);
    }

    /// Makes the cluster due at `due`, unless it is due earlier.
    pub(super) fn plan_by(&mut self, cluster: &ClusterName, due: BootTime) {
        let entry = self.clusters.entry(cluster.clone()).or_default();
        if entry.due.is_some_and(|earlier| earlier <= due) {
            return;
        }
        if let Some(later) = entry.due.replace(due) {
            self.queue.remove(&(later, cluster.clone()));
        }
        self.queue.insert((due, cluster.clone()));
    }

    /// Returns the time since the cluster's last event.
    pub(super) fn quiet_for(&self, cluster: &ClusterName, now: BootTime) -> Duration {
        self.clusters.get(cluster).map_or(Duration::ZERO, |entry| now.since(entry.last_event))
    }

    pub(super) fn next_due(&self) -> Option<BootTime> {
        self.queue.first().map(|(due, _)| *due)
    }

    /// Removes and returns the cluster that has been due for the longest time.
    pub(super) fn pop_due(&mut self, now: BootTime) -> Option<ClusterName> {
        self.next_due().filter(|due| *due <= now)?;
        let (_, cluster) = self.queue.pop_first()?;
        self.clusters.get_mut(&cluster)?.due = None;
        Some(cluster)
    }

    pub(super) fn forget(&mut self, cluster: &ClusterName) {
        if let Some(due) = self.clusters.remove(cluster).and_then(|entry| entry.due) {
            self.queue.remove(&(due, cluster.clone()));
        }
    }
}

/// Returns the time until a cluster that has had no event for `quiet` is planned again.
/// `is_heard` says whether heartbeats confirm all its reports, and `is_renewed` whether they renew
/// its lease in time.
pub(super) fn interval(
    (state, observed): (&ClusterState, &Observations),
    plan: &Plan,
    (quiet, is_heard, is_renewed): (Duration, bool, bool),
    ticks: Ticks,
) -> Duration {
    let is_active = state.tenure.is_some() && state.active_primary().is_none()
        || state.running_operations().next().is_some()
        || !state.scheduled.is_empty()
        || state.source_stage().is_some_and(|stage| stage.hold().is_some())
        || state.paused.as_ref().is_some_and(|pause| pause.until.is_some());
    let (mut deadline, mut is_suspected) = (INTERVAL_MAX, false);
    for finding in &plan.findings {
        match finding {
            Finding::AwaitingExpiry { remaining, .. } => deadline = *remaining,
            Finding::HolderUnreachable { .. } => is_suspected = true,
            _ => {}
        }
    }
    if !is_active && is_heard && is_renewed && is_at_rest(state, observed, plan) {
        return (quiet / 4).clamp(REST_INTERVAL_MIN, INTERVAL_MAX);
    }
    let longest = if is_active || is_suspected { ACTIVE_INTERVAL_MAX } else { INTERVAL_MAX };
    // A late renewal alone is not urgent: under a new or slow leader, all clusters have one.
    let is_urgent = is_active || !is_renewed && is_found_down(observed, state.epoch);
    let tick = if is_urgent { ticks.urgent } else { ticks.calm };
    (quiet / 20).min(longest).max(tick).min(deadline)
}

/// Returns when a new leader may replace a primary that a standby finds down. No event marks that time.
pub(super) fn inherited_deadline(
    state: &ClusterState,
    observed: &Observations,
) -> Option<BootTime> {
    let (epoch, seen_at) = observed.epoch_seen?;
    is_found_down(observed, epoch).then(|| seen_at.plus(state.timing_bound().inherited_timeout()))
}

/// Returns when the primary will have been unreachable for `suspect_ms`, unless it renews its lease.
pub(super) fn suspicion_deadline(
    (name, state): (&ClusterName, &ClusterState),
    observed: &Observations,
    ledger: &LeaderLedger,
    now: BootTime,
) -> Option<BootTime> {
    let (epoch, timing) = (state.open_tenure()?.epoch, state.timing_bound());
    let since = ledger.unreachable_since(name, epoch, timing, now).max(observed.epoch_seen?.1);
    Some(since.plus(timing.suspect_timeout()))
}

/// Checks whether a standby finds the host of the primary of `epoch` down.
fn is_found_down(observed: &Observations, epoch: Epoch) -> bool {
    let mut conditions = observed.members.values().map(|received| &received.report.condition);
    conditions.any(|c| matches!(c, MemberCondition::Standby(view) if view.gone == Some(epoch)))
}

/// Checks that every member streams and acknowledges, so that no timeout is running.
fn is_at_rest(state: &ClusterState, observed: &Observations, plan: &Plan) -> bool {
    let is_steady = |condition: &MemberCondition| match condition {
        MemberCondition::Primary(view) => view.standbys.values().all(|s| s.streaming),
        MemberCondition::Standby(view) => view.streaming.is_some() && view.gone.is_none(),
        _ => false,
    };
    let acknowledges =
        |member| observed.ack_progress.get(member).is_some_and(|acks| acks.stalled_since.is_none());
    plan.proposal.as_ref().is_none_or(|change| Priority::of(change) == Priority::Informational)
        && plan
            .findings
            .iter()
            .all(|f| matches!(f, Finding::Settled | Finding::MemberProblem { .. }))
        && state.timing_change.is_none()
        && state.drained_nodes.is_empty()
        && state.syncs.iter().flat_map(|sync| &sync.members).all(acknowledges)
        && state.members.keys().all(|member| {
            observed.members.get(member).is_some_and(|o| is_steady(&o.report.condition))
        })
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{Bench, at_ms, cluster, m, standby};

    use super::*;

    #[test]
    fn new_leader_has_a_deadline_only_for_a_primary_that_a_standby_finds_down() {
        let state = Bench::active("a b c", 1).state().clone();
        let mut observed = Observations::default();
        observed.observe_state(&state, at_ms(1000));
        let mut report = standby("b", 2, 100);
        observed.record(m("b"), report.clone(), at_ms(1010));
        assert_eq!(inherited_deadline(&state, &observed), None);
        if let MemberCondition::Standby(view) = &mut report.condition {
            view.gone = Some(state.epoch);
        }
        report.sequence.number += 1;
        observed.record(m("b"), report, at_ms(1020));
        assert_eq!(inherited_deadline(&state, &observed), Some(at_ms(1250)));
    }

    #[test]
    fn event_makes_a_cluster_due_once_and_is_never_postponed() {
        let mut schedule = Schedule::default();
        schedule.plan_by(&cluster(), at_ms(30_000));
        assert_eq!(schedule.pop_due(at_ms(100)), None);
        schedule.record_event(&cluster(), at_ms(200));
        schedule.plan_by(&cluster(), at_ms(30_000));
        assert_eq!(schedule.pop_due(at_ms(200)), Some(cluster()));
        assert_eq!(schedule.next_due(), None);
        assert_eq!(schedule.quiet_for(&cluster(), at_ms(1200)), Duration::from_secs(1));
    }

    #[test]
    fn new_leader_does_not_poll_all_clusters_for_their_first_renewal() {
        let (state, mut observed) =
            (Bench::active("a b c", 1).state().clone(), Observations::default());
        let plan = Plan { proposal: None, findings: Vec::new() };
        let unrenewed = |clusters| {
            let ticks = Ticks::new(Duration::from_millis(100), clusters, 0);
            interval((&state, &observed), &plan, (Duration::ZERO, false, false), ticks).as_millis()
        };
        assert_eq!([1, 1000, 10_000].map(unrenewed), [100, 1000, 2500]);
        let ledger = LeaderLedger::new(1, at_ms(1000));
        observed.observe_state(&state, at_ms(1050));
        let deadline = suspicion_deadline((&cluster(), &state), &observed, &ledger, at_ms(1100));
        assert_eq!(deadline, Some(at_ms(3250)));
    }
}

//! Limits the number of clusters that are getting a primary at a time.
//!
//! Each step of a bootstrap or a failover causes reports, polls and route updates. If thousands of
//! clusters took their steps together, each step would take so long that the new primaries lost
//! their grants, and that work would delay the lease renewals of all others.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_domain::ClusterState;
use quorate_domain::plan::{Finding, Plan};
use quorate_domain::state::command::Change;
use quorate_types::{BootTime, ClusterName};

use crate::proposals::{Priority, Transition};

const BOOTSTRAPS: Limit = Limit { usual: 64, when_busy: 1, ttl: Duration::from_secs(2) };
const FAILOVERS: Limit = Limit { usual: 256, when_busy: 64, ttl: Duration::from_secs(5) };
/// Number of running failovers from which routine changes are deferred.
const MASS_FAILOVER_MIN: usize = 16;
/// Time for which the lower limits apply after the leader was busy.
const BUSY_TTL: Duration = Duration::from_secs(1);
/// Bootstraps also have their lower limit while this many clusters are created within
/// `CREATION_PERIOD`. More of a node's clusters then start together, and share its calls.
const CREATIONS_MAX: usize = 32;
const CREATION_PERIOD: Duration = Duration::from_secs(5);

struct Limit {
    usual: usize,
    when_busy: usize,
    /// Time after which a cluster no longer counts, so that slow or stuck ones block no others.
    ttl: Duration,
}

/// The clusters whose bootstrap or failover has begun recently and has not finished.
#[derive(Debug, Default)]
pub(super) struct Transitions {
    bootstraps: Window,
    failovers: Window,
    /// An earlier number of clusters, and its time.
    counted: Option<(usize, BootTime)>,
    updated_at: BootTime,
}

#[derive(Debug, Default)]
struct Window {
    began: BTreeMap<ClusterName, BootTime>,
    busy_until: BootTime,
}

impl Window {
    fn has_room(&self, limit: &Limit, now: BootTime) -> bool {
        self.began.len() < if now < self.busy_until { limit.when_busy } else { limit.usual }
    }

    fn update(&mut self, limit: &Limit, busy_for: Option<Duration>, now: BootTime) {
        self.began.retain(|_, began| now.since(*began) < limit.ttl);
        self.busy_until = self.busy_until.max(now.plus(busy_for.unwrap_or_default()));
    }
}

impl Transitions {
    /// Checks whether a change of this priority may be proposed.
    pub(super) fn admits(&self, priority: Priority) -> bool {
        match priority.begins() {
            Some(Transition::Bootstrap) => self.bootstraps.has_room(&BOOTSTRAPS, self.updated_at),
            Some(Transition::Failover) => self.failovers.has_room(&FAILOVERS, self.updated_at),
            None => true,
        }
    }

    /// Checks whether a planned change can wait while many clusters fail over. A lost zone also
    /// changes the synchronous standbys of all other clusters, most of which still commit.
    pub(super) fn defers(&self, state: &ClusterState, plan: &Plan) -> bool {
        self.failovers.began.len() >= MASS_FAILOVER_MIN
            && matches!(plan.proposal, Some(Change::BeginSyncChange { .. }))
            && state.active_primary().is_some()
            && !plan.findings.iter().any(|finding| matches!(finding, Finding::CommitsWait { .. }))
    }

    pub(super) fn record_proposal(
        &mut self,
        cluster: &ClusterName,
        priority: Priority,
        now: BootTime,
    ) {
        let window = match priority.begins() {
            Some(Transition::Bootstrap) => &mut self.bootstraps,
            Some(Transition::Failover) => &mut self.failovers,
            None => return,
        };
        window.began.insert(cluster.clone(), now);
    }

    /// Records that the cluster has a primary.
    pub(super) fn finish(&mut self, cluster: &ClusterName) {
        self.bootstraps.began.remove(cluster);
        self.failovers.began.remove(cluster);
    }

    /// Returns the time of the last call of [`Self::update`].
    pub(super) fn updated_at(&self) -> BootTime {
        self.updated_at
    }

    /// Adapts the limits to the number of clusters, and to whether the leader was late meanwhile.
    pub(super) fn update(&mut self, clusters: usize, was_late: bool, now: BootTime) {
        let (before, since) = *self.counted.get_or_insert((clusters, now));
        let is_growing = clusters >= before + CREATIONS_MAX;
        if is_growing || now.since(since) >= CREATION_PERIOD {
            self.counted = Some((clusters, now));
        }
        let late = was_late.then_some(BUSY_TTL);
        // Long enough for as many clusters again at the same rate.
        let growing = is_growing.then(|| BUSY_TTL + now.since(since));
        self.bootstraps.update(&BOOTSTRAPS, late.max(growing), now);
        self.failovers.update(&FAILOVERS, late, now);
        self.updated_at = now;
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::at_ms;

    use super::*;

    fn name(i: usize) -> ClusterName {
        ClusterName::new(format!("c{i}")).unwrap()
    }

    /// Proposes changes until no more are admitted, and returns their number.
    fn fill(transitions: &mut Transitions, priority: Priority) -> usize {
        let is_admitted = |i: &usize| {
            let is_admitted = transitions.admits(priority);
            if is_admitted {
                transitions.record_proposal(&name(*i), priority, at_ms(0));
            }
            is_admitted
        };
        (0..1000).take_while(is_admitted).count()
    }

    #[test]
    fn finished_and_stuck_failovers_make_room() {
        let mut transitions = Transitions::default();
        assert_eq!(fill(&mut transitions, Priority::CloseUnreachable), FAILOVERS.usual);
        assert!(transitions.admits(Priority::FinishFailover));
        transitions.update(1000, false, at_ms(4999));
        assert!(!transitions.admits(Priority::CloseStopped));
        transitions.finish(&name(0));
        assert!(transitions.admits(Priority::CloseStopped));
        transitions.update(1000, false, at_ms(5000));
        assert_eq!(fill(&mut transitions, Priority::CloseStopped), FAILOVERS.usual);
    }

    #[test]
    fn lateness_lowers_both_limits_and_new_clusters_only_that_of_bootstraps() {
        let limits = |clusters, was_late, ms| {
            let mut transitions = Transitions::default();
            transitions.update(0, false, at_ms(0));
            transitions.update(clusters, was_late, at_ms(100));
            transitions.update(clusters, false, at_ms(ms));
            [Priority::BeginBootstrap, Priority::CloseStopped].map(|p| fill(&mut transitions, p))
        };
        assert_eq!(limits(1, true, 200), [BOOTSTRAPS.when_busy, FAILOVERS.when_busy]);
        assert_eq!(limits(CREATIONS_MAX, false, 200), [BOOTSTRAPS.when_busy, FAILOVERS.usual]);
        assert_eq!(limits(CREATIONS_MAX, true, 1200), [BOOTSTRAPS.usual, FAILOVERS.usual]);
    }

    #[test]
    fn mass_failover_defers_a_change_of_standbys_unless_commits_wait() {
        let state = quorate_domain::fixture::Bench::active("a b c", 1).state().clone();
        let config = state.syncs[0].clone();
        let (expect_epoch, expect_syncs) = (state.epoch, state.syncs.clone());
        let change = Change::BeginSyncChange { expect_epoch, expect_syncs, to: config.clone() };
        let mut plan = Plan { proposal: Some(change), findings: Vec::new() };
        let mut transitions = Transitions::default();
        for n in 0..MASS_FAILOVER_MIN {
            assert!(!transitions.defers(&state, &plan));
            let name = ClusterName::new(format!("c{n}")).unwrap();
            transitions.record_proposal(&name, Priority::CloseUnreachable, BootTime::default());
        }
        assert!(transitions.defers(&state, &plan));
        plan.findings.push(Finding::CommitsWait { config, streaming: 0 });
        assert!(!transitions.defers(&state, &plan));
    }
}

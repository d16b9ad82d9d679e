//! The part of a cluster's status that changes without an event, only because time passes.

use std::time::Duration;

use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::observation::{Observations, REPORT_TTL};
use quorate_types::BootTime;

/// Which reports and leases of a cluster had expired when the planner last looked.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Liveness {
    live_reports: usize,
    suspect_timeout: Duration,
    is_renewal_overdue: bool,
    /// It names the time since the last renewal, so it changes while that is overdue.
    primary_problem: Option<String>,
}

impl Liveness {
    pub(super) fn of(status: &LiveStatus<'_>) -> Self {
        let suspect_timeout = status.state.timing_bound().suspect_timeout();
        Self {
            live_reports: count_live_reports(status.observations, status.now),
            suspect_timeout,
            is_renewal_overdue: status.lease_age.is_some_and(|age| age >= suspect_timeout),
            primary_problem: status.describe_primary_problem(),
        }
    }

    /// Checks whether a report or the lease has expired since.
    pub(super) fn misses_expiry(
        &self,
        observations: &Observations,
        lease_age: Option<Duration>,
        now: BootTime,
    ) -> bool {
        count_live_reports(observations, now) < self.live_reports
            || !self.is_renewal_overdue && lease_age.is_some_and(|age| age >= self.suspect_timeout)
    }
}

fn count_live_reports(observations: &Observations, now: BootTime) -> usize {
    observations.members.values().filter(|report| now.since(report.at) <= REPORT_TTL).count()
}

//! The routes of one cluster as last published, and the checks whether they may be outdated.

use std::sync::Arc;

use quorate_domain::protocol::overload::progress_interval;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::observation::{MemberReport, REPORT_TTL};
use quorate_domain::status::view::NodeView;
use quorate_pb::v1;
use quorate_types::{BootTime, ClusterName};

use crate::convert;
use crate::handlers::status::cluster_status;

/// How a cluster's routes have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteChange {
    /// Only LSNs and replay lag.
    ReplayLag,
    /// Anything else.
    Servers,
}

/// A cluster's routes, with what they were built from.
#[derive(Default)]
pub(super) struct CachedRoutes {
    /// `None` if the cluster does not exist.
    routes: Option<Arc<v1::Cluster>>,
    is_changing_primary: bool,
    reports: LiveReports,
}

/// The members' reports that have not expired. Their expiry is not announced.
#[derive(Default)]
struct LiveReports {
    reports: Vec<Arc<MemberReport>>,
    /// The summary tells for how long the primary's lease has not been renewed.
    primary_problem: Option<String>,
    /// When the first of the reports expires, unless it is confirmed.
    valid_until: BootTime,
}

impl LiveReports {
    fn read(name: &ClusterName, view: &NodeView) -> Self {
        let (now, latest) = (view.now, view.now.plus(REPORT_TTL));
        let Some((state, seen)) = view.state.cluster(name).zip(view.clusters.get(name)) else {
            return Self { valid_until: latest, ..Self::default() };
        };
        let (observations, lease_age) = (&seen.observations, seen.lease_age);
        let live = observations.members.values().filter(|r| now.since(r.at) <= REPORT_TTL);
        let status = LiveStatus { state, observations, lease_age, now };
        Self {
            reports: live.clone().map(|received| received.report.clone()).collect(),
            primary_problem: status.describe_primary_problem(),
            valid_until: live.map(|received| received.at.plus(REPORT_TTL)).min().unwrap_or(latest),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        self.primary_problem == other.primary_problem
            && self.reports.iter().map(Arc::as_ptr).eq(other.reports.iter().map(Arc::as_ptr))
    }
}

impl CachedRoutes {
    pub(super) fn routes(&self) -> Option<Arc<v1::Cluster>> {
        self.routes.clone()
    }

    /// Checks whether a switchover or failover may be waiting for the proxies.
    pub(super) fn is_changing_primary(&self) -> bool {
        self.is_changing_primary
    }

    /// Checks whether a report has expired. The reports are read only when one may have.
    pub(super) fn has_expired_report(&mut self, name: &ClusterName, view: &NodeView) -> bool {
        if view.now <= self.reports.valid_until {
            return false;
        }
        let before = std::mem::replace(&mut self.reports, LiveReports::read(name, view));
        !before.is_same(&self.reports)
    }

    /// Builds the routes again. Returns `None` if they are the same.
    pub(super) fn rebuild(&mut self, name: &ClusterName, view: &NodeView) -> Option<RouteChange> {
        let state = view.state.cluster(name);
        self.is_changing_primary = state
            .is_some_and(|state| state.operation.is_some() || state.active_primary().is_none());
        self.reports = LiveReports::read(name, view);
        let status = state.map(|state| cluster_status(view, name, state));
        let lsn_age = progress_interval(view.state.clusters.len());
        let routes = status.map(|status| convert::routes(status, lsn_age));
        if self.routes.as_deref() == routes.as_ref() {
            return None;
        }
        let is_lag_only = self.routes.as_deref().map(convert::without_replay_lag)
            == routes.as_ref().map(convert::without_replay_lag);
        self.routes = routes.map(Arc::new);
        Some(if is_lag_only { RouteChange::ReplayLag } else { RouteChange::Servers })
    }
}

//! The routes of one cluster as last published, and the check whether they may be outdated.

use std::sync::Arc;

use quorate_domain::ClusterState;
use quorate_domain::state::cow::CowArc;
use quorate_domain::status::view::NodeView;
use quorate_pb::v1;
use quorate_types::ClusterName;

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
    state: Option<CowArc<ClusterState>>,
}

impl CachedRoutes {
    pub(super) fn routes(&self) -> Option<Arc<v1::Cluster>> {
        self.routes.clone()
    }

    /// Checks whether the cluster's replicated state has changed.
    pub(super) fn has_new_commits(&self, name: &ClusterName, view: &NodeView) -> bool {
        match (&self.state, view.state.clusters.get(name)) {
            (Some(known), Some(current)) => !known.ptr_eq(current),
            (known, current) => known.is_some() != current.is_some(),
        }
    }

    /// Checks whether the routes may have changed for any reason.
    pub(super) fn is_outdated(&self, name: &ClusterName, view: &NodeView) -> bool {
        self.state.is_some() || self.has_new_commits(name, view)
    }

    /// Builds the routes again. Returns `None` if they are the same.
    pub(super) fn rebuild(&mut self, name: &ClusterName, view: &NodeView) -> Option<RouteChange> {
        self.state = view.state.clusters.get(name).cloned();
        let status = self.state.as_ref().map(|state| cluster_status(view, name, state));
        let routes = status.map(convert::routes);
        if self.routes.as_deref() == routes.as_ref() {
            return None;
        }
        let is_lag_only = self.routes.as_deref().map(convert::without_replay_lag)
            == routes.as_ref().map(convert::without_replay_lag);
        self.routes = routes.map(Arc::new);
        Some(if is_lag_only { RouteChange::ReplayLag } else { RouteChange::Servers })
    }
}

//! The routes of one cluster as last published.

use std::sync::Arc;

use quorate_domain::protocol::overload::progress_interval;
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

/// A cluster's routes.
#[derive(Default)]
pub(super) struct CachedRoutes {
    /// `None` if the cluster does not exist.
    routes: Option<Arc<v1::Cluster>>,
    is_changing_primary: bool,
}

impl CachedRoutes {
    pub(super) fn routes(&self) -> Option<Arc<v1::Cluster>> {
        self.routes.clone()
    }

    /// Checks whether a switchover or failover may be waiting for the proxies.
    pub(super) fn is_changing_primary(&self) -> bool {
        self.is_changing_primary
    }

    /// Builds the routes again. Returns `None` if they are the same.
    pub(super) fn rebuild(&mut self, name: &ClusterName, view: &NodeView) -> Option<RouteChange> {
        let state = view.state.cluster(name);
        self.is_changing_primary = state.is_some_and(|state| {
            state.operation.is_some() || state.tenure.is_some() && state.active_primary().is_none()
        });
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

//! API calls that drain and undrain a node.
//!
//! They only set or clear the mark. The Raft leader then moves the primaries and its own role, and
//! `ListNodes` shows what remains.

use quorate_domain::plan::{self, DrainStatus};
use quorate_domain::state::drain::{self, DrainRefusal};
use quorate_domain::state::nodes::NodesAction;
use quorate_domain::state::observation::Observations;
use quorate_domain::status::view::NodeView;
use quorate_domain::{ControlState, Rejection};
use quorate_pb::v1;
use quorate_types::{ClusterName, NodeName};

use crate::error::Error;
use crate::handlers::nodes::parse_node_name;
use crate::handlers::operations::Operations;
use crate::request;

impl Operations {
    pub(crate) async fn drain_node(
        &self,
        request: v1::DrainNodeRequest,
    ) -> Result<v1::DrainNodeResponse, Error> {
        let node = parse_node_name(&request.name)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        let changed = !state.nodes.drained.contains_key(&node);
        let primaries = state.clusters.iter().filter(|(_, cluster)| cluster.has_primary_on(&node));
        let clusters: Vec<&ClusterName> = primaries.map(|(name, _)| name).collect();
        if changed {
            drain::check(&state, &node).map_err(Rejection::Drain)?;
            for cluster in &clusters {
                self.await_reports(cluster, None).await;
            }
            // Leadership may have moved during that wait, and its observations with it.
            let current = self.confirmed_state().await?;
            check_observed(&current, &self.source.view(), &node).map_err(Rejection::Drain)?;
            if !request.dry_run {
                self.propose_nodes(by, NodesAction::Drain { name: node.clone() }).await?;
            }
        }
        let unlogged_tables = clusters
            .iter()
            .flat_map(|name| self.observations_of(name).unlogged_tables(&state.clusters[*name]))
            .collect();
        let clusters = clusters.into_iter().map(ToString::to_string).collect();
        Ok(v1::DrainNodeResponse { name: node.to_string(), changed, clusters, unlogged_tables })
    }

    pub(crate) async fn undrain_node(
        &self,
        request: v1::UndrainNodeRequest,
    ) -> Result<v1::UndrainNodeResponse, Error> {
        let node = parse_node_name(&request.name)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        drain::check_known(&state, &node).map_err(Rejection::Drain)?;
        let changed = state.nodes.drained.contains_key(&node);
        if changed {
            self.propose_nodes(by, NodesAction::Undrain { name: node.clone() }).await?;
        }
        Ok(v1::UndrainNodeResponse { name: node.to_string(), changed })
    }
}

/// Calls `each` for every cluster with a member on `node`.
fn for_clusters_on<T>(
    state: &ControlState,
    view: &NodeView,
    node: &NodeName,
    each: impl Fn(&ClusterName, DrainStatus<'_>) -> Option<T>,
) -> Vec<T> {
    let unobserved = Observations::default();
    let clusters = state.clusters.iter().filter(|(_, cluster)| cluster.has_member_on(node));
    let results = clusters.filter_map(|(name, state)| {
        let observed = view.clusters.get(name).map_or(&unobserved, |c| &c.observations);
        each(name, DrainStatus { state, observed, now: view.now, wall: view.wall })
    });
    results.collect()
}

/// Checks that every primary on `node`, and Raft leadership if it is there, can move now.
fn check_observed(
    state: &ControlState,
    view: &NodeView,
    node: &NodeName,
) -> Result<(), DrainRefusal> {
    let refusals =
        for_clusters_on(state, view, node, |name, c| plan::check_drain(name, c, node).err());
    if let Some(refusal) = refusals.into_iter().next() {
        return Err(refusal);
    }
    let mut reachable = view.controllers.iter().filter(|c| view.reachable.contains(&c.id));
    let has_successor = reachable.any(|c| c.name != view.node && !state.is_node_drained(&c.name));
    match view.node == node.as_str() && !has_successor {
        true => Err(DrainRefusal::LastController { node: node.clone() }),
        false => Ok(()),
    }
}

/// Adds the state of each drain to the leader's list of nodes.
pub(super) fn add_drains(nodes: &mut Vec<v1::Node>, state: &ControlState, view: &NodeView) {
    for (node, drain) in &state.nodes.drained {
        let mut pending = for_clusters_on(state, view, node, |name, cluster| {
            cluster.pending(node).map(|step| format!("cluster {name}: {step}"))
        });
        if view.node == node.as_str() {
            pending.push("moving Raft leadership".to_owned());
        }
        let mut warnings = for_clusters_on(state, view, node, |name, cluster| {
            cluster.commits_need(node).then(|| {
                format!(
                    "commits of cluster {name} would wait: too few other standbys are streaming"
                )
            })
        });
        let others = view.controllers.iter().filter(|c| c.name != node.as_str());
        let remaining = others.filter(|c| view.reachable.contains(&c.id)).count();
        if 2 * remaining <= view.controllers.len() {
            warnings.push("the control plane would lose its majority".to_owned());
        }
        let (requested_by, since_unix_ms) = (drain.by.clone(), drain.at.0);
        let drain = Some(v1::NodeDrain { requested_by, since_unix_ms, pending, warnings });
        match nodes.iter_mut().find(|listed| listed.name == node.as_str()) {
            Some(listed) => listed.drain = drain,
            // Its members were removed. It stays listed so that it can be undrained.
            None => nodes.push(v1::Node { name: node.to_string(), drain, ..Default::default() }),
        }
    }
}

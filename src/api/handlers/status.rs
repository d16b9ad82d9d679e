//! Builds the `GetStatus` response from the node's view.

use std::sync::Arc;

use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::status::view::{NodeView, RaftLeadership};
use quorate_domain::{ClusterState, ControlState};
use quorate_pb::v1;
use quorate_types::ClusterName;

use crate::convert::{self, LeaderView, millis};
use crate::error::Error;
use crate::handlers::doctor::{self, DoctorSnapshot};

/// Looks up a cluster by name.
pub(crate) fn find_cluster<'a>(
    state: &'a ControlState,
    name: &ClusterName,
) -> Result<&'a ClusterState, Error> {
    state.cluster(name).ok_or_else(|| Error::NoCluster {
        name: name.clone(),
        known: state.clusters.keys().cloned().collect(),
    })
}

/// Returns the status of one or all clusters as this node sees it, optionally with summaries and
/// findings.
pub(crate) fn status(
    view: &Arc<NodeView>,
    only: Option<&ClusterName>,
    glance: bool,
) -> Result<v1::Status, Error> {
    if glance
        && view.leadership.is_leader
        && let Some(cause) = doctor::lost_quorum(view)
    {
        let mut view = NodeView::clone(view);
        view.leadership = RaftLeadership { term: view.leadership.term, ..Default::default() };
        view.controllers.iter_mut().for_each(|controller| controller.is_leader = false);
        return Ok(v1::Status { findings: vec![cause], ..status(&Arc::new(view), only, glance)? });
    }
    let mut status = base_status(view, only)?;
    if glance {
        let is_leader = view.leadership.is_leader && view.leadership.established;
        let snapshot = is_leader.then(|| DoctorSnapshot::new(view.clone()));
        status.findings =
            snapshot.as_ref().map(DoctorSnapshot::controller_findings).unwrap_or_default();
        for cluster in &mut status.clusters {
            let name = ClusterName::new(cluster.name.as_str()).ok();
            let named = name.and_then(|name| view.state.clusters.get_key_value(&name));
            let Some((name, state)) = named else { continue };
            cluster.glance = Some(match &snapshot {
                Some(e) => convert::live_summary(&e.input_for(name, state), e.findings(name)),
                None => convert::committed_summary(state),
            });
        }
        let glances = status.clusters.iter().flat_map(|cluster| &cluster.glance);
        let down = doctor::unreachable_nodes(glances.flat_map(|glance| &glance.findings));
        doctor::fold_controllers(&mut status.findings, &down);
    }
    Ok(status)
}

/// Returns the status of one cluster, with the members' live status if this node is the leader.
pub(crate) fn cluster_status(
    view: &NodeView,
    name: &ClusterName,
    cluster: &ClusterState,
) -> v1::Cluster {
    let leader_view = view.clusters.get(name).filter(|_| view.leadership.is_leader);
    let leader_view = leader_view.map(|c| LeaderView {
        observations: &c.observations,
        lease_age: c.lease_age,
        now: view.now,
        wall: view.wall,
    });
    convert::cluster(name, cluster, leader_view)
}

fn base_status(view: &NodeView, only: Option<&ClusterName>) -> Result<v1::Status, Error> {
    let leadership = &view.leadership;
    let one = |name: &ClusterName, cluster: &ClusterState| cluster_status(view, name, cluster);
    let clusters = match only {
        Some(name) => vec![one(name, find_cluster(&view.state, name)?)],
        None => view.state.clusters.iter().map(|(n, c)| one(n, c)).collect(),
    };
    let (leader, leader_address) = match &leadership.leader {
        Some(leader) => (leader.name.clone(), leader.address.clone()),
        None if leadership.is_leader => (view.node.clone(), String::new()),
        None => Default::default(),
    };
    let controllers = view.controllers.iter().map(|c| v1::Controller {
        id: c.id,
        name: c.name.clone(),
        address: c.address.clone(),
        leader: c.is_leader,
        last_contact_ms: c.last_contact.map(millis),
        lag_entries: c.lag_entries,
        slow_sync_ms: view.slow_disks.get(&c.id).copied().map(millis),
        drained: view.state.is_node_drained(&c.name),
        zone: convert::zone(view.controller_zone(c)),
    });
    Ok(v1::Status {
        control_plane: view.control_plane.clone(),
        node: view.node.clone(),
        at_unix_ms: view.wall.0,
        raft: Some(v1::Raft {
            term: leadership.term,
            leader,
            leader_address,
            established: leadership.established,
            generation: view.generation,
            controllers: controllers.collect(),
        }),
        clusters,
        from_leader: leadership.is_leader,
        repeatable: view.state.level >= FeatureLevel::SECOND,
        findings: Vec::new(),
    })
}

/// Returns the API status message without the values that change merely as time passes.
pub(crate) fn without_time_fields(status: &v1::Status) -> v1::Status {
    let mut status = status.clone();
    status.at_unix_ms = 0;
    for controller in status.raft.iter_mut().flat_map(|r| &mut r.controllers) {
        controller.last_contact_ms = None;
    }
    for cluster in &mut status.clusters {
        cluster.lease_age_ms = cluster.lease_age_ms.map(|_| 0);
        // The text contains durations, and otherwise repeats other fields.
        cluster.summary.clear();
        if let Some(backups) = &mut cluster.backups {
            (backups.until_unix_ms, backups.behind_ms) = (None, None);
            backups.summary.clear();
        }
        let glance = cluster.glance.iter_mut();
        for found in glance.flat_map(|g| &mut g.findings).chain(&mut status.findings) {
            found.what.clear();
        }
        for member in &mut cluster.members {
            member.report_age_ms = member.report_age_ms.map(|_| 0);
            if let Some(backlog) = &mut member.replay_backlog {
                backlog.waiting_ms = 0;
            }
            // Keep whole seconds, because proxies route by this value.
            if let Some(following) = &mut member.following {
                following.lag_ms /= 1000;
            }
        }
    }
    status
}

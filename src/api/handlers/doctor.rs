//! Runs the `hactl doctor` checks on the leader, against the committed state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::plan::Finding;
use quorate_domain::state::observation::REPORT_TTL;
use quorate_domain::status::doctor::{self, DoctorInput, Voter};
use quorate_domain::status::view::{ClusterView, ControllerInfo, NodeView};
use quorate_domain::{ClusterState, ControlState};
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};

use crate::convert::diagnosis;
use crate::error::Error;
use crate::handlers::status::find_cluster;

/// Diagnoses the control plane and one or all clusters.
pub(crate) fn diagnose(
    view: Arc<NodeView>,
    state: &ControlState,
    proxies: &[v1::Proxy],
    only: Option<&ClusterName>,
) -> Result<v1::DiagnoseResponse, Error> {
    let clusters: Vec<(&ClusterName, &ClusterState)> = match only {
        Some(name) => vec![(name, find_cluster(state, name)?)],
        None => state.clusters.iter().map(|(name, state)| (name, &**state)).collect(),
    };
    let snapshot = DoctorSnapshot::new(view);
    let mut findings = snapshot.controller_findings();
    findings.extend(doctor::check_drained_nodes(state).iter().map(|d| diagnosis("", d)));
    let mut proxy_names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for proxy in proxies {
        for served in &proxy.clusters {
            proxy_names.entry(&served.cluster).or_default().push(&proxy.name);
        }
    }
    let mut awaited = BTreeSet::new();
    let mut elected = Duration::ZERO;
    for (name, state) in &clusters {
        let input = snapshot.input_for(name, state);
        findings.extend(doctor::cluster(&input).iter().map(|d| diagnosis(name.as_str(), d)));
        let names = proxy_names.remove(name.as_str()).unwrap_or_default();
        findings
            .extend(doctor::proxies(&input, &names).iter().map(|d| diagnosis(name.as_str(), d)));
        awaited.extend(input.live_status().awaited_members());
        elected = elected.max(input.live_status().observed_for());
    }
    findings.sort_by_key(|d| std::cmp::Reverse(d.severity));
    Ok(v1::DiagnoseResponse {
        findings,
        leader: snapshot.view.node.clone(),
        at_unix_ms: snapshot.view.wall.0,
        clusters: clusters.iter().map(|(name, _)| name.to_string()).collect(),
        checks: doctor::CHECK_NAMES.iter().map(|n| (*n).to_owned()).collect(),
        unheard: missing_reports_note(&snapshot.view.node, elected, &awaited),
    })
}

/// Returns a note that names the members that a new leader has no report from yet, or an empty
/// string if all have reported.
fn missing_reports_note(
    leader: &str,
    elected: Duration,
    awaited: &BTreeSet<&MemberName>,
) -> String {
    if awaited.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = awaited.iter().map(|m| m.as_str()).collect();
    format!(
        "Raft leader {leader} was elected {} ms ago and has no report from {} yet; try again in \
         a moment",
        elected.as_millis(),
        names.join(", ")
    )
}

/// Snapshot of all inputs of the `hactl doctor` checks.
pub(crate) struct DoctorSnapshot {
    view: Arc<NodeView>,
    voters: Vec<Voter>,
    empty_view: ClusterView,
}

impl DoctorSnapshot {
    pub(crate) fn new(view: Arc<NodeView>) -> Self {
        let voters = view.controllers.iter().map(|controller| voter(&view, controller)).collect();
        Self { view, voters, empty_view: ClusterView::default() }
    }

    pub(crate) fn input_for<'a>(
        &'a self,
        name: &'a ClusterName,
        state: &'a ClusterState,
    ) -> DoctorInput<'a> {
        let cluster_view = self.view.clusters.get(name).unwrap_or(&self.empty_view);
        DoctorInput {
            name,
            state,
            observations: &cluster_view.observations,
            lease_age: cluster_view.lease_age,
            voters: &self.voters,
            now: self.view.now,
            wall: self.view.wall,
        }
    }

    /// Returns the `hactl doctor` findings about the controllers.
    pub(crate) fn controller_findings(&self) -> Vec<v1::Diagnosis> {
        doctor::check_controllers(&self.voters).iter().map(|d| diagnosis("", d)).collect()
    }

    /// Returns the problems that the leader's planning loop found for a cluster in its last pass.
    pub(crate) fn findings(&self, name: &ClusterName) -> &[Finding] {
        self.view.clusters.get(name).map(|c| c.findings.as_slice()).unwrap_or_default()
    }
}

/// Returns the address that the agent on `node` registered, if one of its members is reporting.
fn advertised_address(view: &NodeView, node: &str) -> Option<String> {
    view.state.clusters.iter().find_map(|(cluster, state)| {
        let (name, member) =
            state.members.iter().find(|(_, member)| member.node.as_str() == node)?;
        let observed = view.clusters.get(cluster)?.observations.members.get(name)?;
        member.agent_address.clone().filter(|_| view.now.since(observed.at) <= REPORT_TTL)
    })
}

fn voter(view: &NodeView, controller: &ControllerInfo) -> Voter {
    let host = controller.address.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
    Voter {
        name: controller.name.clone(),
        host,
        is_leader: controller.is_leader,
        since_last_response: controller.last_contact,
        lag_entries: controller.lag_entries,
        stalled: controller.stalled,
        zone: view.controller_zone(controller).cloned(),
        address: controller.address.clone(),
        advertised: advertised_address(view, &controller.name),
    }
}

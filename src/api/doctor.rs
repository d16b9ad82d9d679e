//! Runs the `hactl doctor` checks on the leader, against the committed state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::doctor::{self, Patient, Voter};
use quorate_domain::plan::{FRESH, Finding};
use quorate_domain::view::{ClusterView, Controller, View};
use quorate_domain::{ClusterState, ControlState};
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};

use crate::convert::diagnosis;
use crate::error::Error;
use crate::status::find;

/// Diagnoses the control plane and one or all clusters.
pub(super) fn diagnose(
    view: Arc<View>,
    state: &ControlState,
    proxies: &[v1::Proxy],
    only: Option<&ClusterName>,
) -> Result<v1::DiagnoseResponse, Error> {
    let clusters: Vec<(&ClusterName, &ClusterState)> = match only {
        Some(name) => vec![(name, find(state, name)?)],
        None => state.clusters.iter().map(|(name, state)| (name, &**state)).collect(),
    };
    let examined = Examined::by(view);
    let mut findings = examined.group();
    let mut awaited = BTreeSet::new();
    let mut elected = Duration::ZERO;
    for (name, state) in &clusters {
        let patient = examined.patient(name, state);
        findings.extend(doctor::cluster(&patient).iter().map(|d| diagnosis(name.as_str(), d)));
        let serves = |proxy: &&v1::Proxy| proxy.clusters.iter().any(|c| c.cluster == name.as_str());
        let names: Vec<&str> = proxies.iter().filter(serves).map(|p| p.name.as_str()).collect();
        findings
            .extend(doctor::proxies(&patient, &names).iter().map(|d| diagnosis(name.as_str(), d)));
        awaited.extend(patient.present().awaited());
        elected = elected.max(patient.present().watched());
    }
    findings.sort_by_key(|d| std::cmp::Reverse(d.severity));
    Ok(v1::DiagnoseResponse {
        findings,
        leader: examined.view.node.clone(),
        at_unix_ms: examined.view.wall.0,
        clusters: clusters.iter().map(|(name, _)| name.to_string()).collect(),
        checks: doctor::NAMES.iter().map(|n| (*n).to_owned()).collect(),
        unheard: unheard(&examined.view.node, elected, &awaited),
    })
}

/// Returns a note that names the members that a new leader has no report from yet, or an empty
/// string if all have reported.
fn unheard(leader: &str, elected: Duration, awaited: &BTreeSet<&MemberName>) -> String {
    if awaited.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = awaited.iter().map(|m| m.as_str()).collect();
    format!(
        "{leader} was elected {} ms ago, and has not heard from {} yet: look again in a moment",
        elected.as_millis(),
        names.join(", ")
    )
}

/// Snapshot of all inputs of the checks.
pub(super) struct Examined {
    view: Arc<View>,
    voters: Vec<Voter>,
    nothing: ClusterView,
}

impl Examined {
    pub(super) fn by(view: Arc<View>) -> Self {
        let voters = view.controllers.iter().map(|controller| voter(&view, controller)).collect();
        Self { view, voters, nothing: ClusterView::default() }
    }

    pub(super) fn patient<'a>(
        &'a self,
        name: &'a ClusterName,
        state: &'a ClusterState,
    ) -> Patient<'a> {
        let seen = self.view.clusters.get(name).unwrap_or(&self.nothing);
        Patient {
            name,
            state,
            observations: &seen.observations,
            lease_age: seen.lease_age,
            voters: &self.voters,
            now: self.view.now,
            wall: self.view.wall,
        }
    }

    /// Returns the findings about the controllers.
    pub(super) fn group(&self) -> Vec<v1::Diagnosis> {
        doctor::group(&self.voters).iter().map(|d| diagnosis("", d)).collect()
    }

    /// Returns the planner's findings for a cluster from its last pass.
    pub(super) fn findings(&self, name: &ClusterName) -> &[Finding] {
        self.view.clusters.get(name).map(|c| c.findings.as_slice()).unwrap_or_default()
    }
}

/// Returns the address that the agent on `node` registered, if one of its members is reporting.
fn advertised_address(view: &View, node: &str) -> Option<String> {
    view.state.clusters.iter().find_map(|(cluster, state)| {
        let (name, member) =
            state.members.iter().find(|(_, member)| member.node.as_str() == node)?;
        let observed = view.clusters.get(cluster)?.observations.members.get(name)?;
        member.agent_address.clone().filter(|_| view.now.since(observed.at) <= FRESH)
    })
}

fn voter(view: &View, controller: &Controller) -> Voter {
    let host = controller.address.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
    Voter {
        name: controller.name.clone(),
        host,
        is_leader: controller.is_leader,
        silent: controller.last_contact,
        lag_entries: controller.lag_entries,
        stalled: controller.stalled,
        address: controller.address.clone(),
        advertised: advertised_address(view, &controller.name),
    }
}

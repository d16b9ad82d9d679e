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
use crate::proxy::doctor::{self as proxy_doctor, ClusterReport};
use crate::source::NodeSource;
use crate::timer::with_timeout;

/// Timeout for querying the versions of the controllers. Another check reports an unreachable one.
const VERSIONS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the versions of the controllers by name. Returns none if a cluster has a member on each
/// controller, because `cluster.versions` then compares them.
pub(crate) async fn controller_versions(
    source: &dyn NodeSource,
    state: &ControlState,
) -> BTreeMap<String, String> {
    let view = source.view();
    let is_covered = state.clusters.iter().any(|(_, cluster)| {
        let has_member = |node: &str| cluster.members.values().any(|m| m.node.as_str() == node);
        view.controllers.iter().all(|controller| has_member(&controller.name))
    });
    if is_covered {
        return BTreeMap::new();
    }
    let mut versions = with_timeout(VERSIONS_TIMEOUT, source.versions()).await.unwrap_or_default();
    versions.insert(view.node_id, quorate_types::version::get().to_owned());
    view.controllers
        .iter()
        .filter_map(|c| Some((c.name.clone(), versions.remove(&c.id)?)))
        .collect()
}

/// Diagnoses the control plane and one or all clusters.
pub(crate) fn diagnose(
    view: Arc<NodeView>,
    state: &ControlState,
    proxies: &[v1::Proxy],
    versions: &BTreeMap<String, String>,
    only: Option<&ClusterName>,
) -> Result<v1::DiagnoseResponse, Error> {
    let clusters: Vec<(&ClusterName, &ClusterState)> = match only {
        Some(name) => vec![(name, find_cluster(state, name)?)],
        None => state.clusters.iter().map(|(name, state)| (name, &**state)).collect(),
    };
    let snapshot = DoctorSnapshot::new(view);
    let mut findings = snapshot.controller_findings();
    findings.extend(doctor::check_drained_nodes(state).iter().map(|d| diagnosis("", d)));
    findings.extend(doctor::check_controller_versions(versions).map(|d| diagnosis("", &d)));
    let mut proxy_reports: BTreeMap<&str, Vec<ClusterReport<'_>>> = BTreeMap::new();
    for proxy in proxies {
        findings.extend(proxy_doctor::start_failure(proxy).map(|d| diagnosis("", &d)));
        for served in &proxy.clusters {
            proxy_reports.entry(&served.cluster).or_default().push((proxy, served));
        }
    }
    let mut awaited = BTreeSet::new();
    let mut elected = Duration::ZERO;
    let all = state.clusters.iter().map(|(name, state)| snapshot.input_for(name, state));
    let loads = doctor::NodeLoads::new(all);
    for (name, state) in &clusters {
        let input = snapshot.input_for(name, state);
        findings.extend(doctor::cluster(&input).iter().map(|d| diagnosis(name.as_str(), d)));
        findings.extend(loads.check(&input).iter().map(|d| diagnosis(name.as_str(), d)));
        let reports = proxy_reports.remove(name.as_str()).unwrap_or_default();
        findings.extend(proxy_doctor::findings(&reports).map(|d| diagnosis(name.as_str(), &d)));
        let names: Vec<&str> = reports.iter().map(|(proxy, _)| proxy.name.as_str()).collect();
        findings
            .extend(doctor::proxies(&input, &names).iter().map(|d| diagnosis(name.as_str(), d)));
        awaited.extend(input.live_status().awaited_members());
        elected = elected.max(input.live_status().observed_for());
    }
    let down = unreachable_nodes(&findings);
    fold_controllers(&mut findings, &down);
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

/// Returns the nodes of the unreachable members.
pub(crate) fn unreachable_nodes<'a>(
    findings: impl IntoIterator<Item = &'a v1::Diagnosis>,
) -> BTreeSet<String> {
    findings.into_iter().filter(|f| f.check == "member.reports").map(|f| f.node.clone()).collect()
}

/// Marks the findings about the controllers on unreachable nodes as consequences.
pub(crate) fn fold_controllers(findings: &mut [v1::Diagnosis], down: &BTreeSet<String>) {
    for finding in findings.iter_mut().filter(|f| f.check == "control-plane.follows") {
        finding.consequence = down.contains(&finding.node);
    }
}

/// Reports a Raft leader that has lost its majority and has not stepped down yet. It accepts no
/// reports meanwhile, so even the members on its own node look unreachable.
pub(crate) fn lost_quorum(view: &NodeView) -> Option<v1::Diagnosis> {
    let responds = |c: &ControllerInfo| {
        c.is_leader
            || c.last_contact.is_some_and(|since| since <= REPORT_TTL)
            || view.slow_disks.contains_key(&c.id)
    };
    let lost = view.controllers.iter().filter(|c| !responds(c));
    let lost: Vec<&str> = lost.map(|c| c.name.as_str()).collect();
    let is_minority = !lost.is_empty() && 2 * lost.len() >= view.controllers.len();
    (view.leadership.established && is_minority).then(|| {
        let reason = format!("{} cannot reach {}", view.node, lost.join(", "));
        diagnosis("", &doctor::no_leader(&reason, &lost))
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
        let voters = doctor::check_controllers(&self.voters);
        machine_findings(&self.view).chain(voters).map(|d| diagnosis("", &d)).collect()
    }

    /// Returns the problems that the leader's planning loop found for a cluster in its last pass.
    pub(crate) fn findings(&self, name: &ClusterName) -> &[Finding] {
        self.view.clusters.get(name).map(|c| c.findings.as_slice()).unwrap_or_default()
    }
}

/// Returns the refused machines and the slow Raft stores, which can hold up any cluster.
pub(crate) fn machine_findings(view: &NodeView) -> impl Iterator<Item = doctor::Diagnosis> {
    let slow =
        |c: &ControllerInfo| Some(doctor::check_slow_disk(&c.name, *view.slow_disks.get(&c.id)?));
    let refused = view.refused_machines.iter().map(doctor::check_refused_machine);
    refused.chain(view.controllers.iter().filter_map(slow))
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

#[cfg(test)]
mod tests {
    use quorate_domain::CommandReply;
    use quorate_domain::state::command::Command;
    use quorate_host::watch::{Receiver, Sender};
    use quorate_types::{NodeId, WallMillis};

    use super::*;
    use crate::source::ProposeError;

    /// The leader of two controllers without members. The other one has this version, or hangs.
    struct Witnesses(Option<&'static str>);

    #[tonic::async_trait]
    impl NodeSource for Witnesses {
        fn watch_view(&self) -> Receiver<Arc<NodeView>> {
            let controller =
                |id| ControllerInfo { id, name: format!("n{id}"), ..Default::default() };
            let controllers = vec![controller(1), controller(2)];
            Sender::new(Arc::new(NodeView { node_id: 1, controllers, ..Default::default() }))
                .subscribe()
        }
        async fn propose(&self, _: Command) -> Result<CommandReply, ProposeError> {
            Err(ProposeError::Unknown)
        }
        async fn read_barrier(&self) -> Result<(), ProposeError> {
            Ok(())
        }
        fn wall(&self) -> WallMillis {
            WallMillis(0)
        }
        async fn versions(&self) -> BTreeMap<NodeId, String> {
            match self.0 {
                Some(version) => BTreeMap::from([(2, version.to_owned())]),
                None => std::future::pending().await,
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_witness_with_another_version_is_reported() {
        let own = quorate_types::version::get();
        for (other, expected) in [(Some("0.1.0"), true), (Some(own), false), (None, false)] {
            let (source, state) = (Witnesses(other), ControlState::default());
            let versions = controller_versions(&source, &state).await;
            let report = diagnose(source.view(), &state, &[], &versions, None).unwrap();
            let warns = report.findings.iter().any(|f| f.check == "control-plane.versions");
            assert_eq!(warns, expected, "{other:?}");
        }
    }
}

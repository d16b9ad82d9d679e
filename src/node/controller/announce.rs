//! Tells agents where the Raft leader is after a controller has moved.
//!
//! An agent learns new addresses from any controller that it reaches. It reaches none if the only
//! controller has moved, or if all have moved while it was down, so the leader has to call it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_agent_rpc::wire::encode;
use quorate_domain::ControlState;
use quorate_domain::state::observation::REPORT_TTL;
use quorate_domain::status::view::NodeView;
use quorate_host::runtime::sleep_until_tick;
use quorate_host::watch::Receiver;
use quorate_net::{ChannelPool, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use quorate_types::{ClusterName, MemberName};
use tracing::debug;

const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the controllers' addresses to agents that do not report, while this node is the leader.
pub(crate) async fn announce_to_agents(view: Receiver<Arc<NodeView>>, identity: NodeIdentity) {
    let channels = ChannelPool::<()>::new(identity, crate::dial_options(), Duration::ZERO);
    let mut agents = AgentDirectory::default();
    loop {
        sleep_until_tick(ANNOUNCE_INTERVAL).await;
        let view = view.get();
        if !view.leadership.established || view.state.nodes.moved.is_empty() {
            agents = AgentDirectory::default();
            continue;
        }
        agents.update(&view.state);
        let addresses: Vec<&String> = view.controllers.iter().map(|c| &c.address).collect();
        let Ok(body) = encode(&addresses) else { continue };
        let request = pb::AgentRequest { method: pb::AgentMethod::Announce.into(), body };
        let calls = agents.unreachable(&view).into_iter();
        let calls = calls.map(|agent| announce(&channels, agent, request.clone()));
        join_all(calls.collect::<Vec<_>>()).await;
    }
}

async fn announce(channels: &ChannelPool<()>, agent: String, request: pb::AgentRequest) {
    let call =
        channels.call((agent.as_str(), ()), CALL_TIMEOUT, request, |channel, request| async move {
            pb::agent_client::AgentClient::new(channel).call(request).await
        });
    if let Err(status) = call.await {
        debug!(%agent, %status, "could not send the controllers' addresses to an agent");
    }
}

/// One member of each agent, by the agent's address. An agent that reports any member knows the
/// leader.
#[derive(Default)]
struct AgentDirectory {
    state: Arc<ControlState>,
    members: BTreeMap<String, (ClusterName, MemberName)>,
}

impl AgentDirectory {
    /// Examines the changed clusters, or all of them if a listed member has left its agent.
    fn update(&mut self, state: &Arc<ControlState>) {
        let is_current = self.members.iter().all(|(address, (cluster, name))| {
            let member = state.cluster(cluster).and_then(|cluster| cluster.members.get(name));
            member.is_some_and(|member| member.agent_address.as_ref() == Some(address))
        });
        if !is_current {
            *self = Self::default();
        }
        for cluster in state.changed_since(&self.state) {
            for (name, member) in &state.clusters[cluster].members {
                let Some(address) = member.agent_address.clone() else { continue };
                self.members.entry(address).or_insert_with(|| (cluster.clone(), name.clone()));
            }
        }
        self.state = state.clone();
    }

    /// Returns the addresses of the agents without a recent report.
    fn unreachable(&self, view: &NodeView) -> Vec<String> {
        let agents = self.members.iter().filter(|(_, (cluster, name))| {
            let report = view.clusters.get(cluster).and_then(|c| c.observations.members.get(name));
            report.is_none_or(|report| view.now.since(report.at) > REPORT_TTL)
        });
        agents.map(|(address, _)| address.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::{ClusterSpec, ClusterState, Member, Tags};
    use quorate_types::NodeName;

    use super::*;

    #[test]
    fn agent_stays_listed_until_its_last_member_is_gone() {
        let member = Member {
            node: NodeName::new("n1").unwrap(),
            address: "n1:5432".to_owned(),
            agent_address: Some("n1:7400".to_owned()),
            priority: 0,
            tags: Tags::default(),
        };
        let mut cluster = ClusterState::new(ClusterSpec::new(Vec::new()));
        cluster.members.insert(MemberName::new("a").unwrap(), member);
        let names = ["first", "second"].map(|name| ClusterName::new(name).unwrap());
        let clusters = names.iter().map(|name| (name.clone(), cluster.clone().into())).collect();
        let mut state = Arc::new(ControlState { clusters, ..ControlState::default() });
        let mut agents = AgentDirectory::default();
        for name in &names {
            agents.update(&state);
            assert_eq!(agents.unreachable(&NodeView::default()), ["n1:7400"]);
            Arc::make_mut(&mut state).clusters.remove(name);
        }
        agents.update(&state);
        assert!(agents.members.is_empty());
    }
}

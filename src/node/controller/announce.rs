//! Tells agents where the Raft leader is after a controller has moved.
//!
//! An agent learns new addresses from any controller that it reaches. It reaches none if the only
//! controller has moved, or if all have moved while it was down, so the leader has to call it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_agent_rpc::wire::encode;
use quorate_domain::state::observation::REPORT_TTL;
use quorate_domain::status::view::NodeView;
use quorate_host::watch::Receiver;
use quorate_net::{ChannelPool, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use tracing::debug;

const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the controllers' addresses to agents that do not report, while this node is the leader.
pub(crate) async fn announce_to_agents(view: Receiver<Arc<NodeView>>, identity: NodeIdentity) {
    let channels = ChannelPool::<()>::new(identity, crate::dial_options(), Duration::ZERO);
    loop {
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        let view = view.get();
        if !view.leadership.established || view.state.nodes.moved.is_empty() {
            continue;
        }
        let addresses: Vec<&String> = view.controllers.iter().map(|c| &c.address).collect();
        let Ok(body) = encode(&addresses) else { continue };
        let request = pb::AgentRequest { method: pb::AgentMethod::Announce.into(), body };
        let calls = unreachable_agents(&view).into_iter();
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

/// Returns the addresses of the agents that have a member without a recent report.
fn unreachable_agents(view: &NodeView) -> BTreeSet<String> {
    let mut agents = BTreeSet::new();
    for (cluster, state) in &view.state.clusters {
        let observed = view.clusters.get(cluster).map(|c| &c.observations.members);
        for (name, member) in &state.members {
            let report = observed.and_then(|observed| observed.get(name));
            if report.is_none_or(|report| view.now.since(report.at) > REPORT_TTL) {
                agents.extend(member.agent_address.clone());
            }
        }
    }
    agents
}

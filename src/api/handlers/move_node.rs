//! The API call that gives a node's identity to the machine at another address.

use quorate_domain::state::command::Change;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::nodes::NodesAction;
use quorate_domain::status::view::NodeView;
use quorate_domain::{Command, CommandReply, ControlState};
use quorate_pb::v1;
use quorate_types::{ClusterName, NodeId, NodeName};

use crate::error::Error;
use crate::forward::TargetNode;
use crate::handlers::nodes::{NodeError, last_contact, parse_address, parse_node_name};
use crate::handlers::operations::{Operations, PROPOSAL_TIMEOUT};
use crate::request;
use crate::timer::with_timeout;

impl Operations {
    pub(crate) async fn move_node(
        &self,
        request: v1::MoveNodeRequest,
    ) -> Result<v1::MoveNodeResponse, Error> {
        let node = parse_node_name(&request.name)?;
        let address = parse_address(&request.address)?;
        let by = request::requested_by(&request.requested_by)?;
        let changed = if request.force {
            let view = self.source.view();
            if !is_this_machine(&view, &node, &address) {
                let problem = format!("must be the address of this node, controller {node}");
                return Err(Error::Field { field: "address", value: address, problem });
            }
            self.source.force_move()?;
            moving_controller(&view.state, &node, &address).is_some()
        } else {
            self.confirmed_state().await?;
            TargetNode::find(&self.source.view(), node.as_str(), None)?;
            self.record_move(&node, &address, by).await?
        };
        Ok(v1::MoveNodeResponse { name: node.to_string(), address, changed })
    }

    /// Records the new address of a node's controller and agent. Returns whether any was different.
    /// A repeated call completes an interrupted one.
    pub(super) async fn record_move(
        &self,
        node: &NodeName,
        address: &str,
        by: String,
    ) -> Result<bool, Error> {
        let view = self.source.view();
        let controller = moving_controller(&view.state, node, address);
        if controller.is_none() && registrations(&view.state, node, address).next().is_none() {
            return Ok(false);
        }
        if controller.is_some() && view.state.level < FeatureLevel::THIRD {
            let why = "not all nodes can record a move; set the address in each controller's file";
            return Err(Error::Unavailable { why: why.to_owned() });
        }
        if !is_this_machine(&view, node, address) {
            self.await_liveness(node.as_str()).await?;
            if last_contact(&self.source.view(), node.as_str()).is_some() {
                return Err(NodeError::NotStopped { name: node.to_string() }.into());
            }
        }
        let state = self.confirmed_state().await?;
        if let Some(id) = controller {
            // A controller's address also applies to its agent, which then registers again.
            let addresses = vec![(id, address.to_owned())];
            return self.propose_nodes(by, NodesAction::Move { addresses }).await.map(|()| true);
        }
        let changes: Vec<_> = registrations(&state, node, address).collect();
        for (cluster, change) in changes {
            let command = Command { cluster, at: self.source.wall(), change };
            let reply = with_timeout(PROPOSAL_TIMEOUT, self.source.propose(command)).await;
            if let CommandReply::Rejected(rejection) = reply.ok_or(Error::UnknownOutcome)?? {
                return Err(rejection.into());
            }
        }
        Ok(true)
    }
}

/// Whether the call has reached the moved controller itself. Its view has its configured address.
fn is_this_machine(view: &NodeView, node: &NodeName, address: &str) -> bool {
    view.node == node.as_str()
        && view.controllers.iter().any(|c| c.name == view.node && c.address == address)
}

/// Returns the ID of the node's controller, if it is recorded with another address.
fn moving_controller(state: &ControlState, node: &NodeName, address: &str) -> Option<NodeId> {
    let mut controllers = state.nodes.members.iter();
    controllers.find(|(_, c)| c.name == node.as_str() && c.address != address).map(|(id, _)| *id)
}

/// Returns the changes that give the members of a node without a vote its new agent address.
fn registrations(
    state: &ControlState,
    node: &NodeName,
    address: &str,
) -> impl Iterator<Item = (ClusterName, Change)> {
    let is_voter = state.nodes.voters().any(|(_, voter)| voter.name == node.as_str());
    state.clusters.iter().filter(move |_| !is_voter).flat_map(move |(cluster, state)| {
        let moving = state.members.iter().filter(move |(_, member)| {
            member.node == *node && member.agent_address.as_ref().is_some_and(|at| at != address)
        });
        moving.map(move |(name, member)| {
            let change = Change::RegisterMember {
                member: name.clone(),
                node: node.clone(),
                address: member.address.clone(),
                agent_address: Some(address.to_owned()),
                priority: member.priority,
                tags: member.tags.clone(),
                system_id: None,
            };
            (cluster.clone(), change)
        })
    })
}

//! Forwards calls that concern a specific node to that node.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::plan::OperationProblem;
use quorate_domain::view::View;
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_types::{ClusterName, MemberName};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Request, Response, Status};

use crate::error::Error;
use crate::gate;
use crate::nodes::NodeProblem;
use crate::source::Source;
use crate::status::find;
use crate::timer::within;

/// Metadata key that marks a forwarded call, which is never forwarded again.
const PASSED_ON: &str = "quorate-passed-on";
/// Time for the target node to start its response. Shorter than the caller's own timeout.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The node that a call concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) node: String,
    /// The node's address, or `None` for this node.
    pub(super) address: Option<String>,
}

impl Place {
    /// Finds a node by its name or by one of its members. Defaults to this node.
    pub(super) fn find(
        view: &View,
        node: &str,
        member: Option<&(ClusterName, MemberName)>,
    ) -> Result<Self, Error> {
        let mut node = node.to_owned();
        if let Some((cluster, name)) = member {
            let known = find(&view.state, cluster)?.members.get(name);
            let unknown = || Error::Checks(vec![OperationProblem::UnknownMember(name.clone())]);
            let on = known.ok_or_else(unknown)?.node.to_string();
            if !node.is_empty() && node != on {
                let problem = format!("member {name} is on node {on}");
                return Err(Error::Field { field: "node", value: node, problem });
            }
            node = on;
        }
        if node.is_empty() || node == view.node {
            return Ok(Self { node: view.node.clone(), address: None });
        }
        let controllers = view.controllers.iter().chain(&view.learners);
        let controllers = controllers.map(|c| (c.name.clone(), c.address.clone()));
        let members = view.state.clusters.values().flat_map(|cluster| cluster.members.values());
        let agents = members.filter_map(|m| Some((m.node.to_string(), m.agent_address.clone()?)));
        let mut all: Vec<(String, String)> = controllers.chain(agents).collect();
        match all.iter().position(|(name, _)| *name == node) {
            Some(at) => Ok(Self { node, address: Some(all.swap_remove(at).1) }),
            None => {
                let mut known: Vec<String> = all.into_iter().map(|(name, _)| name).collect();
                known.push(view.node.clone());
                known.sort();
                known.dedup();
                Err(NodeProblem::NoNode { name: node, known }.into())
            }
        }
    }
}

/// Calls the node at `address` on behalf of the caller of the current request.
pub(super) async fn ask<T, R, F>(
    source: &Arc<dyn Source>,
    (node, address): (&str, &str),
    came_with: &MetadataMap,
    request: T,
    call: impl FnOnce(ControlPlaneClient<quorate_net::Channel>, Request<T>) -> F,
) -> Result<R, Status>
where
    F: Future<Output = Result<Response<R>, Status>>,
{
    let silent = |why: String| -> Status {
        Error::from(NodeProblem::NoAnswer { name: node.to_owned(), why }).into()
    };
    if came_with.contains_key(PASSED_ON) {
        return Err(silent(format!("{address} is an address of node {}", source.view().node)));
    }
    let channel = source.connection(address).map_err(|error| silent(error.to_string()))?;
    let mut request = Request::new(request);
    gate::introduce(&mut request);
    request.metadata_mut().insert(PASSED_ON, AsciiMetadataValue::from_static("yes"));
    match within(ANSWER_MAX, call(ControlPlaneClient::new(channel), request)).await {
        None => Err(silent("no answer in time".to_owned())),
        Some(Ok(answer)) => Ok(answer.into_inner()),
        Some(Err(status)) if status.code() == Code::Unimplemented => {
            Err(Error::from(NodeProblem::Old { name: node.to_owned() }).into())
        }
        // Refusals by the node itself carry details.
        Some(Err(status)) if !status.details().is_empty() => Err(status),
        Some(Err(status)) => Err(silent(quorate_net::cause(&status))),
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::ControlState;
    use quorate_domain::state::{ClusterSpec, ClusterState, Member};
    use quorate_domain::view::Controller;
    use quorate_types::NodeName;

    use super::*;

    fn view() -> View {
        let name = |text: &str| MemberName::new(text).unwrap();
        let mut cluster = ClusterState::new(ClusterSpec::of(vec![name("a"), name("b"), name("c")]));
        for (member, node, address) in
            [("a", "n1", Some("10.0.0.1:1")), ("b", "n4", Some("10.0.0.4:1")), ("c", "n5", None)]
        {
            let known = Member {
                node: NodeName::new(node).unwrap(),
                address: "10.0.0.9:5432".to_owned(),
                agent_address: address.map(str::to_owned),
                priority: 0,
                tags: Default::default(),
            };
            cluster.members.insert(name(member), known);
        }
        let clusters = [(ClusterName::new("main").unwrap(), cluster.into())].into();
        let controller = |name: &str, address: &str| Controller {
            name: name.to_owned(),
            address: address.to_owned(),
            ..Controller::default()
        };
        View {
            node: "n1".to_owned(),
            controllers: vec![controller("n1", "10.0.0.1:1"), controller("n2", "10.0.0.2:1")],
            state: Arc::new(ControlState { clusters, ..ControlState::default() }),
            ..View::default()
        }
    }

    #[test]
    fn nodes_are_found_by_their_names_and_members() {
        let view = view();
        let at = |node: &str, member: &str| {
            let member = (!member.is_empty())
                .then(|| (ClusterName::new("main").unwrap(), MemberName::new(member).unwrap()));
            Place::find(&view, node, member.as_ref())
                .map(|place| (place.node, place.address.unwrap_or_default()))
                .map_err(|error| error.rule().name)
        };
        let found = |node: &str, address: &str| Ok((node.to_owned(), address.to_owned()));
        assert_eq!(at("", ""), found("n1", ""));
        assert_eq!(at("n1", "a"), found("n1", ""));
        assert_eq!(at("n2", ""), found("n2", "10.0.0.2:1"));
        assert_eq!(at("", "b"), found("n4", "10.0.0.4:1"));
        assert_eq!(at("n4", ""), found("n4", "10.0.0.4:1"));
        // The node runs a version that does not register its address.
        assert_eq!(at("n5", ""), Err("node.exists"));
        assert_eq!(at("n9", ""), Err("node.exists"));
        assert_eq!(at("", "z"), Err("member.exists"));
        assert_eq!(at("n2", "b"), Err("request.valid"));
    }
}

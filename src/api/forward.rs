//! Forwards calls that concern a specific node to that node.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::plan::OperationProblem;
use quorate_domain::status::view::NodeView;
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_types::{ClusterName, MemberName};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Request, Response, Status};

use crate::auth;
use crate::error::Error;
use crate::handlers::nodes::NodeError;
use crate::handlers::status::find_cluster;
use crate::source::NodeSource;
use crate::timer::with_timeout;

/// Metadata key that marks a forwarded call, which is never forwarded again.
const FORWARDED_HEADER: &str = "quorate-passed-on";
/// Time for the target node of a forwarded API call to start its response. Shorter than the
/// caller's own timeout.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

/// The node that an API call is about, and to which it may have to be forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TargetNode {
    pub(super) node: String,
    /// Address to forward the API call to, or `None` if the call is about this node.
    pub(super) address: Option<String>,
}

impl TargetNode {
    /// Finds a node by its name or by one of its members. Defaults to this node.
    pub(super) fn find(
        view: &NodeView,
        node: &str,
        member: Option<&(ClusterName, MemberName)>,
    ) -> Result<Self, Error> {
        let mut node = node.to_owned();
        if let Some((cluster, name)) = member {
            let known = find_cluster(&view.state, cluster)?.members.get(name);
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
                Err(NodeError::UnknownNode { name: node, known }.into())
            }
        }
    }
}

/// Calls the node at `address` on behalf of the caller of the current request.
pub(super) async fn call_node<T, R, F>(
    source: &Arc<dyn NodeSource>,
    (node, address): (&str, &str),
    metadata: &MetadataMap,
    request: T,
    call: impl FnOnce(ControlPlaneClient<quorate_net::Channel>, Request<T>) -> F,
) -> Result<R, Status>
where
    F: Future<Output = Result<Response<R>, Status>>,
{
    let unreachable_error = |why: String| -> Status {
        Error::from(NodeError::NoResponse { name: node.to_owned(), why }).into()
    };
    if metadata.contains_key(FORWARDED_HEADER) {
        return Err(unreachable_error(format!("{address} belongs to node {}", source.view().node)));
    }
    let channel =
        source.connection(address).map_err(|error| unreachable_error(error.to_string()))?;
    let mut request = Request::new(request);
    auth::attach_caller(&mut request);
    request.metadata_mut().insert(FORWARDED_HEADER, AsciiMetadataValue::from_static("yes"));
    match with_timeout(FORWARD_TIMEOUT, call(ControlPlaneClient::new(channel), request)).await {
        None => Err(unreachable_error("timed out".to_owned())),
        Some(Ok(response)) => Ok(response.into_inner()),
        Some(Err(status)) if status.code() == Code::Unimplemented => {
            Err(Error::from(NodeError::Outdated { name: node.to_owned() }).into())
        }
        // Refusals by the node itself carry details.
        Some(Err(status)) if !status.details().is_empty() => Err(status),
        Some(Err(status)) => Err(unreachable_error(quorate_net::root_cause(&status))),
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::ControlState;
    use quorate_domain::state::{ClusterSpec, ClusterState, Member};
    use quorate_domain::status::view::ControllerInfo;
    use quorate_types::NodeName;

    use super::*;

    fn view() -> NodeView {
        let name = |text: &str| MemberName::new(text).unwrap();
        let mut cluster =
            ClusterState::new(ClusterSpec::new(vec![name("a"), name("b"), name("c")]));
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
        let controller = |name: &str, address: &str| ControllerInfo {
            name: name.to_owned(),
            address: address.to_owned(),
            ..ControllerInfo::default()
        };
        NodeView {
            node: "n1".to_owned(),
            controllers: vec![controller("n1", "10.0.0.1:1"), controller("n2", "10.0.0.2:1")],
            state: Arc::new(ControlState { clusters, ..ControlState::default() }),
            ..NodeView::default()
        }
    }

    #[test]
    fn nodes_are_found_by_their_names_and_members() {
        let view = view();
        let at = |node: &str, member: &str| {
            let member = (!member.is_empty())
                .then(|| (ClusterName::new("main").unwrap(), MemberName::new(member).unwrap()));
            TargetNode::find(&view, node, member.as_ref())
                .map(|target| (target.node, target.address.unwrap_or_default()))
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

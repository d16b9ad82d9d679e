//! API calls that list, add and remove control plane nodes.
//!
//! They check what only the leader knows and then propose the change. The leader's loop completes
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::rule::Rule;
use quorate_domain::state::access::{AccessChange, CallerAuth};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::nodes::{
    NodeChange, Nodes, NodesAction, NodesCommand, NodesRejection, wait_reason,
};
use quorate_domain::state::observation::REPORT_TTL;
use quorate_domain::status::view::NodeView;
use quorate_domain::{CommandReply, ControlState, Rejection, rule};
use quorate_pb::v1;
use quorate_types::{NodeId, NodeName, WallMillis};

use crate::convert::millis;
use crate::error::Error;
use crate::handlers::access::random_secret;
use crate::handlers::operations::{Operations, POLL_INTERVAL, PROPOSAL_TIMEOUT};
use crate::timer::{poll_until, with_timeout};
use crate::{auth, request};

const EXPIRES_DEFAULT_MS: u64 = 86_400_000;
const EXPIRES_MIN_MS: u64 = 60_000;
const EXPIRES_MAX_MS: u64 = 604_800_000;
const ADDRESS_BYTES_MAX: usize = 260;
const CLAIM_BYTES_MAX: usize = 64;
/// Timeout for querying the versions of the other nodes.
const VERSIONS_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait to learn whether a node is alive. It is shorter than the timeout of `hactl`.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(7);

/// Failure of a call that concerns a node, other than a rejection by the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// No controller has this name.
    #[error("controller {name} does not exist; known controllers: {}", .known.join(", "))]
    UnknownController { name: String, known: Vec<String> },
    /// No node has this name, including agent-only nodes.
    #[error("node {name} does not exist; known nodes: {}", .known.join(", "))]
    UnknownNode { name: String, known: Vec<String> },
    /// The node to which an API call was forwarded did not respond.
    #[error("node {name} is unreachable: {why}")]
    NoResponse { name: String, why: String },
    /// The node does not implement the forwarded call.
    #[error("node {name} runs an older version of hanode that does not support this request")]
    Outdated { name: String },
    /// The caller asked to cancel a node's removal, but the node is not being removed.
    #[error("node {name} is not being removed")]
    NotLeaving { name: String },
    #[error("node {name} still hosts cluster members: {}", .members.join(", "))]
    HasMembers {
        name: String,
        /// The members that still run on the node to be removed, each as `cluster/member`.
        members: Vec<String>,
    },
    /// A forced removal was requested for a live node.
    #[error("node {name} is still reachable: only a dead node can be removed by force")]
    Alive { name: String },
    #[error("cannot move node {name}: it is still running at its old address")]
    NotStopped { name: String },
    /// After the node's removal, the reachable Raft voters would no longer be a majority.
    #[error(
        "removing node {name} would leave the control plane without a majority: {reachable} of \
         {voters} voters reachable"
    )]
    Majority {
        name: String,
        /// Number of Raft voters that would remain after the node's removal.
        voters: usize,
        /// Number of reachable Raft voters that would remain after the node's removal.
        reachable: usize,
    },
    /// A rotation of the node secret is in progress.
    #[error("cannot add a node while the shared secret is being rotated")]
    SecretRotating,
    /// A member of the Raft group is unreachable.
    #[error(
        "could not reach {}: a new node must contact every controller before it joins",
        .silent.join(", ")
    )]
    Unreachable { silent: Vec<String> },
}

impl NodeError {
    /// Returns the rule, a machine-readable error code, for this node error.
    pub fn rule(&self) -> Rule {
        match self {
            Self::UnknownController { .. } | Self::UnknownNode { .. } => rule!("node.exists"),
            Self::NoResponse { .. } => rule!("node.answers"),
            Self::Outdated { .. } => rule!("node.version"),
            Self::NotLeaving { .. } => rule!("node.leaving"),
            Self::HasMembers { .. } => rule!("node.no-members"),
            Self::Alive { .. } => rule!("node.force-dead-only"),
            Self::NotStopped { .. } => rule!("node.move-stopped"),
            Self::Majority { .. } => rule!("node.majority"),
            Self::SecretRotating => rule!("node.one-secret"),
            Self::Unreachable { .. } => rule!("node.all-answer"),
        }
    }
}

/// Returns the members registered on each node, as `cluster/member`.
fn members_by_node(state: &ControlState) -> BTreeMap<String, Vec<String>> {
    let mut out: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (cluster, c) in &state.clusters {
        for (name, member) in &c.members {
            out.entry(member.node.to_string()).or_default().push(format!("{cluster}/{name}"));
        }
    }
    out
}

/// Returns the time since the leader last heard from a voter or one of its members, or `None` if the
/// node counts as dead.
pub(super) fn last_contact(view: &NodeView, node: &str) -> Option<Duration> {
    let voter = view.controllers.iter().find(|c| c.name == node && view.reachable.contains(&c.id));
    let report_ages = view.state.clusters.iter().flat_map(|(cluster, c)| {
        let own = c.members.iter().filter(move |(_, m)| m.node.as_str() == node);
        let observed = view.clusters.get(cluster).map(|v| &v.observations.members);
        own.filter_map(move |(name, _)| Some(view.now.since(observed?.get(name)?.at)))
    });
    let recent = report_ages.filter(|age| *age <= REPORT_TTL);
    recent.chain(voter.map(|c| c.last_contact.unwrap_or_default())).min()
}

/// Checks that the Raft group keeps a reachable majority without this voter.
fn check_majority_without(
    voters: &BTreeSet<NodeId>,
    reachable: &BTreeSet<NodeId>,
    id: NodeId,
    name: &str,
) -> Result<(), NodeError> {
    let remaining: BTreeSet<NodeId> = voters.iter().copied().filter(|v| *v != id).collect();
    let responding = remaining.intersection(reachable).count();
    if voters.contains(&id) && !remaining.is_empty() && 2 * responding <= remaining.len() {
        let (name, voters) = (name.to_owned(), remaining.len());
        return Err(NodeError::Majority { name, voters, reachable: responding });
    }
    Ok(())
}

pub(super) fn parse_node_name(name: &str) -> Result<NodeName, Error> {
    NodeName::new(name).map_err(|e| request::field_error("name", e))
}

pub(super) fn parse_address(text: &str) -> Result<String, Error> {
    let plain =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '[' | ']');
    let fits = text.len() <= ADDRESS_BYTES_MAX && text.chars().all(plain);
    let parts = text.rsplit_once(':').filter(|(host, _)| fits && !host.is_empty());
    match parts.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(1..)) => Ok(text.to_owned()),
        _ => Err(Error::Field {
            field: "address",
            value: text.to_owned(),
            problem: "must be the host:port at which the other nodes reach the new node".to_owned(),
        }),
    }
}

fn parse_expiry(expires_in_ms: u64) -> Result<u64, Error> {
    match expires_in_ms {
        0 => Ok(EXPIRES_DEFAULT_MS),
        ms @ EXPIRES_MIN_MS..=EXPIRES_MAX_MS => Ok(ms),
        ms => Err(Error::Field {
            field: "expires_in_ms",
            value: ms.to_string(),
            problem: format!("must be between {EXPIRES_MIN_MS} and {EXPIRES_MAX_MS}"),
        }),
    }
}

fn change_text(change: &NodeChange) -> String {
    match change {
        NodeChange::Add { id, name, address, .. } => {
            format!("node {name} (id {id}) is being added at {address}")
        }
        NodeChange::Remove { id, name, .. } => format!("node {name} (id {id}) is being removed"),
    }
}

impl Operations {
    /// Lists the control plane's nodes, after confirming that this node is the Raft leader.
    pub(crate) async fn list_nodes(&self) -> Result<v1::ListNodesResponse, Error> {
        let state = self.confirmed_state().await?;
        let versions =
            with_timeout(VERSIONS_TIMEOUT, self.source.versions()).await.unwrap_or_default();
        let mut members = members_by_node(&state);
        let mut nodes = self.raft_group_nodes(&state.nodes, &mut members);
        for node in &mut nodes {
            if let Some(version) = versions.get(&node.id) {
                node.version.clone_from(version);
            }
        }
        nodes.extend(members.into_iter().map(|(name, members)| v1::Node {
            name,
            roles: vec!["agent".to_owned()],
            members,
            ..Default::default()
        }));
        super::drain::add_drains(&mut nodes, &state, &self.source.view());
        let events = state.nodes.history.iter().map(|e| v1::NodeEvent {
            id: e.id,
            at_unix_ms: e.at.0,
            node: e.node,
            name: e.name.clone(),
            text: e.kind.to_string(),
        });
        Ok(v1::ListNodesResponse {
            control_plane: self.source.view().control_plane.clone(),
            nodes,
            change: self.change_text(&state.nodes),
            events: events.collect(),
        })
    }

    fn change_text(&self, nodes: &Nodes) -> String {
        let text = nodes.change.as_ref().map(change_text).unwrap_or_default();
        match self.source.view().group.as_ref().and_then(|group| wait_reason(group, nodes)) {
            Some(reason) => format!("{text}; waiting: {reason}"),
            None => text,
        }
    }

    /// Returns the nodes of the Raft group, including one that is joining.
    fn raft_group_nodes(
        &self,
        nodes: &Nodes,
        members: &mut BTreeMap<String, Vec<String>>,
    ) -> Vec<v1::Node> {
        let view = self.source.view();
        let mut out = Vec::new();
        let voters = view.controllers.iter().cloned().map(|c| (c, "voter"));
        for (c, role) in voters.chain(view.learners.iter().cloned().map(|c| (c, "learner"))) {
            let change = match &nodes.change {
                Some(NodeChange::Add { id, .. }) if *id == c.id => "joining",
                Some(NodeChange::Remove { id, .. }) if *id == c.id => "leaving",
                _ => "",
            };
            let members = members.remove(&c.name).unwrap_or_default();
            let agent = (!members.is_empty()).then(|| "agent".to_owned());
            out.push(v1::Node {
                id: c.id,
                name: c.name,
                address: c.address,
                roles: std::iter::once(role.to_owned()).chain(agent).collect(),
                leader: c.id == view.node_id,
                last_contact_ms: c.last_contact.map(millis),
                lag_entries: c.lag_entries,
                version: if c.id == view.node_id {
                    quorate_types::version::get().to_owned()
                } else {
                    String::new()
                },
                members,
                change: change.to_owned(),
                drain: None,
                moved_to: Some(nodes.moved.get(&c.id).cloned().unwrap_or_default()),
            });
        }
        if let Some(NodeChange::Add { id, name, address, .. }) = &nodes.change
            && out.iter().all(|n| n.id != *id)
        {
            out.push(v1::Node {
                id: *id,
                name: name.to_string(),
                address: address.clone(),
                change: "joining".to_owned(),
                ..Default::default()
            });
        }
        out.sort_by_key(|n| n.id);
        out
    }

    pub(crate) async fn add_node(
        &self,
        request: v1::AddNodeRequest,
    ) -> Result<v1::AddNodeResponse, Error> {
        let name = parse_node_name(&request.name)?;
        let address = parse_address(&request.address)?;
        let by = request::requested_by(&request.requested_by)?;
        let expires_in_ms = parse_expiry(request.expires_in_ms)?;
        let state = self.confirmed_state().await?;
        let same = |change: &NodeChange| match change {
            NodeChange::Add { id, name: n, address: a, expires_at, .. }
                if *n == name && *a == address =>
            {
                Some((*id, *expires_at))
            }
            _ => None,
        };
        let expires_at = WallMillis(self.source.wall().0.saturating_add(expires_in_ms));
        let taken = state.nodes.members.iter().find(|(_, node)| node.name == name.as_str());
        if let Some((id, _)) = taken.filter(|_| request.agent_only) {
            let taken = NodesRejection::NameTaken { name: name.to_string(), id: *id };
            return Err(Rejection::Nodes(taken).into());
        }
        let (id, expires_at) = match state.nodes.change.as_ref().and_then(same) {
            _ if request.agent_only => {
                // The new host may replace a lost one, whose members are still registered.
                self.record_move(&name, &address, by).await?;
                (0, expires_at)
            }
            Some(known) => known,
            None => {
                let view = self.source.view();
                let members = || view.controllers.iter().chain(&view.learners);
                let silent = members().filter(|c| !view.reachable.contains(&c.id));
                let silent: Vec<String> = silent.map(|c| c.name.clone()).collect();
                let id = state.nodes.next_free_id(members().map(|c| c.id));
                // If a change is in progress, the replicated state's rejection takes precedence.
                if state.nodes.change.is_none() && !silent.is_empty() {
                    return Err(NodeError::Unreachable { silent }.into());
                }
                let act = NodesAction::Add {
                    id,
                    name: name.clone(),
                    address: address.clone(),
                    expires_at,
                };
                self.propose_nodes(by, act).await?;
                (id, expires_at)
            }
        };
        // While the API is open, a token would give the secret to any client that reaches the port.
        let is_anonymous = auth::caller().is_some_and(|caller| caller.way == CallerAuth::Open);
        let token = match state.level >= FeatureLevel::SECOND && !is_anonymous {
            true => {
                let (token, digest) = auth::new_invitation_token(random_secret()?);
                let until = expires_at;
                self.change_access(AccessChange::Invite { node: name.clone(), digest, until })
                    .await?;
                token
            }
            // Versions without invitations need the secret itself, and so does an unauthenticated
            // caller.
            false => String::new(),
        };
        let terms = self.source.join_settings();
        let setting = |(name, value): (String, u64)| v1::Setting { name, value };
        let mut none = BTreeMap::new();
        let controllers = self.raft_group_nodes(&state.nodes, &mut none);
        Ok(v1::AddNodeResponse {
            id,
            name: name.to_string(),
            address,
            control_plane: self.source.view().control_plane.clone(),
            controllers: controllers.into_iter().filter(|n| n.id != id).collect(),
            expires_unix_ms: expires_at.0,
            raft: terms.raft.into_iter().map(setting).collect(),
            timing: terms.timing.into_iter().map(setting).collect(),
            token,
            authority: self.source.authority(),
        })
    }

    /// Returns the secret that all nodes share to a new node that presents an invitation token.
    pub(crate) async fn join_node(
        &self,
        request: v1::JoinNodeRequest,
    ) -> Result<v1::JoinNodeResponse, Error> {
        let node = parse_node_name(&request.name)?;
        let plain = request.claim.bytes().all(|b| b.is_ascii_alphanumeric());
        if !plain || !(1..=CLAIM_BYTES_MAX).contains(&request.claim.len()) {
            let problem = format!("must be 1 to {CLAIM_BYTES_MAX} letters and digits");
            return Err(Error::Field { field: "claim", value: request.claim, problem });
        }
        let state = self.confirmed_state().await?;
        let secret = self.source.secret().ok_or(NodeError::SecretRotating)?;
        let (digest, claim) = (auth::digest(&request.token), request.claim);
        // Reject invalid tokens before proposing, so that they cannot fill the Raft log.
        let admitted = state.access.check_invitation(&node, &digest, &claim, self.source.wall());
        admitted.map_err(Rejection::Access)?;
        self.change_access(AccessChange::Admit { node, digest, claim }).await?;
        let is_closed = self.source.view().is_api_closed();
        let closed_revision = if is_closed { state.access.revision } else { 0 };
        Ok(v1::JoinNodeResponse { secret, closed_revision })
    }

    /// Waits until a node is heard from again or counts as dead. One that was powered off a moment
    /// ago is neither.
    pub(super) async fn await_liveness(&self, node: &str) -> Result<(), Error> {
        self.confirmed_state().await?;
        let started = self.source.view().now;
        let is_known = || {
            let view = self.source.view();
            last_contact(&view, node)
                .is_none_or(|age| age + POLL_INTERVAL < view.now.since(started))
        };
        poll_until(POLL_INTERVAL, LIVENESS_TIMEOUT, || is_known().then_some(())).await;
        Ok(())
    }

    pub(crate) async fn remove_node(
        &self,
        request: v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, Error> {
        let name = parse_node_name(&request.name)?.to_string();
        let by = request::requested_by(&request.requested_by)?;
        if request.force {
            self.await_liveness(&name).await?;
        }
        let state = self.confirmed_state().await?;
        if request.cancel {
            let id = match &state.nodes.change {
                Some(NodeChange::Remove { id, name: leaving, .. }) if *leaving == name => *id,
                _ => return Err(NodeError::NotLeaving { name }.into()),
            };
            self.propose_nodes(by, NodesAction::Keep { id }).await?;
            return Ok(v1::RemoveNodeResponse { id });
        }
        let joining = state.nodes.change.as_ref().filter(|c| c.name() == name).map(NodeChange::id);
        let view = self.source.view();
        let (voters, reachable) = (&view.controllers, &view.reachable);
        let group = || voters.iter().chain(&view.learners);
        let known = group().find(|c| c.name == name).map(|c| c.id).or(joining);
        let Some(id) = known else {
            let known = group().map(|c| c.name.clone()).collect();
            return Err(NodeError::UnknownController { name, known }.into());
        };
        let votes = voters.iter().any(|c| c.id == id);
        if votes {
            let members = members_by_node(&state).remove(&name).unwrap_or_default();
            if request.force && last_contact(&view, &name).is_some() {
                return Err(NodeError::Alive { name }.into());
            }
            if !members.is_empty() && !request.force {
                return Err(NodeError::HasMembers { name, members }.into());
            }
            let voters = voters.iter().map(|c| c.id).collect();
            check_majority_without(&voters, reachable, id, &name)?;
        }
        // Revoke the invitation first, because this node may be the one that is removed.
        let mut invited = state.access.invitations.iter();
        if let Some((node, _)) = invited.find(|(n, i)| n.as_str() == name && i.used.is_none()) {
            self.change_access(AccessChange::Uninvite { node: node.clone() }).await?;
        }
        self.propose_nodes(by, NodesAction::Remove { id }).await?;
        Ok(v1::RemoveNodeResponse { id })
    }

    pub(super) async fn propose_nodes(&self, by: String, act: NodesAction) -> Result<(), Error> {
        let command = NodesCommand { nodes_at: self.source.wall(), by, act };
        match with_timeout(PROPOSAL_TIMEOUT, self.source.propose_nodes(command)).await {
            None => Err(Error::UnknownOutcome),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(CommandReply::Rejected(rejection))) => Err(rejection.into()),
            Some(Ok(_)) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[NodeId]) -> BTreeSet<NodeId> {
        ids.iter().copied().collect()
    }

    #[test]
    fn remaining_voters_must_have_a_majority() {
        let refused = |voters: &[NodeId], reachable: &[NodeId], id| {
            check_majority_without(&ids(voters), &ids(reachable), id, "x").is_err()
        };
        assert!(!refused(&[1, 2, 3], &[1, 2, 3], 3));
        assert!(!refused(&[1, 2, 3], &[1, 2], 3), "an unreachable voter can be removed");
        assert!(
            refused(&[1, 2, 3], &[1, 2], 2),
            "a live voter cannot be removed while another is down"
        );
        assert!(refused(&[1, 2, 3, 4, 5], &[1, 2, 3], 3));
        assert!(!refused(&[1, 2, 3, 4, 5], &[1, 2, 3], 4));
        assert!(!refused(&[1, 2], &[1], 2));
        assert!(refused(&[1, 2], &[1], 1));
        assert!(!refused(&[1, 2], &[1], 7), "removing a learner does not affect the majority");
    }

    #[test]
    fn addresses_and_expiries_are_checked() {
        for good in ["10.0.0.4:7400", "[::1]:7400", "db-4.example.org:1"] {
            assert!(parse_address(good).is_ok(), "{good}");
        }
        for bad in ["", "a", ":1", "a:0", "a:70000", "a b:1", "a/b:1"] {
            assert!(
                matches!(parse_address(bad), Err(Error::Field { field: "address", .. })),
                "{bad}"
            );
        }
        assert_eq!(parse_expiry(0).unwrap(), EXPIRES_DEFAULT_MS);
        assert!(
            parse_expiry(59_999).is_err()
                && parse_expiry(60_000).is_ok()
                && parse_expiry(u64::MAX).is_err()
        );
    }
}

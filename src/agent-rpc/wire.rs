//! Messages of the session, and the transport that carries them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::access::Access;
use quorate_domain::catalogue::Catalogue;
use quorate_domain::command::Rejection;
use quorate_domain::failsafe::{Denial, Question};
use quorate_domain::generation::Generation;
use quorate_domain::level::Level;
use quorate_domain::lookout::Knock;
pub use quorate_domain::nodes::Controller;
use quorate_domain::observation::Report;
use quorate_domain::state::{ClusterSpec, ClusterState, Tags};
use quorate_domain::view::Presence;
use quorate_types::{ClusterName, Epoch, GuardId, MemberName, NodeName, SystemId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Longest message that is sent or read, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Which call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// [`RegisterRequest`], answered by [`RegisterReply`].
    Register,
    /// [`ReportRequest`], answered by [`ReportReply`].
    Report,
    /// [`PollRequest`], answered by [`PollReply`].
    Poll,
    /// [`RenewRequest`], answered by [`RenewReply`].
    Renew,
    /// [`CatalogueRequest`], answered by [`CatalogueReply`].
    Catalogue,
    /// [`DrainRequest`], answered by [`DrainReply`].
    Drain,
    /// A [`Question`] of an agent to another agent, answered by a [`PromiseReply`].
    Promise,
}

/// Carries one request to a node and its answer back. The simulator has its own.
pub trait Transport: Send + Sync + 'static {
    /// Sends `body` to the node at `address`. Ends within `deadline`; never dials before it.
    fn call(
        &self,
        address: &str,
        method: Method,
        body: Vec<u8>,
        deadline: Duration,
    ) -> impl Future<Output = Result<Vec<u8>, TransportError>> + Send;

    /// Whether the kernel of the machine at `address` takes a connection, whatever its processes do. Ends
    /// within `deadline`. Where that cannot be found out the answer is that it does: unknown is not
    /// absent.
    fn knock(&self, address: &str, deadline: Duration) -> impl Future<Output = Knock> + Send;

    /// A renewal may soon go to any of these: whatever that takes beforehand is done now. It does not wait.
    fn prepare(&self, _controllers: &[String]) {}
}

/// Why no answer came.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// It did not come in time: the request may or may not have been carried out.
    #[error("no answer in time")]
    TimedOut,
    /// The node cannot be reached, or broke the connection.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The node refused the caller.
    #[error("refused: {0}")]
    Refused(String),
    /// The message cannot be read.
    #[error("malformed message: {0}")]
    Malformed(String),
}

/// The answer of a node that is not, or not surely, the leader; or of one that refuses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum SessionError {
    /// Another node leads.
    #[error("not the leader")]
    NotLeader {
        /// The leader's address, where it is known.
        leader: Option<String>,
    },
    /// The leader could not confirm that it leads, or could not commit in time.
    #[error("the control plane cannot answer now: {why}")]
    Unavailable {
        /// Why.
        why: String,
    },
    /// The controller and the caller are of different generations of the control plane.
    #[error(
        "rule generation.current: generation {own} of the control plane counts here, and the call is \
         of generation {got}"
    )]
    Generation {
        /// The highest that the controller knows of.
        own: Generation,
        /// The caller's.
        got: Generation,
    },
    /// A rule refused it.
    #[error("{0}")]
    Rejected(Rejection),
    /// The message cannot be read.
    #[error("malformed request: {why}")]
    Malformed {
        /// Why.
        why: String,
    },
}

/// Registers a member, and its cluster where that is new.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegisterRequest {
    /// Which cluster.
    pub cluster: ClusterName,
    /// What the operator asked for, as this node's configuration has it. Used only where the
    /// cluster is new.
    pub spec: ClusterSpec,
    /// Who.
    pub member: MemberName,
    /// Where.
    pub node: NodeName,
    /// `host:port` of its PostgreSQL.
    pub address: String,
    /// `host:port` of its agent, where other agents reach it.
    #[serde(default)]
    pub agent_address: Option<String>,
    /// Breaks ties between candidates.
    pub priority: i32,
    /// What the operator says of it.
    pub tags: Tags,
    /// The system identifier of the data that it holds.
    pub system_id: Option<SystemId>,
    /// Whether that data waits to be adopted where the cluster has none.
    #[serde(default)]
    pub adopt: bool,
    /// The highest generation of the control plane that the agent obeys. A controller of a lower one
    /// ends for good.
    #[serde(default)]
    pub generation: Generation,
}

/// The member is registered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegisterReply {
    /// Where the agreed specification differs from this node's configuration, key by key.
    pub differences: Vec<String>,
}

/// Says what a member is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportRequest {
    /// Which cluster.
    pub cluster: ClusterName,
    /// Who.
    pub member: MemberName,
    /// From which node: a name that is bound to another is refused.
    pub node: NodeName,
    /// What.
    pub report: Report,
    /// The highest generation of the control plane that the agent obeys. A controller of a lower one
    /// ends for good.
    #[serde(default)]
    pub generation: Generation,
}

/// The report is taken in.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportReply {
    /// Whether the leader lacks what this member's PostgreSQL knows of its settings.
    #[serde(default)]
    pub wants_catalogue: bool,
}

/// Says what a member's PostgreSQL knows of its settings. It stays in the leader's memory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CatalogueRequest {
    /// Which cluster.
    pub cluster: ClusterName,
    /// Who.
    pub member: MemberName,
    /// From which node.
    pub node: NodeName,
    /// What.
    pub catalogue: Catalogue,
}

/// The catalogue is taken in.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CatalogueReply {}

/// A primary that is to hand over asks whether clients of proxies still need it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrainRequest {
    /// Of which cluster.
    pub cluster: ClusterName,
    /// In which epoch.
    pub epoch: Epoch,
    /// For how long it has waited by now, in milliseconds.
    pub waited_ms: u64,
    /// How long the answer may wait for them, in milliseconds.
    pub wait_ms: u64,
}

/// Whom it is to wait for.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrainReply {
    /// The proxies, by name; none where it can stop.
    pub proxies: Vec<String>,
}

/// Asks for the agreed state of clusters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PollRequest {
    /// Which.
    pub clusters: Vec<ClusterName>,
    /// The index of the state that the agent has; 0 for none. The answer waits for a later one.
    pub known_index: u64,
    /// The revision of the access rules that the agent has.
    #[serde(default)]
    pub known_access: u64,
    /// How long the answer may wait for news, in milliseconds.
    pub wait_ms: u64,
    /// The highest generation of the control plane that the agent obeys. A controller of a lower one
    /// ends for good.
    #[serde(default)]
    pub generation: Generation,
}

impl PollRequest {
    /// Whether the agent has other rules of access than these. What it has counts only with a state of
    /// this generation: then equal revisions are equal rules.
    pub fn lacks(&self, access: &Access) -> bool {
        self.known_index == 0 || self.known_access != access.revision
    }
}

/// The agreed state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PollReply {
    /// The log index up to which it is applied: an answer with a lower one than another is older.
    pub index: u64,
    /// The clusters asked for that exist, their histories left out. Empty where the index is the
    /// one that the agent has: there is no news.
    pub clusters: BTreeMap<ClusterName, ClusterState>,
    /// The clusters asked for that were removed; empty where there is no news.
    #[serde(default)]
    pub removed: BTreeSet<ClusterName>,
    /// What the leader knows of the members of each.
    pub presence: BTreeMap<ClusterName, BTreeMap<MemberName, Presence>>,
    /// Of which generation of the control plane the state is. A higher one is newer, whatever its
    /// index.
    #[serde(default)]
    pub generation: Generation,
    /// The controllers that vote, as of that index. Empty from a version that does not tell.
    #[serde(default)]
    pub controllers: Vec<Controller>,
    /// The features that all controllers and agents know.
    #[serde(default)]
    pub level: Level,
    /// System identifiers of clusters that were removed and had the name of one asked for; empty where
    /// there is no news.
    #[serde(default)]
    pub former: BTreeMap<ClusterName, BTreeSet<SystemId>>,
    /// Who may do what, the log left out; `None` where the agent has that.
    #[serde(default)]
    pub access: Option<Access>,
    /// How many clusters there are in all.
    #[serde(default)]
    pub crowd: u32,
}

/// Renews leases: all of a node in one call.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewRequest {
    /// From which node.
    pub node: NodeName,
    /// What it claims.
    pub claims: Vec<Claim>,
    /// The highest generation of the control plane that the agent obeys. A controller of a lower one
    /// ends for good.
    #[serde(default)]
    pub generation: Generation,
}

/// A claim to a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Which cluster.
    pub cluster: ClusterName,
    /// Who.
    pub member: MemberName,
    /// In which life of its guard.
    pub guard: GuardId,
    /// In which epoch.
    pub epoch: Epoch,
}

/// The answers, in the order of the claims.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewReply {
    /// One for each claim.
    pub renewals: Vec<Renewal>,
    /// Of which generation the leader is.
    #[serde(default)]
    pub generation: Generation,
}

/// The answer to one claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Renewal {
    /// The lease runs to the time-to-live after the renewal was sent.
    Acknowledged,
    /// It is not the claimant's.
    Refused {
        /// Why.
        why: String,
    },
}

/// A peer's answer to a primary that no controller answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PromiseReply {
    /// It takes no part in a grant for as long as it was asked to, from the question's arrival on.
    Promised,
    /// It may do so at any time.
    Denied(Denial),
}

/// The agent's answers to others, at once: nothing in it waits.
pub type Promises = Arc<dyn Fn(&Question) -> PromiseReply + Send + Sync>;

/// Writes a message.
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, TransportError> {
    serde_json::to_vec(message).map_err(|e| TransportError::Malformed(e.to_string()))
}

/// Reads a message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TransportError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(TransportError::Malformed(format!("{} bytes are too many", bytes.len())));
    }
    serde_json::from_slice(bytes).map_err(|e| TransportError::Malformed(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_of_access_are_told_where_they_are_others() {
        // A version that does not say what it has was told everything with each change.
        let old = br#"{"clusters":[],"known_index":7,"wait_ms":500}"#;
        let old: PollRequest = decode(old).unwrap();
        let access = |revision| Access { revision, ..Access::default() };
        assert!(old.lacks(&access(2)) && !old.lacks(&access(0)));
        let new = PollRequest { known_access: 2, ..old };
        assert!(!new.lacks(&access(2)) && new.lacks(&access(3)));
        // It knows nothing, or what it knows is of another generation.
        assert!(PollRequest { known_index: 0, ..new }.lacks(&access(2)));
    }
}

//! Messages and transport trait of the agent RPCs.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::protocol::failsafe::{PromiseDenial, PromiseRequest};
use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::state::access::AccessState;
use quorate_domain::state::command::Rejection;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
pub use quorate_domain::state::nodes::ControllerInfo;
use quorate_domain::state::observation::MemberReport;
use quorate_domain::state::{ClusterSpec, ClusterState, Tags};
use quorate_domain::status::view::MemberPresence;
use quorate_types::{ClusterName, Epoch, GuardId, MemberName, NodeName, SystemId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum size of an agent RPC message, sent or received, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The RPC methods that an agent can call.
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
    /// [`CatalogRequest`], answered by [`CatalogReply`].
    Catalog,
    /// [`DrainRequest`], answered by [`DrainReply`].
    Drain,
    /// A [`PromiseRequest`] from one agent to another, answered by a [`PromiseReply`].
    Promise,
    /// [`ReportsRequest`], answered by [`ReportsReply`].
    Reports,
}

/// Sends a request to a node and returns its reply. The simulator has its own implementation.
pub trait Transport: Send + Sync + 'static {
    /// Sends `body` to the node at `address`. Completes within `deadline`, which includes
    /// connecting.
    fn call(
        &self,
        address: &str,
        method: Method,
        body: Vec<u8>,
        deadline: Duration,
    ) -> impl Future<Output = Result<Vec<u8>, TransportError>> + Send;

    /// Probes whether the kernel at `address` accepts a connection, regardless of the state of its
    /// processes. Completes within `deadline`. An inconclusive probe counts as answered, because it
    /// does not prove that the host is down.
    fn probe(&self, address: &str, deadline: Duration) -> impl Future<Output = ProbeResult> + Send;

    /// Warms up connections to controllers that may soon receive a renewal. Does not block.
    fn warm_up(&self, _controllers: &[String]) {}
}

/// Reason that an RPC got no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The RPC timed out. The request may or may not have been executed.
    #[error("timed out")]
    TimedOut,
    /// The node is unreachable or closed the connection.
    #[error("unreachable: {0}")]
    Unreachable(String),
    #[error("refused: {0}")]
    Refused(String),
    #[error("malformed message: {0}")]
    Malformed(String),
}

/// Error reply from a node that is not a confirmed leader, or that rejects the request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum RpcError {
    #[error("not the Raft leader")]
    NotLeader {
        /// Address of the control plane leader, if known.
        leader: Option<String>,
    },
    /// The leader could not confirm its leadership or commit in time.
    #[error("the control plane is unavailable: {why}")]
    Unavailable { why: String },
    /// The controller and the caller belong to different generations of the control plane: one of
    /// them predates a recovery from quorum loss.
    #[error(
        "rule generation.current: this node is at control plane generation {own}, but the \
         request is from generation {got}"
    )]
    Generation {
        /// Highest control plane generation known to the controller. The generation increases with
        /// each recovery from quorum loss.
        own: Generation,
        /// The control plane generation that the caller sent. The generation increases with each
        /// recovery from quorum loss.
        got: Generation,
    },
    /// The controller rejected the request because it violates one of the control plane's rules.
    #[error("{0}")]
    Rejected(Rejection),
    #[error("malformed request: {why}")]
    Malformed { why: String },
    /// The leader refused the call unread. The caller should retry later with the same controller.
    #[error("the control plane is overloaded")]
    Busy,
}

/// Registers a member, and its cluster if that is new.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegisterRequest {
    pub cluster: ClusterName,
    /// The cluster configuration from this node's file. Used only if the cluster is new.
    pub spec: ClusterSpec,
    pub member: MemberName,
    pub node: NodeName,
    /// `host:port` of the member's PostgreSQL.
    pub address: String,
    /// `host:port` at which other agents reach the member's agent.
    #[serde(default)]
    pub agent_address: Option<String>,
    /// Failover priority, which breaks ties between candidates for promotion.
    pub priority: i32,
    /// Tags that the operator has set on the member.
    pub tags: Tags,
    /// System identifier of the member's data directory.
    pub system_id: Option<SystemId>,
    /// Whether the member's existing data directory is to be taken over (adopted) as the cluster's
    /// data if the cluster has none yet.
    #[serde(default)]
    pub adopt: bool,
    /// Highest control plane generation that the agent obeys. Each recovery from quorum loss
    /// increases the generation, so a controller with a lower one has been replaced and stops
    /// permanently.
    #[serde(default)]
    pub generation: Generation,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegisterReply {
    /// Options in which the committed cluster configuration differs from this node's file.
    pub differences: Vec<String>,
}

/// Reports a member's status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportRequest {
    pub cluster: ClusterName,
    pub member: MemberName,
    /// The node that sends the status report. The report is rejected if the member is registered on
    /// another node.
    pub node: NodeName,
    pub report: MemberReport,
    /// Highest control plane generation that the agent obeys. Each recovery from quorum loss
    /// increases the generation, so a controller with a lower one has been replaced and stops
    /// permanently.
    #[serde(default)]
    pub generation: Generation,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportReply {
    /// Whether the leader asks the agent to send the list of settings that this member's PostgreSQL
    /// supports.
    #[serde(default)]
    pub wants_catalogue: bool,
    /// Whether the member can stop, if its report says that its node is shutting down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<ShutdownAdvice>,
}

/// Reports the status of those members of a node for which it has changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportsRequest {
    /// The run of the agent, whose heartbeats confirm these reports from now on.
    pub run: u64,
    pub reports: Vec<ReportRequest>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportsReply {
    /// The leader's Raft term. The leader of another term does not have the reports.
    pub term: u64,
    /// The result for each report, in the order of the request.
    pub replies: Vec<Result<ReportReply, RpcError>>,
}

/// States that a node is alive, and that the leader has its members' current reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Identifies the run of the agent.
    pub run: u64,
    /// Increases with each heartbeat of the run.
    pub number: u64,
    /// The Raft term of the leader that has the reports.
    pub term: u64,
    /// Time until the next heartbeat, in milliseconds.
    pub interval_ms: u64,
    /// The clusters for which the leader's report is outdated.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unconfirmed: BTreeSet<ClusterName>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The leader's Raft term.
    pub term: u64,
    /// Whether the leader holds a long poll of the node, and so will send it every change.
    pub polling: bool,
    /// Whether a delayed report of an earlier run has replaced one of this run.
    pub resend: bool,
}

/// Asks a long poll to return only changes, and to stay open while there are none. The node's
/// heartbeat shows whether the poll is still alive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesOnly {
    pub node: NodeName,
    /// The revision of the last reply.
    pub known: PresenceRevision,
    /// Maximum time that the leader may hold the poll, in milliseconds. Changes of presence wait for
    /// the poll's `wait_ms`.
    pub idle_ms: u64,
}

/// Counts the changes in a leader's view of the members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PresenceRevision {
    pub term: u64,
    pub number: u64,
}

/// The leader's answer to a member whose node is shutting down. Safety does not depend on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShutdownAdvice {
    /// The member should keep running until the step that this text names is complete.
    Wait(String),
    /// Waiting longer would spare no client an error.
    Stop,
}

/// Sends the settings catalog of a member's PostgreSQL. The leader keeps it in memory only.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CatalogRequest {
    pub cluster: ClusterName,
    pub member: MemberName,
    pub node: NodeName,
    pub catalogue: SettingsCatalog,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CatalogReply {}

/// Identifies a catalog by its content. If two versions compute different digests, the leader
/// merely requests a catalog that it already has.
pub fn catalog_digest(catalog: &SettingsCatalog) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(&serde_json::to_vec(catalog).unwrap_or_default());
    hasher.finish()
}

/// Sent by a primary before a switchover, to check whether proxy clients are still using it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrainRequest {
    pub cluster: ClusterName,
    pub epoch: Epoch,
    /// Time that the primary has already waited, in milliseconds.
    pub waited_ms: u64,
    /// Maximum time that the reply may wait for the proxies, in milliseconds.
    pub wait_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct DrainReply {
    /// Names of the proxies to wait for. Empty if the primary can stop.
    pub proxies: Vec<String>,
    /// Whether a proxy has listeners, which must get their last notifications before the shutdown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_listeners: bool,
    /// Logical slots whose consumers can resume at the switchover's target, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumable_slots: Option<BTreeSet<String>>,
}

/// Long-polls for the committed state of clusters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PollRequest {
    pub clusters: Vec<ClusterName>,
    /// Raft log index of the state that the agent already has; 0 for none. The leader delays its
    /// reply until there is a later state.
    pub known_index: u64,
    /// Revision of the API access rules (tokens and authentication settings) that the agent already
    /// has.
    #[serde(default)]
    pub known_access: u64,
    /// Maximum time that the leader may hold the poll open while the state is unchanged, in
    /// milliseconds.
    pub wait_ms: u64,
    /// Highest control plane generation that the agent obeys. Each recovery from quorum loss
    /// increases the generation, so a controller with a lower one has been replaced and stops
    /// permanently.
    #[serde(default)]
    pub generation: Generation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes_only: Option<ChangesOnly>,
}

impl PollRequest {
    /// Checks whether the leader must send these API access rules to the agent. Equal revisions
    /// imply equal rules only if the agent's state is from the same control plane generation, that
    /// is, with no recovery from quorum loss in between.
    pub fn needs_access_rules(&self, access: &AccessState) -> bool {
        self.known_index == 0 || self.known_access != access.revision
    }
}

/// The leader's reply to an agent's long poll: the committed state of the requested clusters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PollReply {
    /// Raft log index that the state in this poll reply reflects. The agent uses it to tell which
    /// of two replies is newer.
    pub index: u64,
    /// Committed state of each requested cluster that exists, without its event history. Empty if
    /// the agent already has the state at this Raft log index.
    pub clusters: BTreeMap<ClusterName, ClusterState>,
    /// The requested clusters that were removed. Empty if nothing changed.
    #[serde(default)]
    pub removed: BTreeSet<ClusterName>,
    /// The Raft leader's latest information on each cluster's members, such as their LSNs and
    /// the age of their reports.
    pub presence: BTreeMap<ClusterName, BTreeMap<MemberName, MemberPresence>>,
    /// Generation of the control plane that sent this state; it increases with each recovery from
    /// quorum loss. State of a higher generation is newer, regardless of the Raft log index.
    #[serde(default)]
    pub generation: Generation,
    /// The controllers that are Raft voters as of the Raft log index `index`. Empty if the leader
    /// runs an older version.
    #[serde(default)]
    pub controllers: Vec<ControllerInfo>,
    /// The feature level in effect.
    #[serde(default)]
    pub level: FeatureLevel,
    /// System identifiers of removed clusters that had the name of a requested one. Empty if
    /// nothing changed.
    #[serde(default)]
    pub former: BTreeMap<ClusterName, BTreeSet<SystemId>>,
    /// The API access rules (tokens and authentication settings), without the audit log. `None` if
    /// the agent already has them.
    #[serde(default)]
    pub access: Option<AccessState>,
    /// Total number of clusters in the control plane, with which agents scale their RPC intervals.
    #[serde(default)]
    pub crowd: u32,
    /// Whether `clusters` and `presence` omit the clusters for which they are unchanged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// The revision of `presence`.
    #[serde(default)]
    pub revision: PresenceRevision,
}

/// Renews all leases of a node in one call, which is also the node's heartbeat.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewRequest {
    pub node: NodeName,
    pub claims: Vec<LeaseClaim>,
    /// The revision of each pending timing change that the agent knows. With it the agent confirms
    /// that no later lease of that cluster has an earlier timing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub timing_changes: BTreeMap<ClusterName, u64>,
    /// Highest control plane generation that the agent obeys. Each recovery from quorum loss
    /// increases the generation, so a controller with a lower one has been replaced and stops
    /// permanently.
    #[serde(default)]
    pub generation: Generation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeat: Option<Heartbeat>,
}

/// A member's request to renew its lease as primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseClaim {
    pub cluster: ClusterName,
    pub member: MemberName,
    /// Identifies the instance of the guard process that supervises the member's PostgreSQL.
    pub guard: GuardId,
    pub epoch: Epoch,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewReply {
    /// The result of each lease renewal that the agent requested, in the order of the request.
    pub renewals: Vec<Renewal>,
    /// The replying leader's control plane generation, which increases with each recovery from
    /// quorum loss.
    #[serde(default)]
    pub generation: Generation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeat: Option<HeartbeatReply>,
}

/// The leader's answer to a request to renew one primary's lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Renewal {
    /// The primary's lease was renewed. It is valid for its TTL, counted from when the renewal
    /// request was sent.
    Acknowledged,
    /// The member that requested the renewal does not hold the primary's lease.
    Refused { why: String },
}

/// A peer's reply to a primary that cannot reach any controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PromiseReply {
    /// The peer promises not to help choose a new primary for the requested time, counted from the
    /// request's arrival.
    Promised,
    /// The peer refuses to help keep the primary running while no controller responds, and may help
    /// choose a new primary at any time.
    Denied(PromiseDenial),
}

/// Callback that answers a primary that cannot reach any controller and asks this node not to help
/// replace it for a time. Must not block.
pub type PromiseHandler = Arc<dyn Fn(&PromiseRequest) -> PromiseReply + Send + Sync>;

pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, TransportError> {
    serde_json::to_vec(message).map_err(|e| TransportError::Malformed(e.to_string()))
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TransportError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(TransportError::Malformed(format!("message too large: {} bytes", bytes.len())));
    }
    serde_json::from_slice(bytes).map_err(|e| TransportError::Malformed(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_rules_are_sent_only_when_they_differ() {
        // An older agent does not send its revision, and receives all rules with each change.
        let old = br#"{"clusters":[],"known_index":7,"wait_ms":500}"#;
        let old: PollRequest = decode(old).unwrap();
        let access = |revision| AccessState { revision, ..AccessState::default() };
        assert!(old.needs_access_rules(&access(2)) && !old.needs_access_rules(&access(0)));
        let new = PollRequest { known_access: 2, ..old };
        assert!(!new.needs_access_rules(&access(2)) && new.needs_access_rules(&access(3)));
        // The agent has no state, or one of another generation.
        assert!(PollRequest { known_index: 0, ..new }.needs_access_rules(&access(2)));
    }
}

//! The interface through which the API accesses the node that it runs on.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_domain::state::access::AccessCommand;
use quorate_domain::state::nodes::NodesCommand;
use quorate_domain::status::cluster_views::ObservationVersions;
use quorate_domain::status::view::{ControllerInfo, NodeView};
use quorate_domain::{Command, CommandReply};
use quorate_host::watch::Receiver;
use quorate_types::{ClusterName, MemberName, NodeId, WallMillis};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use crate::handlers::clients::ProxyRegistry;

/// The node as the API sees it. Object-safe, because the API holds it as a trait object.
#[tonic::async_trait]
pub trait NodeSource: Send + Sync + 'static {
    /// Subscribes to this node's view of the control plane and its clusters.
    fn watch_view(&self) -> Receiver<Arc<NodeView>>;
    /// Returns this node's current view of the control plane and its clusters.
    fn view(&self) -> Arc<NodeView> {
        self.watch_view().get()
    }
    /// Subscribes to new reports and findings, which do not wake [`watch_view`](Self::watch_view).
    /// `changed_since` on two values names the clusters; a view read afterwards includes the change.
    /// A report that expires is a change too. Wait with `changed_or_pending`.
    fn watch_observations(&self) -> Receiver<ObservationVersions> {
        quorate_host::watch::Sender::default().subscribe()
    }
    /// Proposes a command through Raft, and waits until it is applied and visible in this node's
    /// view of the state.
    async fn propose(&self, command: Command) -> Result<CommandReply, ProposeError>;
    /// Raft read barrier: returns once a quorum has confirmed this node's leadership after the call
    /// began, and this node has applied everything committed before.
    async fn read_barrier(&self) -> Result<(), ProposeError>;
    /// Serializes the locally applied state as a snapshot file.
    fn snapshot(&self) -> Result<Vec<u8>, ProposeError> {
        Err(ProposeError::Unavailable {
            why: "this node has no copy of the replicated state".to_owned(),
        })
    }
    /// Returns the wall-clock time, for history events.
    fn wall(&self) -> WallMillis;
    /// Returns the versions of the other reachable members of the Raft group.
    async fn versions(&self) -> BTreeMap<NodeId, String> {
        BTreeMap::new()
    }
    /// Returns the reports that proxies have sent to this node.
    fn proxies(&self) -> Arc<ProxyRegistry> {
        Arc::default()
    }
    /// Returns the Raft and lease timing settings that a new node must share with the others.
    fn join_settings(&self) -> JoinSettings {
        JoinSettings::default()
    }
    /// Proposes a change to API tokens or access settings through Raft, and waits until it is
    /// applied.
    async fn propose_access(&self, _command: AccessCommand) -> Result<CommandReply, ProposeError> {
        Err(ProposeError::Unavailable { why: "this node cannot change access settings".to_owned() })
    }
    /// Returns the nodes with which this one recently communicated without encryption.
    fn plaintext_nodes(&self) -> Vec<String> {
        Vec::new()
    }
    /// Returns the PEM CA certificate with which callers verify this control plane's nodes, or an
    /// empty string if there is none.
    fn authority(&self) -> String {
        String::new()
    }
    /// Returns the PEM CA certificate that verifies the nodes' HTTPS ports, or an empty string if
    /// there is none.
    fn https_authority(&self) -> String {
        String::new()
    }
    /// Returns the shared node secret for a joining node, or `None` during a rotation.
    fn secret(&self) -> Option<String> {
        None
    }
    /// During a secret rotation, returns the nodes that do not have the new secret yet.
    fn new_secret_waits_for(&self) -> Option<Vec<String>> {
        None
    }
    /// Forwards a call to the controller at this address and returns its response.
    async fn forward_call(
        &self,
        _address: &str,
        _call: http::Request<Body>,
    ) -> http::Response<Body> {
        Status::unavailable("this node does not forward requests").into_http()
    }
    /// Returns a channel to another node, authenticated as this node.
    ///
    /// # Errors
    /// The address is invalid.
    fn connection(&self, address: &str) -> Result<quorate_net::Channel, quorate_net::Error> {
        Err(quorate_net::Error::Address { address: address.to_owned() })
    }
    /// Describes this node and its host.
    async fn describe(&self) -> NodeDescription {
        NodeDescription::default()
    }
    /// Opens this node's logs.
    ///
    /// # Errors
    /// Returns the reason if they cannot be read.
    fn read_logs(&self, _of: LogFilter) -> Result<Box<dyn LogReader>, String> {
        Err("this node does not serve logs".to_owned())
    }
    /// Authorizes the move of this node's controller to its configured address, without a leader.
    fn force_move(&self) -> Result<(), ProposeError> {
        Err(ProposeError::Unavailable { why: "this node has no controller".to_owned() })
    }
    /// Proposes a node membership command and waits until it is applied.
    async fn propose_nodes(&self, _command: NodesCommand) -> Result<CommandReply, ProposeError> {
        Err(ProposeError::Unavailable { why: "this node cannot add or remove nodes".to_owned() })
    }
}

/// Selects log lines of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter {
    /// If set, only this member's PostgreSQL server log is read.
    pub member: Option<(ClusterName, MemberName)>,
    /// Whether to include the daemon's log.
    pub daemon: bool,
    /// Whether to include PostgreSQL server logs.
    pub postgres: bool,
    /// Earliest timestamp of the log lines to return, in Unix milliseconds.
    pub since_ms: u64,
    /// Maximum number of log lines to return, counted from the most recent.
    pub lines: usize,
}

/// Incremental reader of a node's logs.
#[tonic::async_trait]
pub trait LogReader: Send {
    /// Returns the tail of the logs on the first call, and the new lines on each later call.
    async fn read(&mut self) -> LogBatch;
}

/// A batch of log lines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogBatch {
    /// Log lines in chronological order.
    pub lines: Vec<LoggedLine>,
    /// Sentences that explain which logs are missing from the batch, and why.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedLine {
    /// Timestamp of the log line in Unix milliseconds, or 0 if unknown.
    pub at_ms: u64,
    /// The member whose PostgreSQL wrote the line, as `cluster/member`. Empty for the daemon.
    pub member: String,
    /// Text of the log line, without its line terminator.
    pub text: String,
}

/// Description of a node and its host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeDescription {
    /// Version of the Quorate binary that the node runs.
    pub version: String,
    /// Start time of the daemon, in Unix milliseconds.
    pub started_ms: u64,
    /// Current content of the configuration file, or empty if it cannot be read.
    pub configuration: String,
    /// File systems of the directories that the node uses.
    pub file_systems: Vec<FileSystemUsage>,
    /// Additional facts about the node's host, as name and value pairs.
    pub facts: Vec<(String, String)>,
}

/// Usage of the file system that holds a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileSystemUsage {
    pub path: String,
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// Reason why the file system's usage is unknown, or empty if it is known.
    pub problem: String,
}

/// Timing settings that all nodes share, by option name. Values are in milliseconds where the name
/// says so.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinSettings {
    /// Options of the `[raft]` section.
    pub raft: BTreeMap<String, u64>,
    /// Options of the `[timing]` section.
    pub timing: BTreeMap<String, u64>,
}

/// Failure to propose a command through Raft, or to confirm Raft leadership for a read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. Nothing was proposed.
    #[error("this node is not the Raft leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<ControllerInfo>,
    },
    /// The command was proposed, but it is not known yet whether it will be applied.
    #[error("the outcome is unknown")]
    Unknown,
    /// The control plane is temporarily unavailable. Nothing was proposed.
    #[error("the control plane is unavailable: {why}")]
    Unavailable { why: String },
}

//! What the API needs of the node that it runs on.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_domain::access::AccessCommand;
use quorate_domain::nodes::NodesCommand;
use quorate_domain::view::{Controller, View};
use quorate_domain::{Command, Reply};
use quorate_host::watch::Receiver;
use quorate_types::{ClusterName, MemberName, NodeId, WallMillis};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use crate::clients::Proxies;

/// The node, as the API sees it. Object-safe: the API holds an `Arc<dyn Source>`.
#[tonic::async_trait]
pub trait Source: Send + Sync + 'static {
    /// Follows what this node knows.
    fn follow(&self) -> Receiver<Arc<View>>;
    /// What it knows now.
    fn view(&self) -> Arc<View> {
        self.follow().get()
    }
    /// Proposes a command and waits until it is applied, and what this node knows has it.
    async fn propose(&self, command: Command) -> Result<Reply, ProposeError>;
    /// Returns once this node is confirmed to be the leader by a quorum, after the call began, and
    /// what it knows has all that was committed before.
    async fn read_barrier(&self) -> Result<(), ProposeError>;
    /// The state as it is applied here, as the content of a file.
    fn snapshot(&self) -> Result<Vec<u8>, ProposeError> {
        Err(ProposeError::Unavailable { why: "this node holds no agreed state".to_owned() })
    }
    /// Wall-clock time, for histories.
    fn wall(&self) -> WallMillis;
    /// Versions of the other members of the Raft group that answer.
    async fn versions(&self) -> BTreeMap<NodeId, String> {
        BTreeMap::new()
    }
    /// What proxies have told this node.
    fn proxies(&self) -> Arc<Proxies> {
        Arc::default()
    }
    /// Times that a new node has to have in common with the others.
    fn join_terms(&self) -> JoinTerms {
        JoinTerms::default()
    }
    /// Proposes a command about access and waits until it is applied.
    async fn propose_access(&self, _command: AccessCommand) -> Result<Reply, ProposeError> {
        Err(ProposeError::Unavailable { why: "this node cannot change access".to_owned() })
    }
    /// Nodes that this one spoke with in clear text lately.
    fn plain_nodes(&self) -> Vec<String> {
        Vec::new()
    }
    /// The certificate by which callers know the nodes of this control plane, as PEM; empty for none.
    fn authority(&self) -> String {
        String::new()
    }
    /// The secret that the nodes share, for one that joins; `None` while it is changed.
    fn secret(&self) -> Option<String> {
        None
    }
    /// While the secret is changed, the nodes that do not have the new one yet.
    fn new_secret_waits_for(&self) -> Option<Vec<String>> {
        None
    }
    /// Passes a call on to the controller at this address, and its answer back.
    async fn pass_on(&self, _address: &str, _call: http::Request<Body>) -> http::Response<Body> {
        Status::unavailable("this node passes no calls on").into_http()
    }
    /// A connection to another node, for a call in the name of this one.
    ///
    /// # Errors
    /// The address is none.
    fn connection(&self, address: &str) -> Result<quorate_net::Channel, quorate_net::Error> {
        Err(quorate_net::Error::Address { address: address.to_owned() })
    }
    /// What this node says of itself.
    async fn describe(&self) -> Described {
        Described::default()
    }
    /// Opens the logs of this node.
    ///
    /// # Errors
    /// Why they cannot be read.
    fn read_logs(&self, _of: LogsOf) -> Result<Box<dyn LogReader>, String> {
        Err("this node shows no logs".to_owned())
    }
    /// Proposes a command about the nodes and waits until it is applied.
    async fn propose_nodes(&self, _command: NodesCommand) -> Result<Reply, ProposeError> {
        Err(ProposeError::Unavailable { why: "this node cannot change nodes".to_owned() })
    }
}

/// What is wanted of the logs of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogsOf {
    /// Of PostgreSQL only that of this member.
    pub member: Option<(ClusterName, MemberName)>,
    /// The log of the daemon.
    pub daemon: bool,
    /// Those of PostgreSQL.
    pub postgres: bool,
    /// Only lines from this time on, in milliseconds since 1970.
    pub since_ms: u64,
    /// At most so many of the last lines.
    pub lines: usize,
}

/// Reads logs.
#[tonic::async_trait]
pub trait LogReader: Send {
    /// The end of the logs, and with each further call what was logged since.
    async fn read(&mut self) -> LogPart;
}

/// A part of logs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogPart {
    /// In order of time.
    pub lines: Vec<LoggedLine>,
    /// What is missing and why, as sentences.
    pub notes: Vec<String>,
}

/// A line of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedLine {
    /// When it was written, in milliseconds since 1970; 0 where nothing tells.
    pub at_ms: u64,
    /// Whose PostgreSQL has written it, as cluster/member; empty for the daemon.
    pub member: String,
    /// Without its end.
    pub text: String,
}

/// What a node says of itself and of its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Described {
    /// The version of its program.
    pub version: String,
    /// When its daemon was started, in milliseconds since 1970.
    pub started_ms: u64,
    /// Its configuration file as it is now; empty where that cannot be read.
    pub configuration: String,
    /// Where it works.
    pub file_systems: Vec<FileSystem>,
    /// What else is known of the machine, by name.
    pub facts: Vec<(String, String)>,
}

/// The file system of a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileSystem {
    /// The directory.
    pub path: String,
    /// Bytes that can still be written.
    pub free_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
    /// Why that is not known; else empty.
    pub problem: String,
}

/// Times that all nodes have in common, by their keys; milliseconds where the key says so.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinTerms {
    /// Of section `[raft]`.
    pub raft: BTreeMap<String, u64>,
    /// Of section `[timing]`.
    pub timing: BTreeMap<String, u64>,
}

/// Why a proposal or a barrier gave no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. Nothing was proposed.
    #[error("this node is not the leader of the control plane")]
    NotLeader {
        /// Who is, where known.
        leader: Option<Controller>,
    },
    /// It was proposed, and nobody knows yet whether it will be applied.
    #[error("the outcome is unknown")]
    Unknown,
    /// Nothing was proposed.
    #[error("the control plane is not available: {why}")]
    Unavailable {
        /// Why.
        why: String,
    },
}

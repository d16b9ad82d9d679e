//! Implements the API's `NodeSource` trait, through which the API reads the node's state and
//! proposes commands.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    JoinSettings, LogFilter, LogReader, NodeDescription, NodeSource, ProposeError, ProxyRegistry,
};
use quorate_config::{Config, NodeSecrets};
use quorate_controller::decision_log;
use quorate_domain::state::access::AccessCommand;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::nodes::NodesCommand;
use quorate_domain::state::stored_text;
use quorate_domain::status::cluster_views::ObservationVersions;
use quorate_domain::status::view::NodeView;
use quorate_domain::{Command, CommandReply};
use quorate_host::clock::{BootClock, Clock};
use quorate_host::watch::Receiver;
use quorate_net::NodeIdentity;
use quorate_raft::{Peer, Proposal};
use quorate_store::rescue::snapshot_file;
use quorate_types::WallMillis;
use tonic::Status;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::http;

use crate::Raft;
use crate::api::diagnostics::HostDiagnostics;
use crate::api::logs::NodeLogs;
use crate::security::secret;
use crate::view::{ControllerAvailability, leader};

/// Timeout for a Raft proposal.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to the node that gets a forwarded API call. It is short, so that the
/// caller soon learns that the leader is down. No lease depends on these connections.
const FORWARD_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for a Raft read barrier, which ensures that an API read sees the latest committed state.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Gives the API access to the node's view of the cluster state, and to its controller while that
/// is running.
pub(crate) struct DaemonSource {
    view: Receiver<Arc<NodeView>>,
    observations: Receiver<ObservationVersions>,
    controller: Receiver<ControllerAvailability>,
    join_terms: JoinSettings,
    clock: Arc<BootClock>,
    identity: NodeIdentity,
    secrets: Receiver<Arc<NodeSecrets>>,
    /// Connections for forwarding calls to other nodes.
    channels: quorate_net::ChannelPool<()>,
    logs: NodeLogs,
    diagnostics: HostDiagnostics,
    proxies: Arc<ProxyRegistry>,
}

impl DaemonSource {
    pub(crate) fn new(
        config: &Config,
        clock: Arc<BootClock>,
        (view, controller): (Receiver<Arc<NodeView>>, Receiver<ControllerAvailability>),
        observations: Receiver<ObservationVersions>,
        (identity, secrets): (NodeIdentity, Receiver<Arc<NodeSecrets>>),
        (logs, diagnostics): (NodeLogs, HostDiagnostics),
    ) -> Self {
        let mut options = crate::dial_options();
        options.connect_timeout = FORWARD_CONNECT_TIMEOUT;
        let channels = quorate_net::ChannelPool::new(identity.clone(), options, Duration::ZERO);
        let (join_terms, proxies) = (join_terms(config), Arc::default());
        Self {
            view,
            observations,
            controller,
            join_terms,
            clock,
            identity,
            secrets,
            channels,
            logs,
            diagnostics,
            proxies,
        }
    }

    /// Proposes a Raft command on behalf of an API caller. The command includes the caller's
    /// identity only if all nodes support that, as shown by the control plane's feature level.
    async fn propose_for_caller(&self, proposal: Proposal) -> Result<CommandReply, ProposeError> {
        let raft = self.raft()?;
        let caller = quorate_api::caller()
            .filter(|_| raft.applied().get().state.level >= FeatureLevel::SECOND);
        let (cluster, change) =
            proposal.audit_entry().map(|(_, of, what)| (of, what)).unwrap_or_default();
        let in_progress = |name| decision_log::running_operation(&raft.applied().get().state, name);
        let before = cluster.as_ref().and_then(in_progress);
        let outcome = match caller {
            Some(caller) => raft.propose_for_caller(caller, proposal, PROPOSE_TIMEOUT).await,
            None => raft.propose_any(proposal, PROPOSE_TIMEOUT).await,
        };
        self.wait_for_view(&raft).await;
        let reply = convert_propose_result(outcome)?;
        if matches!(reply, CommandReply::Applied { .. }) {
            let by =
                quorate_api::caller().map_or_else(|| "the API".to_owned(), |by| by.to_string());
            let (applied, reason) = (raft.applied().get(), format!("requested by {by}"));
            let state = (&*applied.state, applied.term);
            decision_log::log_decision(
                state,
                (cluster.as_ref(), &stored_text::audit_entry(&change)),
                (before, &reply),
                &reason,
            );
        }
        Ok(reply)
    }

    /// Waits until the node's state snapshot (its view) includes every Raft log entry applied on
    /// this node so far, so that an API caller sees its own write, or the state as of its
    /// linearizable read.
    async fn wait_for_view(&self, raft: &Raft) {
        let index = raft.applied().get().index;
        // If the view's writer has stopped, there is nothing to wait for.
        drop(self.view.clone().wait_for(|view| view.index >= index).await);
    }

    fn raft(&self) -> Result<Raft, ProposeError> {
        let controller =
            self.controller.get().map_err(|reason| ProposeError::Unavailable { why: reason })?;
        Ok(controller.raft)
    }
}

fn convert_propose_result(
    outcome: Result<CommandReply, quorate_raft::ProposeError>,
) -> Result<CommandReply, ProposeError> {
    match outcome {
        Ok(reply) => Ok(reply),
        Err(quorate_raft::ProposeError::NotLeader { leader: to }) => {
            Err(ProposeError::NotLeader { leader: to.map(leader) })
        }
        Err(quorate_raft::ProposeError::TooLong { .. }) => {
            Err(ProposeError::Unavailable { why: "the command is too large".to_owned() })
        }
        Err(quorate_raft::ProposeError::Unknown | quorate_raft::ProposeError::Fatal(_)) => {
            Err(ProposeError::Unknown)
        }
    }
}

#[tonic::async_trait]
impl NodeSource for DaemonSource {
    fn watch_view(&self) -> Receiver<Arc<NodeView>> {
        self.view.clone()
    }

    fn watch_observations(&self) -> Receiver<ObservationVersions> {
        self.observations.clone()
    }

    fn join_settings(&self) -> JoinSettings {
        self.join_terms.clone()
    }

    fn proxies(&self) -> Arc<ProxyRegistry> {
        self.proxies.clone()
    }

    fn wall(&self) -> WallMillis {
        self.clock.wall()
    }

    async fn versions(&self) -> BTreeMap<u64, String> {
        match self.raft() {
            Ok(raft) => raft.peer_versions().await,
            Err(_) => BTreeMap::new(),
        }
    }

    fn force_move(&self) -> Result<(), ProposeError> {
        self.raft().map(|raft| raft.force_move())
    }

    async fn propose_nodes(&self, command: NodesCommand) -> Result<CommandReply, ProposeError> {
        self.propose_for_caller(Proposal::Nodes(command)).await
    }

    async fn propose_access(&self, command: AccessCommand) -> Result<CommandReply, ProposeError> {
        self.propose_for_caller(Proposal::Access(command)).await
    }

    async fn propose(&self, command: Command) -> Result<CommandReply, ProposeError> {
        self.propose_for_caller(Proposal::Cluster(command)).await
    }

    fn plaintext_nodes(&self) -> Vec<String> {
        self.identity
            .tls_policy()
            .plaintext_peers_within(crate::security::encryption::PLAINTEXT_PEER_TTL)
    }

    fn authority(&self) -> String {
        self.identity.certificates().map(|keys| keys.ca_pem()).unwrap_or_default()
    }

    fn https_authority(&self) -> String {
        self.identity.certificates().map(|keys| keys.https_ca_pem()).unwrap_or_default()
    }

    fn secret(&self) -> Option<String> {
        let secrets = self.secrets.get();
        (!secrets.is_rotating()).then(|| secrets.active.expose().to_owned())
    }

    fn new_secret_waits_for(&self) -> Option<Vec<String>> {
        secret::pending_nodes(&self.secrets.get(), &self.view.get(), self.identity.peer_secrets())
    }

    async fn forward_call(&self, address: &str, call: http::Request<Body>) -> http::Response<Body> {
        let mut channel = match self.channels.channel(address, ()) {
            Ok(channel) => channel,
            Err(error) => return Status::unavailable(error.to_string()).into_http(),
        };
        let response = async {
            poll_fn(|cx| GrpcService::poll_ready(&mut channel, cx)).await?;
            GrpcService::call(&mut channel, call).await
        };
        match response.await {
            Ok(response) => response.map(Body::new),
            Err(error) => {
                let reason = format!(
                    "could not reach the Raft leader at {address}: {}",
                    quorate_net::root_cause(&error)
                );
                Status::unavailable(reason).into_http()
            }
        }
    }

    fn connection(&self, address: &str) -> Result<quorate_net::Channel, quorate_net::Error> {
        self.channels.channel(address, ())
    }

    async fn describe(&self) -> NodeDescription {
        self.diagnostics.describe().await
    }

    fn read_logs(&self, of: LogFilter) -> Result<Box<dyn LogReader>, String> {
        self.logs.open(of)
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        let raft = self.raft()?;
        match raft.read_barrier(BARRIER_TIMEOUT).await {
            Ok(_) => {
                self.wait_for_view(&raft).await;
                Ok(())
            }
            Err(quorate_raft::BarrierError::NotLeader { leader: to }) => {
                Err(ProposeError::NotLeader { leader: to.map(leader) })
            }
            Err(error) => Err(ProposeError::Unavailable { why: error.to_string() }),
        }
    }

    fn snapshot(&self) -> Result<Vec<u8>, ProposeError> {
        let (raft, view) = (self.raft()?, self.view.get());
        let applied = raft.applied().get();
        let controller = |(id, peer): (u64, Peer)| snapshot_file::ControllerInfo {
            id,
            name: peer.name,
            address: peer.address,
        };
        let saved = snapshot_file::SavedSnapshot {
            control_plane: view.control_plane.clone(),
            generation: raft.generation(),
            node: view.node.clone(),
            from_leader: view.leadership.established,
            at: self.clock.wall(),
            term: applied.term,
            index: applied.index,
            controllers: raft.metrics().voters.into_iter().map(controller).collect(),
            state: (*applied.state).clone(),
        };
        saved.encode().map_err(|e| ProposeError::Unavailable { why: e.to_string() })
    }
}

/// Returns this node's timing settings, which a joining node must share.
fn join_terms(config: &Config) -> JoinSettings {
    let map = |pairs: &[(&str, u64)]| pairs.iter().map(|(k, v)| ((*k).to_owned(), *v)).collect();
    let (raft, timing) = (&config.raft, &config.timing);
    let mut raft_options =
        vec![("election_min_ms", raft.election_min_ms), ("election_max_ms", raft.election_max_ms)];
    raft_options.extend(raft.is_heartbeat_set.then_some(("heartbeat_ms", raft.heartbeat_ms)));
    JoinSettings {
        raft: map(&raft_options),
        timing: map(&[
            ("renew_ms", timing.renew_ms),
            ("ttl_ms", timing.ttl_ms),
            ("fence_margin_ms", timing.fence_margin_ms),
            ("kill_margin_ms", timing.kill_margin_ms),
            ("suspect_ms", timing.suspect_ms),
            ("clock_error_ppm", timing.clock_error_ppm),
            ("report_ms", config.report_ms),
        ]),
    }
}

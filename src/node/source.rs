//! Implements the API's `Source` trait, through which the API reads the node's state and proposes
//! commands.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Described, JoinTerms, LogReader, LogsOf, ProposeError, Proxies, Source};
use quorate_config::Config;
use quorate_config::Secrets;
use quorate_controller::decided;
use quorate_domain::access::AccessCommand;
use quorate_domain::level::Level;
use quorate_domain::nodes::NodesCommand;
use quorate_domain::view::View;
use quorate_domain::{Command, Reply};
use quorate_host::clock::{BootClock, Clock};
use quorate_host::watch::Receiver;
use quorate_net::Identity;
use quorate_raft::{Peer, Proposal};
use quorate_store::rescue::file;
use quorate_types::WallMillis;
use tonic::Status;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::http;

use crate::Raft;
use crate::logs::Logs;
use crate::machine::Machine;
use crate::secret;
use crate::view::{Taken, leader};

/// Timeout for a Raft proposal.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for a read barrier.
const BARRIER_DEADLINE: Duration = Duration::from_secs(2);

/// The API's access to the node: its view, and its controller while that is running.
pub(super) struct NodeSource {
    view: Receiver<Arc<View>>,
    part: Receiver<Taken>,
    join_terms: JoinTerms,
    clock: Arc<BootClock>,
    identity: Identity,
    secrets: Receiver<Arc<Secrets>>,
    /// Connections for forwarding calls to other nodes.
    others: quorate_net::Calls<()>,
    logs: Logs,
    machine: Machine,
    proxies: Arc<Proxies>,
}

impl NodeSource {
    pub(super) fn new(
        config: &Config,
        clock: Arc<BootClock>,
        (view, part): (Receiver<Arc<View>>, Receiver<Taken>),
        (identity, secrets): (Identity, Receiver<Arc<Secrets>>),
        (logs, machine): (Logs, Machine),
    ) -> Self {
        let others =
            quorate_net::Calls::new(identity.clone(), crate::dial_options(), Duration::ZERO);
        let (join_terms, proxies) = (join_terms(config), Arc::default());
        Self { view, part, join_terms, clock, identity, secrets, others, logs, machine, proxies }
    }

    /// Proposes a command for an API caller. The caller's identity is included if the feature level
    /// supports it.
    async fn ask(&self, proposal: Proposal) -> Result<Reply, ProposeError> {
        let raft = self.raft()?;
        let caller =
            quorate_api::caller().filter(|_| raft.applied().get().state.level >= Level::SECOND);
        let (cluster, change) = proposal.what().map(|(_, of, what)| (of, what)).unwrap_or_default();
        let under_way = |name| decided::under_way(&raft.applied().get().state, name);
        let before = cluster.as_ref().and_then(under_way);
        let outcome = match caller {
            Some(caller) => raft.propose_asked(caller, proposal, PROPOSE_DEADLINE).await,
            None => raft.propose_any(proposal, PROPOSE_DEADLINE).await,
        };
        self.shown(&raft).await;
        let reply = proposed(outcome)?;
        if matches!(reply, Reply::Applied { .. }) {
            let by =
                quorate_api::caller().map_or_else(|| "the API".to_owned(), |by| by.to_string());
            let (applied, why) = (raft.applied().get(), format!("asked for by {by}"));
            let state = (&*applied.state, applied.term);
            decided::log(state, (cluster.as_ref(), &change), (before, &reply), &why);
        }
        Ok(reply)
    }

    /// Waits until the view includes everything applied on this node so far, so that a caller sees
    /// its own write or the state after its read barrier.
    async fn shown(&self, raft: &Raft) {
        let index = raft.applied().get().index;
        // If the view's writer has stopped, there is nothing to wait for.
        drop(self.view.clone().wait_for(|view| view.index >= index).await);
    }

    fn raft(&self) -> Result<Raft, ProposeError> {
        let part = self.part.get().map_err(|why| ProposeError::Unavailable { why })?;
        Ok(part.raft)
    }
}

fn proposed(outcome: Result<Reply, quorate_raft::ProposeError>) -> Result<Reply, ProposeError> {
    match outcome {
        Ok(reply) => Ok(reply),
        Err(quorate_raft::ProposeError::NotLeader { leader: to }) => {
            Err(ProposeError::NotLeader { leader: to.map(leader) })
        }
        Err(quorate_raft::ProposeError::TooLong { .. }) => {
            Err(ProposeError::Unavailable { why: "the command is too long".to_owned() })
        }
        Err(quorate_raft::ProposeError::Unknown | quorate_raft::ProposeError::Fatal(_)) => {
            Err(ProposeError::Unknown)
        }
    }
}

#[tonic::async_trait]
impl Source for NodeSource {
    fn follow(&self) -> Receiver<Arc<View>> {
        self.view.clone()
    }

    fn join_terms(&self) -> JoinTerms {
        self.join_terms.clone()
    }

    fn proxies(&self) -> Arc<Proxies> {
        self.proxies.clone()
    }

    fn wall(&self) -> WallMillis {
        self.clock.wall()
    }

    async fn versions(&self) -> BTreeMap<u64, String> {
        match self.raft() {
            Ok(raft) => raft.versions().await,
            Err(_) => BTreeMap::new(),
        }
    }

    async fn propose_nodes(&self, command: NodesCommand) -> Result<Reply, ProposeError> {
        self.ask(Proposal::Nodes(command)).await
    }

    async fn propose_access(&self, command: AccessCommand) -> Result<Reply, ProposeError> {
        self.ask(Proposal::Access(command)).await
    }

    async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        self.ask(Proposal::Cluster(command)).await
    }

    fn plain_nodes(&self) -> Vec<String> {
        self.identity.protection().plain_within(crate::encryption::PLAIN_WITHIN)
    }

    fn authority(&self) -> String {
        self.identity.keys().map(|keys| keys.authority()).unwrap_or_default()
    }

    fn secret(&self) -> Option<String> {
        let secrets = self.secrets.get();
        (!secrets.change()).then(|| secrets.used.expose().to_owned())
    }

    fn new_secret_waits_for(&self) -> Option<Vec<String>> {
        secret::waits_for(&self.secrets.get(), &self.view.get(), self.identity.met())
    }

    async fn pass_on(&self, address: &str, call: http::Request<Body>) -> http::Response<Body> {
        let mut channel = match self.others.channel(address, ()) {
            Ok(channel) => channel,
            Err(error) => return Status::unavailable(error.to_string()).into_http(),
        };
        let answer = async {
            poll_fn(|cx| GrpcService::poll_ready(&mut channel, cx)).await?;
            GrpcService::call(&mut channel, call).await
        };
        match answer.await {
            Ok(answer) => answer.map(Body::new),
            Err(error) => {
                let why = format!(
                    "the leader at {address} did not answer: {}",
                    quorate_net::cause(&error)
                );
                Status::unavailable(why).into_http()
            }
        }
    }

    fn connection(&self, address: &str) -> Result<quorate_net::Channel, quorate_net::Error> {
        self.others.channel(address, ())
    }

    async fn describe(&self) -> Described {
        self.machine.describe().await
    }

    fn read_logs(&self, of: LogsOf) -> Result<Box<dyn LogReader>, String> {
        self.logs.open(of)
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        let raft = self.raft()?;
        match raft.read_barrier(BARRIER_DEADLINE).await {
            Ok(_) => {
                self.shown(&raft).await;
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
        let controller = |(id, peer): (u64, Peer)| file::Controller {
            id,
            name: peer.name,
            address: peer.address,
        };
        let saved = file::Saved {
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
fn join_terms(config: &Config) -> JoinTerms {
    let map = |pairs: &[(&str, u64)]| pairs.iter().map(|(k, v)| ((*k).to_owned(), *v)).collect();
    let (raft, timing) = (&config.raft, &config.timing);
    JoinTerms {
        raft: map(&[
            ("heartbeat_ms", raft.heartbeat_ms),
            ("election_min_ms", raft.election_min_ms),
            ("election_max_ms", raft.election_max_ms),
        ]),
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

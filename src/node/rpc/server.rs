//! The node's single gRPC server, which hosts all its services.

use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Config, Role};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::status::cluster_views::ObservationVersions;
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_net::{Listener, NodeIdentity, ServiceSlot};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tonic::service::Routes;
use tracing::{error, warn};

use crate::Error;
use crate::alarms::NodeAlarms;
use crate::lifecycle::shutdown::wait_for_shutdown;
use crate::rpc::agent_client::GrpcTransport;
use crate::rpc::gate::MachineGate;
use crate::rpc::peer::LocalDatabases;
use crate::rpc::renewal_server;
use crate::view::ControllerAvailability;

/// Delay before retrying a port that could not be bound.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Slots for the running controller and its services. They are filled while it participates in the
/// Raft group.
pub(crate) struct ControllerSlots {
    pub(crate) controller: quorate_host::watch::Sender<ControllerAvailability>,
    /// Names the clusters whose reports or findings changed on the controller.
    pub(crate) observations: quorate_host::watch::Sender<ObservationVersions>,
    pub(crate) peers: ServiceSlot<quorate_raft::RaftService<BootRuntime>>,
    pub(crate) agents: ServiceSlot<
        quorate_controller::ControllerService<quorate_raft::RaftHandle<BootRuntime>, BootClock>,
    >,
    /// The agent's client of the controllers, to which the Raft leader announces new addresses.
    pub(crate) agent_client: ServiceSlot<quorate_agent_rpc::RpcClient<GrpcTransport>>,
    databases: LocalDatabases,
}

impl ControllerSlots {
    /// Creates empty slots for the controller and its gRPC services. `reason` says why no
    /// controller is running.
    pub(crate) fn new(reason: &str, databases: LocalDatabases) -> Self {
        let status = quorate_host::watch::Sender::new(Err(reason.to_owned()));
        Self {
            controller: status,
            observations: quorate_host::watch::Sender::default(),
            peers: ServiceSlot::default(),
            agents: ServiceSlot::default(),
            agent_client: ServiceSlot::default(),
            databases,
        }
    }

    /// Publishes the running controller, or the reason why there is none.
    pub(crate) fn set_controller(&self, status: ControllerAvailability) {
        drop(self.controller.send_replace(status));
    }

    /// Builds the routes for the internal services and for the public API on top of `source`.
    /// `promises` handles requests from other agents, if the node runs an agent.
    pub(crate) fn services(
        &self,
        config: &Config,
        source: Arc<dyn quorate_api::NodeSource>,
        gate: Arc<MachineGate>,
        promises: Option<quorate_agent_rpc::PromiseHandler>,
        identity: NodeIdentity,
        shutdown_rx: watch::Receiver<bool>,
    ) -> Result<Routes, Error> {
        let services = quorate_api::routes(source, shutdown_rx.clone())?.add_service(
            crate::rpc::agent_server::server(
                Some(gate.clone()),
                self.agents.clone(),
                promises,
                self.agent_client.clone(),
                self.databases.clone(),
            ),
        );
        Ok(match config.has_role(Role::Controller) {
            true => services
                .add_service(crate::rpc::raft::server(Some(gate.clone()), self.peers.clone()))
                .add_service(renewal_server::server(
                    gate,
                    self.agents.clone(),
                    identity,
                    shutdown_rx,
                )),
            false => services,
        })
    }
}

/// Serves gRPC until the node shuts down. Without a `listener`, binding is retried. A port in use
/// raises an alarm but does not stop a local primary, whose lease needs no incoming connections.
pub(crate) async fn serve(
    services: Routes,
    address: String,
    mut listener: Option<Listener>,
    identity: NodeIdentity,
    alarms: NodeAlarms,
    shutdown_rx: watch::Receiver<bool>,
) {
    loop {
        let bound = match listener.take() {
            Some(listener) => Ok(listener),
            None => quorate_net::bind(&address).await,
        };
        let failed = match bound {
            Err(error) => error.to_string(),
            Ok(listener) => {
                alarms.set(&[AlarmCode::PortTaken], Vec::new());
                let shutdown = wait_for_shutdown(shutdown_rx.clone());
                match quorate_net::serve(listener, services.clone(), identity.clone(), shutdown)
                    .await
                {
                    Ok(()) => return,
                    Err(error) => error.to_string(),
                }
            }
        };
        error!(%failed, address, "could not serve the node's port; other nodes cannot reach this one");
        let text = format!(
            "{address}: {failed}; other agents cannot reach this node, so failsafe is not in \
             effect and its API is unavailable"
        );
        alarms.set(&[AlarmCode::PortTaken], vec![Alarm::new(AlarmCode::PortTaken, text)]);
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
    }
}

/// Creates the Unix socket for local clients. Without it they use the TCP port.
pub(crate) fn bind_local(config: &Config) -> Option<UnixListener> {
    let path = config.node.run_dir.join(quorate_net::API_SOCKET);
    let failed = |error: &std::io::Error| {
        warn!(%error, path = %path.display(), "could not create the local API socket");
    };
    quorate_net::bind_socket(&path).inspect_err(failed).ok()
}

/// Serves local clients on the Unix socket until the node shuts down.
pub(crate) async fn serve_local(
    services: Routes,
    listener: UnixListener,
    identity: NodeIdentity,
    shutdown_rx: watch::Receiver<bool>,
) {
    let shutdown = wait_for_shutdown(shutdown_rx);
    if let Err(error) = quorate_net::serve_socket(listener, services, identity, shutdown).await {
        warn!(%error, "the local API socket failed");
    }
}

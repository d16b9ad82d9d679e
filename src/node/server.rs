//! The node's single gRPC server, which hosts all its services.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Config, Role};
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_net::{Identity, Listener, Place};
use tokio::sync::watch;
use tonic::service::Routes;
use tracing::{error, warn};

use crate::Error;
use crate::alarms::NodeAlarms;
use crate::view::Taken;

/// Delay before retrying a port that could not be bound.
const BIND_AGAIN: Duration = Duration::from_secs(5);

/// Slots for the running controller and its services. They are filled while it participates in the
/// Raft group.
pub(super) struct Fronts {
    pub(super) part: quorate_host::watch::Sender<Taken>,
    pub(super) peers: Place<quorate_raft::Service<BootRuntime>>,
    pub(super) agents:
        Place<quorate_controller::Service<quorate_raft::Handle<BootRuntime>, BootClock>>,
}

impl Fronts {
    /// Creates empty slots, with the reason why no controller is running.
    pub(super) fn new(why: &str) -> Self {
        let part = quorate_host::watch::Sender::new(Err(why.to_owned()));
        Self { part, peers: Place::default(), agents: Place::default() }
    }

    /// Publishes the running controller, or the reason why there is none.
    pub(super) fn take(&self, part: Taken) {
        drop(self.part.send_replace(part));
    }

    /// Builds the routes for the internal services and for the public API on top of `source`.
    /// `promises` handles requests from other agents, if the node runs an agent.
    pub(super) fn services(
        &self,
        config: &Config,
        source: Arc<dyn quorate_api::Source>,
        promises: Option<quorate_agent_rpc::Promises>,
        ending: watch::Receiver<bool>,
    ) -> Result<Routes, Error> {
        let services = quorate_api::routes(source, ending)?
            .add_service(crate::rpc::agent_server::server(self.agents.clone(), promises));
        Ok(match config.has_role(Role::Controller) {
            true => services.add_service(crate::rpc::raft::server(self.peers.clone())),
            false => services,
        })
    }
}

/// Serves gRPC until the node shuts down. Without a `listener`, binding is retried. A port in use
/// raises an alarm but does not stop a local primary, whose lease needs no incoming connections.
pub(super) async fn serve(
    services: Routes,
    address: String,
    mut listener: Option<Listener>,
    identity: Identity,
    alarms: NodeAlarms,
    ending: watch::Receiver<bool>,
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
                let over = crate::ended(ending.clone());
                match quorate_net::serve(listener, services.clone(), identity.clone(), over).await {
                    Ok(()) => return,
                    Err(error) => error.to_string(),
                }
            }
        };
        error!(%failed, address, "other nodes cannot reach this one");
        let text = format!(
            "{address}: {failed}; other agents cannot reach this node, so failsafe does not hold, and \
             its API does not answer"
        );
        alarms.set(&[AlarmCode::PortTaken], vec![Alarm::new(AlarmCode::PortTaken, text)]);
        tokio::time::sleep(BIND_AGAIN).await;
    }
}

/// Serves local clients on the Unix socket until the node shuts down. If the socket cannot be
/// created, they use the TCP port.
pub(super) async fn serve_machine(
    services: Routes,
    path: PathBuf,
    identity: Identity,
    ending: watch::Receiver<bool>,
) {
    let listener = match quorate_net::bind_socket(&path) {
        Ok(listener) => listener,
        Err(error) => {
            warn!(%error, path = %path.display(), "callers on this machine have no socket");
            return;
        }
    };
    let served =
        quorate_net::serve_socket(listener, services, identity, crate::ended(ending)).await;
    if let Err(error) = served {
        warn!(%error, path = %path.display(), "callers on this machine have no socket any more");
    }
}

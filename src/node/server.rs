//! The server of a node: one, with everything that this node answers.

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

/// Pause before a port that could not be had is tried again.
const BIND_AGAIN: Duration = Duration::from_secs(5);

/// Where the controller of the node is while it takes part in the group, and its services.
pub(super) struct Fronts {
    pub(super) part: quorate_host::watch::Sender<Taken>,
    pub(super) peers: Place<quorate_raft::Service<BootRuntime>>,
    pub(super) agents:
        Place<quorate_controller::Service<quorate_raft::Handle<BootRuntime>, BootClock>>,
}

impl Fronts {
    /// No part is taken, for this reason.
    pub(super) fn new(why: &str) -> Self {
        let part = quorate_host::watch::Sender::new(Err(why.to_owned()));
        Self { part, peers: Place::default(), agents: Place::default() }
    }

    /// From now on this part is taken, or none for that reason.
    pub(super) fn take(&self, part: Taken) {
        drop(self.part.send_replace(part));
    }

    /// All that the node answers: others, and over `source` the API. `promises` are the answers of its
    /// agent to other agents, where it has one.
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

/// Serves until the node ends. Without a `listener` the port is waited for: one that is taken is an
/// alarm, and no reason for a primary here to end, since its own lease needs nobody to reach this node.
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

/// Serves callers on this machine until the node ends. Without the socket they come by the port.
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

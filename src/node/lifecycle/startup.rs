//! Starts the node's background tasks and servers. [`crate::run`] defines their order.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::PromiseHandler;
use quorate_api::NodeSource;
use quorate_config::{Config, NodeSecrets};
use quorate_domain::status::view::NodeView;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::systemd::{ServiceManager, StoredFds};
use quorate_host::watch::{Receiver, Sender};
use quorate_net::{Listener, NodeIdentity};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::error;

use crate::agent::Keyrings;
use crate::alarms::NodeAlarms;
use crate::api::blocking_pool::BlockingPool;
use crate::api::diagnostics::HostDiagnostics;
use crate::api::logs::NodeLogs;
use crate::api::source::DaemonSource;
use crate::controller::ControllerRunner;
use crate::http::web_ui::NodeWebUi;
use crate::isolation::Primaries;
use crate::rpc::gate::MachineGate;
use crate::rpc::server::{self, ControllerSlots};
use crate::security::{api_access, certificate, encryption, secret};
use crate::telemetry::Journal;
use crate::view::{AgentAccessors, ViewWriter};
use crate::{Error, http};

/// Minimum time that the agent keeps running after the node's controller has failed. A controller
/// that fails at every start would otherwise take the agent down every second.
const CONTROLLER_FAILURE_GRACE: Duration = Duration::from_secs(10);
/// Interval between checks of whether a local member is primary.
const PRIMARY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the tasks that publish the node's view of the cluster state and export failover traces
/// from it.
pub(crate) fn start_view(
    config: &Config,
    clock: Arc<BootClock>,
    slots: &ControllerSlots,
    agent: Option<AgentAccessors>,
) -> Receiver<Arc<NodeView>> {
    let writer = ViewWriter::new(config, clock, slots.controller.subscribe(), agent);
    let view = writer.view();
    tokio::spawn(writer.clone().publish_observations(slots.observations.clone()));
    tokio::spawn(writer.run());
    #[cfg(feature = "otel")]
    tokio::spawn(crate::telemetry::trace_export::export_loop(view.clone()));
    view
}

/// The shared handles that most of the node's background tasks need. They are borrowed, so that
/// starting a task does not change when a channel closes.
pub(crate) struct NodeContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) identity: &'a NodeIdentity,
    pub(crate) clock: &'a Arc<BootClock>,
    pub(crate) alarms: &'a NodeAlarms,
    pub(crate) service_slots: &'a ControllerSlots,
    pub(crate) view: &'a Receiver<Arc<NodeView>>,
    pub(crate) shutting_down: &'a watch::Receiver<bool>,
}

impl NodeContext<'_> {
    /// Starts the tasks that keep the TLS policy current.
    pub(crate) fn start_tls_policy(&self) {
        let (policy, data_dir) = (self.identity.tls_policy(), &self.config.node.data_dir);
        tokio::spawn(encryption::apply_policy(self.view.clone(), policy.clone(), data_dir.clone()));
        tokio::spawn(encryption::require_when_possible(
            self.service_slots.controller.subscribe(),
            self.view.clone(),
            policy.clone(),
            self.clock.clone(),
        ));
    }

    /// Starts the task that completes a rotation of the shared secret by committing the new secret
    /// through Raft.
    pub(crate) fn start_rotation_commit(&self, secrets: Receiver<Arc<NodeSecrets>>) {
        tokio::spawn(secret::commit_rotation(
            self.service_slots.controller.subscribe(),
            self.view.clone(),
            secrets,
            self.identity.clone(),
            self.clock.clone(),
        ));
    }

    /// Builds the object through which the public gRPC API reads the node's state and proposes Raft
    /// commands.
    pub(crate) fn api_source(
        &self,
        journal: Journal,
        secrets: Receiver<Arc<NodeSecrets>>,
    ) -> Arc<dyn NodeSource> {
        let (controller, view) = (self.service_slots.controller.subscribe(), self.view.clone());
        let blocking_pool = BlockingPool::new();
        let logs = NodeLogs::new(self.config, journal, blocking_pool.clone());
        let diagnostics = HostDiagnostics::new(self.config, self.clock.wall().0, blocking_pool);
        Arc::new(DaemonSource::new(
            self.config,
            self.clock.clone(),
            (view, controller),
            self.service_slots.observations.subscribe(),
            (self.identity.clone(), secrets),
            (logs, diagnostics),
        ))
    }

    /// Starts the tasks that keep the API closed across restarts and record `initial_access`.
    pub(crate) fn start_api_access(&self, source: &Arc<dyn NodeSource>) {
        let Self { config, view, shutting_down, .. } = *self;
        tokio::spawn(api_access::save_changes(view.clone(), config.node.data_dir.clone()));
        if config.starts_closed && config.has_role(quorate_config::Role::Controller) {
            let user = nix::unistd::geteuid().as_raw();
            let api =
                quorate_api::InProcessClient::new(source.clone(), shutting_down.clone(), user);
            tokio::spawn(api_access::record_initial_access(view.clone(), api));
        }
    }

    /// Starts the HTTP server with the web UI.
    pub(crate) fn start_http(
        &self,
        source: &Arc<dyn NodeSource>,
        inherited_fds: StoredFds,
        primaries: watch::Receiver<Primaries>,
    ) {
        let user = nix::unistd::geteuid().as_raw();
        let client =
            quorate_api::InProcessClient::new(source.clone(), self.shutting_down.clone(), user);
        let web_ui = NodeWebUi::new(client, self.view.clone(), self.config.http.open);
        let sources = (self.clock.clone(), self.view.clone(), web_ui, source.proxies(), primaries);
        http::start(
            self.config,
            inherited_fds,
            sources,
            self.identity.clone(),
            self.alarms.clone(),
        );
    }

    /// Starts reloading the operator's certificate, if one is configured.
    pub(crate) fn start_certificate_reload(&self) {
        if let Some(tls) = self.config.tls.clone() {
            let host = self.config.node.advertise.host().to_owned();
            let (identity, alarms) = (self.identity.clone(), self.alarms.clone());
            tokio::spawn(certificate::reload_loop(tls, host, identity, alarms));
        }
    }

    /// Starts the task that applies changes of the shared secret and publishes them to `secrets`.
    pub(crate) fn start_secret_manager(
        &self,
        keyrings: Keyrings,
        secrets: Sender<Arc<NodeSecrets>>,
    ) {
        let manager = secret::SecretManager {
            config: self.config.clone(),
            identity: self.identity.clone(),
            alarms: self.alarms.clone(),
            keyrings,
            secrets,
        };
        tokio::spawn(manager.run(self.view.clone()));
    }

    /// Starts the gRPC servers on the Unix socket and on the node's port.
    pub(crate) fn start_grpc(
        &self,
        source: Arc<dyn NodeSource>,
        gate: Arc<MachineGate>,
        promises: Option<PromiseHandler>,
        listener: Option<Listener>,
        socket: Option<tokio::net::UnixListener>,
    ) -> Result<(), Error> {
        let Self { config, identity, alarms, service_slots, shutting_down, .. } = *self;
        let services = service_slots.services(
            config,
            source,
            gate.clone(),
            promises,
            identity.clone(),
            shutting_down.clone(),
        )?;
        let gate_alarms = alarms.clone();
        tokio::spawn(async move { gate.refusals.publish(gate_alarms).await });
        if let Some(socket) = socket {
            tokio::spawn(server::serve_local(
                services.clone(),
                socket,
                identity.clone(),
                shutting_down.clone(),
            ));
        }
        tokio::spawn(server::serve(
            services,
            config.node.listen.to_string(),
            listener,
            identity.clone(),
            alarms.clone(),
            shutting_down.clone(),
        ));
        Ok(())
    }
}

/// Starts the node's controller in a task. If the controller fails, the task completes only when
/// the daemon may exit: after a grace period, and once no local member is primary.
pub(crate) fn start_controller(
    controller: ControllerRunner,
    view: Receiver<Arc<NodeView>>,
) -> JoinHandle<Result<(), Error>> {
    tokio::spawn(async move {
        let result = controller.run().await;
        if let Err(error) = &result {
            // A controller failure on this node must not affect its primary, whose lease the
            // other controllers renew. The daemon exits only once no local member is primary.
            error!(%error, "this node's controller exited");
            tokio::time::sleep(CONTROLLER_FAILURE_GRACE).await;
            while view.borrow().agent.as_ref().is_some_and(|agent| agent.has_primary) {
                tokio::time::sleep(PRIMARY_POLL_INTERVAL).await;
            }
        }
        result
    })
}

/// Tells systemd that the node is ready, and starts the task that feeds its watchdog.
pub(crate) fn notify_ready(config: &Config, manager: Arc<ServiceManager>) -> JoinHandle<()> {
    manager.ready(&format!("node {} of {}", config.node.name, config.control_plane));
    tokio::spawn(async move { manager.run_watchdog().await })
}

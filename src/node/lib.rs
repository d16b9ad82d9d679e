//! The node daemon: wires all components together and defines their startup and shutdown order.
//!
//! Only this crate depends on all other components. Its modules run the controller, the
//! agent, the gRPC and HTTP servers and the proxy and backup child processes, and manage the node's
//! secrets, certificates, alarms and logs.

// The futures of a member's worker are nested more deeply than the default allows.
#![recursion_limit = "256"]
// This crate spawns the real runtime's tasks.
#![allow(clippy::disallowed_methods)]

mod agent;
mod alarms;
mod api;
mod child_processes;
mod controller;
mod error;
mod http;
mod isolation;
mod lifecycle;
pub mod rpc;
mod security;
pub mod telemetry;
mod view;

use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Config, NodeSecrets, Role};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_host::systemd::{ServiceManager, StoredFds};
use quorate_net::{DialOptions, NodeIdentity};
use quorate_raft::RaftHandle;
use quorate_store::rescue;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::agent::AgentHandles;
use crate::alarms::NodeAlarms;
use crate::child_processes::ChildProcesses;
pub use crate::child_processes::exit_error::send_exit_error;
use crate::controller::ControllerRunner;
use crate::controller::cache::ControllerCache;
pub use crate::error::Error;
pub use crate::http::web_ui;
pub use crate::lifecycle::locale_check::check_locales;
use crate::lifecycle::startup::NodeContext;
pub use crate::lifecycle::{container, join, stop};
use crate::lifecycle::{hardware, preflight, shutdown, startup};
use crate::rpc::gate::{self, MachineGate, OwnRefusal};
use crate::rpc::server::ControllerSlots;
use crate::security::secret;
use crate::telemetry::{Journal, JournalFile};

type Raft = RaftHandle<BootRuntime>;

/// Timeout for connecting to another node. It exceeds the longest round trip with which a Raft
/// leader works, 750 ms by default, because any connection may have to be replaced on such a link.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);

/// Runs the node until it is asked to shut down. `journal` holds its recent log lines.
///
/// This function owns the channels and the journal file, and so defines when they are closed.
pub async fn run(config: Config, journal: Journal) -> Result<(), Error> {
    // Take the inherited descriptors before a child process could inherit them too.
    let inherited_fds = StoredFds::from_env();
    let (secrets, identity) = preflight::prepare(&config)?;
    let (claim, identity) = gate::identify(&config, identity)?;
    let refusal = OwnRefusal::default();
    // Install the handler before locking, because `hanode stop` signals the lock's holder. Without
    // a handler, SIGINT would kill the daemon and leave PostgreSQL to be killed instead of shut
    // down.
    let interrupt = signal(SignalKind::interrupt());
    // Hold the lock until the process exits. Tasks briefly outlive this function and still respond
    // to other agents, and the next daemon relies on no promise being given after its own start.
    std::mem::forget(rescue::lock(&config.node.data_dir)?);
    hardware::claim_data_dir(&config, &identity).await?;
    let _journal_file = JournalFile::open(config.node.run_dir.join("recent.log"), &journal)
        .inspect_err(|error| warn!(%error, "could not open the recent log file; `hactl logs` will not show this run after a \
             restart"));
    let clock = Arc::new(BootClock);
    let (shutdown, shutting_down) = watch::channel(false);
    let (stop, stopping) = quorate_host::watch::channel(false);

    // Create the socket before the port and the child processes, so that local clients find it and
    // wait for the daemon instead of calling a port without credentials.
    let socket = rpc::server::bind_local(&config);
    // Report problems with the machine before starting anything.
    let node_id = config.raft.node_id.filter(|_| config.has_role(Role::Controller));
    let listener = match node_id {
        Some(_) => Some(quorate_net::bind(&config.node.listen.to_string()).await?),
        None => None,
    };
    let stop_all = stopping.clone();
    let (alarms, node_alarms) = NodeAlarms::new();
    let children = ChildProcesses::start(&config, identity.clone(), &alarms, stopping.clone());
    // Start the agent first: a running primary needs lease renewals, and any controller can serve
    // them.
    let controller_cache = ControllerCache::new(&config);
    let (channels, cache) = ((stopping, node_alarms), controller_cache.clone());
    let AgentHandles { task: agent, handover, promises, accessors, keyrings, client, databases } =
        agent::start(&config, &secrets, &identity, clock.clone(), channels, cache, refusal.clone())
            .await?;
    let reason = match node_id {
        Some(_) => controller::WAITING_MESSAGE,
        None => "this node has no controller",
    };
    let service_slots = ControllerSlots::new(reason, databases);
    service_slots.agent_client.set(client);
    let primaries = isolation::start(&config, accessors.clone());
    let view = startup::start_view(&config, clock.clone(), &service_slots, accessors);
    let replaced = refusal.clone().until_replaced(view.clone());
    let gate = MachineGate::new(&config, (claim, refusal), &identity, &service_slots);

    let node = NodeContext {
        config: &config,
        identity: &identity,
        clock: &clock,
        alarms: &alarms,
        service_slots: &service_slots,
        view: &view,
        shutting_down: &shutting_down,
    };
    node.start_tls_policy();
    let secrets = quorate_host::watch::Sender::new(Arc::new(secrets));
    let secrets_rx = secrets.subscribe();
    node.start_rotation_commit(secrets_rx.clone());
    let source = node.api_source(journal, secrets_rx);
    let proxies = source.proxies();
    node.start_api_access(&source);
    node.start_http(&source, inherited_fds, primaries);
    node.start_certificate_reload();
    node.start_secret_manager(keyrings, secrets);
    node.start_grpc(source, gate.clone(), promises, listener, socket)?;
    let mut controller = node_id.map(|node_id| {
        tokio::spawn(controller::announce::announce_to_agents(view.clone(), identity.clone()));
        let runner = ControllerRunner {
            node_id,
            config: config.clone(),
            identity: identity.clone(),
            clock: clock.clone(),
            alarms,
            service_slots,
            shutting_down,
            controller_cache,
            proxies,
            gate,
        };
        startup::start_controller(runner, view)
    });

    info!(node = %config.node.name, listen = %config.node.listen, "hanode is running");
    let manager = Arc::new(ServiceManager::from_env());
    let signals = interrupt.and_then(|interrupt| Ok((interrupt, signal(SignalKind::terminate())?)));
    let watchdog = startup::notify_ready(&config, manager.clone());

    let outcome =
        shutdown::supervise(&mut controller, agent, handover, stop, &manager, signals, replaced)
            .await;
    shutdown.send_replace(true);
    shutdown::wait_for_controller(controller).await;
    if stop_all.get() {
        children.stop().await;
    }
    watchdog.abort();
    outcome
}

/// Builds the credentials with which a node authenticates to other nodes, from a single shared
/// secret.
///
/// # Errors
/// Fails if a name is not valid in gRPC metadata or in a certificate.
pub fn identity(
    control_plane: &str,
    node: &str,
    secret: &quorate_config::Secret,
) -> Result<NodeIdentity, quorate_net::Error> {
    secret::identity(&NodeSecrets::initial(control_plane, secret.clone()), node)
}

fn dial_options() -> DialOptions {
    DialOptions { connect_timeout: CONNECT_TIMEOUT, ..DialOptions::default() }
}

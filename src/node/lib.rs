//! The node daemon: wires all components together and defines their startup and shutdown order.
//!
//! Only this module and its submodules depend on all other components. They run the controller, the
//! agent, the gRPC and HTTP servers and the proxy and backup child processes, and manage the node's
//! secrets, certificates, alarms and logs.

// This module spawns the real runtime's tasks.
#![allow(clippy::disallowed_methods)]

mod alarms;
mod api_source;
mod backup;
mod blocking_pool;
mod certificate;
mod controller;
mod controller_cache;
mod diagnostics;
mod encryption;
mod http;
mod isolation;
pub mod join;
mod logs;
mod proxy;
pub mod rpc;
mod secret;
mod server;
pub mod stop;
mod supervisor;
pub mod telemetry;
#[cfg(feature = "otel")]
mod traces;
mod view;
pub mod web_ui;

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent::ManagedMember;
use quorate_config::{Config, NodeSecrets, Role};
use quorate_domain::state::alarm::Alarm;
use quorate_driver::{Keyring, PgDatabase, Settings};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::resolver;
use quorate_host::runtime::BootRuntime;
use quorate_host::systemd::{ServiceManager, StoredFds};
use quorate_net::{DialOptions, NodeIdentity};
use quorate_raft::RaftHandle;
use quorate_store::rescue;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::telemetry::{Journal, JournalFile};
use alarms::NodeAlarms;
use api_source::DaemonSource;
use blocking_pool::BlockingPool;
use diagnostics::HostDiagnostics;
use logs::NodeLogs;
use server::ControllerSlots;

type Raft = RaftHandle<BootRuntime>;

/// Maximum time that proxies get to drain before a switchover. Slightly longer than the largest
/// `drain_ms`.
const PROXY_DRAIN_TIMEOUT: Duration = Duration::from_secs(61);
/// Time without any progress after which PostgreSQL is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a clean shutdown of the controller, and likewise of the proxy.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);
/// Minimum time that the agent keeps running after the node's controller has failed. A controller
/// that fails at every start would otherwise take the agent down every second.
const CONTROLLER_FAILURE_GRACE: Duration = Duration::from_secs(10);
/// Interval between checks of whether a local member is primary.
const PRIMARY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for connecting to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// An error that prevents a node from starting or makes it exit.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration does not fit this machine.
    #[error("{file}: this machine does not fit the configuration:{}", format_problems(problems))]
    Machine { file: String, problems: Vec<quorate_config::ConfigProblem> },
    /// The shared secret cannot be used.
    #[error("{file}: {problem}")]
    Secret { file: String, problem: quorate_config::ConfigProblem },
    /// A directory or a file of the node cannot be used.
    #[error("{path}: {source}")]
    Path { path: PathBuf, source: std::io::Error },
    /// Another daemon or tool has locked the data directory.
    #[error(transparent)]
    Locked(#[from] rescue::LockError),
    /// A listener or a network client could not be set up.
    #[error(transparent)]
    Net(#[from] quorate_net::Error),
    /// The Raft store or group could not be started.
    #[error(transparent)]
    Raft(#[from] quorate_raft::StartError),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] quorate_raft::storage::kv::Error),
    /// A member's settings are invalid.
    #[error("{member}: {source}")]
    Member { member: String, source: quorate_driver::SettingsError },
    /// A member's database driver could not be initialized.
    #[error("{member}: {source}")]
    Database { member: String, source: quorate_agent::driver::Error },
    /// The API could not be assembled.
    #[error(transparent)]
    Api(#[from] quorate_api::ReflectionError),
    #[error(
        "node {name} (id {id}) was removed from the control plane, and never comes back under this \
         id: add the host anew with `hactl node add`, which gives it another one"
    )]
    Removed { name: String, id: u64 },
    /// The Raft core stopped.
    #[error("{0}; the daemon ends, and is to be restarted")]
    Core(quorate_raft::FatalReason),
    /// A task of the agent exited.
    #[error("the agent ended; the daemon is to be restarted")]
    Agent,
}

fn format_problems(problems: &[quorate_config::ConfigProblem]) -> String {
    problems.iter().map(|p| format!("\n  {p}")).collect()
}

impl Error {
    /// Checks whether the controller may recover within this process. A failed store can be
    /// reopened once the disk works again. A rejection by the Raft group or the configuration is
    /// not transient.
    fn is_transient(&self) -> bool {
        match self {
            Error::Store(_) | Error::Core(_) | Error::Path { .. } => true,
            Error::Raft(error) => {
                matches!(
                    error,
                    quorate_raft::StartError::Store(_) | quorate_raft::StartError::Fatal(_)
                )
            }
            _ => false,
        }
    }

    /// Checks whether the store can never participate again, because the operator retired it or a
    /// newer generation of the control plane exists.
    fn is_permanent(&self) -> bool {
        use quorate_raft::{FatalReason, IdentityError, StartError};
        matches!(
            self,
            Error::Core(FatalReason::Superseded { .. })
                | Error::Raft(StartError::Identity(
                    IdentityError::Retired | IdentityError::Superseded { .. }
                ))
        )
    }

    /// Checks whether the operator has removed this node from the Raft group.
    fn is_removal(&self) -> bool {
        use quorate_raft::{FormationError, StartError};
        matches!(
            self,
            Error::Removed { .. }
                | Error::Raft(
                    StartError::Removed(_) | StartError::Formation(FormationError::Removed { .. })
                )
        )
    }

    /// Checks whether the store is corrupt.
    fn is_corruption(&self) -> bool {
        matches!(
            self,
            Error::Store(quorate_raft::storage::kv::Error::Corrupt { .. })
                | Error::Raft(quorate_raft::StartError::Store(
                    quorate_raft::storage::kv::Error::Corrupt { .. }
                ))
        )
    }
}

/// The requested kind of shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownMode {
    /// PostgreSQL keeps running under its guard, for an upgrade or a daemon restart.
    LeaveRunning,
    /// PostgreSQL is stopped too.
    StopAll,
}

/// Runs the node until it is asked to shut down. `journal` holds its recent log lines.
pub async fn run(config: Config, journal: Journal) -> Result<(), Error> {
    // Take the inherited descriptors before a child process could inherit them too.
    let inherited_fds = StoredFds::from_env();
    let file = config.file.display().to_string();
    // A core dump of this process would hold the secret, passwords and keys.
    if let Err(error) = fs::write(quorate_guard::DUMP_FILTER, "0") {
        warn!(%error, "a core dump would hold secrets");
    }
    for warning in &config.warnings {
        warn!(%warning, "configuration");
    }
    prepare_directories(&config)?;
    // Cached addresses keep working during a DNS outage.
    resolver::enable_persistence(&config.node.data_dir);
    let problems = quorate_config::check_machine(&config);
    if !problems.is_empty() {
        return Err(Error::Machine { file, problems });
    }
    let secrets = NodeSecrets::load(&config)
        .map_err(|problem| Error::Secret { file: file.clone(), problem })?;
    let identity = secret::identity(&secrets, config.node.name.as_str())?;
    // Install the handler before locking, because `hanode stop` signals the lock's holder. Without
    // a handler, SIGINT would kill the daemon and leave PostgreSQL to be killed instead of shut
    // down.
    let interrupt = signal(SignalKind::interrupt());
    // Hold the lock until the process exits. Tasks briefly outlive this function and still respond
    // to other agents, and the next daemon relies on no promise being given after its own start.
    std::mem::forget(rescue::lock(&config.node.data_dir)?);
    let _journal_file = JournalFile::open(config.node.run_dir.join("recent.log"), &journal)
        .inspect_err(|error| warn!(%error, "hactl logs will not show this run after a restart"));
    let clock = Arc::new(BootClock);
    let (shutdown, shutting_down) = watch::channel(false);
    let (stop, stopping) = quorate_host::watch::channel(false);

    // Report problems with the machine before starting anything.
    let node_id = config.raft.node_id.filter(|_| config.has_role(Role::Controller));
    let listener = match node_id {
        Some(_) => Some(quorate_net::bind(&config.node.listen.to_string()).await?),
        None => None,
    };
    let (stop_all, shutdown_rx) = (stopping.clone(), stopping.clone());
    let (proxy_config, proxy_identity) = (config.clone(), identity.clone());
    let proxy =
        tokio::spawn(
            async move { proxy::supervise(&proxy_config, proxy_identity, shutdown_rx).await },
        );
    let backup = backup::BackupProcess::start(config.clone());
    // Start the agent first: a running primary needs lease renewals, and any controller can serve
    // them.
    let (alarms, node_alarms) = NodeAlarms::new();
    let controller_cache = controller_cache::ControllerCache::new(&config);
    let agent = start_agent(
        &config,
        &secrets,
        &identity,
        clock.clone(),
        (stopping, node_alarms),
        controller_cache.clone(),
    )
    .await?;
    let (agent, promises, shown, keyrings) = match agent {
        Some(RunningAgent { handle, promises, state: shown, keyrings }) => {
            (Some(handle), Some(promises), Some(shown), keyrings)
        }
        None => (None, None, None, Vec::new()),
    };
    let service_slots = ControllerSlots::new(match node_id {
        Some(_) => controller::WAITING_MESSAGE,
        None => "this node has no controller",
    });
    let primaries = isolation::start(&config, shown.clone());
    let writer =
        view::ViewWriter::new(&config, clock.clone(), service_slots.controller.subscribe(), shown);
    let view = writer.view();
    tokio::spawn(writer.run());
    #[cfg(feature = "otel")]
    tokio::spawn(traces::export_loop(view.clone()));
    identity.tls_policy().set_required(encryption::was_required(&config.node.data_dir));
    let tls_policy = identity.tls_policy().clone();
    let data_dir = config.node.data_dir.clone();
    tokio::spawn(encryption::apply_policy(view.clone(), tls_policy.clone(), data_dir));
    let part = service_slots.controller.subscribe();
    tokio::spawn(encryption::require_when_possible(part, view.clone(), tls_policy, clock.clone()));
    let secrets = quorate_host::watch::Sender::new(Arc::new(secrets));
    let (part, secrets_rx) = (service_slots.controller.subscribe(), secrets.subscribe());
    let agree = secret::commit_rotation(
        part,
        view.clone(),
        secrets_rx.clone(),
        identity.clone(),
        clock.clone(),
    );
    tokio::spawn(agree);
    let (part, shown) = (service_slots.controller.subscribe(), view.clone());
    let blocking_pool = BlockingPool::new();
    let logs = NodeLogs::new(&config, journal, blocking_pool.clone());
    let machine = HostDiagnostics::new(&config, clock.wall().0, blocking_pool);
    let secrets_of = (identity.clone(), secrets_rx);
    let source =
        DaemonSource::new(&config, clock.clone(), (shown, part), secrets_of, (logs, machine));
    let source: Arc<dyn quorate_api::NodeSource> = Arc::new(source);
    let user = nix::unistd::geteuid().as_raw();
    let in_process = quorate_api::InProcessClient::new(source.clone(), shutting_down.clone(), user);
    let web_ui = web_ui::NodeWebUi::new(in_process, view.clone(), config.http.open);
    let proxies = source.proxies();
    let http_sources = (clock.clone(), view.clone(), web_ui, proxies.clone(), primaries);
    http::start(&config, inherited_fds, http_sources, identity.clone(), alarms.clone());
    if let Some(tls) = config.tls.clone() {
        let host = config.node.advertise.host().to_owned();
        tokio::spawn(certificate::reload_loop(tls, host, identity.clone(), alarms.clone()));
    }
    let secret_rotation = secret::SecretManager {
        config: config.clone(),
        identity: identity.clone(),
        alarms: alarms.clone(),
        keyrings,
        secrets,
    };
    tokio::spawn(secret_rotation.run(view.clone()));
    let services = service_slots.services(&config, source, promises, shutting_down.clone())?;
    let socket = config.node.run_dir.join(quorate_net::API_SOCKET);
    let shutdown_rx = shutting_down.clone();
    tokio::spawn(server::serve_local(services.clone(), socket, identity.clone(), shutdown_rx));
    tokio::spawn(server::serve(
        services,
        config.node.listen.to_string(),
        listener,
        identity.clone(),
        alarms.clone(),
        shutting_down.clone(),
    ));
    let controller = node_id.map(|node_id| {
        let controller = controller::ControllerRunner {
            node_id,
            config: config.clone(),
            identity: identity.clone(),
            clock: clock.clone(),
            alarms,
            service_slots,
            shutting_down,
            controller_cache,
            proxies,
        };
        tokio::spawn(async move {
            let result = controller.run().await;
            if let Err(error) = &result {
                // A controller failure on this node must not affect its primary, whose lease the
                // other controllers renew. The daemon exits only once no local member is primary.
                error!(%error, "this node's controller has ended");
                tokio::time::sleep(CONTROLLER_FAILURE_GRACE).await;
                while view.borrow().agent.as_ref().is_some_and(|agent| agent.has_primary) {
                    tokio::time::sleep(PRIMARY_POLL_INTERVAL).await;
                }
            }
            result
        })
    });
    info!(node = %config.node.name, listen = %config.node.listen, "hanode is running");
    let manager = Arc::new(ServiceManager::from_env());
    let signals = interrupt.and_then(|interrupt| Ok((interrupt, signal(SignalKind::terminate())?)));
    manager.ready(&format!("node {} of {}", config.node.name, config.control_plane));
    let watchdog = manager.clone();
    let watchdog = tokio::spawn(async move { watchdog.run_watchdog().await });
    let mut controller = controller;
    let outcome = supervise(&mut controller, agent, stop, &manager, signals).await;
    shutdown.send_replace(true);
    if let Some(controller) = controller
        && !controller.is_finished()
    {
        // Wait for a leader to transfer its leadership and for the store to be flushed.
        drop(tokio::time::timeout(SHUTDOWN_TIMEOUT, controller).await);
    }
    if stop_all.get() {
        // Give the proxy time to notify its clients.
        drop(tokio::time::timeout(SHUTDOWN_TIMEOUT, proxy).await);
        backup.stop().await;
    }
    watchdog.abort();
    outcome
}

/// Waits for a shutdown signal, or for the controller or the agent to exit.
async fn supervise(
    controller: &mut Option<tokio::task::JoinHandle<Result<(), Error>>>,
    mut agent: Option<tokio::task::JoinHandle<()>>,
    stop: quorate_host::watch::Sender<bool>,
    manager: &ServiceManager,
    signals: std::io::Result<(Signal, Signal)>,
) -> Result<(), Error> {
    let agent_exit = async {
        match &mut agent {
            Some(handle) => drop(handle.await),
            None => std::future::pending().await,
        }
    };
    let controller_exit = async {
        match controller {
            Some(handle) => match handle.await {
                Ok(result) => result,
                Err(_) => Err(Error::Core(quorate_raft::FatalReason::Panicked)),
            },
            None => std::future::pending().await,
        }
    };
    let mode = tokio::select! {
        biased;
        mode = wait_for_signal(signals) => mode,
        result = controller_exit => return result,
        () = agent_exit => return Err(Error::Agent),
    };
    info!(ending = ?mode, "ending");
    manager.stopping(match mode {
        ShutdownMode::StopAll => "the members of this node are being stopped",
        ShutdownMode::LeaveRunning => "the members of this node go on under their guards",
    });
    if mode == ShutdownMode::StopAll {
        stop.send_replace(true);
        // The controller keeps running meanwhile, so that the members' stops are recorded.
        if let Some(handle) = agent
            && handle.await.is_err()
        {
            return Err(Error::Agent);
        }
    }
    Ok(())
}

async fn wait_for_signal(signals: std::io::Result<(Signal, Signal)>) -> ShutdownMode {
    let Ok((mut interrupt, mut term)) = signals else {
        error!("signals cannot be received");
        return std::future::pending().await;
    };
    tokio::select! {
        biased;
        _ = interrupt.recv() => ShutdownMode::StopAll,
        _ = term.recv() => ShutdownMode::LeaveRunning,
    }
}

/// Creates the node's data and run directories, with a mode that lets PostgreSQL's user traverse
/// them.
fn prepare_directories(config: &Config) -> Result<(), Error> {
    for dir in [&config.node.data_dir, &config.node.run_dir] {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(dir)
            .map_err(|source| Error::Path { path: dir.clone(), source })?;
    }
    Ok(())
}

/// Builds the identity of a node that has only this secret.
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

/// Completes when the node starts shutting down.
async fn wait_for_shutdown(mut shutting_down: watch::Receiver<bool>) {
    drop(shutting_down.wait_for(|is_shutting_down| *is_shutting_down).await);
}

// ---- the agent ----

/// Handles to the running agent.
struct RunningAgent {
    handle: tokio::task::JoinHandle<()>,
    promises: quorate_agent_rpc::PromiseHandler,
    state: view::AgentAccessors,
    /// Each member's credentials derived from the shared secret.
    keyrings: Vec<(quorate_config::MemberConfig, Keyring)>,
}

async fn start_agent(
    config: &Config,
    secrets: &NodeSecrets,
    identity: &NodeIdentity,
    clock: Arc<BootClock>,
    (stopping, node_alarms): (
        quorate_host::watch::Receiver<bool>,
        quorate_host::watch::Receiver<Vec<Alarm>>,
    ),
    controller_cache: controller_cache::ControllerCache,
) -> Result<Option<RunningAgent>, Error> {
    if !config.has_role(Role::Agent) || config.members.is_empty() {
        return Ok(None);
    }
    let (mut members, mut keyrings) = (Vec::new(), Vec::new());
    for member in &config.members {
        let error = |source| Error::Member { member: member.key(), source };
        let settings = Settings::from_config(config, member, &secrets.active, &secrets.names);
        let settings = settings.map_err(error)?;
        secret::update_keyring(config, member, &settings.keyring, secrets, identity);
        keyrings.push((member.clone(), settings.keyring.clone()));
        let database = PgDatabase::new(settings)
            .await
            .map_err(|source| Error::Database { member: member.key(), source })?;
        let Some(spec) = config.clusters.get(&member.cluster) else { continue };
        let definition = ManagedMember {
            cluster: member.cluster.clone(),
            name: member.name.clone(),
            address: member.address.to_string(),
            agent_address: Some(config.node.advertise.to_string()),
            priority: member.failover_priority,
            tags: member.tags.clone(),
            adopt: member.adopt,
            standby_cluster: member.follow,
            spec: spec.clone(),
        };
        members.push((definition, Arc::new(database)));
    }
    let transport = rpc::agent_client::GrpcTransport::new(identity.clone(), dial_options());
    let addresses =
        controllers_nearest_first(config, &controller_cache::load_cached_controllers(config));
    let client = quorate_agent_rpc::RpcClient::new(Arc::new(transport), addresses);
    tokio::spawn(controller_cache.sync_from_agent(client.reported_controllers()));
    let options = quorate_agent::Options {
        checks_readiness: true,
        node: config.node.name.clone(),
        report_interval: Duration::from_millis(config.report_ms),
        hang_timeout: HANG_TIMEOUT,
        drain_timeout: PROXY_DRAIN_TIMEOUT,
        node_alarms,
    };
    let agent = quorate_agent::Agent::new(options, members, clock);
    let promises = agent.failsafe_handler();
    let state = view::AgentAccessors {
        snapshot: agent.watch_state(),
        has_primary: agent.leads(),
        local_members: agent.local_members(),
        observe: agent.observer(),
    };
    let running = quorate_agent::run::<BootRuntime, _, _, _>(agent, client, stopping);
    Ok(Some(RunningAgent { handle: tokio::spawn(running), promises, state, keyrings }))
}

/// Orders the controller addresses: first this node's own controller, which learns of a new leader
/// as early as any, then discovered controllers, then those only in the configuration file.
fn controllers_nearest_first(
    config: &Config,
    learned: &[quorate_config::KnownController],
) -> Vec<String> {
    let (own, others): (Vec<_>, Vec<_>) =
        config.controllers.iter().partition(|c| c.name == config.node.name);
    let mut out: Vec<String> = Vec::new();
    let learned = learned.iter().map(|c| c.address.clone());
    let own = own.into_iter().map(|c| c.address.to_string());
    for address in own.chain(learned).chain(others.into_iter().map(|c| c.address.to_string())) {
        if !out.contains(&address) {
            out.push(address);
        }
    }
    out
}

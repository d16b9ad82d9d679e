//! The node daemon: wires all components together and defines their startup and shutdown order.
//!
//! Only this module and its submodules depend on all other components. They run the controller, the
//! agent, the gRPC and HTTP servers and the proxy and backup child processes, and manage the node's
//! secrets, certificates, alarms and logs.

// This module spawns the real runtime's tasks.
#![allow(clippy::disallowed_methods)]

mod alarms;
mod backup;
mod certificate;
mod child;
mod controller;
mod encryption;
mod http;
mod isolation;
pub mod join;
mod learned;
mod logs;
mod looks;
mod machine;
pub mod page;
mod proxy;
pub mod rpc;
mod secret;
mod server;
mod source;
pub mod stop;
pub mod telemetry;
#[cfg(feature = "otel")]
mod traces;
mod view;

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent::Member;
use quorate_config::{Config, Role};
use quorate_domain::alarm::Alarm;
use quorate_driver::{Keyring, PgDatabase, Settings};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::resolver;
use quorate_host::runtime::BootRuntime;
use quorate_host::service_manager::{Kept, ServiceManager};
use quorate_net::{DialOptions, Identity};
use quorate_raft::Handle;
use quorate_store::rescue;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::telemetry::{Journal, JournalFile};
use alarms::NodeAlarms;
use logs::Logs;
use looks::Looks;
use machine::Machine;
use quorate_config::Secrets;
use server::Fronts;
use source::NodeSource;

type Raft = Handle<BootRuntime>;

/// Maximum time that proxies get to drain before a switchover. Slightly longer than the largest
/// `drain_ms`.
const NOTICE: Duration = Duration::from_secs(61);
/// Time without any progress after which PostgreSQL is considered hung.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// Timeout for a clean shutdown of the controller, and likewise of the proxy.
const FAREWELL: Duration = Duration::from_secs(6);
/// Minimum time that the agent keeps running after the node's controller has failed. A controller
/// that fails at every start would otherwise take the agent down every second.
const REPRIEVE: Duration = Duration::from_secs(10);
/// Interval between checks of whether a local member is primary.
const LEADS_POLL: Duration = Duration::from_millis(500);
/// Timeout for connecting to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// An error that prevents a node from starting or makes it exit.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration does not fit this machine.
    #[error("{file}: this machine does not fit the configuration:{}", list(problems))]
    Machine { file: String, problems: Vec<quorate_config::Problem> },
    /// The shared secret cannot be used.
    #[error("{file}: {problem}")]
    Secret { file: String, problem: quorate_config::Problem },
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
    Store(#[from] quorate_raft::kv::Error),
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

fn list(problems: &[quorate_config::Problem]) -> String {
    problems.iter().map(|p| format!("\n  {p}")).collect()
}

impl Error {
    /// Checks whether the controller may recover within this process. A failed store can be
    /// reopened once the disk works again. A rejection by the Raft group or the configuration is
    /// not transient.
    fn may_pass(&self) -> bool {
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
    fn is_for_good(&self) -> bool {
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
    fn is_damage(&self) -> bool {
        matches!(
            self,
            Error::Store(quorate_raft::kv::Error::Corrupt { .. })
                | Error::Raft(quorate_raft::StartError::Store(
                    quorate_raft::kv::Error::Corrupt { .. }
                ))
        )
    }
}

/// The requested kind of shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// PostgreSQL keeps running under its guard, for an upgrade or a daemon restart.
    LeaveRunning,
    /// PostgreSQL is stopped too.
    StopAll,
}

/// Runs the node until it is asked to shut down. `journal` holds its recent log lines.
pub async fn run(config: Config, journal: Journal) -> Result<(), Error> {
    // Take the inherited descriptors before a child process could inherit them too.
    let kept = Kept::from_env();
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
    resolver::keep(&config.node.data_dir);
    let problems = quorate_config::check_machine(&config);
    if !problems.is_empty() {
        return Err(Error::Machine { file, problems });
    }
    let secrets =
        Secrets::load(&config).map_err(|problem| Error::Secret { file: file.clone(), problem })?;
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
    let (all, ending) = (stopping.clone(), stopping.clone());
    let (own, by) = (config.clone(), identity.clone());
    let proxy = tokio::spawn(async move { proxy::keep(&own, by, ending).await });
    let backup = backup::Process::start(config.clone());
    // Start the agent first: a running primary needs lease renewals, and any controller can serve
    // them.
    let (alarms, node_alarms) = NodeAlarms::new();
    let keeper = learned::Keeper::new(&config);
    let agent = start_agent(
        &config,
        &secrets,
        &identity,
        clock.clone(),
        (stopping, node_alarms),
        keeper.clone(),
    )
    .await?;
    let (agent, promises, shown, keyrings) = match agent {
        Some(Running { handle, promises, shown, keyrings }) => {
            (Some(handle), Some(promises), Some(shown), keyrings)
        }
        None => (None, None, None, Vec::new()),
    };
    let fronts = Fronts::new(match node_id {
        Some(_) => controller::WAITS,
        None => "this node has no controller",
    });
    let primaries = isolation::start(&config, shown.clone());
    let writer = view::Writer::new(&config, clock.clone(), fronts.part.subscribe(), shown);
    let view = writer.view();
    tokio::spawn(writer.run());
    #[cfg(feature = "otel")]
    tokio::spawn(traces::send(view.clone()));
    identity.protection().require(encryption::remembered(&config.node.data_dir));
    let protection = identity.protection().clone();
    let data_dir = config.node.data_dir.clone();
    tokio::spawn(encryption::obey(view.clone(), protection.clone(), data_dir));
    let part = fronts.part.subscribe();
    tokio::spawn(encryption::require(part, view.clone(), protection, clock.clone()));
    let secrets = quorate_host::watch::Sender::new(Arc::new(secrets));
    let (part, known) = (fronts.part.subscribe(), secrets.subscribe());
    let agree = secret::agree(part, view.clone(), known.clone(), identity.clone(), clock.clone());
    tokio::spawn(agree);
    let (part, shown) = (fronts.part.subscribe(), view.clone());
    let looks = Looks::new();
    let logs = Logs::new(&config, journal, looks.clone());
    let machine = Machine::new(&config, clock.wall().0, looks);
    let secrets_of = (identity.clone(), known);
    let source =
        NodeSource::new(&config, clock.clone(), (shown, part), secrets_of, (logs, machine));
    let source: Arc<dyn quorate_api::Source> = Arc::new(source);
    let user = nix::unistd::geteuid().as_raw();
    let within = quorate_api::Within::new(source.clone(), shutting_down.clone(), user);
    let pages = page::Pages::new(within, view.clone(), config.http.open);
    let proxies = source.proxies();
    let seeing = (clock.clone(), view.clone(), pages, proxies.clone(), primaries);
    http::start(&config, kept, seeing, identity.clone(), alarms.clone());
    if let Some(tls) = config.tls.clone() {
        let host = config.node.advertise.host().to_owned();
        tokio::spawn(certificate::follow(tls, host, identity.clone(), alarms.clone()));
    }
    let looking_after = secret::Keeper {
        config: config.clone(),
        identity: identity.clone(),
        alarms: alarms.clone(),
        keyrings,
        secrets,
    };
    tokio::spawn(looking_after.run(view.clone()));
    let services = fronts.services(&config, source, promises, shutting_down.clone())?;
    let socket = config.node.run_dir.join(quorate_net::API_SOCKET);
    let ending = shutting_down.clone();
    tokio::spawn(server::serve_machine(services.clone(), socket, identity.clone(), ending));
    tokio::spawn(server::serve(
        services,
        config.node.listen.to_string(),
        listener,
        identity.clone(),
        alarms.clone(),
        shutting_down.clone(),
    ));
    let controller = node_id.map(|node_id| {
        let controller = controller::Controller {
            node_id,
            config: config.clone(),
            identity: identity.clone(),
            clock: clock.clone(),
            alarms,
            fronts,
            shutting_down,
            keeper,
            proxies,
        };
        tokio::spawn(async move {
            let ended = controller.run().await;
            if let Err(error) = &ended {
                // A controller failure on this node must not affect its primary, whose lease the
                // other controllers renew. The daemon exits only once no local member is primary.
                error!(%error, "this node's controller has ended");
                tokio::time::sleep(REPRIEVE).await;
                while view.borrow().agent.as_ref().is_some_and(|agent| agent.leads) {
                    tokio::time::sleep(LEADS_POLL).await;
                }
            }
            ended
        })
    });
    info!(node = %config.node.name, listen = %config.node.listen, "hanode is running");
    let manager = Arc::new(ServiceManager::from_env());
    let signals = interrupt.and_then(|interrupt| Ok((interrupt, signal(SignalKind::terminate())?)));
    manager.ready(&format!("node {} of {}", config.node.name, config.control_plane));
    let living = manager.clone();
    let living = tokio::spawn(async move { living.live().await });
    let mut controller = controller;
    let outcome = supervise(&mut controller, agent, stop, &manager, signals).await;
    shutdown.send_replace(true);
    if let Some(controller) = controller
        && !controller.is_finished()
    {
        // Wait for a leader to transfer its leadership and for the store to be flushed.
        drop(tokio::time::timeout(FAREWELL, controller).await);
    }
    if all.get() {
        // Give the proxy time to notify its clients.
        drop(tokio::time::timeout(FAREWELL, proxy).await);
        backup.stop().await;
    }
    living.abort();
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
    let agent_ended = async {
        match &mut agent {
            Some(handle) => drop(handle.await),
            None => std::future::pending().await,
        }
    };
    let controller_ended = async {
        match controller {
            Some(handle) => match handle.await {
                Ok(ended) => ended,
                Err(_) => Err(Error::Core(quorate_raft::FatalReason::Panicked)),
            },
            None => std::future::pending().await,
        }
    };
    let ending = tokio::select! {
        biased;
        ending = asked_to_end(signals) => ending,
        ended = controller_ended => return ended,
        () = agent_ended => return Err(Error::Agent),
    };
    info!(?ending, "ending");
    manager.stopping(match ending {
        Ending::StopAll => "the members of this node are being stopped",
        Ending::LeaveRunning => "the members of this node go on under their guards",
    });
    if ending == Ending::StopAll {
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

async fn asked_to_end(signals: std::io::Result<(Signal, Signal)>) -> Ending {
    let Ok((mut interrupt, mut term)) = signals else {
        error!("signals cannot be received");
        return std::future::pending().await;
    };
    tokio::select! {
        biased;
        _ = interrupt.recv() => Ending::StopAll,
        _ = term.recv() => Ending::LeaveRunning,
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
) -> Result<Identity, quorate_net::Error> {
    secret::identity(&Secrets::first(control_plane, secret.clone()), node)
}

fn dial_options() -> DialOptions {
    DialOptions { connect_timeout: CONNECT_TIMEOUT, ..DialOptions::default() }
}

/// Completes when the node starts shutting down.
async fn ended(mut shutting_down: watch::Receiver<bool>) {
    drop(shutting_down.wait_for(|ending| *ending).await);
}

// ---- the agent ----

/// Handles to the running agent.
struct Running {
    handle: tokio::task::JoinHandle<()>,
    promises: quorate_agent_rpc::Promises,
    shown: view::Shown,
    /// Each member's credentials derived from the shared secret.
    keyrings: Vec<(quorate_config::Member, Keyring)>,
}

async fn start_agent(
    config: &Config,
    secrets: &Secrets,
    identity: &Identity,
    clock: Arc<BootClock>,
    (stopping, node_alarms): (
        quorate_host::watch::Receiver<bool>,
        quorate_host::watch::Receiver<Vec<Alarm>>,
    ),
    keeper: learned::Keeper,
) -> Result<Option<Running>, Error> {
    if !config.has_role(Role::Agent) || config.members.is_empty() {
        return Ok(None);
    }
    let (mut members, mut keyrings) = (Vec::new(), Vec::new());
    for member in &config.members {
        let error = |source| Error::Member { member: member.key(), source };
        let settings = Settings::from_config(config, member, &secrets.used, &secrets.names);
        let settings = settings.map_err(error)?;
        secret::renew(config, member, &settings.keyring, secrets, identity);
        keyrings.push((member.clone(), settings.keyring.clone()));
        let database = PgDatabase::new(settings)
            .await
            .map_err(|source| Error::Database { member: member.key(), source })?;
        let Some(spec) = config.clusters.get(&member.cluster) else { continue };
        let definition = Member {
            cluster: member.cluster.clone(),
            name: member.name.clone(),
            address: member.address.to_string(),
            agent_address: Some(config.node.advertise.to_string()),
            priority: member.failover_priority,
            tags: member.tags.clone(),
            adopt: member.adopt,
            follow: member.follow,
            spec: spec.clone(),
        };
        members.push((definition, Arc::new(database)));
    }
    let transport = rpc::agent_client::GrpcTransport::new(identity.clone(), dial_options());
    let addresses = controllers_nearest_first(config, &learned::known(config));
    let client = quorate_agent_rpc::Client::new(Arc::new(transport), addresses);
    tokio::spawn(keeper.follow_agent(client.told()));
    let options = quorate_agent::Options {
        checks_readiness: true,
        node: config.node.name.clone(),
        report_every: Duration::from_millis(config.report_ms),
        hung_after: HUNG_AFTER,
        notice: NOTICE,
        node_alarms,
    };
    let agent = quorate_agent::Agent::new(options, members, clock);
    let promises = agent.promises();
    let shown = view::Shown {
        told: agent.agreed(),
        leads: agent.leads(),
        own: agent.own(),
        observe: agent.observer(),
    };
    let running = quorate_agent::run::<BootRuntime, _, _, _>(agent, client, stopping);
    Ok(Some(Running { handle: tokio::spawn(running), promises, shown, keyrings }))
}

/// Orders the controller addresses: first this node's own controller, which learns of a new leader
/// as early as any, then discovered controllers, then those only in the configuration file.
fn controllers_nearest_first(config: &Config, learned: &[quorate_config::Learned]) -> Vec<String> {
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

//! One node: everything wired together, and the order in which it starts and stops.
//!
//! This file and those below it are the only ones that know all parts. Import everything.
//!
//! ```text
//!   controller   the life of the controller, and its next one after its store has failed
//!   backup       the backups of its members, which another process looks after
//!   alarms       what is wrong with the node itself
//!   child        processes of its own beside the daemon
//!   certificate  one of the operator's own, for people and programs
//!   encryption   whether nodes have to encrypt what they say to each other
//!   http         health checks and metrics
//!   isolation    detects that a primary on this node is cut off
//!   join         the configuration of a node that joins
//!   learned      what it hears of the controllers
//!   logs         its own log, and those of its members
//!   looks        looking at files whose disk may hang
//!   machine      what the node says of itself and of its machine
//!   proxy        the way of clients through this node, which is another process
//!   secret       the secret that the nodes share, and how it is changed
//!   server       what the node answers others
//!   page         what its page in a browser shows and does
//!   source       what the API may ask of it
//!   spec         what the configuration asks of a cluster
//!   traces       changes of primary, for OpenTelemetry
//!   view         what it knows
//! ```

// The place that starts the runtime's tasks of production.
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

/// How long proxies get at most before a primary hands over: a little more than the longest `drain_ms`.
const NOTICE: Duration = Duration::from_secs(61);
/// How long what has to answer may do nothing at all before PostgreSQL is given up as hung.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// How long the controller may take to end in order.
const FAREWELL: Duration = Duration::from_secs(6);
/// How long the agent goes on at least without the controller of its node, so that a controller
/// that fails at every start does not take the agent down every second.
const REPRIEVE: Duration = Duration::from_secs(10);
/// How often is looked whether a member leads.
const LEADS_POLL: Duration = Duration::from_millis(500);
/// How long connecting to another node may take.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// Why a node does not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration does not fit this machine.
    #[error("{file}: this machine does not fit the configuration:{}", list(problems))]
    Machine {
        /// The configuration file.
        file: String,
        /// All that is wrong.
        problems: Vec<quorate_config::Problem>,
    },
    /// The shared secret cannot be used.
    #[error("{file}: {problem}")]
    Secret {
        /// The configuration file.
        file: String,
        /// What is wrong.
        problem: quorate_config::Problem,
    },
    /// A directory or a file of the node cannot be used.
    #[error("{path}: {source}")]
    Path {
        /// Which.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// Another daemon or a tool works on the same directory.
    #[error(transparent)]
    Locked(#[from] rescue::LockError),
    /// The port or a client.
    #[error(transparent)]
    Net(#[from] quorate_net::Error),
    /// The Raft store or the group.
    #[error(transparent)]
    Raft(#[from] quorate_raft::StartError),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] quorate_raft::kv::Error),
    /// A member's settings.
    #[error("{member}: {source}")]
    Member {
        /// Whose.
        member: String,
        /// What is wrong.
        source: quorate_driver::SettingsError,
    },
    /// A member's database cannot be taken on.
    #[error("{member}: {source}")]
    Database {
        /// Whose.
        member: String,
        /// What is wrong.
        source: quorate_agent::driver::Error,
    },
    /// The API could not be assembled.
    #[error(transparent)]
    Api(#[from] quorate_api::ReflectionError),
    /// The node was removed from the control plane.
    #[error(
        "node {name} (id {id}) was removed from the control plane, and never comes back under this \
         id: add the host anew with `hactl node add`, which gives it another one"
    )]
    Removed {
        /// Its name.
        name: String,
        /// Its id.
        id: u64,
    },
    /// The Raft core ended.
    #[error("{0}; the daemon ends, and is to be restarted")]
    Core(quorate_raft::FatalReason),
    /// A task of the agent ended.
    #[error("the agent ended; the daemon is to be restarted")]
    Agent,
}

fn list(problems: &[quorate_config::Problem]) -> String {
    problems.iter().map(|p| format!("\n  {p}")).collect()
}

impl Error {
    /// Whether the same controller may be well again in this process: its store has failed, and
    /// can be opened anew once the disk is well. What the group or the configuration refuses is
    /// not.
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

    /// Whether the store never takes part again, by the operator's word or since a higher
    /// generation of the control plane exists.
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

    /// Whether the group goes on without this node, by the operator's word.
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

    /// Whether the store is damaged.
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

/// How a node was asked to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// PostgreSQL goes on under its guard: an upgrade, or a restart of the daemon.
    LeaveRunning,
    /// Everything stops.
    StopAll,
}

/// Runs the node until it is told to end. What it logs is in `journal`.
pub async fn run(config: Config, journal: Journal) -> Result<(), Error> {
    // Before there is a child that could inherit it.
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
    // Where the resolver is away, names that were known before still lead somewhere.
    resolver::keep(&config.node.data_dir);
    let problems = quorate_config::check_machine(&config);
    if !problems.is_empty() {
        return Err(Error::Machine { file, problems });
    }
    let secrets =
        Secrets::load(&config).map_err(|problem| Error::Secret { file: file.clone(), problem })?;
    let identity = secret::identity(&secrets, config.node.name.as_str())?;
    // `hanode stop` signals whoever holds the lock. Without a handler, SIGINT would kill the daemon
    // and leave PostgreSQL to be killed instead of shut down.
    let interrupt = signal(SignalKind::interrupt());
    // Never let go before the process ends: tasks go on for a moment after this function, and answer
    // other agents. The next daemon counts on it that no promise is given after its own start.
    std::mem::forget(rescue::lock(&config.node.data_dir)?);
    let _journal_file = JournalFile::open(config.node.run_dir.join("recent.log"), &journal)
        .inspect_err(|error| warn!(%error, "hactl logs will not show this run after a restart"));
    let clock = Arc::new(BootClock);
    let (shutdown, shutting_down) = watch::channel(false);
    let (stop, stopping) = quorate_host::watch::channel(false);

    // What is wrong with the machine is said before anything runs.
    let node_id = config.raft.node_id.filter(|_| config.has_role(Role::Controller));
    let listener = match node_id {
        Some(_) => Some(quorate_net::bind(&config.node.listen.to_string()).await?),
        None => None,
    };
    let (all, ending) = (stopping.clone(), stopping.clone());
    let (own, by) = (config.clone(), identity.clone());
    let proxy = tokio::spawn(async move { proxy::keep(&own, by, ending).await });
    let backup = backup::Process::start(config.clone());
    // The agent comes first: a running primary needs its renewals, and any controller gives them.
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
                // Trouble of the control plane on this node is not its primary's: the other
                // controllers renew its lease. Only once nothing leads here does the daemon end.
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
        // A leader hands its leadership over, and the store is flushed.
        drop(tokio::time::timeout(FAREWELL, controller).await);
    }
    if all.get() {
        // Its clients hear that it ends.
        drop(tokio::time::timeout(FAREWELL, proxy).await);
        backup.stop().await;
    }
    living.abort();
    outcome
}

/// Waits for a signal, or for a part that ends by itself.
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
        // The controller goes on meanwhile: the ends of the members are to be known.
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

/// Directories that are ours to make: only their owner reads them, except for those that
/// PostgreSQL's user has to pass through.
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

/// What a node shows to others that has this secret, and no other.
///
/// # Errors
/// The names cannot be sent, or not stand in a certificate.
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

/// Returns once the node is to end.
async fn ended(mut shutting_down: watch::Receiver<bool>) {
    drop(shutting_down.wait_for(|ending| *ending).await);
}

// ---- the agent ----

/// The agent that runs.
struct Running {
    handle: tokio::task::JoinHandle<()>,
    promises: quorate_agent_rpc::Promises,
    shown: view::Shown,
    /// What of each member is made of the secret.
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

/// The controller of this node first, where it has one: it knows the leader as soon as anybody.
/// Those that were heard of come before those that only the file has.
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

//! The `hanode proxy` process: runs the proxy, and keeps its routes current as an ordinary client
//! of the control API.
//!
//! It holds no control plane secret, and nothing that a node needs for lease renewal or fencing
//! runs in it. It uses only real sockets, so it calls tokio directly.

#![allow(clippy::disallowed_methods)]

mod certificate;
mod commands;
pub mod isolation;
mod learn;
mod listing;
mod open_files;
mod reload;
mod tell;
mod translate;
mod turn;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, Holder, SOCKET};
use quorate_config::{Config, ProxyHost, Tls};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::{ClusterSettings, Proxy, Settings, Source, StartError, Trust};
use certificate::Vouches;

pub use turn::{LockError, PID_FILE};

/// Timeout for one control API request.
const ANSWER: Duration = Duration::from_secs(2);
/// Maximum time that a successor waits for its first routes before it takes over the ports.
const NEWS: Duration = Duration::from_secs(2);
/// File in the node's data directory with the certificate and key that the node generates for its
/// proxy.
pub const CERTIFICATE: &str = "proxy.pem";
/// File in the same directory with the CA certificates that verify servers.
pub const AUTHORITY: &str = "proxy.authority.pem";
/// The user that a member's password file is for.
const SUPERUSER: &str = "postgres";
/// Under memory pressure, the proxy is killed before any process that a lease depends on.
const OOM_SCORE: &str = "500";

/// Error from starting the proxy process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: has no section [proxy]: add one, with [[proxy.cluster]]", file.display())]
    NoProxy { file: PathBuf },
    /// The control API client cannot be created.
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
    /// The API token or the CA certificate is invalid.
    #[error("key or authority: {0}")]
    Key(String),
    /// A reload would replace a proxy that has routes with one that has none.
    #[error("endpoints: no leader there says where the servers are: correct them, or reload later")]
    NoRoutes,
    #[error(transparent)]
    Start(#[from] StartError),
    /// The handover from the previous proxy failed.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("signals cannot be received: {0}")]
    Signals(std::io::Error),
}

/// Startup configuration of the proxy process.
#[derive(Debug)]
pub struct Task {
    settings: Settings,
    client: Client,
    /// Name under which the proxy reports to the control plane.
    name: String,
    /// Files of the certificate presented to clients, and of its key.
    certificate: Option<Tls>,
    authority: Option<Vouches>,
    /// PID file of the process that owns the ports, if handover uses one.
    turn: Option<PathBuf>,
}

impl Task {
    /// Builds the configuration for a standalone proxy, on a host without a node.
    ///
    /// # Errors
    /// The API token is invalid.
    pub fn of_host(host: &ProxyHost) -> Result<Self, Error> {
        let holder = host.key.as_ref().map(|key| Holder::new(key.key.trim(), &key.authority));
        let holder = holder.transpose().map_err(|error| Error::Key(error.to_string()))?;
        let client = Client::new(&host.endpoints, ANSWER)?.holding(holder);
        let certificate = host.proxy.certificate.clone();
        let authority = host.key.as_ref().map(|key| Vouches::Text(key.authority.clone()));
        let settings = settings(&host.proxy, |_| None);
        let name = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { settings, client, name, certificate, authority, turn: None })
    }

    /// Builds the configuration for a node's proxy. It uses the node's Unix socket, which needs no
    /// token. While the daemon is down it tries the controllers, which may or may not accept it.
    ///
    /// # Errors
    /// The node has no `[proxy]` section.
    pub fn of_node(config: &Config) -> Result<Self, Error> {
        let no_proxy = || Error::NoProxy { file: config.file.clone() };
        // Every member has the SCRAM verifiers of all users, so they are read from the local member
        // through its socket.
        let verifiers = |cluster: &quorate_config::ProxyCluster| {
            let member = config.members.iter().find(|member| member.cluster == cluster.name)?;
            Some(Source {
                socket: member.postgres_socket(),
                user: SUPERUSER.to_owned(),
                passfile: config.superuser_passfile(member),
            })
        };
        let proxy = config.proxy.as_ref().ok_or_else(no_proxy)?;
        let settings = settings(proxy, verifiers);
        let made = config.node.data_dir.join(CERTIFICATE);
        let made = Tls { cert: made.clone(), key: made };
        let certificate = Some(proxy.certificate.clone().unwrap_or(made));
        let socket = config.node.run_dir.join(quorate_net::API_SOCKET);
        let mut endpoints = vec![format!("{SOCKET}{}", socket.display())];
        endpoints.extend(config.controllers.iter().map(|c| c.address.to_string()));
        let client = Client::new(&endpoints, ANSWER)?;
        let turn = Some(config.node.run_dir.join(PID_FILE));
        let authority = Some(Vouches::File(config.node.data_dir.join(AUTHORITY)));
        let name = config.node.name.to_string();
        Ok(Self { settings, client, name, certificate, authority, turn })
    }
}

fn settings(
    proxy: &quorate_config::Proxy,
    verifiers: impl Fn(&quorate_config::ProxyCluster) -> Option<Source>,
) -> Settings {
    let number = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
    let cluster = |cluster: &quorate_config::ProxyCluster| ClusterSettings {
        name: cluster.name.to_string(),
        rw: cluster.rw_port.map(|port| proxy.address(port)),
        ro: cluster.ro_port.map(|port| proxy.address(port)),
        pool: cluster.pool_port.map(|port| proxy.address(port)),
        auto: cluster.auto_port.map(|port| proxy.address(port)),
        consistency: cluster.consistency,
        encryption: cluster.encryption,
        enforce_hba: cluster.enforce_hba,
        lag_bytes_max: cluster.lag_bytes_max,
        lag_ms_max: cluster.lag_ms_max,
        primary_reads: cluster.primary_reads,
        verifiers: verifiers(cluster),
    };
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    Settings {
        clusters: proxy.clusters.iter().map(cluster).collect(),
        clients_max: number(proxy.clients_max),
        user_clients_max: proxy.user_clients_max.map(number),
        address_clients_max: proxy.address_clients_max.map(number),
        pool_size: number(proxy.pool_size),
        pool: proxy.pool.clone(),
        wait: Duration::from_millis(proxy.wait_ms),
        login: Duration::from_millis(proxy.login_ms),
        drain: Duration::from_millis(proxy.drain_ms),
        encryption_required: proxy.encryption_required,
        server_encryption: proxy.server_encryption,
        balancers: proxy.proxy_protocol_from.clone(),
        threads: proxy.threads.map_or_else(cores, number),
    }
}

/// Runs the proxy until a signal stops it. SIGTERM lets existing sessions finish; SIGINT terminates
/// them. SIGHUP reloads a standalone proxy.
///
/// # Errors
/// The proxy could not start.
pub async fn run(task: Task) -> Result<(), Error> {
    let Task { settings, client, name, certificate, authority, turn } = task;
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::Signals)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(Error::Signals)?;
    // On a node, the daemon starts the successor.
    let program = std::env::current_exe().ok().filter(|_| turn.is_none());
    raise_oom_score();
    open_files::raise_limit(&settings);
    let (routes, mut told) = watch::channel(Arc::default());
    let (found, leaders) = watch::channel(());
    tokio::spawn(learn::follow(client.clone(), routes, found));
    let shared = turn.is_some() || reload::follows();
    if shared {
        // The current owner of the ports has routes, so take over only once this process has them
        // too.
        if tokio::time::timeout(NEWS, told.changed()).await.is_err() && turn.is_none() {
            return Err(Error::NoRoutes);
        }
        told.mark_changed();
    }
    let trust = Trust {
        certificate: certificate::follow(certificate),
        authority: certificate::follow_authority(authority),
    };
    let told = isolation::mark_cut_off(told, turn.as_deref().and_then(std::path::Path::parent));
    let proxy = Proxy::start(&settings, told, trust, shared)?;
    let tells = tokio::spawn(tell::tell(client.clone(), name.clone(), proxy.ledger(), leaders));
    let lock = match &turn {
        Some(path) => Some(turn::take(path).await?),
        None => {
            reload::take_over();
            None
        }
    };
    for cluster in &settings.clusters {
        let [rw, ro] =
            [cluster.rw, cluster.ro].map(|a| a.map(|a| a.to_string()).unwrap_or_default());
        info!(cluster = cluster.name, rw, ro, "clients are led to PostgreSQL");
    }
    let mut successor = None;
    let reloads = async {
        if let Some(program) = program {
            reload::on(&mut hangup, program, &mut successor).await;
        }
        std::future::pending().await
    };
    let clients_go_on = tokio::select! {
        biased;
        _ = interrupt.recv() => false,
        _ = terminate.recv() => true,
        never = reloads => never,
    };
    if clients_go_on {
        proxy.close();
        drop(lock);
        info!(clients = proxy.clients(), "no more clients are taken; those that are there go on");
        tokio::select! {
            () = proxy.emptied() => {}
            _ = interrupt.recv() => {}
        }
    } else if let Some(mut successor) = successor {
        let _ = successor.start_kill();
    }
    proxy.end().await;
    tells.abort();
    tell::leave(client, &name).await;
    Ok(())
}

/// Makes the proxy the first process that the kernel kills when memory runs out.
fn raise_oom_score() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        warn!(%error, "where memory runs out, the proxy is not the first to end");
    }
}

//! The process `hanode proxy`: leads clients to the right PostgreSQL, and learns where that is as any other
//! client of the control API.
//!
//! Owns its start and end, and the way from a status to routes. Imports the client, the configuration and the
//! crate of the proxy. It has no secret of the control plane, and nothing that a node needs to renew a lease or
//! to fence runs in it. It talks over real sockets only, so it uses tokio directly.
//!
//! ```text
//!   isolation   whether a primary on this node is cut off
//!   learn       follows the status of the leader
//!   tell        tells the leader what clients there are
//!   commands    executes the leader's administrative commands
//!   listing     converts pools, clients and servers to messages of the API
//!   open_files  raises the limit on open files
//!   certificate what clients are shown who encrypt, and who vouches for servers
//!   translate   from a status to routes
//!   turn        one process after the other on the same ports
//!   reload      the same on a host without a node
//! ```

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

/// Longest wait for one answer of the control plane.
const ANSWER: Duration = Duration::from_secs(2);
/// How long a proxy that follows another one waits for news before it takes the ports.
const NEWS: Duration = Duration::from_secs(2);
/// The file in the data directory of a node with the certificate that it makes for its proxy, and the key.
pub const CERTIFICATE: &str = "proxy.pem";
/// The file beside it with the certificates of those who vouch for servers.
pub const AUTHORITY: &str = "proxy.authority.pem";
/// The user that the password file of a member is for.
const SUPERUSER: &str = "postgres";
/// Where memory runs out, the proxy ends before anything that a lease needs.
const OOM_SCORE: &str = "500";

/// Why a proxy does not run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is that of a node without a proxy.
    #[error("{}: has no section [proxy]: add one, with [[proxy.cluster]]", file.display())]
    NoProxy {
        /// The file.
        file: PathBuf,
    },
    /// The control plane cannot be asked.
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
    /// The key is none.
    #[error("key or authority: {0}")]
    Key(String),
    /// A reload would replace a proxy that knows the way by one that does not.
    #[error("endpoints: no leader there says where the servers are: correct them, or reload later")]
    NoRoutes,
    /// Ports or threads.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The proxy before it.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Signals cannot be received.
    #[error("signals cannot be received: {0}")]
    Signals(std::io::Error),
}

/// What a proxy is told before it starts.
#[derive(Debug)]
pub struct Task {
    settings: Settings,
    client: Client,
    /// What the control plane calls this proxy.
    name: String,
    /// The certificate that clients are shown, and its key.
    certificate: Option<Tls>,
    authority: Option<Vouches>,
    /// Where the process that has the ports writes its number, where one follows the other.
    turn: Option<PathBuf>,
}

impl Task {
    /// On a host without a node.
    ///
    /// # Errors
    /// The key is none.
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

    /// On a node. It asks through the socket of the node, where no key is needed; while the daemon is away it
    /// asks the controllers, which may answer.
    ///
    /// # Errors
    /// The node has no proxy.
    pub fn of_node(config: &Config) -> Result<Self, Error> {
        let no_proxy = || Error::NoProxy { file: config.file.clone() };
        // Every member has the verifiers of all users; that of this node tells them through its socket.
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

/// Runs until it is told to end: SIGTERM lets clients go on that are there, SIGINT does not. SIGHUP
/// reloads one that is without a node.
///
/// # Errors
/// It could not start.
pub async fn run(task: Task) -> Result<(), Error> {
    let Task { settings, client, name, certificate, authority, turn } = task;
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::Signals)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(Error::Signals)?;
    // On a node it is the daemon that starts the next one.
    let program = std::env::current_exe().ok().filter(|_| turn.is_none());
    raise_oom_score();
    open_files::raise_limit(&settings);
    let (routes, mut told) = watch::channel(Arc::default());
    let (found, leaders) = watch::channel(());
    tokio::spawn(learn::follow(client.clone(), routes, found));
    let shared = turn.is_some() || reload::follows();
    if shared {
        // Whoever has the ports now knows the way: they change hands once this one knows it too.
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

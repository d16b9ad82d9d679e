//! The `hanode proxy` process: runs the proxy, and keeps its routes current as an ordinary client
//! of the control API.
//!
//! It holds no control plane secret, and nothing that a node needs for lease renewal or fencing
//! runs in it. It uses only real sockets, so it calls tokio directly.

#![allow(clippy::disallowed_methods)]

mod cancel;
mod certificate;
mod commands;
mod handover;
pub mod isolation;
mod listing;
mod node_shutdown;
mod open_files;
mod pause_file;
mod port_check;
mod reload;
mod report_clients;
mod translate;
mod upgrade_routes;
mod watch_routes;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, Holder, SOCKET};
use quorate_config::{Config, ProxyHostConfig, TlsFiles};
use quorate_host::fs;
use quorate_types::ZoneName;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::{ClusterSettings, Proxy, Settings, StartError, TlsSources, VerifierSource};
use certificate::CaSource;

pub use handover::{HandoverError, PID_FILE};
pub use port_check::busy_ports;
pub use report_clients::report_start_failure;

/// Timeout for one control API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that a new proxy process waits for its first routes before it takes over the ports
/// from the old one.
const INITIAL_ROUTES_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait at exit for the results of commands to reach the leader.
const RESULT_TIMEOUT: Duration = Duration::from_secs(2);
/// File in the node's data directory with the certificate and key that the node generates for its
/// proxy.
pub const CERTIFICATE_FILE: &str = "proxy.pem";
/// File in the node's data directory with the CA certificates that verify PostgreSQL servers.
pub const CA_FILE: &str = "proxy.authority.pem";
/// The database superuser whose password is in a member's password file.
const SUPERUSER: &str = "postgres";
/// Under memory pressure, the proxy is killed before any process that a lease depends on.
const OOM_SCORE: &str = "500";

/// Error from starting the proxy process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: section [proxy] is missing. Hint: add it, with at least one [[proxy.cluster]]", file.display())]
    NoProxy { file: PathBuf },
    /// The control API client cannot be created.
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
    /// The API token or the CA certificate is invalid.
    #[error("invalid API token or CA certificate: {0}")]
    Credentials(String),
    /// The proxy process started by a reload could not get routes (server addresses) from the Raft
    /// leader, so it must not replace the running proxy, which has them.
    #[error(
        "could not get routes from a Raft leader at `endpoints`. Hint: correct the option, or \
         reload when the control plane is reachable"
    )]
    NoRoutes,
    #[error(transparent)]
    Start(#[from] StartError),
    /// The handover from the previous proxy failed.
    #[error(transparent)]
    Lock(#[from] HandoverError),
    #[error("could not install signal handlers: {0}")]
    Signals(std::io::Error),
}

/// Startup configuration of the proxy process.
#[derive(Debug)]
pub struct ProxyProcessConfig {
    build_settings: Settings,
    client: Client,
    /// Name under which the proxy reports to the control plane.
    name: String,
    /// Files with the TLS certificate that the proxy presents to clients, and with its private key.
    certificate: Option<TlsFiles>,
    /// Files with the certificate that the proxy presents to servers, and with its private key.
    login_certificate: Option<TlsFiles>,
    authority: Option<CaSource>,
    /// PID file of the proxy process that currently listens on the ports, if one is used to hand
    /// them over to a new process.
    pid_file: Option<PathBuf>,
    /// Zone of this host, whose servers are preferred for reads.
    zone: Option<ZoneName>,
}

impl ProxyProcessConfig {
    /// Builds the configuration for a standalone proxy, on a host without a node.
    ///
    /// # Errors
    /// The API token is invalid.
    pub fn from_host(host: &ProxyHostConfig) -> Result<Self, Error> {
        let credentials = host.key.as_ref().map(|key| Holder::new(key.key.trim(), &key.authority));
        let credentials =
            credentials.transpose().map_err(|error| Error::Credentials(error.to_string()))?;
        let client = Client::new(&host.endpoints, REQUEST_TIMEOUT)?.holding(credentials);
        let certificate = host.proxy.certificate.clone();
        let authority = host.key.as_ref().map(|key| CaSource::Text(key.authority.clone()));
        let settings = build_settings(&host.proxy, |_| None);
        let name = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
        let (pid_file, zone) = (None, host.proxy.zone.clone());
        Ok(Self {
            build_settings: settings,
            client,
            name,
            certificate,
            login_certificate: None,
            authority,
            pid_file,
            zone,
        })
    }

    /// Builds the configuration for a node's proxy. It uses the node's Unix socket, which needs no
    /// token. While the daemon is down it calls the controllers, with a node certificate if the API
    /// is closed.
    ///
    /// # Errors
    /// The node has no `[proxy]` section.
    pub fn from_node(config: &Config) -> Result<Self, Error> {
        let no_proxy = || Error::NoProxy { file: config.file.clone() };
        // Every member has the SCRAM verifiers of all users, so they are read from the local member
        // through its socket.
        let verifiers = |cluster: &quorate_config::ProxyClusterConfig| {
            let member = config.members.iter().find(|member| member.cluster == cluster.name)?;
            Some(VerifierSource {
                socket: member.postgres_socket(),
                user: SUPERUSER.to_owned(),
                passfile: config.superuser_passfile(member),
            })
        };
        let proxy = config.proxy.as_ref().ok_or_else(no_proxy)?;
        let settings = build_settings(proxy, verifiers);
        let generated = config.node.data_dir.join(CERTIFICATE_FILE);
        let generated = TlsFiles { cert: generated.clone(), key: generated };
        let certificate = Some(proxy.certificate.clone().unwrap_or(generated));
        let socket = config.node.run_dir.join(quorate_net::API_SOCKET);
        let mut endpoints = vec![format!("{SOCKET}{}", socket.display())];
        endpoints.extend(config.controllers.iter().map(|c| c.address.to_string()));
        let node = config.clone();
        let client = Client::new(&endpoints, REQUEST_TIMEOUT)?.or_holding(move || {
            let secrets = quorate_config::NodeSecrets::load(&node).ok()?;
            Holder::from_secrets(&node.control_plane, &secrets.ca_seeds()).ok()
        });
        let pid_file = Some(config.node.run_dir.join(PID_FILE));
        let authority = Some(CaSource::File(config.node.data_dir.join(CA_FILE)));
        let name = config.node.name.to_string();
        let zone = proxy.zone.clone();
        Ok(Self {
            build_settings: settings,
            client,
            name,
            certificate,
            login_certificate: proxy.login_certificate.clone(),
            authority,
            pid_file,
            zone,
        })
    }
}

fn build_settings(
    proxy: &quorate_config::ProxyConfig,
    verifiers: impl Fn(&quorate_config::ProxyClusterConfig) -> Option<VerifierSource>,
) -> Settings {
    let number = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
    let cluster = |cluster: &quorate_config::ProxyClusterConfig| ClusterSettings {
        name: cluster.name.to_string(),
        rw: cluster.rw_port.map(|port| proxy.address(port)),
        ro: cluster.ro_port.map(|port| proxy.address(port)),
        pool: cluster.pool_port.map(|port| proxy.address(port)),
        auto: cluster.auto_port.map(|port| proxy.address(port)),
        consistency: cluster.consistency,
        encryption: cluster.encryption,
        enforce_hba: cluster.enforce_hba,
        resolve_commits: cluster.resolve_commits,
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
        wait_timeout: Duration::from_millis(proxy.wait_ms),
        login_timeout: Duration::from_millis(proxy.login_ms),
        drain_timeout: Duration::from_millis(proxy.drain_ms),
        retire_after: proxy.retire_ms.map(Duration::from_millis),
        paused: Vec::new(),
        login: proxy.login.clone(),
        encryption_required: proxy.encryption_required,
        server_encryption: proxy.server_encryption,
        proxy_protocol_from: proxy.proxy_protocol_from.clone(),
        threads: proxy.threads.map_or_else(cores, number),
    }
}

/// Runs the proxy until a signal stops it. SIGTERM lets existing sessions finish; SIGINT terminates
/// them. SIGHUP reloads a standalone proxy.
///
/// # Errors
/// The proxy could not start.
pub async fn run(config: ProxyProcessConfig) -> Result<(), Error> {
    let ProxyProcessConfig {
        build_settings: mut settings,
        client,
        name,
        certificate,
        login_certificate,
        authority,
        pid_file,
        zone,
    } = config;
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::Signals)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(Error::Signals)?;
    // On a node, the daemon starts the successor.
    let program = std::env::current_exe().ok().filter(|_| pid_file.is_none());
    raise_oom_score();
    open_files::raise_limit(&settings);
    let (routes, mut routes_rx) = watch::channel(Arc::default());
    let (leader_found, leader) = watch::channel(client);
    tokio::spawn(watch_routes::run(watch_routes::request(&settings), zone, routes, leader_found));
    let shared = pid_file.is_some() || reload::is_successor();
    if shared {
        // The current owner of the ports has routes, so take over only once this process has them
        // too.
        if tokio::time::timeout(INITIAL_ROUTES_TIMEOUT, routes_rx.changed()).await.is_err()
            && pid_file.is_none()
        {
            return Err(Error::NoRoutes);
        }
        routes_rx.mark_changed();
    }
    let tls = TlsSources {
        certificate: certificate::watch_certificate(certificate, &certificate::FOR_CLIENTS),
        login_certificate: certificate::watch_certificate(
            login_certificate,
            &certificate::FOR_LOGINS,
        ),
        authority: certificate::watch_ca(authority),
    };
    let routes_rx =
        isolation::mark_cut_off(routes_rx, pid_file.as_deref().and_then(std::path::Path::parent));
    let (hold, routes_rx) = node_shutdown::TransactionHold::new(routes_rx);
    let pause_file = pid_file.as_ref().map(|file| file.with_file_name(pause_file::PAUSE_FILE));
    if let Some(file) = &pause_file {
        settings.paused = pause_file::load(file).await;
    }
    let proxy = Proxy::start(&settings, routes_rx, tls, shared)?;
    tokio::spawn(cancel::forward_all(proxy.stats(), leader.clone()));
    let running = commands::RunningCommands::default();
    let reporter = tokio::spawn(report_clients::run(
        name.clone(),
        proxy.stats(),
        leader.clone(),
        running.clone(),
    ));
    let lock = match &pid_file {
        Some(path) => Some(handover::acquire_ports(path).await?),
        None => {
            reload::take_over();
            None
        }
    };
    if let Some(file) = pause_file {
        tokio::spawn(pause_file::keep_current(file, settings.paused.clone(), proxy.stats()));
    }
    log_ports(&settings);
    let mut successor = None;
    let reloads = async {
        if let Some(program) = program {
            reload::reload_on_hangup(&mut hangup, program, &mut successor).await;
        }
        std::future::pending().await
    };
    let is_graceful = tokio::select! {
        biased;
        _ = interrupt.recv() => false,
        _ = terminate.recv() => true,
        never = reloads => never,
    };
    if is_graceful {
        proxy.stop_accepting();
        drop(lock);
        schedule_retirement(&proxy, settings.retire_after);
        tokio::select! {
            // A command may have disconnected the last client.
            () = proxy.wait_until_empty() => {
                let _ = tokio::time::timeout(RESULT_TIMEOUT, running.closed()).await;
            }
            _ = interrupt.recv() => if pid_file.is_some() {
                hold.finish_transactions(&proxy, settings.drain_timeout).await;
            }
        }
    } else if let Some(mut successor) = successor {
        let _ = successor.start_kill();
    } else if pid_file.is_some() {
        hold.finish_transactions(&proxy, settings.drain_timeout).await;
    }
    proxy.shutdown().await;
    reporter.abort();
    let client = leader.borrow().clone();
    report_clients::report_shutdown(client, &name).await;
    Ok(())
}

fn log_ports(settings: &Settings) {
    for cluster in &settings.clusters {
        let [rw, ro] =
            [cluster.rw, cluster.ro].map(|a| a.map(|a| a.to_string()).unwrap_or_default());
        info!(cluster = cluster.name, rw, ro, "listening for client connections");
    }
}

/// Starts the time after which a replaced process disconnects its clients.
fn schedule_retirement(proxy: &Proxy, retire_after: Option<Duration>) {
    info!(
        clients = proxy.client_count(),
        "stopped accepting connections; waiting for clients to disconnect"
    );
    if let Some(delay) = retire_after {
        let stats = proxy.stats();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            info!("retire_ms has passed; disconnecting clients between transactions");
            stats.retire(None).await;
        });
    }
}

/// Makes the proxy the first process that the kernel kills when memory runs out.
fn raise_oom_score() {
    if let Err(error) = fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        warn!(%error, "could not raise the OOM score of the proxy; the kernel may kill another process \
             first");
    }
}

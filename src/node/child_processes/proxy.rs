//! Supervises the node's proxy process and issues its certificate. The proxy is a separate process,
//! so that a flood of clients or memory exhaustion cannot affect a lease. It is restarted when it
//! exits, and keeps running while the daemon is down.

use std::path::PathBuf;
use std::time::Duration;

use quorate_config::{Config, Role};
use quorate_domain::state::alarm::AlarmCode;
use quorate_host::atomic_file;
use quorate_host::runtime::sleep_until_tick;
use quorate_host::watch::Receiver;
use quorate_net::{NodeCertificates, NodeIdentity};
use quorate_proxy::daemon;
use tokio::time::timeout;
use tracing::warn;

use crate::alarms::NodeAlarms;
use crate::child_processes::{proxy_processes, supervisor};

/// Interval between checks of whether the proxy's TLS certificate must be reissued because the
/// shared secret has changed.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the proxy, and stops all of its processes with the node. Those that an earlier daemon
/// started are not children of this one.
pub(crate) async fn run(
    config: Config,
    identity: NodeIdentity,
    alarms: NodeAlarms,
    mut stopping: Receiver<bool>,
) {
    let current = supervise(&config, identity, &alarms, stopping.clone());
    let replaced = async {
        if stopping.wait_for(|stop| *stop).await.is_ok() {
            proxy_processes::stop_all(&config.file).await;
        }
    };
    tokio::join!(current, replaced);
}

/// Reports the proxy's alarm to the leader, for a node that has no member to report it.
async fn report_alarm(config: Config, alarms: NodeAlarms) {
    let mut alarms = alarms.subscribe();
    loop {
        let current = alarms.borrow_and_update().clone();
        let report = async {
            if let Some(alarm) = current.iter().find(|a| a.code == AlarmCode::ChildProcess) {
                daemon::report_start_failure(&config, &alarm.text).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = report => {}
            () = alarms.changed_or_pending() => {}
        }
    }
}

/// Keeps the proxy running until the whole node is stopped. If only the daemon exits, the proxy
/// keeps running, and the next daemon starts a new one that takes over its ports.
async fn supervise(
    config: &Config,
    identity: NodeIdentity,
    alarms: &NodeAlarms,
    stopping: Receiver<bool>,
) {
    if !config.has_role(Role::Proxy) {
        return;
    }
    // Write the certificate before the proxy starts, but do not wait for a slow disk.
    let issuer = ProxyCertIssuer::new(config, identity);
    let _ = timeout(supervisor::RESTART_BACKOFF_MIN, issuer.write()).await;
    tokio::spawn(issuer.run());
    if config.members.is_empty() {
        tokio::spawn(report_alarm(config.clone(), alarms.clone()));
    }
    supervisor::supervise("proxy", &config.file, alarms, stopping).await;
}

/// Issues the certificate that the proxy presents to its clients, from the same CA as the
/// PostgreSQL servers' certificates.
#[derive(Clone)]
struct ProxyCertIssuer {
    file: PathBuf,
    names: Vec<String>,
    identity: NodeIdentity,
}

impl ProxyCertIssuer {
    fn new(config: &Config, identity: NodeIdentity) -> Self {
        let listen = config.proxy.iter().map(|proxy| proxy.listen);
        let listen = listen.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string());
        let members = config.members.iter().flat_map(|member| {
            let host = member.address.host().to_owned();
            [host].into_iter().chain(member.certificate_names.iter().cloned())
        });
        let mut names = vec![config.node.advertise.host().to_owned()];
        for name in listen.chain(members) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        Self { file: config.node.data_dir.join(daemon::CERTIFICATE_FILE), names, identity }
    }

    async fn run(self) {
        loop {
            sleep_until_tick(CERTIFICATE_CHECK_INTERVAL).await;
            self.write().await;
        }
    }

    async fn write(&self) {
        let Some(keys) = self.identity.certificates() else { return };
        let issuer_clone = self.clone();
        let written = tokio::task::spawn_blocking(move || issuer_clone.write_with(&keys)).await;
        if let Ok(Err(why)) = written {
            warn!(why, file = %self.file.display(), "could not write a new certificate for the proxy");
        }
    }

    /// Writes the certificate and the key to one file, so that they always match. An existing
    /// certificate for the same names and CA is kept.
    fn write_with(&self, keys: &NodeCertificates) -> Result<(), String> {
        let (file, authority) = (self.file.with_file_name(daemon::CA_FILE), keys.ca_pem());
        if atomic_file::read(&file).ok().flatten().as_ref() != Some(&authority) {
            atomic_file::write(&file, &authority, 0o644).map_err(|error| error.to_string())?;
        }
        let (chain, key) =
            keys.issue_server_certificate(&self.names).map_err(|error| error.to_string())?;
        let old = atomic_file::read(&self.file).ok().flatten().unwrap_or_default();
        if old.lines().next() == chain.lines().next() {
            return Ok(());
        }
        let both = format!("{chain}{key}");
        atomic_file::write(&self.file, &both, 0o600).map_err(|error| error.to_string())
    }
}

//! Supervises the node's proxy process and issues its certificate. The proxy is a separate process,
//! so that a flood of clients or memory exhaustion cannot affect a lease. It is restarted when it
//! exits, and keeps running while the daemon is down.

use std::path::PathBuf;
use std::time::Duration;

use quorate_config::{Config, Role};
use quorate_host::small_file;
use quorate_net::{Identity, Keys};
use quorate_proxy::daemon;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::child;

/// Interval between checks of whether a new secret requires a new certificate.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Keeps the proxy running until the whole node is stopped. If only the daemon exits, the proxy
/// keeps running, and the next daemon starts a new one that takes over its ports.
pub(super) async fn keep(
    config: &Config,
    identity: Identity,
    stopping: quorate_host::watch::Receiver<bool>,
) {
    if !config.has_role(Role::Proxy) {
        return;
    }
    // Write the certificate before the proxy starts, but do not wait for a slow disk.
    let certifier = Certifier::new(config, identity);
    let _ = timeout(child::PAUSE_MIN, certifier.write()).await;
    tokio::spawn(certifier.run());
    child::keep("proxy", &config.file, stopping).await;
}

/// Issues the certificate that the proxy presents to its clients, from the same CA as the
/// PostgreSQL servers' certificates.
#[derive(Clone)]
struct Certifier {
    file: PathBuf,
    names: Vec<String>,
    identity: Identity,
}

impl Certifier {
    fn new(config: &Config, identity: Identity) -> Self {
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
        Self { file: config.node.data_dir.join(daemon::CERTIFICATE), names, identity }
    }

    async fn run(self) {
        loop {
            sleep(LOOK_EVERY).await;
            self.write().await;
        }
    }

    async fn write(&self) {
        let Some(keys) = self.identity.keys() else { return };
        let own = self.clone();
        let written = tokio::task::spawn_blocking(move || own.write_by(&keys)).await;
        if let Ok(Err(why)) = written {
            warn!(why, file = %self.file.display(), "the proxy has no new certificate");
        }
    }

    /// Writes the certificate and the key to one file, so that they always match. An existing
    /// certificate for the same names and CA is kept.
    fn write_by(&self, keys: &Keys) -> Result<(), String> {
        let (file, authority) = (self.file.with_file_name(daemon::AUTHORITY), keys.authority());
        if small_file::read(&file).ok().flatten().as_ref() != Some(&authority) {
            small_file::write(&file, &authority, 0o644).map_err(|error| error.to_string())?;
        }
        let (chain, key) = keys.certificate_for(&self.names).map_err(|error| error.to_string())?;
        let old = small_file::read(&self.file).ok().flatten().unwrap_or_default();
        if old.lines().next() == chain.lines().next() {
            return Ok(());
        }
        let both = format!("{chain}{key}");
        small_file::write(&self.file, &both, 0o600).map_err(|error| error.to_string())
    }
}

//! The proxy of the node: a process of its own, so that neither a flood of clients nor a want of memory
//! touches a lease. It is started again when it ends, and goes on while the daemon is away.

use std::path::PathBuf;
use std::time::Duration;

use quorate_config::{Config, Role};
use quorate_host::small_file;
use quorate_net::{Identity, Keys};
use quorate_proxy::daemon;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::child;

/// How often is looked whether the secret that certificates are made of is another one.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Keeps the proxy running until everything on this node is to stop. Where only the daemon ends it goes on:
/// the next daemon starts another one, which takes over the ports.
pub(super) async fn keep(
    config: &Config,
    identity: Identity,
    stopping: quorate_host::watch::Receiver<bool>,
) {
    if !config.has_role(Role::Proxy) {
        return;
    }
    // It finds its certificate there, unless the disk is slow.
    let certifier = Certifier::new(config, identity);
    let _ = timeout(child::PAUSE_MIN, certifier.write()).await;
    tokio::spawn(certifier.run());
    child::keep("proxy", &config.file, stopping).await;
}

/// Makes the certificate that the proxy shows to its clients, by the authority that vouches for the servers too.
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

    /// Writes certificate and key into one file, so that they always belong together. One that was made for the same
    /// stays.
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

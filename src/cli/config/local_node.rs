//! Finds the control plane when `hactl` is given no endpoint and no API token.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use quorate_client::Holder;
use quorate_config::{Config, NodeSecrets};

use crate::inspect::ps::DEFAULT_CONFIG_PATH;

/// Environment variable that names the node's file if it is not in the usual place.
const CONFIG_VARIABLE: &str = "HACTL_NODE_CONFIG";
/// Paths of the local node's API socket: with the `run_dir` of the example configuration, and with
/// the default.
const USUAL_SOCKETS: [&str; 2] = ["/run/quorate/api.sock", "/var/lib/quorate/run/api.sock"];
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The local node, as described by this host's configuration files.
#[derive(Debug, Default)]
pub(crate) struct LocalNode {
    /// Paths at which the node's API socket may be.
    pub(crate) sockets: Vec<String>,
    config: Option<Config>,
}

impl LocalNode {
    pub(crate) fn find() -> Self {
        let given = std::env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty());
        let path = given.as_ref().map_or(Path::new(DEFAULT_CONFIG_PATH), Path::new);
        let config = Config::load(path).ok();
        let usual = USUAL_SOCKETS.into_iter().filter(|_| given.is_none()).map(str::to_owned);
        let own = config.iter().map(|config| config.node.run_dir.join("api.sock"));
        let sockets = usual.chain(own.map(|path| path.display().to_string())).collect();
        Self { sockets, config }
    }

    /// Returns the addresses of the controllers in the node's file.
    pub(crate) fn controllers(&self) -> Vec<String> {
        let controllers = self.config.iter().flat_map(|config| &config.controllers);
        controllers.map(|controller| controller.address.to_string()).collect()
    }

    /// Returns credentials from the node's shared secret, if this user can read it. With them root
    /// reaches a closed API while the local daemon is down or starting.
    pub(crate) fn credentials(&self) -> Option<Holder> {
        let secrets = NodeSecrets::load(self.config.as_ref()?).ok()?;
        Holder::from_secrets(&secrets.control_plane, &secrets.ca_seeds()).ok()
    }
}

/// Returns the endpoint of last resort: the demo's first node if it runs, or else the usual port.
pub(crate) fn default_endpoint() -> String {
    let on = |port| SocketAddr::from(([127, 0, 0, 1], port));
    listening_or(on(7401), on(7400)).to_string()
}

fn listening_or(address: SocketAddr, other: SocketAddr) -> SocketAddr {
    TcpStream::connect_timeout(&address, PROBE_TIMEOUT).map_or(other, |_| address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_preferred_only_while_it_listens() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (demo, usual) = (listener.local_addr().unwrap(), "127.0.0.1:1".parse().unwrap());
        assert_eq!(listening_or(demo, usual), demo);
        drop(listener);
        assert_eq!(listening_or(demo, usual), usual);
    }
}

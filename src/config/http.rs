//! Section `[http]`: the listener for health checks and metrics.

use std::net::{IpAddr, SocketAddr};

use crate::parse::is_host;
use crate::parse::section::Section;
use crate::{Config, ConfigProblem};

/// Default HTTP port, the one that tools written for Patroni use.
pub const HTTP_PORT: u16 = 8008;

/// Settings of a node's HTTP server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// Listen address of the node's HTTP server; `None` disables it.
    pub listen: Option<SocketAddr>,
    /// Whether the HTTP listen address was set in the configuration file rather than defaulted.
    pub listen_is_explicit: bool,
    /// Additional host names of the node under which HTTP clients may read more than health checks.
    pub names: Vec<String>,
    /// Whether cluster status and configuration are readable over HTTP without authentication even
    /// after `hactl access close` has restricted the control API.
    pub open: bool,
    /// Whether `/cluster`, `/history` and `/config` are readable without a token while the API is
    /// closed. If unset, they are where the control plane was closed by `initial_access`.
    pub patroni_reads: Option<bool>,
}

/// Reads the `[http]` section. The default listen address is `host`.
pub(super) fn read(mut s: Section, host: IpAddr, problems: &mut Vec<ConfigProblem>) -> HttpConfig {
    let text = s.text("listen", "\"0.0.0.0:8008\"");
    let listen_is_explicit = text.is_some();
    let listen = match text.as_deref() {
        None => Some(SocketAddr::new(host, HTTP_PORT)),
        Some("off") => None,
        Some(text) => match text.parse::<SocketAddr>() {
            Ok(listen) if listen.port() > 0 => Some(listen),
            _ => {
                let hint = "use the format IP:PORT, or \"off\" to disable the HTTP server";
                s.refuse("listen", format!("{text:?}"), "is not an IP address with a port", hint);
                None
            }
        },
    };
    let names = s.texts("names", "[\"pg1.example.org\"]");
    if let Some(name) = names.iter().find(|name| !is_host(name)) {
        let hint = "list host names of this node, without ports";
        s.refuse("names", format!("{name:?}"), "is not a host name", hint);
    }
    let open = s.flag("open", false);
    let patroni_reads = s.has("patroni_reads").then(|| s.flag("patroni_reads", false));
    s.finish(problems);
    HttpConfig { listen, listen_is_explicit, names, open, patroni_reads }
}

/// Disables the HTTP server if its default port is used by another configured server, so that an
/// existing configuration keeps working.
pub(super) fn disable_on_port_conflict(config: &mut Config) {
    let members = config.members.iter();
    let member_ports =
        members.flat_map(|m| [Some(m.address.port()), m.http_listen.map(|l| l.port())]);
    let proxy_ports =
        config.proxy.iter().flat_map(|proxy| proxy.ports()).map(|(_, port)| Some(port));
    let mut taken =
        member_ports.chain(proxy_ports).chain([Some(config.node.listen.port())]).flatten();
    if !config.http.listen_is_explicit && taken.any(|port| port == HTTP_PORT) {
        config.http.listen = None;
    }
}

/// Returns a warning if the HTTP server was disabled because its default port is taken.
pub(super) fn port_conflict_warning(config: &Config) -> Option<ConfigProblem> {
    let disabled = !config.http.listen_is_explicit && config.http.listen.is_none();
    let problem = "health checks, metrics and the web UI are disabled because another option uses the \
         default port 8008";
    let hint = "in [http], set listen to a free port, or to \"off\" to silence this warning";
    disabled.then(|| ConfigProblem::new("http.listen", "", problem, hint))
}

//! The check of the proxy's ports in `hanode check`.

use std::io::ErrorKind;
use std::net::SocketAddr;

use quorate_config::{ConfigProblem, ProxyConfig};
use socket2::{Domain, Socket, Type};

use crate::routing::siblings;

/// Returns a warning for each port of the proxy on which another program listens.
pub fn busy_ports(proxy: &ProxyConfig) -> Vec<ConfigProblem> {
    let problem = "is in use by another program, so the proxy cannot start";
    let hint = "stop that program (`ss -ltnp` shows it), or choose another port";
    let busy = proxy.ports().filter(|(_, port)| is_taken(proxy.address(*port)));
    busy.map(|(option, port)| ConfigProblem::new(option, port, problem, hint)).collect()
}

fn is_taken(address: SocketAddr) -> bool {
    // A socket that does not listen takes no connections, and does not hinder a starting proxy.
    let bound = Socket::new(Domain::for_address(address), Type::STREAM, None).and_then(|socket| {
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())
    });
    bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse) && !siblings::has_proxy(address)
}

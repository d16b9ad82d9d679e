//! Allocates loopback addresses so that concurrent tests do not collide.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

/// API port of every node. It is below the ephemeral range (`ip_local_port_range`), so no outgoing
/// connection can take it while a node is down.
pub const API_PORT: u16 = 17_400;
/// PostgreSQL port of every member.
pub const SQL_PORT: u16 = 15_432;

/// Whether `scripts/run-test.sh` has given this test its own network namespace.
pub(crate) fn has_own_network() -> bool {
    std::env::var_os("QUORATE_TEST_OWN_NETWORK").is_some()
}

/// A loopback subnet, `127.x.y.0/24`, reserved for this process until dropped.
pub struct Loopback {
    prefix: String,
    _claim: UnixListener,
}

impl Loopback {
    /// Reserves an unused subnet. In a network namespace of its own, every test gets the same one.
    pub fn take() -> Loopback {
        let first = if has_own_network() { 0 } else { std::process::id() };
        for i in 0..40_000u32 {
            let n = first.wrapping_add(i) % 40_000;
            let prefix = format!("127.{}.{}", 64 + n / 250, 1 + n % 250);
            // An abstract socket name belongs to the network namespace, like the addresses.
            let name = SocketAddr::from_abstract_name(format!("quorate-test-subnet-{prefix}"));
            let Ok(claim) = UnixListener::bind_addr(&name.expect("a short name")) else { continue };
            // Skip subnets in which leftover processes of an earlier test still listen.
            let free = (1..=9).all(|host| {
                [API_PORT, SQL_PORT]
                    .iter()
                    .all(|port| TcpListener::bind(format!("{prefix}.{host}:{port}")).is_ok())
            });
            if free {
                return Loopback { prefix, _claim: claim };
            }
        }
        panic!("no loopback subnet is free");
    }

    /// Returns the address of host `n`, counted from 1.
    pub fn host(&self, n: usize) -> String {
        format!("{}.{n}", self.prefix)
    }
}

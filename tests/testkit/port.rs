//! Allocates free TCP ports for test servers.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// First port to use. The range is below the ephemeral ports, which the kernel could assign before
/// the server binds.
const FIRST_PORT: u16 = 20_000;
const PORT_COUNT: u16 = 12_000;
/// Number of ports that a process tries before it reaches the block of another process.
const PORTS_PER_PROCESS: u16 = 16;

/// Returns a port that is unused now and that no other test takes while this process runs.
pub fn free_port() -> u16 {
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    let own =
        (std::process::id() % u32::from(PORT_COUNT / PORTS_PER_PROCESS)) as u16 * PORTS_PER_PROCESS;
    loop {
        let port =
            FIRST_PORT + own.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)) % PORT_COUNT;
        // An abstract Unix socket name reserves the port until this process exits.
        let name = SocketAddr::from_abstract_name(format!("quorate-test-port-{port}"));
        if let Ok(claim) = UnixListener::bind_addr(&name.expect("the socket name is short enough"))
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            std::mem::forget(claim);
            return port;
        }
    }
}

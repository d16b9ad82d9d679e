//! A port for a server of a test.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// Below those that the kernel gives to outgoing connections: it could give one away before the server has it.
const FIRST: u16 = 20_000;
const COUNT: u16 = 12_000;
/// So many are tried by one process before it comes to those of another.
const EACH: u16 = 16;

/// A port that nobody uses now, and that no other test takes while this one runs.
pub fn free_port() -> u16 {
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    let own = (std::process::id() % u32::from(COUNT / EACH)) as u16 * EACH;
    loop {
        let port = FIRST + own.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)) % COUNT;
        // A name that the kernel gives to one process, until that ends.
        let name = SocketAddr::from_abstract_name(format!("quorate-test-port-{port}"));
        if let Ok(claim) = UnixListener::bind_addr(&name.expect("a short name"))
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            std::mem::forget(claim);
            return port;
        }
    }
}

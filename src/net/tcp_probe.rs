//! Probes whether a host accepts TCP connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpSocket;

use quorate_host::resolver;
use quorate_host::runtime::{BootRuntime, Runtime as _};

/// Starts a TCP handshake with `address` and aborts it. The host's kernel responds, whatever its
/// processes are doing, and does not wake the listening process.
///
/// # Errors
/// `ConnectionRefused` means that nothing listens on the port. `TimedOut` means no response within
/// `deadline`, or no route. Any other error says nothing about the host.
pub async fn probe_tcp(address: &str, deadline: Duration) -> io::Result<()> {
    // A DNS timeout says nothing about the host.
    let unknown = |_| io::Error::other("timed out resolving the host name");
    let addresses = BootRuntime::timeout(deadline, resolver::resolve_socket_addrs(address))
        .await
        .map_err(unknown)??;
    let connected = BootRuntime::timeout(deadline, probe_any(&addresses)).await;
    match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(()) => Ok(()),
        Err(error) if is_unreachable(&error) => Err(io::ErrorKind::TimedOut.into()),
        Err(error) => Err(error),
    }
}

/// Checks whether the host's neighbors no longer reach it, or the route to its zone is gone.
fn is_unreachable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable)
}

/// Probes the addresses in order until one responds. Returns the last error if none does.
async fn probe_any(addresses: &[SocketAddr]) -> io::Result<()> {
    let mut result = Err(io::Error::new(io::ErrorKind::InvalidInput, "the host has no address"));
    for address in addresses {
        result = probe_address(*address).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn probe_address(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Delay the last ACK of the handshake and close with RST, as HAProxy's TCP checks do. The
    // connection then never reaches the listener's accept queue. Without these options the probe
    // still works.
    let _ = SockRef::from(&socket).set_tcp_quickack(false);
    let _ = socket.set_zero_linger();
    socket.connect(address).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn probe_distinguishes_open_and_closed_ports() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        probe_tcp(&address, TIMEOUT).await.unwrap();
        drop(listener);
        let error = probe_tcp(&address, TIMEOUT).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn probe_does_not_reach_the_listening_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        const PROBES: usize = 20;
        for _ in 0..PROBES {
            probe_tcp(&address, TIMEOUT).await.unwrap();
        }
        // The delayed ACK of a probe is sent after all if this thread is descheduled for long.
        let accepted = listener.incoming().take_while(Result::is_ok).count();
        assert!(accepted < PROBES / 2, "{accepted} probes were accepted");
    }

    #[tokio::test]
    async fn full_backlog_times_out() {
        // Fill the backlog of a listener that never accepts, so that the kernel ignores further
        // SYNs.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(1).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut held = Vec::new();
        let error = loop {
            assert!(held.len() < 10, "the listen backlog never filled up");
            let short = Duration::from_millis(200);
            match tokio::time::timeout(short, TcpStream::connect(&address)).await {
                Ok(connected) => held.push(connected.unwrap()),
                Err(_) => break probe_tcp(&address, short).await.unwrap_err(),
            }
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn malformed_address_is_invalid_input() {
        let error = probe_tcp("no port", TIMEOUT).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}

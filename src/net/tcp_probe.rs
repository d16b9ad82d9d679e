//! Probes whether a host accepts TCP connections.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

use quorate_host::resolver;

/// Connects to `address` and disconnects. The host's kernel responds, whatever its processes are
/// doing.
///
/// # Errors
/// `ConnectionRefused` means that nothing listens on the port. `TimedOut` means no response within
/// `deadline`. Any other error says nothing about the host.
pub async fn probe_tcp(address: &str, deadline: Duration) -> io::Result<()> {
    // A DNS timeout says nothing about the host.
    let unknown = |_| io::Error::other("timed out resolving the host name");
    let addresses = tokio::time::timeout(deadline, resolver::resolve_socket_addrs(address))
        .await
        .map_err(unknown)??;
    let connected = tokio::time::timeout(deadline, TcpStream::connect(addresses.as_slice())).await;
    match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(_) => Ok(()),
        // Its neighbors on the network can no longer reach the host.
        Err(error) if error.kind() == io::ErrorKind::HostUnreachable => {
            Err(io::ErrorKind::TimedOut.into())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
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

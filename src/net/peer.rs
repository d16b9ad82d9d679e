//! Information about the caller of an RPC, from its connection and its metadata.

use std::net::SocketAddr;

/// Metadata key for the API token, sent as `Bearer TOKEN`.
pub const AUTHORIZATION_HEADER: &str = "authorization";
/// Metadata key for the address of the node to which a call should be forwarded.
pub const FORWARD_TO_HEADER: &str = "quorate-for-node";

/// The peer of a connection, as far as the transport identifies it. Every incoming request has this
/// in its extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerInfo {
    /// The peer's address. `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    pub transport: PeerTransport,
}

/// The transport that a peer connected through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerTransport {
    /// Plaintext TCP, which can be read and modified in transit.
    Plain,
    /// A TCP connection encrypted with TLS.
    Encrypted {
        /// ID of the shared secret with which the peer authenticated as a node of this control
        /// plane, if it did.
        node: Option<u64>,
    },
    /// The local Unix socket, which only root and the daemon's user may open.
    Socket {
        /// The peer's user ID, as reported by the kernel.
        user: u32,
    },
}

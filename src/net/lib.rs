//! Networking between nodes: gRPC connections, listeners, TLS and authentication.
//!
//! This is the only crate that dials or listens for other nodes. It defines the settings of every
//! gRPC connection, which callers may use which service, and when an unresponsive connection is
//! replaced.

#![forbid(unsafe_code)]
// This crate uses the real network.
#![allow(clippy::disallowed_methods)]

mod accept;
mod browser;
mod channel_pool;
mod coalesce;
mod connection;
mod connector;
mod custom_certificate;
mod dial;
mod https_certificate;
mod identity;
mod node_certificates;
mod open_call;
mod overlapping;
mod own_address;
mod peer;
mod peer_secrets;
mod serve;
mod service_slot;
mod tcp_probe;
mod tls_policy;

pub use channel_pool::{ChannelId, ChannelPool};
pub use custom_certificate::CustomCertificate;
pub use dial::{Channel, DialOptions, SOCKET, connect, dial, root_cause, validate_address};
pub use identity::{CallerCredentials, Holder, MACHINE_HEADER, NodeIdentity};
pub use node_certificates::{CaSeed, NodeCertificates};
pub use open_call::OpenCall;
pub use own_address::{interface_addresses, local_addresses};
pub use peer::{AUTHORIZATION_HEADER, FORWARD_TO_HEADER, PeerInfo, PeerTransport};
pub use peer_secrets::PeerSecrets;
pub use serve::{Listener, bind, bind_socket, http_connections, serve, serve_socket};
pub use service_slot::ServiceSlot;
pub use tcp_probe::probe_tcp;
pub use tls_policy::TlsPolicy;

/// Name of the Unix socket in a node's `run_dir`, for root and the daemon's user.
pub const API_SOCKET: &str = "api.sock";

/// An error in connecting to a node or in listening for connections.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not listen on {address}: {source}{}", in_use_hint(.source))]
    Bind { address: String, source: std::io::Error },
    #[error("invalid address {address:?}: expected host:port")]
    Address { address: String },
    /// The connection could not be established.
    #[error("{reason}")]
    Connect {
        /// The root cause of the connection failure.
        reason: String,
    },
    /// The control plane name or the token is not a valid gRPC header value. The message never
    /// includes the token.
    #[error("the {what} must be one or more visible ASCII characters")]
    Identity {
        /// Which value is invalid: the control plane name or the token.
        what: &'static str,
    },
    /// The CA certificate is invalid.
    #[error("could not read the control plane's CA certificate: {source}")]
    Authority { source: Box<dyn std::error::Error + Send + Sync> },
    /// The node's certificates could not be generated.
    #[error("could not generate this node's certificates: {source}")]
    Keys { source: Box<dyn std::error::Error + Send + Sync> },
}

/// The peer is not a node of this control plane, or does not use TLS although it is required.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("{0}")]
struct UntrustedPeer(&'static str);

impl UntrustedPeer {
    /// Finds an untrusted-peer error in the source chain of a failed gRPC call.
    fn find_in(status: &tonic::Status) -> Option<Self> {
        let mut cause = std::error::Error::source(status);
        while let Some(error) = cause {
            if let Some(untrusted) = error.downcast_ref::<Self>() {
                return Some(*untrusted);
            }
            cause = error.source();
        }
        None
    }
}

fn in_use_hint(e: &std::io::Error) -> &'static str {
    if e.kind() == std::io::ErrorKind::AddrInUse {
        " (is another hanode or another program using this port?)"
    } else {
        ""
    }
}

//! The way between nodes: the only place that dials them, and that listens for them.
//!
//! Owns the settings of every gRPC connection, who may call which service, and what becomes of a
//! connection on which nobody answers. Imports the resolver only.
//!
//! ```text
//!   identity    what a caller shows, and which services are open to whom
//!   keys        the certificates of nodes, made of the shared secret
//!   certificate one of the operator's own, for people and programs
//!   met         which secret the other nodes have
//!   protection  whether plain connections between nodes are allowed, and who has them
//!   dial        a connection to a node
//!   connector   how it is made: encrypted where both can
//!   knock       whether a machine takes connections
//!   calls       calls with a deadline, over connections that are kept, and dialled anew if silent
//!   serve       the port, and the server behind it
//!   accept      the connections that it takes, encrypted and plain ones on one port
//!   connection  a connection, encrypted or not
//!   peer        what a call tells of its caller
//!   place       where a service is that comes and goes
//! ```

// The place that talks to the real network.
#![allow(clippy::disallowed_methods)]

mod accept;
mod browser;
mod calls;
mod certificate;
mod connection;
mod connector;
mod dial;
mod identity;
mod keys;
mod knock;
mod met;
mod peer;
mod place;
mod protection;
mod serve;

pub use calls::Calls;
pub use certificate::OwnCertificate;
pub use dial::{Channel, DialOptions, SOCKET, cause, check, connect, dial};
pub use identity::{Caller, Holder, Identity};
pub use keys::{Keys, Seed};
pub use knock::knock;
pub use met::Met;
pub use peer::{FOR_NODE, KEY, Peer, Way};
pub use place::Place;
pub use protection::Protection;
pub use serve::{Listener, bind, bind_socket, http_connections, serve, serve_socket};

/// The socket below the `run_dir` of a node by which root and the user of the daemon call it.
pub const API_SOCKET: &str = "api.sock";

/// Why there is no way to a node, or from others to this one.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The port cannot be listened on.
    #[error("cannot listen on {address}: {source}{}", in_use_hint(.source))]
    Bind {
        /// The address as it was given.
        address: String,
        /// What the system says.
        source: std::io::Error,
    },
    /// The address is none.
    #[error("{address:?} is not an address of the form host:port")]
    Address {
        /// The text.
        address: String,
    },
    /// Nobody takes the connection.
    #[error("{why}")]
    Connect {
        /// The innermost reason.
        why: String,
    },
    /// The name or the token cannot be sent. The token is not shown.
    #[error("the {what} may contain only visible ASCII characters, and at least one")]
    Identity {
        /// Which of the two.
        what: &'static str,
    },
    /// It is no certificate.
    #[error("the certificate of the control plane's authority cannot be read: {source}")]
    Authority {
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The certificates could not be made.
    #[error("the certificates of this node cannot be made: {source}")]
    Keys {
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The other side is no node of this control plane, or does not encrypt where that is required.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("{0}")]
struct Stranger(&'static str);

impl Stranger {
    /// The one that made a call fail, if so.
    fn among(status: &tonic::Status) -> Option<Self> {
        let mut cause = std::error::Error::source(status);
        while let Some(error) = cause {
            if let Some(stranger) = error.downcast_ref::<Self>() {
                return Some(*stranger);
            }
            cause = error.source();
        }
        None
    }
}

fn in_use_hint(e: &std::io::Error) -> &'static str {
    if e.kind() == std::io::ErrorKind::AddrInUse {
        " (is another hanode, or another program, running on this port?)"
    } else {
        ""
    }
}

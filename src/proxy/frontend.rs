//! The client side of a connection: listening, TLS and the startup packet.

pub(crate) mod certificate;
pub(crate) mod handshake;
pub(crate) mod listener;
pub(crate) mod proxy_protocol;
pub(crate) mod startup;
mod thread_balancer;
pub(crate) mod tls_passthrough;
mod unix_socket;

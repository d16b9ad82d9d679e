//! Splits a client's startup message into the part that pooled server connections share and the
//! part specific to the client.

use std::sync::Arc;

use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::backend;

use crate::frontend::startup::{ReplicationMode, StartupMessage};

/// The protocol version of pooled connections.
const SERVER_PROTOCOL_VERSION: u32 = 3 << 16;
/// The newest protocol version (3.2) accepted from pooled clients. It differs from 3.0 only in
/// longer cancel keys, which the proxy issues itself.
const CLIENT_PROTOCOL_VERSION_MAX: u32 = SERVER_PROTOCOL_VERSION | 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PooledStartup {
    /// The startup message for servers, without `application_name`.
    pub(crate) start: Arc<StartupMessage>,
    /// The client's `application_name`.
    pub(crate) application: Option<Vec<u8>>,
    /// NegotiateProtocolVersion, if the client requested an unsupported version or option.
    /// Otherwise empty.
    pub(crate) negotiation: Vec<u8>,
    /// Length of the secret in the client's cancel key.
    pub(crate) secret_bytes: usize,
}

impl PooledStartup {
    pub(crate) fn new(start: &StartupMessage) -> Self {
        let body = start.raw.get(4..).unwrap_or_default();
        let (version, rest) = body.split_first_chunk::<4>().unwrap_or((&[0, 3, 0, 0], &[]));
        let texts: Vec<&[u8]> = rest.split(|b| *b == 0).collect();
        let (mut pairs, mut options, mut application) = (Vec::new(), Vec::new(), None);
        for pair in texts.chunks_exact(2).filter(|pair| !pair[0].is_empty()) {
            let (name, value) = (pair[0], pair[1]);
            match name {
                b"application_name" => application = Some(value.to_vec()),
                name if name.starts_with(b"_pq_.") => options.push(name),
                _ => pairs.push((name, value)),
            }
        }
        // Parameter order must not keep clients from sharing connections.
        pairs.sort_unstable();
        let pairs = pairs.into_iter().flat_map(|(name, value)| [name, b"\0", value, b"\0"]);
        let body = [
            &SERVER_PROTOCOL_VERSION.to_be_bytes()[..],
            &pairs.collect::<Vec<_>>().concat(),
            b"\0",
        ]
        .concat();
        let raw = [&(body.len() as u32 + 4).to_be_bytes()[..], &body].concat();
        let wanted = u32::from_be_bytes(*version);
        let negotiated = wanted.min(CLIENT_PROTOCOL_VERSION_MAX);
        let wants_more = wanted > negotiated || !options.is_empty();
        let version = if wants_more { negotiate(negotiated, &options) } else { Vec::new() };
        let secret_bytes = if negotiated == CLIENT_PROTOCOL_VERSION_MAX { 32 } else { 4 };
        let start = StartupMessage { raw, replication: ReplicationMode::No, ..start.clone() };
        Self { start: Arc::new(start), application, negotiation: version, secret_bytes }
    }
}

/// Adds `application_name` to a [`PooledStartup::start`].
pub(super) fn with_application_name(start: &StartupMessage, name: &[u8]) -> StartupMessage {
    start.with_parameters(&[&b"application_name\0"[..], name, b"\0"].concat())
}

/// NegotiateProtocolVersion (PostgreSQL manual, section 55.7).
fn negotiate(negotiated: u32, options: &[&[u8]]) -> Vec<u8> {
    let count = (options.len() as u32).to_be_bytes();
    let names = options.iter().flat_map(|name| [name, &b"\0"[..]]).collect::<Vec<_>>().concat();
    message(
        backend::NEGOTIATE_PROTOCOL_VERSION,
        &[&negotiated.to_be_bytes()[..], &count, &names].concat(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::startup::{StartupPacket, encode_packet, parse};

    fn startup(minor: u8, parameters: &[(&str, &str)]) -> PooledStartup {
        let mut packet = encode_packet(parameters);
        packet[7] = minor;
        match parse(&packet) {
            Ok(StartupPacket::Startup(start)) => PooledStartup::new(&start),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn application_name_does_not_prevent_sharing() {
        let one = startup(0, &[("user", "app"), ("database", "x"), ("application_name", "one")]);
        let two = startup(0, &[("database", "x"), ("application_name", "two"), ("user", "app")]);
        assert_eq!(one.start, two.start);
        assert_eq!(two.application.as_deref(), Some(&b"two"[..]));
        assert!(matches!(parse(&one.start.raw), Ok(StartupPacket::Startup(_))));
        assert!(one.negotiation.is_empty());
        assert_ne!(one.start, startup(0, &[("user", "app"), ("database", "y")]).start);
    }

    #[test]
    fn newer_protocol_gets_negotiate_protocol_version() {
        let newer = startup(3, &[("user", "app"), ("_pq_.more", "1")]);
        assert_eq!(
            newer.negotiation,
            message(backend::NEGOTIATE_PROTOCOL_VERSION, b"\0\x03\0\x02\0\0\0\x01_pq_.more\0")
        );
        assert_eq!(newer.start, startup(0, &[("user", "app")]).start);
    }
}

//! Splits a client's startup message into the part that pooled server connections share and the
//! part specific to the client.

use std::sync::Arc;

use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::backend;

use crate::opening::{Replication, Start};

/// The protocol version of pooled connections.
const VERSION: u32 = 3 << 16;
/// The newest version for clients. It differs only in longer cancel keys, which the proxy issues itself.
const NEWEST: u32 = VERSION | 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Startup {
    /// The startup message for servers, without `application_name`.
    pub(crate) start: Arc<Start>,
    /// The client's `application_name`.
    pub(crate) application: Option<Vec<u8>>,
    /// NegotiateProtocolVersion, if the client requested an unsupported version or option.
    /// Otherwise empty.
    pub(crate) version: Vec<u8>,
    /// Length of the secret in the client's cancel key.
    pub(crate) secret_bytes: usize,
}

impl Startup {
    pub(crate) fn of(start: &Start) -> Self {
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
        let body =
            [&VERSION.to_be_bytes()[..], &pairs.collect::<Vec<_>>().concat(), b"\0"].concat();
        let raw = [&(body.len() as u32 + 4).to_be_bytes()[..], &body].concat();
        let wanted = u32::from_be_bytes(*version);
        let spoken = wanted.min(NEWEST);
        let wants_more = wanted > spoken || !options.is_empty();
        let version = if wants_more { negotiate(spoken, &options) } else { Vec::new() };
        let secret_bytes = if spoken == NEWEST { 32 } else { 4 };
        let start = Start { raw, replication: Replication::No, ..start.clone() };
        Self { start: Arc::new(start), application, version, secret_bytes }
    }
}

/// NegotiateProtocolVersion (PostgreSQL manual, section 55.7).
fn negotiate(spoken: u32, options: &[&[u8]]) -> Vec<u8> {
    let count = (options.len() as u32).to_be_bytes();
    let names = options.iter().flat_map(|name| [name, &b"\0"[..]]).collect::<Vec<_>>().concat();
    message(
        backend::NEGOTIATE_PROTOCOL_VERSION,
        &[&spoken.to_be_bytes()[..], &count, &names].concat(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::opening::{Opening, packet, read};

    fn startup(minor: u8, parameters: &[(&str, &str)]) -> Startup {
        let mut packet = packet(parameters);
        packet[7] = minor;
        match read(&packet) {
            Ok(Opening::Start(start)) => Startup::of(&start),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_name_of_an_application_keeps_nobody_apart() {
        let one = startup(0, &[("user", "app"), ("database", "x"), ("application_name", "one")]);
        let two = startup(0, &[("database", "x"), ("application_name", "two"), ("user", "app")]);
        assert_eq!(one.start, two.start);
        assert_eq!(two.application.as_deref(), Some(&b"two"[..]));
        assert!(matches!(read(&one.start.raw), Ok(Opening::Start(_))));
        assert!(one.version.is_empty());
        assert_ne!(one.start, startup(0, &[("user", "app"), ("database", "y")]).start);
    }

    #[test]
    fn a_newer_protocol_is_declined_in_its_own_words() {
        let newer = startup(3, &[("user", "app"), ("_pq_.more", "1")]);
        assert_eq!(newer.version, message(b'v', b"\0\x03\0\x02\0\0\0\x01_pq_.more\0"));
        assert_eq!(newer.start, startup(0, &[("user", "app")]).start);
    }
}

//! PROXY protocol versions 1 and 2, by which a load balancer passes on the client's address.
//! HAProxy's documentation defines the format.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Size of the fixed part of a PROXY protocol version 2 header: signature, version, family and
/// length.
const V2_FIXED_BYTES: usize = 16;
/// Maximum size of the variable part of a PROXY protocol version 2 header: addresses and optional
/// TLVs.
const V2_BODY_BYTES_MAX: usize = 4096;
const V1_SIGNATURE: &[u8] = b"PROXY ";
/// Maximum length in bytes of a PROXY protocol version 1 header line.
const V1_BYTES_MAX: usize = 107;

/// Result of parsing a possibly incomplete PROXY header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxyHeader {
    /// The PROXY protocol header needs at least this many more bytes.
    Incomplete(usize),
    /// The client's address. `None` if the connection is the load balancer's own or the address is
    /// unknown.
    Complete(Option<IpAddr>),
    /// The bytes are not a valid PROXY protocol header.
    Invalid,
}

/// Checks whether the first four bytes of a connection start a PROXY header.
pub(crate) fn starts_header(head: &[u8; 4]) -> bool {
    V1_SIGNATURE.starts_with(head) || V2_SIGNATURE.starts_with(head)
}

/// Parses a PROXY protocol header. Never asks for bytes beyond the header's end.
pub(crate) fn parse_header(bytes: &[u8]) -> ProxyHeader {
    let begins =
        |signature: &[u8]| signature.starts_with(&bytes[..bytes.len().min(signature.len())]);
    match bytes {
        [] => ProxyHeader::Incomplete(1),
        _ if begins(V1_SIGNATURE) => parse_v1(bytes),
        _ if begins(V2_SIGNATURE) => parse_v2(bytes),
        _ => ProxyHeader::Invalid,
    }
}

fn parse_v1(line: &[u8]) -> ProxyHeader {
    match line {
        [.., b'\r', b'\n'] => {}
        _ if line.len() >= V1_BYTES_MAX || line.contains(&b'\n') => return ProxyHeader::Invalid,
        _ if line.len() < V1_SIGNATURE.len() => {
            return ProxyHeader::Incomplete(V1_SIGNATURE.len() - line.len());
        }
        [.., b'\r'] => return ProxyHeader::Incomplete(1),
        _ => return ProxyHeader::Incomplete(2.min(V1_BYTES_MAX - line.len())),
    }
    let Ok(line) = std::str::from_utf8(&line[V1_SIGNATURE.len()..line.len() - 2]) else {
        return ProxyHeader::Invalid;
    };
    let words: Vec<&str> = line.split(' ').collect();
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    match words.as_slice() {
        ["UNKNOWN", ..] => ProxyHeader::Complete(None),
        ["TCP4", from, to, a, b] if is_port(a) && is_port(b) => {
            match (from.parse::<Ipv4Addr>(), to.parse::<Ipv4Addr>()) {
                (Ok(from), Ok(_)) => ProxyHeader::Complete(Some(from.into())),
                _ => ProxyHeader::Invalid,
            }
        }
        ["TCP6", from, to, a, b] if is_port(a) && is_port(b) => {
            match (from.parse::<Ipv6Addr>(), to.parse::<Ipv6Addr>()) {
                (Ok(from), Ok(_)) => ProxyHeader::Complete(Some(from.into())),
                _ => ProxyHeader::Invalid,
            }
        }
        _ => ProxyHeader::Invalid,
    }
}

fn parse_v2(bytes: &[u8]) -> ProxyHeader {
    let Some((head, rest)) = bytes.split_first_chunk::<V2_FIXED_BYTES>() else {
        return ProxyHeader::Incomplete(V2_FIXED_BYTES - bytes.len());
    };
    let [version, family, high, low] = [head[12], head[13], head[14], head[15]];
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !matches!(version, 0x20 | 0x21) || length > V2_BODY_BYTES_MAX || rest.len() > length {
        return ProxyHeader::Invalid;
    }
    if rest.len() < length {
        return ProxyHeader::Incomplete(length - rest.len());
    }
    match (version, family) {
        // The LOCAL command: a health check by the load balancer itself.
        (0x20, _) => ProxyHeader::Complete(None),
        (_, 0x11) => match rest.first_chunk::<12>().and_then(|both| both.first_chunk::<4>()) {
            Some(from) => ProxyHeader::Complete(Some(Ipv4Addr::from(*from).into())),
            None => ProxyHeader::Invalid,
        },
        (_, 0x21) => match rest.first_chunk::<36>().and_then(|both| both.first_chunk::<16>()) {
            Some(from) => ProxyHeader::Complete(Some(Ipv6Addr::from(*from).into())),
            None => ProxyHeader::Invalid,
        },
        // Not TCP over IP, so there is no address to log.
        _ => ProxyHeader::Complete(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn v2_header(version: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = (rest.len() as u16).to_be_bytes();
        [V2_SIGNATURE, &[version, family], &length, rest].concat()
    }

    fn complete(address: &str) -> ProxyHeader {
        ProxyHeader::Complete(Some(address.parse().unwrap()))
    }

    /// Parses a PROXY protocol header as on a real connection, supplying only the bytes that the
    /// parser requests.
    fn parse_incrementally(stream: &[u8]) -> (ProxyHeader, usize) {
        let mut filled = 0;
        loop {
            match parse_header(&stream[..filled]) {
                ProxyHeader::Incomplete(more) if filled + more <= stream.len() => filled += more,
                header => return (header, filled),
            }
        }
    }

    #[test]
    fn both_versions_yield_the_client_address() {
        let four = [&[10, 0, 0, 7, 10, 0, 0, 1, 1, 2, 3, 4][..], b"\x03\0\x04abcd"].concat();
        let six = [[0xfd; 16], [0; 16]].concat();
        let six = [&six[..], &[0; 4]].concat();
        for (header, expected) in [
            (b"PROXY TCP4 10.0.0.7 10.0.0.1 40000 6432\r\n".to_vec(), complete("10.0.0.7")),
            (b"PROXY TCP6 fd00::7 fd00::1 40000 6432\r\n".to_vec(), complete("fd00::7")),
            (b"PROXY UNKNOWN\r\n".to_vec(), ProxyHeader::Complete(None)),
            (b"PROXY UNKNOWN ffff::1 x\r\n".to_vec(), ProxyHeader::Complete(None)),
            (v2_header(0x21, 0x11, &four), complete("10.0.0.7")),
            (v2_header(0x21, 0x21, &six), complete("fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd")),
            (v2_header(0x20, 0, b""), ProxyHeader::Complete(None)),
            (v2_header(0x21, 0x31, &[0; 216]), ProxyHeader::Complete(None)),
        ] {
            assert!(starts_header(header.first_chunk().unwrap()));
            // The bytes after the header belong to the client.
            let stream = [&header[..], b"\0\0\0\x08\x04\xd2\x16\x2f"].concat();
            assert_eq!(parse_incrementally(&stream), (expected, header.len()), "{header:?}");
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let long = [&b"PROXY TCP4 "[..], &[b'1'; 200]].concat();
        for bytes in [
            &b"\0\0\0\x08\x04\xd2\x16\x2f"[..],
            b"GET / HTTP/1.1\r\n",
            b"POST / HTTP/1.1\r\n",
            b"PROXY TCP4 10.0.0.7 10.0.0.1 40000\r\n",
            b"PROXY TCP4 10.0.0.7 10.0.0.1 40000 99999\r\n",
            b"PROXY TCP4 ::1 ::1 1 1\r\n",
            b"PROXY \xff\r\n",
            b"PROXY a\nb\r\n",
            &long,
            &v2_header(0x11, 0x11, &[0; 12]),
            &v2_header(0x21, 0x11, &[0; 11]),
            &v2_header(0x21, 0x11, &[0; 5000]),
        ] {
            assert_eq!(parse_incrementally(bytes).0, ProxyHeader::Invalid, "{bytes:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..<_>::default() })]

        /// Tests that the PROXY protocol parser accepts or rejects any input within a bounded
        /// length, without reading past the header.
        #[test]
        fn any_input_is_parsed_or_rejected(
            signature in prop::sample::select(vec![&b""[..], b"PROXY ", b"PROXY TCP4 10.0.0.7 ", V2_SIGNATURE]),
            rest in prop::collection::vec(
                prop_oneof![Just(b'\r'), Just(b'\n'), 0..0x30u8, any::<u8>()],
                0..120,
            ),
        ) {
            let stream = [signature, &rest].concat();
            let (header, filled) = parse_incrementally(&stream);
            prop_assert!(filled <= V2_FIXED_BYTES + V2_BODY_BYTES_MAX);
            match header {
                ProxyHeader::Incomplete(more) => prop_assert!(more > 0 && filled + more > stream.len()),
                // With one byte less, the header is incomplete.
                ProxyHeader::Complete(_) => prop_assert!(matches!(parse_header(&stream[..filled - 1]), ProxyHeader::Incomplete(_))),
                ProxyHeader::Invalid => {}
            }
        }
    }
}

//! PROXY protocol versions 1 and 2, by which a load balancer passes on the client's address.
//! HAProxy's documentation defines the format.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Size of the fixed part of a version 2 header: signature, version, family and length.
const BINARY_HEAD: usize = 16;
/// Maximum size of the variable part of a version 2 header: addresses and optional TLVs.
const BINARY_MAX: usize = 4096;
const TEXT: &[u8] = b"PROXY ";
/// Maximum length of a version 1 line.
const TEXT_MAX: usize = 107;

/// Result of parsing a possibly incomplete PROXY header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Header {
    /// At least this many more bytes are needed.
    Wants(usize),
    /// The client's address. `None` if the connection is the load balancer's own or the address is
    /// unknown.
    Of(Option<IpAddr>),
    /// The bytes are not a valid header.
    None,
}

/// Checks whether the first four bytes of a connection start a PROXY header.
pub(crate) fn begins(head: &[u8; 4]) -> bool {
    TEXT.starts_with(head) || BINARY.starts_with(head)
}

/// Parses a header. Never asks for bytes beyond the header's end.
pub(crate) fn read(bytes: &[u8]) -> Header {
    let begins = |form: &[u8]| form.starts_with(&bytes[..bytes.len().min(form.len())]);
    match bytes {
        [] => Header::Wants(1),
        _ if begins(TEXT) => text(bytes),
        _ if begins(BINARY) => binary(bytes),
        _ => Header::None,
    }
}

fn text(line: &[u8]) -> Header {
    match line {
        [.., b'\r', b'\n'] => {}
        _ if line.len() >= TEXT_MAX || line.contains(&b'\n') => return Header::None,
        _ if line.len() < TEXT.len() => return Header::Wants(TEXT.len() - line.len()),
        [.., b'\r'] => return Header::Wants(1),
        _ => return Header::Wants(2.min(TEXT_MAX - line.len())),
    }
    let Ok(line) = std::str::from_utf8(&line[TEXT.len()..line.len() - 2]) else {
        return Header::None;
    };
    let words: Vec<&str> = line.split(' ').collect();
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    match words.as_slice() {
        ["UNKNOWN", ..] => Header::Of(None),
        ["TCP4", from, to, a, b] if is_port(a) && is_port(b) => {
            match (from.parse::<Ipv4Addr>(), to.parse::<Ipv4Addr>()) {
                (Ok(from), Ok(_)) => Header::Of(Some(from.into())),
                _ => Header::None,
            }
        }
        ["TCP6", from, to, a, b] if is_port(a) && is_port(b) => {
            match (from.parse::<Ipv6Addr>(), to.parse::<Ipv6Addr>()) {
                (Ok(from), Ok(_)) => Header::Of(Some(from.into())),
                _ => Header::None,
            }
        }
        _ => Header::None,
    }
}

fn binary(bytes: &[u8]) -> Header {
    let Some((head, rest)) = bytes.split_first_chunk::<BINARY_HEAD>() else {
        return Header::Wants(BINARY_HEAD - bytes.len());
    };
    let [version, family, high, low] = [head[12], head[13], head[14], head[15]];
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !matches!(version, 0x20 | 0x21) || length > BINARY_MAX || rest.len() > length {
        return Header::None;
    }
    if rest.len() < length {
        return Header::Wants(length - rest.len());
    }
    match (version, family) {
        // The LOCAL command: a health check by the load balancer itself.
        (0x20, _) => Header::Of(None),
        (_, 0x11) => match rest.first_chunk::<12>().and_then(|both| both.first_chunk::<4>()) {
            Some(from) => Header::Of(Some(Ipv4Addr::from(*from).into())),
            None => Header::None,
        },
        (_, 0x21) => match rest.first_chunk::<36>().and_then(|both| both.first_chunk::<16>()) {
            Some(from) => Header::Of(Some(Ipv6Addr::from(*from).into())),
            None => Header::None,
        },
        // Not TCP over IP, so there is no address to log.
        _ => Header::Of(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn second(version: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = (rest.len() as u16).to_be_bytes();
        [BINARY, &[version, family], &length, rest].concat()
    }

    fn of(address: &str) -> Header {
        Header::Of(Some(address.parse().unwrap()))
    }

    /// Parses as on a real connection, supplying only the requested bytes.
    fn exactly(stream: &[u8]) -> (Header, usize) {
        let mut there = 0;
        loop {
            match read(&stream[..there]) {
                Header::Wants(more) if there + more <= stream.len() => there += more,
                header => return (header, there),
            }
        }
    }

    #[test]
    fn both_forms_say_whose_a_connection_is() {
        let four = [&[10, 0, 0, 7, 10, 0, 0, 1, 1, 2, 3, 4][..], b"\x03\0\x04abcd"].concat();
        let six = [[0xfd; 16], [0; 16]].concat();
        let six = [&six[..], &[0; 4]].concat();
        for (header, expected) in [
            (b"PROXY TCP4 10.0.0.7 10.0.0.1 40000 6432\r\n".to_vec(), of("10.0.0.7")),
            (b"PROXY TCP6 fd00::7 fd00::1 40000 6432\r\n".to_vec(), of("fd00::7")),
            (b"PROXY UNKNOWN\r\n".to_vec(), Header::Of(None)),
            (b"PROXY UNKNOWN ffff::1 x\r\n".to_vec(), Header::Of(None)),
            (second(0x21, 0x11, &four), of("10.0.0.7")),
            (second(0x21, 0x21, &six), of("fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd")),
            (second(0x20, 0, b""), Header::Of(None)),
            (second(0x21, 0x31, &[0; 216]), Header::Of(None)),
        ] {
            assert!(begins(header.first_chunk().unwrap()));
            // The bytes after the header belong to the client.
            let stream = [&header[..], b"\0\0\0\x08\x04\xd2\x16\x2f"].concat();
            assert_eq!(exactly(&stream), (expected, header.len()), "{header:?}");
        }
    }

    #[test]
    fn what_is_no_header_is_none() {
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
            &second(0x11, 0x11, &[0; 12]),
            &second(0x21, 0x11, &[0; 11]),
            &second(0x21, 0x11, &[0; 5000]),
        ] {
            assert_eq!(exactly(bytes).0, Header::None, "{bytes:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..<_>::default() })]

        /// Any input is accepted or rejected within a bounded length, without reading past the
        /// header.
        #[test]
        fn any_beginning_is_read_or_refused(
            form in prop::sample::select(vec![&b""[..], b"PROXY ", b"PROXY TCP4 10.0.0.7 ", BINARY]),
            rest in prop::collection::vec(
                prop_oneof![Just(b'\r'), Just(b'\n'), 0..0x30u8, any::<u8>()],
                0..120,
            ),
        ) {
            let stream = [form, &rest].concat();
            let (header, there) = exactly(&stream);
            prop_assert!(there <= BINARY_HEAD + BINARY_MAX);
            match header {
                Header::Wants(more) => prop_assert!(more > 0 && there + more > stream.len()),
                // With one byte less, the header is incomplete.
                Header::Of(_) => prop_assert!(matches!(read(&stream[..there - 1]), Header::Wants(_))),
                Header::None => {}
            }
        }
    }
}

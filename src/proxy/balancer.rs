//! What a load balancer says first of a connection that it passes on: whose it is (PROXY protocol 1 and 2, as the
//! documentation of HAProxy defines it).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// What the second form begins with.
const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Its beginning, with version, family and length.
const BINARY_HEAD: usize = 16;
/// Longest header of that form: addresses, and room for what else a balancer tells.
const BINARY_MAX: usize = 4096;
/// What the first form begins with.
const TEXT: &[u8] = b"PROXY ";
/// Longest line of that form.
const TEXT_MAX: usize = 107;

/// What is known of a header by its beginning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Header {
    /// At least so many bytes more belong to it.
    Wants(usize),
    /// That was all. Whose the connection is; `None` where it is the balancer's own, or where it does not know.
    Of(Option<IpAddr>),
    /// This is none.
    None,
}

/// Whether the first four bytes of a connection begin a header.
pub(crate) fn begins(head: &[u8; 4]) -> bool {
    TEXT.starts_with(head) || BINARY.starts_with(head)
}

/// Reads a header. No byte is asked for that does not belong to it.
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
        // The balancer speaks for itself: it looks whether somebody is there.
        (0x20, _) => Header::Of(None),
        (_, 0x11) => match rest.first_chunk::<12>().and_then(|both| both.first_chunk::<4>()) {
            Some(from) => Header::Of(Some(Ipv4Addr::from(*from).into())),
            None => Header::None,
        },
        (_, 0x21) => match rest.first_chunk::<36>().and_then(|both| both.first_chunk::<16>()) {
            Some(from) => Header::Of(Some(Ipv6Addr::from(*from).into())),
            None => Header::None,
        },
        // Neither TCP over IP nor anything that has an address for a log.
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

    /// Reads as a connection is read: only what is asked for.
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
            // What follows is the client's.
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

        /// Whatever a stranger sends, it is read or refused within a bound, and nothing is asked for that follows.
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
                // One byte less, and it would not have been all.
                Header::Of(_) => prop_assert!(matches!(read(&stream[..there - 1]), Header::Wants(_))),
                Header::None => {}
            }
        }
    }
}

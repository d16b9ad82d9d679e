//! In-place framing of the messages that follow the startup packet: type byte, length and body
//! (PostgreSQL manual, section 55.2).
//!
//! Forwarded messages are not copied, and only relevant ones are inspected. An incomplete header or
//! relevant message is held until the rest arrives, since the receiver could not use a part of it
//! anyway.

use crate::protocol::{frontend, target};

/// Size of a message header: type byte and length.
pub const HEADER_BYTES: usize = 5;
/// Maximum number of bytes of one message that are buffered for inspection. Of a longer message,
/// only this prefix is awaited.
pub const INSPECT_BYTES_MAX: usize = 8 * 1024;
/// Maximum length of a PostgreSQL message, in bytes (`MaxAllocSize`).
const LENGTH_MAX: usize = 0x3fff_ffff;

/// Encodes a PostgreSQL protocol message from its type byte and body.
pub fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let length = (4 + body.len()) as u32;
    [&[tag][..], &length.to_be_bytes(), body].concat()
}

/// Encodes a Close or a Describe of a prepared statement.
pub fn statement_message(tag: u8, name: &[u8]) -> Vec<u8> {
    message(tag, &[&[target::STATEMENT], name, b"\0"].concat())
}

/// A message header has an invalid length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FramingError;

/// Parses a header into the type byte and the total message size. `None` if the header is
/// incomplete.
pub fn parse_header(bytes: &[u8]) -> Result<Option<(u8, usize)>, FramingError> {
    let Some((tag, length)) =
        bytes.split_first().and_then(|(tag, rest)| Some((*tag, rest.first_chunk::<4>()?)))
    else {
        return Ok(None);
    };
    match u32::from_be_bytes(*length) as usize {
        length @ 4..=LENGTH_MAX => Ok(Some((tag, length + 1))),
        _ => Err(FramingError),
    }
}

/// Tracks message boundaries in a byte stream.
#[derive(Debug, Default)]
pub struct FrameScanner {
    /// Number of bytes of the current protocol message that have yet to arrive and be forwarded.
    remaining: usize,
}

/// Whether the proxy forwards a scanned protocol message or holds it back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanAction {
    /// Forward the message.
    Pass,
    /// Hold back this message and all that follow.
    Stop,
}

impl FrameScanner {
    /// Checks whether the next byte of the stream starts a new protocol message.
    pub fn is_at_boundary(&self) -> bool {
        self.remaining == 0
    }

    /// Calls `visit` for each message that starts in `bytes`, with its type, the available part of
    /// its body, and whether that is complete. The body is complete if `needs_body` selects the
    /// type and the message is not too long.
    ///
    /// Returns the number of bytes that may be forwarded. The next call must pass the remaining
    /// bytes again, followed by new data.
    pub fn scan(
        &mut self,
        bytes: &[u8],
        needs_body: impl Fn(u8) -> bool,
        mut visit: impl FnMut(u8, &[u8], bool) -> ScanAction,
    ) -> Result<usize, FramingError> {
        let mut at = self.remaining.min(bytes.len());
        self.remaining -= at;
        while let Some((tag, length)) = parse_header(&bytes[at..])? {
            let available = length.min(bytes.len() - at);
            if available < length.min(INSPECT_BYTES_MAX) && needs_body(tag) {
                break;
            }
            if visit(tag, &bytes[at + HEADER_BYTES..at + available], available == length)
                == ScanAction::Stop
            {
                break;
            }
            at += available;
            self.remaining = length - available;
        }
        Ok(at)
    }
}

/// Returns the end offset of the first simple query, function call or extended-protocol batch, if
/// it is complete.
pub fn first_batch_end(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        let (tag, length) = parse_header(bytes.get(at..)?).ok()??;
        at += length;
        if matches!(tag, frontend::QUERY | frontend::FUNCTION_CALL | frontend::SYNC) {
            return (at <= bytes.len()).then_some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn invalid_header_is_an_error() {
        for bad in [[b'Z', 0, 0, 0, 3], [b'Z', 0x40, 0, 0, 0], [b'Z', 0xff, 0xff, 0xff, 0xff]] {
            assert_eq!(parse_header(&bad), Err(FramingError));
        }
        assert_eq!(parse_header(b"Z\0\0\0"), Ok(None));
        assert_eq!(parse_header(&message(b'Z', b"I")), Ok(Some((b'Z', 6))));
    }

    #[test]
    fn stopped_message_is_not_forwarded() {
        let stream = [message(b'D', b"abc"), message(b'E', b"x"), message(b'Z', b"I")].concat();
        let mut frames = FrameScanner::default();
        let stop = |tag, _: &[u8], _| if tag == b'E' { ScanAction::Stop } else { ScanAction::Pass };
        assert_eq!(frames.scan(&stream, |_| true, stop), Ok(8));
        assert!(frames.is_at_boundary());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..<_>::default() })]

        /// Tests that, however a protocol stream is split into reads, the scanner sees the same
        /// messages, gets the complete body of those it inspects, and forwards each byte once and
        /// in order.
        #[test]
        fn scanning_is_independent_of_read_boundaries(
            messages in prop::collection::vec(
                (prop::sample::select(&b"DZSC"[..]), 0..40usize, any::<bool>()),
                1..30,
            ),
            cuts in prop::collection::vec(1..50usize, 1..20),
        ) {
            let long = |n: usize, long: bool| if long { n * 500 } else { n };
            let encode = |(tag, n, is_long): &(u8, usize, bool)| {
                message(*tag, &vec![*tag; long(*n, *is_long)])
            };
            let stream: Vec<u8> = messages.iter().flat_map(encode).collect();
            let (mut frames, mut seen, mut passed, mut held) =
                (FrameScanner::default(), Vec::new(), Vec::new(), Vec::new());
            let mut left = stream.as_slice();
            for cut in cuts.iter().cycle() {
                if left.is_empty() {
                    break;
                }
                let (now, later) = left.split_at((*cut).min(left.len()));
                left = later;
                held.extend_from_slice(now);
                let pass = frames.scan(&held, |tag| tag == b'Z', |tag, body, _| {
                    seen.push((tag, body.len()));
                    ScanAction::Pass
                });
                passed.extend(held.drain(..pass.unwrap()));
                prop_assert!(held.len() <= INSPECT_BYTES_MAX);
            }
            prop_assert!(frames.is_at_boundary() && held.is_empty());
            prop_assert_eq!(passed, stream);
            let tags = |all: &[(u8, usize)]| all.iter().map(|m| m.0).collect::<Vec<_>>();
            let sent: Vec<_> = messages.iter().map(|m| (m.0, long(m.1, m.2))).collect();
            prop_assert_eq!(tags(&seen), tags(&sent));
            for (seen, sent) in seen.iter().zip(&sent) {
                prop_assert!(seen.0 != b'Z' || seen.1 >= sent.1.min(INSPECT_BYTES_MAX - HEADER_BYTES));
            }
        }
    }
}

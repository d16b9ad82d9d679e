//! The messages after the first packet, read where they lie: a byte that says what one is, its length,
//! its content (PostgreSQL manual, section 55.2).
//!
//! What passes is not copied, and only what matters is looked into. A message that matters, or a head, of
//! which a part has not come yet waits for the rest: nobody can use a part of it anyway.

/// The byte and the length.
pub const HEAD: usize = 5;
/// Longest message that is waited for as a whole, in bytes; of longer ones so much of the beginning.
pub const WHOLE_MAX: usize = 8 * 1024;
/// Longest message that PostgreSQL sends or takes, in bytes (`MaxAllocSize`).
const LENGTH_MAX: usize = 0x3fff_ffff;

/// A message with this content.
pub fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let length = (4 + body.len()) as u32;
    [&[tag][..], &length.to_be_bytes(), body].concat()
}

/// This is no stream of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Broken;

/// The tag and the whole length of a message, by its head.
pub fn head(bytes: &[u8]) -> Result<Option<(u8, usize)>, Broken> {
    let Some((tag, length)) =
        bytes.split_first().and_then(|(tag, rest)| Some((*tag, rest.first_chunk::<4>()?)))
    else {
        return Ok(None);
    };
    match u32::from_be_bytes(*length) as usize {
        length @ 4..=LENGTH_MAX => Ok(Some((tag, length + 1))),
        _ => Err(Broken),
    }
}

/// Where a stream is between its messages.
#[derive(Debug, Default)]
pub struct Frames {
    /// What is still to come of the message that passes.
    passing: usize,
}

/// What to do with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It goes on its way.
    Pass,
    /// It stays, and so does all that follows.
    Stop,
}

impl Frames {
    /// Whether the next byte begins a message.
    pub fn is_between(&self) -> bool {
        self.passing == 0
    }

    /// Shows each message that begins in `bytes` to `see`: its tag, its content as far as it is there, and
    /// whether that is all of it, as it is where `matters` says so and it is not too long. Returns how many of the bytes may
    /// go on; the others are to be there again the next time, before what follows them.
    pub fn scan(
        &mut self,
        bytes: &[u8],
        matters: impl Fn(u8) -> bool,
        mut see: impl FnMut(u8, &[u8], bool) -> Verdict,
    ) -> Result<usize, Broken> {
        let mut at = self.passing.min(bytes.len());
        self.passing -= at;
        while let Some((tag, length)) = head(&bytes[at..])? {
            let there = length.min(bytes.len() - at);
            if there < length.min(WHOLE_MAX) && matters(tag) {
                break;
            }
            if see(tag, &bytes[at + HEAD..at + there], there == length) == Verdict::Stop {
                break;
            }
            at += there;
            self.passing = length - there;
        }
        Ok(at)
    }
}

/// Where the first query ends, or the first batch, if all of it is there.
pub fn batch(said: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        let (tag, length) = head(said.get(at..)?).ok()??;
        at += length;
        if matches!(tag, b'Q' | b'F' | b'S') {
            return (at <= said.len()).then_some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_head_that_is_none_ends_the_stream() {
        for bad in [[b'Z', 0, 0, 0, 3], [b'Z', 0x40, 0, 0, 0], [b'Z', 0xff, 0xff, 0xff, 0xff]] {
            assert_eq!(head(&bad), Err(Broken));
        }
        assert_eq!(head(b"Z\0\0\0"), Ok(None));
        assert_eq!(head(&message(b'Z', b"I")), Ok(Some((b'Z', 6))));
    }

    #[test]
    fn a_message_that_is_stopped_stays() {
        let stream = [message(b'D', b"abc"), message(b'E', b"x"), message(b'Z', b"I")].concat();
        let mut frames = Frames::default();
        let stop = |tag, _: &[u8], _| if tag == b'E' { Verdict::Stop } else { Verdict::Pass };
        assert_eq!(frames.scan(&stream, |_| true, stop), Ok(8));
        assert!(frames.is_between());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..<_>::default() })]

        /// However a stream is cut, the same messages are seen, those that matter as a whole, and every
        /// byte passes once and in order.
        #[test]
        fn cuts_change_nothing(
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
                (Frames::default(), Vec::new(), Vec::new(), Vec::new());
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
                    Verdict::Pass
                });
                passed.extend(held.drain(..pass.unwrap()));
                prop_assert!(held.len() <= WHOLE_MAX);
            }
            prop_assert!(frames.is_between() && held.is_empty());
            prop_assert_eq!(passed, stream);
            let tags = |all: &[(u8, usize)]| all.iter().map(|m| m.0).collect::<Vec<_>>();
            let sent: Vec<_> = messages.iter().map(|m| (m.0, long(m.1, m.2))).collect();
            prop_assert_eq!(tags(&seen), tags(&sent));
            for (seen, sent) in seen.iter().zip(&sent) {
                prop_assert!(seen.0 != b'Z' || seen.1 >= sent.1.min(WHOLE_MAX - HEAD));
            }
        }
    }
}

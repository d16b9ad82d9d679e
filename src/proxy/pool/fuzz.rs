//! Fuzzing entry point that runs a pooled client's protocol exchange without sockets. See
//! [`crate::fuzz`].

use super::exchange::{Exchange, SendStop};
use super::session_state::{BackendState, SessionState};
pub(crate) use super::startup::PooledStartup;
use quorate_pgwire::frames;

/// Returns the bytes that a client receives for `input`, which both sides deliver in chunks of the
/// given size. `connect` creates a server. With `moves`, the client gets another server after each
/// batch. `None` if the input violates the protocol.
pub(crate) fn exchange<S: FnMut(&[u8]) -> Vec<u8>>(
    mut input: &[u8],
    chunk_size: usize,
    moves: bool,
    connect: impl Fn() -> S,
) -> Option<Vec<u8>> {
    let (mut session, mut backend, mut exchange) =
        (SessionState::default(), BackendState::default(), Exchange::default());
    let (mut server, mut received) = (connect(), Vec::new());
    let (mut requests, mut sent, mut replies) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        let (consumed, stop) =
            exchange.send(&requests, (&mut session, &mut backend), moves, &mut sent).ok()?;
        requests.drain(..consumed);
        let mut answers = Vec::new();
        while let Some((_, length)) = frames::parse_header(&sent)
            .expect("messages")
            .filter(|(_, length)| *length <= sent.len())
        {
            answers.extend(server(&sent.drain(..length).collect::<Vec<_>>()));
        }
        assert!(
            stop != SendStop::NeedsReplies || !answers.is_empty(),
            "the exchange waits for replies that never come"
        );
        for part in answers.chunks(chunk_size) {
            replies.extend_from_slice(part);
            let states = (&mut session, &mut backend);
            let consumed = exchange.receive(&replies, states, (&[], |_, _| ()), &mut received);
            replies.drain(..consumed.expect("replies that match the requests"));
        }
        assert!(replies.is_empty(), "a partial reply remains");
        // A placeholder may have been deallocated, which only an inspection would show.
        if moves && exchange.is_settled() && !session.trace.is_dirty {
            (server, backend, exchange) = (connect(), BackendState::default(), Exchange::default());
        }
        match stop {
            SendStop::NeedsReplies => {}
            SendStop::NeedsInput if !input.is_empty() => {
                let (part, rest) = input.split_at(chunk_size.min(input.len()));
                requests.extend_from_slice(part);
                input = rest;
            }
            SendStop::NeedsInput | SendStop::Terminate => return Some(received),
        }
    }
}

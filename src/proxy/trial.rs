//! Fuzzing entry points for the proxy's parsers. Each panics if a parser violates an invariant.
//!
//! Compiled only with the `trial` feature, which only the fuzzer enables.

use std::collections::BTreeSet;

use quorate_pgwire::frames::{self, HEAD, message};
use quorate_pgwire::protocol::{backend, frontend};
use quorate_pgwire::refusal;
use quorate_pgwire::sql::split_cstring;

use crate::balancer::{self, Header};
use crate::opening::{self, Opening};
use crate::pool::trial::{self, Startup};
use crate::reads::{self, Reads};
use crate::scram::{Door, Guest, Verifier};
use crate::touch::{Effect, Trace, gives_up};
use crate::{positions, prepared, role};

/// Fuzzes the startup packet, the PROXY protocol header, and both sides of SCRAM.
pub fn opens(bytes: &[u8]) {
    if let Some(head) = bytes.first_chunk()
        && let Ok(length) = opening::length(*head)
        && let Some(packet) = bytes.get(..length)
        && let Ok(Opening::Start(start)) = opening::read(packet)
    {
        // The normalized startup packet must parse, and normalizing it again must not change it.
        let startup = Startup::of(&start);
        let Ok(Opening::Start(again)) = opening::read(&startup.start.raw) else {
            panic!("a server does not take what it is begun with: {:?}", startup.start)
        };
        assert_eq!((&again.user, &again.raw), (&start.user, &Startup::of(&again).start.raw));
    }
    let mut there = 0;
    while let Header::Wants(more) = balancer::read(&bytes[..there]) {
        assert!(more > 0, "it waits for nothing");
        there += more;
        assert!(there <= 5000, "a header has no end");
        if there > bytes.len() {
            break;
        }
    }
    let text = String::from_utf8_lossy(bytes);
    if let Ok((guest, first)) = Guest::knock(None) {
        let _ = guest.hear(&text);
        let _ = guest.hear(&format!("{}x{text}", first.replacen("n,,n=,", "", 1)));
    }
    for stored in [
        &*text,
        "SCRAM-SHA-256$4096:AAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
    ] {
        if let Some(verifier) = Verifier::read(stored)
            && let Ok((door, _)) = Door::open(verifier, &text, None)
        {
            assert!(door.judge(&text).is_err(), "nobody has proved anything");
        }
    }
    let _ = (refusal::field(bytes, b'C'), role::columns(bytes), positions::lsn(&text));
}

/// Checks that the analysis of an SQL text does not depend on letter case or surrounding
/// whitespace.
pub fn reads(text: &[u8]) {
    let of = |text: &[u8]| (Effect::of(text), gives_up(b'Q', text), reads::of(text));
    let said = of(text);
    assert_eq!(said, of(&text.to_ascii_uppercase()), "letters of another size");
    assert_eq!(said, of(&[b" \n", text, b" "].concat()), "with blanks around it");
    if said.2 == Reads::Query {
        assert!(!said.0.touches && !said.0.commits, "it only reads, and changes something");
    }
    let mut trace = Trace::default();
    for _ in 0..3 {
        trace.sent(b'Q', text, true);
    }
    assert!(trace.names.iter().count() <= crate::setting_names::NAMES_MAX);
    let text = String::from_utf8_lossy(text);
    if let Some(alone) = prepared::statement(&text, "x") {
        assert!(alone.get(..7).is_some_and(|first| first.eq_ignore_ascii_case("prepare")));
    }
}

/// A model of PostgreSQL that answers one message at a time. It rejects texts with an exclamation mark, statements
/// that it does not have, and names that are taken.
fn server() -> impl FnMut(&[u8]) -> Vec<u8> {
    let (mut known, mut is_skipping) = (BTreeSet::<Vec<u8>>::new(), false);
    move |request| {
        let (tag, body) = (request[0], &request[HEAD..]);
        let (first, rest) = split_cstring(body);
        let statement = first.strip_prefix(b"S");
        if tag == frontend::SYNC {
            is_skipping = false;
            return message(backend::READY_FOR_QUERY, b"I");
        }
        if is_skipping {
            return Vec::new();
        }
        if tag == frontend::QUERY || (tag == frontend::PARSE && first.is_empty()) {
            known.remove(&b""[..]);
        }
        let complete = |tag: &[u8]| message(backend::COMMAND_COMPLETE, &[tag, b"\0"].concat());
        let replies = match tag {
            _ if body.contains(&b'!') => None,
            frontend::PARSE => {
                known.insert(first.to_vec()).then(|| message(backend::PARSE_COMPLETE, b""))
            }
            frontend::BIND => {
                known.contains(split_cstring(rest).0).then(|| message(backend::BIND_COMPLETE, b""))
            }
            frontend::DESCRIBE => match statement {
                Some(name) => known.contains(name).then(|| {
                    [
                        message(backend::PARAMETER_DESCRIPTION, &[0; 2]),
                        message(backend::NO_DATA, b""),
                    ]
                    .concat()
                }),
                None => Some(message(backend::NO_DATA, b"")),
            },
            frontend::CLOSE => {
                statement.map(|name| known.remove(name));
                Some(message(backend::CLOSE_COMPLETE, b""))
            }
            frontend::QUERY => match first.strip_prefix(b"DEALLOCATE ") {
                Some(b"ALL") => Some(complete(first)).inspect(|_| known.clear()),
                Some(name) => known.remove(name).then(|| complete(b"DEALLOCATE")),
                None => Some(complete(b"SELECT 1")),
            },
            frontend::EXECUTE | frontend::FUNCTION_CALL => Some(complete(b"SELECT 1")),
            _ => Some(Vec::new()),
        };
        let is_query = matches!(tag, frontend::QUERY | frontend::FUNCTION_CALL);
        is_skipping = replies.is_none() && !is_query;
        let mut replies =
            replies.unwrap_or_else(|| message(backend::ERROR_RESPONSE, b"SERROR\0C26000\0\0"));
        replies.extend(
            is_query.then(|| message(backend::READY_FOR_QUERY, b"I")).into_iter().flatten(),
        );
        replies
    }
}

/// Checks that a pooled client, whose input arrives in chunks of the given size, receives what a
/// dedicated server would send, even if it gets another server after each batch.
pub fn talks(said: &[u8], piece: usize) {
    let (mut direct, mut expected, mut rest) = (server(), Vec::new(), said);
    while let Ok(Some((_, length))) = frames::head(rest) {
        let Some((request, after)) = rest.split_at_checked(length) else { return };
        expected.extend(direct(request));
        rest = after;
    }
    for moves in [false, true] {
        if let Some(received) = trial::exchange(said, piece.max(1), moves, server) {
            let text = String::from_utf8_lossy;
            assert_eq!(text(&received), text(&expected), "for {:?}, moving: {moves}", text(said));
        }
    }
}

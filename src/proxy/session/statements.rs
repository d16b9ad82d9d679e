//! The statements that a session with a dedicated connection has prepared with Parse messages.
//!
//! They tell what a Bind will run, and let the session migrate before its state is queried again.

use std::collections::BTreeMap;

use quorate_pgwire::frames::{message, statement_message};
use quorate_pgwire::protocol::{backend, frontend, target};
use quorate_pgwire::sql::{split_cstring, truncate_name};

use crate::backend::own_query::OwnQuery;
use crate::message_stream::messages;
use crate::recovery::{IDLE_BYTES_MAX, REQUEST_BYTES_MAX, StatementTexts};
use crate::session::described_types::DescribedTypes;
use crate::sql::session_tracker::DISCARD_ALL;

/// A query, and its command tag. It is tracked here because psycopg sends it after each rollback.
pub(super) const DEALLOCATE_ALL: &[u8] = b"DEALLOCATE ALL\0";

fn is_discard(body: &[u8]) -> bool {
    split_cstring(body).0 == DISCARD_ALL
}

/// Checks whether a query or a command tag removes all statements.
fn deallocates(body: &[u8]) -> bool {
    body == DEALLOCATE_ALL || is_discard(body)
}

#[derive(Debug, Default)]
pub(super) struct ParsedStatements {
    /// The text and parameter types of each statement, as in its Parse message.
    named: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The text and parameter types of the unnamed statement; empty if there is none.
    unnamed: Vec<u8>,
    /// The messages whose replies the client has not received.
    pending: Vec<u8>,
    /// The numbers of completions that they need, and have got.
    expected: usize,
    confirmed: usize,
    /// Whether a named statement has changed since the session's state was queried.
    pub(super) has_changed: bool,
    /// Whether the statements from SQL `PREPARE` are gone since then.
    pub(super) has_deallocated: bool,
    /// Whether the rest of that state is gone too, after `DISCARD ALL`.
    pub(super) has_discarded: bool,
    /// Whether only that query can tell which statements exist.
    pub(super) is_uncertain: bool,
    pub(super) described: DescribedTypes,
}

impl StatementTexts for ParsedStatements {
    fn text(&self, name: &[u8]) -> Option<&[u8]> {
        let source =
            if name.is_empty() { &self.unnamed } else { self.named.get(truncate_name(name))? };
        (!self.is_uncertain && !source.is_empty()).then(|| split_cstring(source).0)
    }
}

impl ParsedStatements {
    pub(super) fn sent(&mut self, tag: u8, body: &[u8]) {
        self.described.sent(tag, body);
        let body = match tag {
            frontend::PARSE | frontend::CLOSE => body,
            frontend::QUERY if deallocates(body) => body,
            // It destroys the unnamed statement.
            frontend::QUERY if !self.unnamed.is_empty() || !self.pending.is_empty() => b"",
            _ => return,
        };
        if self.is_uncertain || self.pending.len() > REQUEST_BYTES_MAX {
            (self.is_uncertain, self.has_changed) = (true, true);
            return;
        }
        self.expected += usize::from(!body.is_empty());
        self.pending.push(tag);
        self.pending.extend((4 + body.len() as u32).to_be_bytes());
        self.pending.extend_from_slice(body);
    }

    pub(super) fn received(&mut self, tag: u8, body: &[u8]) {
        self.described.received(tag, body);
        self.confirmed += usize::from(
            matches!(tag, backend::PARSE_COMPLETE | backend::CLOSE_COMPLETE)
                || tag == backend::COMMAND_COMPLETE && deallocates(body),
        );
    }

    /// Records that the client has the replies so far. `is_complete` if no more will come.
    pub(super) fn delivered(&mut self, is_complete: bool) {
        let have_succeeded = self.confirmed == self.expected;
        if self.pending.is_empty() {
            self.confirmed = 0;
            return;
        }
        if !(have_succeeded || is_complete) {
            return;
        }
        for (tag, body) in messages(&self.pending) {
            let (name, source) = match (tag, split_cstring(body)) {
                (frontend::CLOSE, ([target::STATEMENT, name @ ..], _)) => (name, &[][..]),
                (frontend::CLOSE, _) => continue,
                (frontend::QUERY, _) if deallocates(body) => {
                    (self.has_changed, self.has_deallocated) = (true, true);
                    self.has_discarded |= is_discard(body);
                    self.is_uncertain |= !have_succeeded;
                    self.named.clear();
                    self.unnamed.clear();
                    continue;
                }
                (_, parsed) => parsed,
            };
            self.has_changed |= !name.is_empty();
            match name {
                [] if have_succeeded => source.clone_into(&mut self.unnamed),
                [] => self.unnamed.clear(),
                _ if !have_succeeded => self.is_uncertain |= self.confirmed > 0,
                _ if source.is_empty() => _ = self.named.remove(truncate_name(name)),
                _ => _ = self.named.insert(truncate_name(name).to_vec(), source.to_vec()),
            }
        }
        if self.unnamed.capacity() > REQUEST_BYTES_MAX {
            self.unnamed = Vec::new();
        }
        self.discard_pending();
    }

    /// Forgets the messages whose replies the client has not received.
    pub(super) fn discard_pending(&mut self) {
        self.pending.clear();
        self.pending.shrink_to(IDLE_BYTES_MAX);
        (self.expected, self.confirmed) = (0, 0);
    }

    /// Replaces the named statements with those that the server has listed, as Parse messages.
    pub(super) fn captured(&mut self, parses: &[u8]) {
        let statements = messages(parses).map(|(_, body)| split_cstring(body));
        *self = Self {
            named: statements.map(|(name, source)| (name.to_vec(), source.to_vec())).collect(),
            unnamed: if self.is_uncertain { Vec::new() } else { std::mem::take(&mut self.unnamed) },
            described: std::mem::take(&mut self.described),
            ..Self::default()
        };
    }

    pub(super) fn named(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.named.iter().map(|(name, source)| (&name[..], &source[..]))
    }

    /// Returns the query that prepares the unnamed statement again, and its messages.
    ///
    /// Clients rarely use that statement again, so one whose result types may have changed is
    /// dropped, and the session continues.
    pub(super) fn restore_unnamed(&self) -> Option<(OwnQuery, Vec<u8>)> {
        let text = self.text(b"")?;
        let types = self.described.parameter_types(b"").unwrap_or(split_cstring(&self.unnamed).1);
        let mut batch = message(frontend::PARSE, &[&b"\0"[..], text, b"\0", types].concat());
        let query = match self.described.results.get(&b""[..]) {
            Some(known) => {
                batch.extend(statement_message(frontend::DESCRIBE, b""));
                OwnQuery::unnamed(known.clone()?)
            }
            None => OwnQuery::command(),
        };
        batch.extend(message(frontend::SYNC, b""));
        Some((query, batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_accepted_statements_are_recorded() {
        let mut statements = ParsedStatements::default();
        let mut parse = |bodies: &[&str], accepted| {
            bodies.iter().for_each(|body| statements.sent(frontend::PARSE, body.as_bytes()));
            (0..accepted).for_each(|_| statements.received(backend::PARSE_COMPLETE, b""));
            statements.delivered(true);
            statements.text(b"s").map(<[u8]>::to_vec)
        };
        assert_eq!(parse(&["s\0COMMIT\0\0\0"], 1).unwrap(), b"COMMIT");
        assert_eq!(parse(&["s\0BEGIN\0\0\0"], 0).unwrap(), b"COMMIT");
        assert_eq!(parse(&["s\0BEGIN\0\0\0", "t\0BEGIN\0\0\0"], 1), None);
    }
}

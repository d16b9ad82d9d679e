//! The result types that a client was told when it prepared its statements.
//!
//! Drivers decode rows by these types. After DDL has changed them, the old backend rejects the
//! statement, but a backend that prepares it again would send rows that the client misreads.

use std::collections::{BTreeMap, VecDeque};

use quorate_pgwire::protocol::{backend, frontend, target};
use quorate_pgwire::sql::{split_cstring, truncate_name};

use crate::session::snapshot::{ResultTypes, result_types};
use crate::sql::statement_kind::StatementKind;

/// Records the reply to a Describe that follows the Parse of a named statement, or its first Bind.
#[derive(Debug, Default)]
pub(super) struct DescribedTypes {
    pub(super) by_name: BTreeMap<Vec<u8>, ResultTypes>,
    /// The statement that the client has just parsed, and the object of a Describe for it.
    latest: Option<(Vec<u8>, Vec<u8>)>,
    /// For each unanswered Parse, the statement's name if a Describe follows.
    parses: VecDeque<Option<Vec<u8>>>,
    /// The statement that the next RowDescription describes.
    awaited: Option<Vec<u8>>,
    /// Whether the server may have skipped some of `parses`.
    has_failed: bool,
}

impl DescribedTypes {
    pub(super) fn sent(&mut self, tag: u8, body: &[u8]) {
        match (tag, self.latest.take()) {
            (frontend::PARSE, _) => {
                let (name, rest) = split_cstring(body);
                self.by_name.remove(truncate_name(name));
                self.parses.push_back(None);
                // PostgreSQL lets the result of a utility statement change.
                if !name.is_empty()
                    && StatementKind::of(split_cstring(rest).0) == StatementKind::Data
                {
                    let object = [&[target::STATEMENT][..], name].concat();
                    self.latest = Some((truncate_name(name).to_vec(), object));
                }
            }
            (frontend::CLOSE, _) => {
                if let [target::STATEMENT, name @ ..] = body {
                    self.by_name.remove(truncate_name(split_cstring(name).0));
                }
            }
            (frontend::BIND, Some((name, _))) => {
                let (portal, rest) = split_cstring(body);
                if *truncate_name(split_cstring(rest).0) == *name {
                    self.latest = Some((name, [&[target::PORTAL][..], portal].concat()));
                }
            }
            (frontend::DESCRIBE, Some((name, object))) if *split_cstring(body).0 == *object => {
                if let Some(parse) = self.parses.back_mut() {
                    *parse = Some(name);
                }
            }
            _ => {}
        }
    }

    pub(super) fn received(&mut self, tag: u8, body: &[u8]) {
        match tag {
            backend::PARSE_COMPLETE if !self.has_failed => {
                self.awaited = self.parses.pop_front().flatten();
            }
            backend::ROW_DESCRIPTION | backend::NO_DATA => {
                let Some(name) = self.awaited.take() else { return };
                // The relay may pass only the start of the message.
                let types = result_types(body);
                if body.starts_with(&(types.len() as u16).to_be_bytes()) {
                    self.by_name.insert(name, types);
                }
            }
            backend::ERROR_RESPONSE => (self.awaited, self.has_failed) = (None, true),
            _ => {}
        }
    }

    /// Records that no request is outstanding.
    pub(super) fn all_answered(&mut self) {
        self.parses.clear();
        (self.latest, self.awaited, self.has_failed) = (None, None, false);
    }
}

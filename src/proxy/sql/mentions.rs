//! The tables and functions that a session's statements may have used, as hashes of their names.
//!
//! They are compared with [stored code](super::stored_settings) only when the session moves, so no
//! statement waits for the catalogs. Schemas are ignored, and a false match is safe.

use quorate_pgwire::sql::{TokenKind, lexers};

use super::setting_use::{code_in, is_executor};

/// Maximum number of keys per session. Further ones count as [`Key::ANYTHING`].
const KEYS_MAX: usize = 8192;
/// Levels of quoting that are searched.
const DEPTH_MAX: u8 = 3;
const WRITES: &[&str] = &["insert", "update", "delete", "merge", "copy", "truncate"];
/// Functions that take a query or a table as a value.
const INDIRECT: &[&str] = &[
    "connectby",
    "crosstab",
    "database_to_xml",
    "query_to_xml",
    "schema_to_xml",
    "table_to_xml",
    "ts_rewrite",
    "ts_stat",
];

/// A name, and the way in which it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(u32);

impl Key {
    /// Text that was not seen.
    pub(crate) const ANYTHING: Self = Self::new(b'?', b"");
    /// What a statement can use without a name: operators, casts and domains.
    pub(crate) const IMPLICIT: Self = Self::new(b'*', b"");

    /// The kind is `r` for any use, `w` for a write and `f` for a call. The hash is FNV-1a. It skips
    /// non-ASCII bytes, which depend on the client's encoding.
    pub(crate) const fn new(kind: u8, name: &[u8]) -> Self {
        const PRIME: u32 = 0x0100_0193;
        let (mut hash, mut at) = ((0x811c_9dc5 ^ kind as u32).wrapping_mul(PRIME), 0);
        while at < name.len() {
            if name[at].is_ascii() {
                hash = (hash ^ name[at].to_ascii_lowercase() as u32).wrapping_mul(PRIME);
            }
            at += 1;
        }
        Self(hash)
    }
}

/// Reports the keys of a statement, or with a `depth` of 1 those of a function body.
pub(super) fn for_each_key(text: &[u8], depth: u8, found: &mut dyn FnMut(Key)) {
    let executes = depth > 0 && lexers(text).flatten().any(|token| is_executor(&token));
    for lexer in lexers(text) {
        // A fragment of dynamic SQL may belong to a write.
        let (mut writes, mut has_code, mut previous) = (depth > 1, executes, b';');
        let mut tokens = lexer.peekable();
        while let Some(token) = tokens.next() {
            match token.kind {
                TokenKind::Word | TokenKind::QuotedName => {
                    let is_plain = token.kind == TokenKind::Word && token.text.len() < 64;
                    let name = if is_plain { Some(token.text.into()) } else { token.name() };
                    let name = name.unwrap_or_default();
                    found(Key::new(b'r', &name));
                    if writes {
                        found(Key::new(b'w', &name));
                    }
                    let is_called = tokens.peek().is_some_and(|next| next.is("("));
                    // `row.name` can call a function too.
                    if is_called || previous == b'.' {
                        found(Key::new(b'f', &name));
                    }
                    // `U&"..."` can spell any name.
                    if is_called && token.is_any(INDIRECT) || previous == b'&' && !is_plain {
                        found(Key::ANYTHING);
                    }
                    writes |= token.is_any(WRITES);
                    has_code |= previous == b';' && token.is("do");
                }
                TokenKind::String if has_code && depth < DEPTH_MAX => {
                    for_each_key(&code_in(&token).unwrap_or_default(), depth + 1, found);
                }
                TokenKind::String | TokenKind::Symbol => {}
            }
            previous = token.text[0];
            writes &= previous != b';' || depth > 1;
        }
    }
}

#[derive(Debug, Clone)]
struct Mention {
    key: Key,
    /// Whether it has occurred since the session's state was last captured.
    is_recent: bool,
    /// Whether it is in a prepared statement, which can run again without its text.
    is_prepared: bool,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Mentions {
    /// Sorted by key.
    entries: Vec<Mention>,
    /// Whether a prepared statement has been executed since the latest capture.
    pub(crate) ran_prepared: bool,
}

impl Mentions {
    pub(crate) fn record(&mut self, text: &[u8], is_prepared: bool) {
        self.insert(Key::IMPLICIT, is_prepared);
        for_each_key(text, 0, &mut |key| self.insert(key, is_prepared));
    }

    pub(crate) fn insert(&mut self, key: Key, is_prepared: bool) {
        match self.entries.binary_search_by_key(&key, |entry| entry.key) {
            Ok(at) => {
                self.entries[at].is_recent = true;
                self.entries[at].is_prepared |= is_prepared;
            }
            Err(at) if self.entries.len() < KEYS_MAX || key == Key::ANYTHING => {
                self.entries.insert(at, Mention { key, is_recent: true, is_prepared });
            }
            Err(_) => self.insert(Key::ANYTHING, is_prepared),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Key> {
        self.entries.iter().map(|entry| entry.key)
    }

    pub(crate) fn since_capture(&self) -> impl Iterator<Item = Key> {
        let has_run = |entry: &&Mention| entry.is_recent || entry.is_prepared && self.ran_prepared;
        self.entries.iter().filter(has_run).map(|entry| entry.key)
    }

    /// Records that any earlier statement may have run again.
    pub(crate) fn repeat_all(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.is_recent = true);
    }

    /// Records that the session's state has been read from the server.
    pub(crate) fn captured(&mut self) {
        self.ran_prepared = false;
        self.entries.iter_mut().for_each(|entry| entry.is_recent = false);
    }
}

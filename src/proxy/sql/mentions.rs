//! The tables and functions that a session's statements may have used, as hashes of their names.
//!
//! They are compared with [stored code](super::stored_settings) only when the session moves, so no
//! statement waits for the catalogs. Schemas are ignored, and a false match is safe.

use quorate_pgwire::sql::{Token, TokenKind, lexers};

use super::setting_use::{code_in, is_executor};
use super::stored_settings::ScanNumber;

/// Maximum number of keys per session. Further ones count as [`Key::ANYTHING`].
const KEYS_MAX: usize = 8192;
/// Levels of quoting that are searched.
const DEPTH_MAX: u8 = 3;
pub(super) const WRITES: &[&str] = &["insert", "update", "delete", "merge", "copy", "truncate"];
/// Words after which `TEMP` is a keyword.
const BEFORE_TEMP: &[&str] = &["create", "replace", "local", "global", "into"];
/// Words between `TEMP` and the name of the new relation.
const BEFORE_NEW_NAME: &[&str] = &["table", "recursive", "view", "if", "not", "exists"];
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
    /// Code that a statement can use without a name: operators, casts and domains.
    pub(crate) const IMPLICIT: Self = Self::new(b'*', b"");
    /// Calls of the functions that open a dblink connection.
    pub(super) const DBLINK_CONNECT: [Self; 2] =
        [Self::new(b'f', b"dblink_connect"), Self::new(b'f', b"dblink_connect_u")];

    /// The kind is `r` for any use, `w` for a write, `f` for a call and `t` for a temporary object.
    /// The hash is FNV-1a. It ends at the first non-ASCII byte, because the rest depends on the
    /// client's encoding.
    pub(crate) const fn new(kind: u8, name: &[u8]) -> Self {
        const PRIME: u32 = 0x0100_0193;
        let (mut hash, mut at) = ((0x811c_9dc5 ^ kind as u32).wrapping_mul(PRIME), 0);
        while at < name.len() && name[at].is_ascii() {
            hash = (hash ^ name[at].to_ascii_lowercase() as u32).wrapping_mul(PRIME);
            at += 1;
        }
        Self(if at < name.len() { !hash } else { hash })
    }
}

/// Finds the keys in a sequence of tokens.
pub(super) struct KeyReader<'a> {
    /// The level of quoting: 0 for a statement, and 1 for a function body.
    depth: u8,
    writes: bool,
    has_code: bool,
    /// Whether the next parenthesis belongs to `CREATE FUNCTION`, and not to a call.
    defines: bool,
    /// Whether the next name may be that of a temporary object.
    is_temporary: bool,
    previous: Option<Token<'a>>,
}

impl<'a> KeyReader<'a> {
    pub(super) fn for_statement() -> Self {
        Self {
            depth: 0,
            writes: false,
            has_code: false,
            defines: false,
            is_temporary: false,
            previous: None,
        }
    }

    pub(super) fn read(&mut self, token: Token<'a>, found: &mut dyn FnMut(Key)) {
        let previous = self.previous.replace(token);
        let before = previous.map_or(b';', |previous| previous.text[0]);
        let key = |kind, token: &Token<'_>| match token.kind == TokenKind::Word
            && token.text.len() < 64
        {
            true => Key::new(kind, token.text),
            false => Key::new(kind, &token.name().unwrap_or_default()),
        };
        let is_name =
            |token: &Token<'_>| matches!(token.kind, TokenKind::Word | TokenKind::QuotedName);
        // In encodings such as SJIS, this symbol may be part of the name's last character.
        if let Some(name) = previous.filter(|name| name.text.last() >= Some(&0x80))
            && token.kind == TokenKind::Symbol
            && token.text[0] >= b'@'
        {
            found(key(b'f', &name));
        }
        // In `INSERT INTO temp.orders`, the word is an ordinary schema.
        if self.is_temporary
            && !(token.is(".") && previous.is_some_and(|schema| schema.is("pg_temp"))
                || token.is_any(BEFORE_NEW_NAME))
        {
            self.is_temporary = false;
            if is_name(&token) {
                found(key(b't', &token));
            }
        }
        if is_name(&token) {
            found(key(b'r', &token));
            // A column or variable can be named `temp` too.
            self.is_temporary |= token.is("pg_temp")
                || token.is_any(&["temp", "temporary"])
                    && previous.is_some_and(|word| word.is_any(BEFORE_TEMP));
            if self.writes {
                found(key(b'w', &token));
            }
            // `row.name` can call a function too.
            if before == b'.' && !self.defines {
                found(key(b'f', &token));
            }
            // `U&"..."` can spell any name.
            if before == b'&' && token.kind == TokenKind::QuotedName {
                found(Key::ANYTHING);
            }
            self.defines |= token.is_any(&["function", "procedure"])
                && previous.is_some_and(|word| word.is_any(&["create", "replace"]));
            self.writes |= token.is_any(WRITES);
            self.has_code |= before == b';' && token.is("do");
        } else if self.defines && !token.is(".") {
            self.defines = false;
        } else if let Some(called) = previous.filter(|name| token.is("(") && is_name(name)) {
            found(key(b'f', &called));
            if called.is_any(INDIRECT) {
                found(Key::ANYTHING);
            }
        } else if token.is(";") {
            self.writes &= self.depth > 1;
        } else if token.kind == TokenKind::String && self.has_code && self.depth < DEPTH_MAX {
            for_each_key(&code_in(&token).unwrap_or_default(), self.depth + 1, found);
        }
    }
}

/// Reports the keys of a statement, or with a `depth` of 1 those of a function body.
pub(crate) fn for_each_key(text: &[u8], depth: u8, found: &mut dyn FnMut(Key)) {
    let has_code = depth > 0 && lexers(text).flatten().any(|token| is_executor(&token));
    for lexer in lexers(text) {
        // A fragment of dynamic SQL may belong to a write.
        let mut reader =
            KeyReader { depth, writes: depth > 1, has_code, ..KeyReader::for_statement() };
        lexer.for_each(|token| reader.read(token, found));
    }
}

/// Checks for a call of `setseed` that is not just part of a value or a comment.
pub(super) fn calls_setseed(text: &[u8], depth: u8) -> bool {
    let mut is_found = false;
    for_each_key(text, depth, &mut |key| is_found |= key == Key::new(b'f', b"setseed"));
    is_found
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
    /// Code that was gone by this scan can have left nothing in the session that is still unknown.
    pub(crate) covered_by: ScanNumber,
}

impl Mentions {
    pub(crate) fn record(&mut self, text: &[u8], is_prepared: bool) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_temporary_object_counts_as_one() {
        for (text, expected) in [
            ("CREATE LOCAL TEMPORARY TABLE IF NOT EXISTS Orders ()", true),
            ("SELECT 1 INTO TEMP orders", true),
            ("CREATE TEMP TABLE pg_temp.orders ()", true),
            ("CREATE TEMP TABLE copy AS TABLE orders", false),
            ("CREATE TABLE readings (temp orders)", false),
            ("INSERT INTO temp.orders VALUES (1)", false),
        ] {
            let mut keys = Vec::new();
            for_each_key(text.as_bytes(), 0, &mut |key| keys.push(key));
            assert_eq!(keys.contains(&Key::new(b't', b"orders")), expected, "{text}");
        }
    }
}

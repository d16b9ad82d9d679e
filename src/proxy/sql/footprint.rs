//! The allow-list over SQL text: what its commands can leave in a session, and which names it uses.
//!
//! The text is not parsed. Every identifier counts as a possible table and as a possible function,
//! in every schema, so neither syntax such as `row.function` nor `search_path` can hide one.

use std::collections::BTreeMap;

use quorate_pgwire::sql::{Token, TokenKind, lexers};

use super::mentions::{Key, KeyReader, WRITES};
use super::setting_use::is_local_set;

/// Maximum number of names in a footprint. With more, its leftover is unknown.
const NAMES_MAX: usize = 2000;

/// Commands that run no code and leave nothing beyond their transaction.
const CONTROL_COMMANDS: &[&str] = &[
    "begin",
    "commit",
    "end",
    "rollback",
    "start",
    "abort",
    "savepoint",
    "release",
    "show",
    "notify",
];
/// Commands that leave only what the objects that they name leave.
const DATA_COMMANDS: &[&str] =
    &["select", "insert", "update", "delete", "with", "values", "table", "merge", "copy"];
/// Commands that change the session, but run no code.
const SESSION_COMMANDS: &[&str] =
    &["set", "reset", "discard", "close", "deallocate", "listen", "unlisten"];
/// All other commands of SQL, and those of PL/pgSQL that use cursors or end transactions. They
/// have to be listed, because a PL/pgSQL statement can also start with any variable.
const OTHER_COMMANDS: &[&str] = &[
    "alter",
    "analyse",
    "analyze",
    "call",
    "checkpoint",
    "cluster",
    "comment",
    "commit",
    "create",
    "do",
    "drop",
    "explain",
    "fetch",
    "grant",
    "import",
    "load",
    "lock",
    "move",
    "open",
    "prepare",
    "reassign",
    "refresh",
    "reindex",
    "revoke",
    "rollback",
    "security",
    "truncate",
    "vacuum",
];

/// The most that some code can leave in a session after its transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeftoverState {
    /// At most sequence values and caches, which never move with a session.
    #[default]
    Nothing,
    /// Session state, but no advisory lock.
    NoLocks,
    Unknown,
}

/// How a relation is used. Only a write runs its triggers, rules and defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    Read,
    Write,
}

/// The leftover of some statements themselves, and the names through which they can run other code.
#[derive(Debug, Clone, Default)]
pub(crate) struct Footprint {
    pub(crate) leftover: LeftoverState,
    /// ASCII only. May be incomplete if the leftover is unknown.
    pub(crate) names: BTreeMap<Box<[u8]>, Access>,
}

type Tokens<'t, 'a> = &'t mut dyn Iterator<Item = Token<'a>>;

impl Footprint {
    /// Analyzes a query string, or the body of an SQL function.
    pub(crate) fn of_sql(text: &[u8]) -> Self {
        Self::of_statement(text, &mut drop)
    }

    /// Analyzes a client's statement, and reports its [keys](super::mentions) in the same pass.
    pub(crate) fn of_statement(text: &[u8], found: &mut dyn FnMut(Key)) -> Self {
        Self::of(text, Self::read_sql, found)
    }

    /// Analyzes the body of a PL/pgSQL function.
    pub(crate) fn of_plpgsql(text: &[u8]) -> Self {
        Self::of(text, Self::read_plpgsql, &mut drop)
    }

    fn of(text: &[u8], read: fn(&mut Self, Tokens<'_, '_>), found: &mut dyn FnMut(Key)) -> Self {
        let unknown = Self { leftover: LeftoverState::Unknown, ..Self::default() };
        // In encodings such as SJIS, this backslash may be the second byte of a character.
        let is_ambiguous =
            !text.is_ascii() && text.windows(2).any(|pair| matches!(pair, [0x80..=0xff, b'\\']));
        // The server runs no part of a text that it cannot tokenize.
        let readings = lexers(text).filter_map(|mut lexer| {
            let (mut reading, mut keys) = (Self::default(), KeyReader::for_statement());
            read(&mut reading, &mut lexer.by_ref().inspect(|token| keys.read(*token, found)));
            (!lexer.is_unterminated).then_some(reading)
        });
        let both = |mut first: Self, second| {
            first.merge(&second);
            first
        };
        readings.reduce(both).filter(|_| !is_ambiguous).unwrap_or(unknown)
    }

    pub(crate) fn add_sql(&mut self, text: &[u8], found: &mut dyn FnMut(Key)) {
        let mut new = Self::of_statement(text, found);
        if self.names.is_empty() {
            std::mem::swap(self, &mut new);
        }
        self.merge(&new);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.raise(other.leftover);
        other.names.iter().for_each(|(name, access)| self.add(name, *access));
    }

    pub(crate) fn raise(&mut self, leftover: LeftoverState) {
        self.leftover = self.leftover.max(leftover);
    }

    fn add(&mut self, name: &[u8], access: Access) {
        if let Some(known) = self.names.get_mut(name) {
            *known = access.max(*known);
        } else if !name.is_ascii() || self.names.len() >= NAMES_MAX {
            // Other names depend on the client's encoding.
            self.raise(LeftoverState::Unknown);
        } else {
            self.names.insert(name.into(), access);
        }
    }

    fn read_sql(&mut self, lexer: Tokens<'_, '_>) {
        while let Some(command) = lexer.next() {
            if command.is_any(&[";", "("]) {
                continue;
            }
            let rest = (&mut *lexer).take_while(|token| !token.is(";"));
            if command.is_any(DATA_COMMANDS) {
                let mut before = [None; 2];
                for token in std::iter::once(command).chain(rest) {
                    if token.is("into") && !starts_insert(before) {
                        self.raise(LeftoverState::Unknown);
                    }
                    self.read_token(token, before[1]);
                    before = [before[1], Some(token)];
                }
            } else if command.is_any(SESSION_COMMANDS) {
                let rest = Vec::from_iter(rest);
                if !(command.is("set") && is_local_set(&rest)) {
                    self.raise(LeftoverState::NoLocks);
                }
            } else {
                if !command.is_any(CONTROL_COMMANDS) {
                    self.raise(LeftoverState::Unknown);
                }
                rest.for_each(drop);
            }
        }
        self.mark_writes();
    }

    fn read_plpgsql(&mut self, lexer: Tokens<'_, '_>) {
        let mut previous: Option<Token<'_>> = None;
        for token in lexer {
            let may_be_first =
                previous.is_some_and(|word| word.is_any(&[";", "begin", "then", "else", "loop"]));
            let is_command = token.is_any(SESSION_COMMANDS) || token.is_any(OTHER_COMMANDS);
            if (may_be_first && is_command) || token.is_any(&["execute", "cursor"]) {
                self.raise(LeftoverState::Unknown);
            }
            self.read_token(token, previous.replace(token));
        }
        self.mark_writes();
    }

    fn read_token(&mut self, token: Token<'_>, previous: Option<Token<'_>>) {
        let Some(name) = token.name() else { return };
        match previous.filter(|previous| previous.end() == token.start).map(|token| token.text) {
            // `U&"..."` can spell any name.
            Some(b"&") if token.kind == TokenKind::QuotedName => self.raise(LeftoverState::Unknown),
            // Before PostgreSQL 15, a word may directly follow an exponent, as in `1e5into`.
            Some([b'0'..=b'9']) if !token.text[1..].iter().all(u8::is_ascii_digit) => {
                self.raise(LeftoverState::Unknown);
            }
            _ => self.add(&name, Access::Read),
        }
    }

    /// Any of the names may be the target of a write.
    fn mark_writes(&mut self) {
        if WRITES.iter().any(|word| self.names.contains_key(word.as_bytes())) {
            self.names.values_mut().for_each(|access| *access = Access::Write);
        }
    }
}

/// Whether the two tokens before an `INTO` start an `INSERT` or a `MERGE`. In `SELECT (1) insert
/// INTO t` they do not, but the new table is then noticed like any other DDL.
pub(super) fn starts_insert([before, command]: [Option<Token<'_>>; 2]) -> bool {
    command.is_some_and(|word| word.is_any(&["insert", "merge"]))
        && before.is_none_or(|token| token.is_any(&["(", ")"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_commands_have_a_known_leftover() {
        for (text, leftover) in [
            ("", LeftoverState::Nothing),
            ("BEGIN; SET LOCAL work_mem = 64; (SELECT 1e5, 'é; DO'); END", LeftoverState::Nothing),
            ("WITH n AS (INSERT INTO t SELECT) INSERT INTO u SELECT", LeftoverState::Nothing),
            ("SELECT 1; /* select */ SET work_mem = 64", LeftoverState::NoLocks),
            ("SET LOCAL app.tenant = 1", LeftoverState::NoLocks),
            ("SET local.tenant = 1", LeftoverState::NoLocks),
            ("CLOSE ALL; UNLISTEN *; RESET ALL", LeftoverState::NoLocks),
            ("SELECT 1 AS insert INTO t", LeftoverState::Unknown),
            ("SELECT 1e5into t", LeftoverState::Unknown),
            ("SELECT U&\"\\0066\"()", LeftoverState::Unknown),
            ("SELECT é()", LeftoverState::Unknown),
            ("SELECT E'é\\', f() --'", LeftoverState::Unknown),
            ("SELECT '\\''; CALL p() --'", LeftoverState::Unknown),
            ("EXPLAIN ANALYZE EXECUTE p", LeftoverState::Unknown),
        ] {
            assert_eq!(Footprint::of_sql(text.as_bytes()).leftover, leftover, "{text}");
        }
    }

    #[test]
    fn names_are_found_under_both_string_syntaxes() {
        let found = |text: &str, name: &str| {
            Footprint::of_sql(text.as_bytes()).names.get(name.as_bytes()).copied()
        };
        assert_eq!(found("SELECT '\\', t.F --'", "f"), Some(Access::Read));
        assert_eq!(found("SELECT '\\'', \"F\"() --'", "F"), Some(Access::Read));
        assert_eq!(found("WITH d AS (DELETE FROM t) SELECT", "t"), Some(Access::Write));
        assert_eq!(found("SAVEPOINT s1; SELECT 's1'", "s1"), None);
    }

    #[test]
    fn plpgsql_may_only_compute_and_change_data() {
        let leftover = |body: &str| Footprint::of_plpgsql(body.as_bytes()).leftover;
        let plain = "DECLARE n int; BEGIN SELECT 1 INTO n; UPDATE t SET comment = n; END";
        assert_eq!(leftover(plain), LeftoverState::Nothing);
        for body in [
            "BEGIN IF a THEN SET work_mem = 64; END IF; END",
            "BEGIN RETURN QUERY EXECUTE q; END",
            "BEGIN NULL; EXCEPTION WHEN OTHERS THEN LISTEN a; END",
            "BEGIN LOOP PREPARE p AS SELECT; END LOOP; END",
        ] {
            assert_eq!(leftover(body), LeftoverState::Unknown, "{body}");
        }
    }
}

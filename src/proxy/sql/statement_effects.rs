//! Estimates from its text whether a statement may commit, or may change the session's state.
//!
//! The estimate is conservative: quotes are ignored, so a word inside a string counts too. It
//! decides how soon the session state is queried from the server. It cannot see what triggers and
//! views do, so the isolation of pooled clients does not depend on it.

use std::ops::BitOrAssign;

use quorate_pgwire::sql::{Token, lexers, whitespace_len};

use super::common_calls::STATELESS_CALLS;
use super::footprint::starts_insert;
use super::setting_use::is_local_set;

/// First keywords of statements that change at most data, never session state. Sorted.
const STATELESS_COMMANDS: &[&str] = &[
    "abort",
    "analyze",
    "begin",
    "checkpoint",
    "commit",
    "copy",
    "delete",
    "end",
    "explain",
    "fetch",
    "insert",
    "merge",
    "notify",
    "release",
    "rollback",
    "savepoint",
    "select",
    "show",
    "start",
    "table",
    "truncate",
    "update",
    "vacuum",
    "values",
    "with",
];

/// Keywords that a table name or an alias can follow, but no function call.
const BEFORE_NAME: [&str; 7] = ["as", "into", "ordinality", "recursive", "table", "update", "with"];

/// Why a session that has called one of [`BINDS_BACKEND`] cannot move.
pub(crate) const BOUND_TO_BACKEND: &str = "it has called a replication or backup function";

/// Sorted names of the replication and backup functions that tie a session to its backend. See
/// [`StatementEffect::binds_backend`].
pub(super) const BINDS_BACKEND: &[&str] = &[
    "pg_backup_start",
    "pg_copy_logical_replication_slot",
    "pg_copy_physical_replication_slot",
    "pg_create_logical_replication_slot",
    "pg_create_physical_replication_slot",
    "pg_replication_origin_session_setup",
    "pg_start_backup",
];

/// How the names of functions begin whose effect on the session a rollback does not undo.
const LASTING_CALL_PREFIXES: &[&str] =
    &["dblink_connect", "pg_advisory_lock", "pg_try_advisory_lock"];

/// Possible effects of a query string beyond reading and writing data.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StatementEffect {
    /// May change session state.
    pub(crate) changes_session: bool,
    /// Such a change may remain after its transaction, unlike that of `SET LOCAL`.
    pub(super) outlasts_transaction: bool,
    /// May commit, explicitly or by running a statement in autocommit after a rollback.
    pub(crate) commits: bool,
    /// May roll back, so that the following statements run outside the transaction.
    pub(crate) rolls_back: bool,
    /// Calls `lastval` or `currval` before anything in the string could have used a sequence.
    pub(super) reads_sequence: bool,
    /// Calls `nextval`, or inserts rows.
    pub(super) advances_sequence: bool,
    /// Calls `setseed`, or runs `SET seed`.
    pub(crate) seeds: bool,
    /// Calls a replication or backup function whose state belongs to the backend and cannot be
    /// listed.
    pub(super) binds_backend: bool,
    /// Calls `current_setting`.
    pub(super) reads_setting: bool,
    /// May refer to prepared statements by name, or list them.
    pub(crate) names_statements: bool,
    /// May run a prepared statement with SQL `EXECUTE`.
    pub(crate) executes: bool,
    pub(super) loads_library: bool,
    /// May change session state that a rollback does not restore, such as advisory locks.
    pub(crate) outlasts_rollback: bool,
}

impl BitOrAssign for StatementEffect {
    fn bitor_assign(&mut self, other: Self) {
        *self = Self {
            changes_session: self.changes_session | other.changes_session,
            outlasts_transaction: self.outlasts_transaction | other.outlasts_transaction,
            commits: self.commits | other.commits,
            rolls_back: self.rolls_back | other.rolls_back,
            reads_sequence: self.reads_sequence | other.reads_sequence,
            advances_sequence: self.advances_sequence | other.advances_sequence,
            seeds: self.seeds | other.seeds,
            binds_backend: self.binds_backend | other.binds_backend,
            reads_setting: self.reads_setting | other.reads_setting,
            names_statements: self.names_statements | other.names_statements,
            executes: self.executes | other.executes,
            loads_library: self.loads_library | other.loads_library,
            outlasts_rollback: self.outlasts_rollback | other.outlasts_rollback,
        };
    }
}

impl StatementEffect {
    /// Analyzes a query string in a single pass, because this runs for every query.
    pub(crate) fn from_text(text: &[u8]) -> Self {
        let mut effect = Self::default();
        // Whether the next word is a table name or an alias, which a column list may follow.
        let (mut expects_name, mut is_name) = (false, false);
        let (mut updates, mut inserts) = (false, false);
        let (mut names_setting, mut may_execute, mut has_code) = (false, false, false);
        let (mut may_select_into, mut has_set) = (false, false);
        for word in words(text) {
            // Between the quoted parts of one name.
            if word.text == b"." {
                expects_name = is_name && word.is_adjacent;
                continue;
            }
            // Before a dot, the supposed keyword was a schema.
            is_name = expects_name && word.is_adjacent && !word.text.starts_with(b".");
            effect.seeds |= names_setting && word.is("seed");
            names_setting = word.is_first && word.is("set")
                || names_setting && (word.is("local") || word.is("session"));
            if word.is_first {
                let commits = ["commit", "end", "prepare"].iter().any(|first| word.is(first));
                effect.commits |= commits || effect.rolls_back;
                effect.rolls_back |= word.is("rollback") || word.is("abort");
                has_set |= word.is("set");
                effect.changes_session |= !word.is("set") && !word.is_in(STATELESS_COMMANDS);
                updates = false;
                effect.advances_sequence |= std::mem::replace(&mut inserts, word.is("insert"));
                effect.names_statements |= word.is("prepare") || word.is("deallocate");
                effect.loads_library |= word.is("load");
                has_code |= word.is("do");
                may_execute |= word.is_in(&["create", "execute", "explain"]);
            }
            effect.outlasts_rollback |= word.is_first && word.is("prepare")
                || has_code && word.is_in(&["execute", "prepare"]);
            effect.executes |= may_execute && word.is("execute");
            updates |= word.is("update");
            if word.is_called && !is_name {
                let function = word.without_schema();
                effect.changes_session |= !word.is_in(STATELESS_CALLS);
                effect.reads_sequence |=
                    !effect.advances_sequence && (function.is("lastval") || function.is("currval"));
                effect.advances_sequence |= function.is("nextval");
                effect.seeds |= function.is("setseed");
                effect.binds_backend |= function.has_prefix("pg_") && function.is_in(BINDS_BACKEND);
                effect.reads_setting |= function.is("current_setting");
                effect.outlasts_rollback |=
                    LASTING_CALL_PREFIXES.iter().any(|prefix| function.has_prefix(prefix));
            }
            effect.names_statements |=
                word.is("execute") || word.unqualified().is("pg_prepared_statements");
            effect.changes_session |= word.is("temp")
                || word.is("temporary")
                || word.has_prefix("pg_temp")
                || (updates && word.without_schema().is("pg_settings"));
            may_select_into |= word.is("into") && !inserts;
            expects_name = BEFORE_NAME.iter().any(|before| word.is(before));
        }
        effect.advances_sequence |= inserts;
        effect.changes_session |= effect.executes || may_select_into && selects_into(text);
        effect.outlasts_transaction = effect.changes_session || has_set && has_lasting_set(text);
        effect.changes_session |= has_set;
        effect.outlasts_rollback |= effect.binds_backend || effect.loads_library;
        effect
    }

    /// Whether the text may stay on the server as a named prepared statement. `name` is that of its
    /// Parse message, if any.
    pub(crate) fn is_kept(self, name: &[u8]) -> bool {
        self.names_statements || !name.is_empty()
    }

    /// Estimates the effects of a query string that may be truncated. If it is, the rest is assumed
    /// to change session state and commit.
    pub(crate) fn from_prefix(text: &[u8], is_whole: bool) -> Self {
        match is_whole {
            true => Self::from_text(text),
            false => Self {
                changes_session: true,
                outlasts_transaction: true,
                commits: true,
                outlasts_rollback: true,
                ..Self::from_text(text)
            },
        }
    }
}

/// Checks for a `SET` statement whose effect may remain after its transaction.
fn has_lasting_set(text: &[u8]) -> bool {
    let is_lasting = |statement: &[Token<'_>]| matches!(statement, [command, rest @ ..] if command.is("set") && !is_local_set(rest));
    lexers(text).any(|lexer| Vec::from_iter(lexer).split(|token| token.is(";")).any(is_lasting))
}

/// Checks for `SELECT INTO`, whose table is temporary if `search_path` begins with `pg_temp`.
fn selects_into(text: &[u8]) -> bool {
    lexers(text).any(|mut lexer| {
        let mut recent = [None; 2];
        lexer.any(|token| {
            let is_found = token.is("into") && !starts_insert(recent);
            recent = [recent[1], Some(token).filter(|token| !token.is(";"))];
            is_found
        })
    })
}

/// A word of a query string. Unlike the tokens of the lexer, words include the content of strings,
/// which may be code, as in a `DO` block. Quoted text can only cause false positives.
struct SqlWord<'a> {
    text: &'a [u8],
    /// Whether this word starts an SQL statement.
    is_first: bool,
    /// Whether a parenthesis follows this word, as in a function call.
    is_called: bool,
    /// Whether only whitespace and identifier quotes separate this word from the previous one.
    is_adjacent: bool,
}

impl SqlWord<'_> {
    fn is(&self, word: &str) -> bool {
        self.text.eq_ignore_ascii_case(word.as_bytes())
    }

    fn has_prefix(&self, word: &str) -> bool {
        self.text.get(..word.len()).is_some_and(|text| text.eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Strips any schema qualifier.
    fn without_schema(&self) -> Self {
        Self { text: self.text.rsplit(|b| *b == b'.').next().unwrap_or_default(), ..*self }
    }

    /// Strips a `pg_catalog` qualifier.
    fn unqualified(&self) -> Self {
        let schema = "pg_catalog.";
        let skipped = if self.has_prefix(schema) { schema.len() } else { 0 };
        Self { text: &self.text[skipped..], ..*self }
    }

    fn is_in(&self, sorted: &[&str]) -> bool {
        let lower = self.unqualified().text.iter().map(u8::to_ascii_lowercase);
        sorted.binary_search_by(|known| known.bytes().cmp(lower.clone())).is_ok()
    }
}

fn words(text: &[u8]) -> impl Iterator<Item = SqlWord<'_>> {
    let is_word_byte =
        |b: &u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'$') || *b >= 0x80;
    // Frameworks often prefix a statement with a comment that names the caller.
    let mut at = whitespace_len(text).unwrap_or(text.len());
    let (mut is_first, mut is_unsure) = (true, false);
    // Whether a newline may end a comment, and the offset up to which comments have been scanned.
    let (mut has_dashes, mut scanned_to) = (false, 0);
    std::iter::from_fn(move || {
        let mut is_adjacent = true;
        loop {
            let rest = &text[at..];
            match rest.first()? {
                b if is_word_byte(b) => {}
                b => {
                    if is_first && !is_unsure && begins_comment(rest) {
                        // Tracing libraries append a comment, even after a semicolon.
                        if has_no_token_after(text, at) {
                            return None;
                        }
                        // The semicolon may have been inside quotes, so the start of this statement
                        // is uncertain.
                        is_unsure = true;
                    }
                    is_first |= *b == b';' || is_unsure;
                    has_dashes |= rest.starts_with(b"--");
                    is_adjacent &= matches!(b, b' ' | b'\t' | b'"')
                        || (b.is_ascii_whitespace() && !has_dashes);
                    at += 1;
                    continue;
                }
            }
            let length = rest.iter().position(|b| !is_word_byte(b)).unwrap_or(rest.len());
            let word = &rest[..length];
            at += length;
            let is_gap = |b: &&u8| b.is_ascii_whitespace() || matches!(b, b'"' | 0x0b);
            let next = at + text[at..].iter().take_while(is_gap).count();
            let is_called = match &text[next..] {
                after if !begins_comment(after) => after.starts_with(b"("),
                // Rescanning nested comments would take quadratic time.
                _ if next < scanned_to => true,
                after => {
                    scanned_to = next + whitespace_len(after).unwrap_or(after.len());
                    text[scanned_to..].starts_with(b"(")
                }
            };
            let is_called = is_called && !word[0].is_ascii_digit();
            let is_first = std::mem::take(&mut is_first);
            return Some(SqlWord { text: word, is_first, is_called, is_adjacent });
        }
    })
}

/// Checks that only comments and whitespace follow an offset, however strings are read.
fn has_no_token_after(text: &[u8], at: usize) -> bool {
    lexers(text).all(|mut lexer| lexer.all(|token| token.end() <= at) && !lexer.is_unterminated)
}

fn begins_comment(text: &[u8]) -> bool {
    text.starts_with(b"/*") || text.starts_with(b"--")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::routing::read_classifier::{self, ReadClass};

    fn changes_session(text: &[u8]) -> bool {
        StatementEffect::from_text(text).changes_session
    }

    #[test]
    fn lists_are_sorted() {
        assert!(
            STATELESS_COMMANDS.is_sorted()
                && STATELESS_CALLS.is_sorted()
                && BINDS_BACKEND.is_sorted()
        );
    }

    #[test]
    fn a_comment_is_not_mistaken_for_a_statement() {
        for text in
            ["/* select */ SET a = 1", "-- update\nSET a = 1", "SELECT 1; /* select */ SET a = 1"]
        {
            assert!(changes_session(text.as_bytes()), "{text}");
        }
        assert!(!changes_session(b" /* set /* f() */ ; */ -- listen\r\nSELECT 1 /* by='shop' */"));
    }

    #[test]
    fn a_comment_after_the_last_semicolon_has_no_effect() {
        for text in [
            "SELECT 1; /*action='show',traceparent='00-0a-01'*/",
            "SELECT 1;/* a */ -- commit\n\0",
            "; -- ping",
        ] {
            let effect = StatementEffect::from_text(text.as_bytes());
            assert_eq!(effect, StatementEffect::default(), "{text}");
        }
        for text in [
            "SELECT '; /*'; SET a = 1 -- */",
            "SELECT $$; --$$; SET a = 1",
            "SELECT 1; -- a\rSET a = 1",
            // With `standard_conforming_strings = off`.
            "SELECT '\\'; --'; SET a = 1",
        ] {
            assert!(changes_session(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn ordinary_dml_keeps_session_state() {
        for text in [
            "",
            "SELECT 1",
            "select a, count(*) from t where b in ($1, $2) group by a",
            "INSERT INTO t (a, b) VALUES ($1, 'x, y') ON CONFLICT (a) DO UPDATE SET b = excluded.b",
            "UPDATE t SET a = a + 1 WHERE b = now() RETURNING a;",
            "BEGIN; DELETE FROM t; COMMIT;",
            "WITH x AS (SELECT pg_catalog.now()) SELECT * FROM x JOIN u USING (id)",
            "COPY t FROM STDIN",
            "WITH RECURSIVE r(n) AS (SELECT 1) SELECT trunc(stddev(n)) FROM r HAVING (true)",
            "SELECT jsonb_extract_path_text(j, 'a')::character varying(9) FROM t",
            "SELECT 1 FROM t WHERE a ILIKE ($1) AND to_tsvector(a) @@ plainto_tsquery($2)",
            "WITH x AS (SELECT 'into') INSERT INTO t TABLE x",
            "SELECT * FROM t JOIN (VALUES (1)) AS v (n) ON true /* by='shop' */",
            "INSERT INTO \"public\".\"users\" (\"email\") VALUES ($1)",
        ] {
            assert!(!changes_session(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn session_changes_are_detected() {
        for text in [
            "SET a.b = 'c'",
            "SELECT 1; listen x",
            "/* why */ SET x = 1",
            "SELECT set_config('app.tenant', '7', false)",
            "SELECT \"set_config\" ('app.tenant', '7', false)",
            "SELECT pg_advisory_lock(1)",
            "SELECT * INTO TEMP x FROM t",
            "CREATE TEMPORARY TABLE x (a int)",
            "SELECT 1 INTO pg_temp.x",
            "SELECT 1 AS insert INTO x",
            "PREPARE x AS SELECT 1",
            "EXECUTE x",
            "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
            "SELECT app.enter($1)",
            "SELECT \"recursive\".enter($1)",
            "SELECT ordinality .enter($1)",
            "SELECT \"update\".enter($1)",
            "SELECT * FROM t CROSS JOIN set_config('a.b', 'c', false)",
            "UPDATE pg_settings SET setting = '1MB' WHERE name = 'work_mem'",
        ] {
            assert!(changes_session(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn only_some_settings_end_with_their_transaction() {
        for (text, is_lasting) in [
            ("BEGIN; set transaction read only; UPDATE t SET a = 1", false),
            ("SET SESSION TRANSACTION SNAPSHOT '1-1-1'", false),
            ("SET CONSTRAINTS public.c IMMEDIATE", false),
            ("/* why */ SET LOCAL TIME ZONE 1.5; SET LOCAL \"role\" = a", false),
            ("SET LOCAL jit = off; SELECT own()", true),
            ("SET LOCAL a = '\\''; SET b = 1 --'", true),
            ("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY", true),
            ("SET LOCAL SESSION AUTHORIZATION a", true),
            ("SET LOCAL \"Seed\" = 0", true),
            ("SET LOCAL NAMES 'LATIN1'", true),
            ("SET LOCAL \"a.b\" = 1", true),
            ("SET LOCAL U&\"a\\002eb\" = 1", true),
            ("SET local . a = 1", true),
            ("SET constraints /* */ .a = 1", true),
            ("SET transaction_timeout = 1", true),
        ] {
            let effect = StatementEffect::from_text(text.as_bytes());
            assert!(effect.changes_session, "{text}");
            assert_eq!(effect.outlasts_transaction, is_lasting, "{text}");
        }
    }

    /// Regular expression that generates test SQL to put before a function call. It imitates
    /// keywords that precede a table name, such as `INTO` or `UPDATE`, inside strings, quoted
    /// identifiers and comments.
    const BEFORE: &str = "('as', |'with', |-- recursive\n|\"update\", |x AS \"table\", |/\\* into \\*/ |-- as\n|'a/\\*', |'--', |t\\.a, ){0,4}";
    /// Text that may separate a function name from its parenthesis.
    const GAP: &str = "( |\n|\x0b|/\\* a /\\* b \\*/ \\*/|-- c\n){0,3}";

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..<_>::default() })]

        #[test]
        fn function_call_is_detected_in_any_syntax(
            before in BEFORE,
            place in "(|1 FROM |1 FROM t JOIN |1 FROM t, LATERAL )",
            name in "(pg_catalog\\.|\"pg_catalog\"\\.)?(currval|\"currval\"|CurrVal)",
            gap in GAP,
        ) {
            let text = format!("SELECT {before}{place}{name}{gap}('s')");
            let effect = StatementEffect::from_text(text.as_bytes());
            prop_assert!(effect.changes_session && effect.reads_sequence);
            prop_assert_eq!(read_classifier::classify_text(text.as_bytes()), ReadClass::PrimaryOnly);
        }

        #[test]
        fn statement_is_detected_at_any_position(before in BEFORE, gap in GAP) {
            let after = |statement: &str| format!("SELECT {before}1;{gap}{statement}");
            prop_assert!(StatementEffect::from_text(after("SET a = 1").as_bytes()).changes_session);
            prop_assert!(StatementEffect::from_text(after("commit").as_bytes()).commits);
            prop_assert_eq!(read_classifier::classify_text(after("TRUNCATE t").as_bytes()), ReadClass::PrimaryOnly);
        }

        #[test]
        fn statements_routed_to_standbys_have_no_effects(
            text in "(?i)select( |\n|;|\\(|\\)|'|\"|\\.|--|/\\*|\\*/|as|into|join|end|f|count|update){0,12}",
        ) {
            let effect = StatementEffect::from_text(text.as_bytes());
            prop_assert_eq!(effect, StatementEffect::from_text(text.to_ascii_uppercase().as_bytes()));
            prop_assert!(read_classifier::classify_text(text.as_bytes()) == ReadClass::PrimaryOnly || !(effect.changes_session || effect.commits));
        }
    }
}

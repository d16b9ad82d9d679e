//! Read/write splitting: decides from its text whether a statement could run on a standby.
//!
//! This is the first of two checks. The second looks up the names in the statement in the catalogs.

use std::borrow::Cow;

use quorate_pgwire::sql::{Token, has_escaped_name, is_relative_time, valid_tokenizations};

use crate::sql::statement_effects::StatementEffect;

/// Classifies a statement by the servers on which it may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadClass {
    /// Only on the primary.
    PrimaryOnly,
    /// A query that may run on a standby.
    Query,
    /// A query that uses the start time of its transaction. It may run on a standby only as a
    /// transaction of its own, because a longer transaction may still move to the primary.
    TimeDependent,
    /// A query that asks which server it is on. It may run on a standby only inside a read-only
    /// transaction, so that a driver that checks its connection does not take the port for a
    /// standby.
    Introspection,
    /// `BEGIN READ ONLY`. Only at `READ COMMITTED` can a transaction move to the primary between
    /// two statements.
    Begin {
        /// Whether the `BEGIN` explicitly specifies `READ COMMITTED`. Otherwise the session's
        /// default isolation level applies.
        read_committed: bool,
    },
    /// `COMMIT` or `ROLLBACK`.
    EndTransaction,
}

/// Keywords that make a query write or lock rows.
const WRITE_KEYWORDS: &[&str] = &["delete", "for", "insert", "into", "merge", "update"];
const INTROSPECTION_FUNCTIONS: &[&str] =
    &["current_setting", "inet_server_addr", "inet_server_port", "pg_is_in_recovery", "pg_sleep"];
const CLOCK_FUNCTIONS: &[&str] = &[
    "age",
    "current_date",
    "current_time",
    "current_timestamp",
    "localtime",
    "localtimestamp",
    "now",
    "transaction_timestamp",
];

/// Decides from its text whether a query string could run on a standby.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn classify_text(text: &[u8]) -> ReadClass {
    classify(text, &mut Vec::new())
}

/// Decides from its text whether a query string could run on a standby, and appends its identifiers
/// to `names`.
pub(crate) fn classify<'a>(text: &'a [u8], names: &mut Vec<Cow<'a, [u8]>>) -> ReadClass {
    let mut tokenizations = valid_tokenizations(text);
    let Some(tokens) = tokenizations.next() else { return ReadClass::PrimaryOnly };
    if tokenizations.any(|other| other != tokens) {
        return ReadClass::PrimaryOnly;
    }
    let mut statements = tokens.split(|token| token.is(";")).filter(|tokens| !tokens.is_empty());
    let (Some(statement @ [first, rest @ ..]), None) = (statements.next(), statements.next())
    else {
        return ReadClass::PrimaryOnly;
    };
    if first.is_any(&["begin", "start"]) {
        return classify_begin(rest);
    }
    if first.is_any(&["commit", "end", "rollback", "abort"]) {
        let is_plain = rest.iter().all(|token| token.is_any(&["work", "transaction"]));
        return if is_plain { ReadClass::EndTransaction } else { ReadClass::PrimaryOnly };
    }
    // Only a query can begin with a parenthesis, as a `UNION` often does.
    if !first.is_any(&["select", "values", "table", "with", "("]) {
        return ReadClass::PrimaryOnly;
    }
    let effect = StatementEffect::from_text(text);
    if effect.changes_session || effect.commits || has_escaped_name(statement) {
        return ReadClass::PrimaryOnly;
    }
    let (mut is_timed, mut introspects) = (false, false);
    for token in statement {
        // A literal such as `'now'` is evaluated at Parse, so the statement has to stay on one
        // connection.
        if token.string().is_some_and(|string| is_relative_time(&string)) {
            return ReadClass::PrimaryOnly;
        }
        let Some(name) = token.name() else { continue };
        let is_among = |words: &[&str]| words.iter().any(|word| word.as_bytes() == &*name);
        if is_among(INTROSPECTION_FUNCTIONS) {
            introspects = true;
        } else if token.is_any(WRITE_KEYWORDS)
            || (name.starts_with(b"pg_") && *name != *b"pg_catalog")
            || *name == *b"information_schema"
        {
            return ReadClass::PrimaryOnly;
        }
        is_timed |= is_among(CLOCK_FUNCTIONS);
        names.push(name);
    }
    match (is_timed, introspects) {
        (false, false) => ReadClass::Query,
        (true, false) => ReadClass::TimeDependent,
        (false, true) => ReadClass::Introspection,
        (true, true) => ReadClass::PrimaryOnly,
    }
}

fn classify_begin(modes: &[Token<'_>]) -> ReadClass {
    let has = |a: &str, b: &str| modes.windows(2).any(|pair| pair[0].is(a) && pair[1].is(b));
    let is_stricter = modes.iter().any(|token| token.is_any(&["serializable", "repeatable"]));
    match has("read", "only")
        && !has("read", "write")
        && !is_stricter
        && !has("read", "uncommitted")
    {
        true => ReadClass::Begin { read_committed: has("read", "committed") },
        false => ReadClass::PrimaryOnly,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_reads_go_to_a_standby() {
        for (text, reads) in [
            ("SELECT 1", ReadClass::Query),
            (
                "select a, count(*) from t where b in ($1, 'for update') group by a;",
                ReadClass::Query,
            ),
            ("VALUES (1), (2)", ReadClass::Query),
            ("TABLE t", ReadClass::Query),
            ("((SELECT a FROM t) UNION (SELECT a FROM u)) LIMIT 1", ReadClass::Query),
            (
                "WITH x AS (SELECT now()) SELECT * FROM x JOIN u USING (id)",
                ReadClass::TimeDependent,
            ),
            ("SELECT statement_timestamp()", ReadClass::Query),
            ("SELECT transaction_timestamp()", ReadClass::TimeDependent),
            ("SELECT pg_catalog.pg_is_in_recovery()", ReadClass::Introspection),
            ("BEGIN READ ONLY", ReadClass::Begin { read_committed: false }),
            (
                "start transaction isolation level read committed, read only",
                ReadClass::Begin { read_committed: true },
            ),
            ("COMMIT;", ReadClass::EndTransaction),
        ] {
            assert_eq!(classify_text(text.as_bytes()), reads, "{text}");
        }
        for text in [
            "",
            "SELECT 1; SELECT 2",
            "SELECT * FROM t FOR UPDATE",
            "SELECT * INTO x FROM t",
            "(SELECT * INTO x FROM t)",
            "(SELECT * FROM t) FOR SHARE",
            "(WITH x AS (DELETE FROM t RETURNING *) TABLE x)",
            "(SELECT nextval('s'))",
            "WITH x AS (DELETE FROM t RETURNING *) SELECT * FROM x",
            "SELECT nextval('s')",
            "SELECT * FROM t WHERE day >= 'today'",
            "SELECT app.enter($1)",
            "SELECT state FROM pg_stat_activity",
            "SELECT state FROM U&\"\\0070g_stat_activity\"",
            "SHOW transaction_read_only",
            "EXPLAIN ANALYZE SELECT 1",
            "BEGIN",
            "BEGIN /* not read only */",
            "BEGIN READ ONLY, READ WRITE",
            "BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY",
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY",
            "COMMIT AND CHAIN",
            "ROLLBACK TO a",
            "COPY t TO STDOUT",
        ] {
            assert_eq!(classify_text(text.as_bytes()), ReadClass::PrimaryOnly, "{text}");
        }
    }
}

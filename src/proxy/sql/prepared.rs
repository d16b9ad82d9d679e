//! Extracts one `PREPARE` statement from the query string that it was sent in.
//!
//! The server remembers the whole query string. Running that again would repeat the other
//! statements, writes included.

use quorate_pgwire::sql::{Token, valid_tokenizations};

/// Returns the statement in `text` that prepared `name`, or `None` if that is ambiguous.
pub(crate) fn extract_statement<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    // The value that `standard_conforming_strings` had is unknown, so all valid tokenizations must
    // agree.
    let mut tokenizations = valid_tokenizations(text.as_bytes());
    let found = find_prepare(text, &tokenizations.next()?, name)?;
    tokenizations.all(|other| find_prepare(text, &other, name) == Some(found)).then_some(found)
}

/// Returns the query after `AS` in the statement that prepared `name`.
pub(crate) fn extract_query<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let statement = extract_statement(text, name)?;
    let tokens = valid_tokenizations(statement.as_bytes()).next()?;
    statement.get(tokens.iter().skip(2).find(|token| token.is("as"))?.end()..)
}

fn find_prepare<'a>(text: &'a str, tokens: &[Token<'_>], name: &str) -> Option<&'a str> {
    let mut found = None;
    for statement in tokens.split(|token| token.is(";")) {
        let [first, named, next, .., last] = statement else { continue };
        if !first.is("prepare") {
            continue;
        }
        // A name with Unicode escapes could be any name.
        if !next.is_any(&["(", "as"]) {
            return None;
        }
        let this = text.get(first.start..last.end())?;
        // Of two statements with one name, the second may or may not have been reached.
        if named.name().as_deref() == Some(name.as_bytes())
            && found.replace(this).is_some_and(|other| other != this)
        {
            return None;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn finds_statement_by_name() {
        let text = "prepare A as select 1;PREPARE \"A\"\"\"(int) AS SELECT $1 -- ;\n; PREPARE TRANSACTION 'a'";
        assert_eq!(extract_statement(text, "a"), Some("prepare A as select 1"));
        assert_eq!(extract_statement(text, "A\""), Some("PREPARE \"A\"\"\"(int) AS SELECT $1"));
        assert_eq!(extract_query(text, "A\""), Some(" SELECT $1"));
        let long = format!("PREPARE {} AS SELECT '\\'", "ä".repeat(40));
        assert_eq!(extract_statement(&long, &"ä".repeat(31)), Some(long.as_str()));
    }

    #[test]
    fn ambiguous_text_yields_none() {
        for text in [
            "SELECT 1",
            "PREPARE x AS SELECT 1; DEALLOCATE x; PREPARE x AS SELECT 2",
            "PREPARE U&\"\\0078\" AS SELECT 1; PREPARE x AS SELECT 2",
            // One statement or two, depending on `standard_conforming_strings` at the time.
            "PREPARE x AS SELECT '\\'; DELETE FROM t; --'",
        ] {
            assert_eq!(extract_statement(text, "x"), None, "{text}");
        }
    }

    /// Generates a literal, identifier or comment that hides semicolons and statement-like text.
    fn quoted_text() -> impl Strategy<Value = String> {
        let inner = "(;|PREPARE x AS SELECT 0| |'|\"|--|\\$\\$|ä|a){0,6}";
        (inner, 0..6).prop_map(|(inner, kind)| match kind {
            0 => format!("'{}'", inner.replace('\'', "''")),
            1 => format!("E'{}'", inner.replace('\'', "\\'")),
            2 => format!("\"{}a\"", inner.replace('"', "\"\"")),
            3 => format!("$q1${inner}$q1$"),
            4 => format!("/* /* {inner} */ ; */ a$b$"),
            _ => format!("-- {inner}\n$1"),
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..<_>::default() })]

        #[test]
        fn adjacent_statements_are_excluded(a in quoted_text(), b in quoted_text(), c in quoted_text()) {
            let own = format!("PREPARE x AS SELECT {b}");
            let text = format!("INSERT INTO t VALUES ({a}); {own} ; PREPARE y AS SELECT {c}");
            prop_assert_eq!(extract_statement(&text, "x"), Some(own.as_str()));
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "(PREPARE x AS|[ ;'\"$e\\\\ä/*\n-]){0,24}") {
            prop_assert!(extract_statement(&text, "x").is_none_or(|found| found.starts_with("PREPARE x")));
        }
    }
}

//! Classifies a statement by its first words, for what it does to its transaction.

use quorate_pgwire::sql::Lexer;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatementKind {
    Empty,
    /// `BEGIN` or `START TRANSACTION`. Other statements may follow unless it `is_alone`.
    Begin {
        is_alone: bool,
    },
    /// `COMMIT` or `END` without `AND CHAIN`, and nothing else.
    Commit,
    /// A rollback of the whole transaction. Other statements may follow.
    Rollback,
    /// A query or a data change. Unlike `CALL` or `VACUUM`, it cannot commit while it runs. Other
    /// statements may follow.
    Data,
    /// `SHOW` or `DEALLOCATE`, and nothing else.
    SessionOnly,
    Copy,
    Other,
}

impl StatementKind {
    pub(crate) fn of(text: &[u8]) -> Self {
        let mut tokens = Lexer::new(text, false);
        let Some(first) = tokens.find(|token| !token.is(";")) else {
            return if tokens.is_unterminated { Self::Other } else { Self::Empty };
        };
        if first
            .is_any(&["select", "insert", "update", "delete", "with", "merge", "values", "table"])
        {
            return Self::Data;
        }
        let (mut has_options, mut has_target) = (false, false);
        for token in tokens.by_ref().take_while(|token| !token.is(";")) {
            has_options |= !token.is_any(&["work", "transaction"]);
            has_target |= token.is_any(&["to", "prepared"]);
        }
        let is_alone = tokens.all(|token| token.is(";")) && !tokens.is_unterminated;
        match &*first.text.to_ascii_lowercase() {
            b"begin" | b"start" => Self::Begin { is_alone },
            b"commit" | b"end" if is_alone && !has_options => Self::Commit,
            b"rollback" | b"abort" if !has_target => Self::Rollback,
            b"show" | b"deallocate" if is_alone => Self::SessionOnly,
            b"copy" => Self::Copy,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::StatementKind::{self, *};

    #[test]
    fn statements_are_classified() {
        for (text, kind) in [
            ("; -- ping", Empty),
            ("BEGIN READ ONLY;", Begin { is_alone: true }),
            ("begin; DELETE FROM t", Begin { is_alone: false }),
            ("/* rollback */ END WORK;\0", Commit),
            ("COMMIT AND CHAIN", Other),
            ("COMMIT PREPARED 'x'", Other),
            ("COMMIT; DELETE FROM t", Other),
            ("/* why */ ROLLBACK", Rollback),
            ("ROLLBACK TO a", Other),
            ("SHOW port", SessionOnly),
            ("SHOW port; DELETE FROM t", Other),
            ("WITH a AS (SELECT) TABLE a", Data),
            ("CALL p()", Other),
        ] {
            assert_eq!(StatementKind::of(text.as_bytes()), kind, "{text}");
        }
    }
}

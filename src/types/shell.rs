//! Quoting for POSIX shells.

/// Quotes text as one word. The result is always in single quotes.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_single_quotes_are_escaped() {
        assert_eq!(quote(""), "''");
        assert_eq!(quote("plain"), "'plain'");
        assert_eq!(quote(r"it's $a \b"), r"'it'\''s $a \b'");
    }
}

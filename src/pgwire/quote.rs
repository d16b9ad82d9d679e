//! Quoting of values and names for SQL statements.

/// Quotes a string literal as `E'...'`, doubling backslashes and single quotes, so that it means
/// the same for any value of `standard_conforming_strings`. Drops NUL characters, which would end
/// the statement early and which PostgreSQL strings cannot contain.
pub fn literal(value: &str) -> String {
    let escaped = value.replace('\0', "").replace('\\', "\\\\").replace('\'', "''");
    format!("E'{escaped}'")
}

/// Quotes an identifier as `"..."`, doubling double quotes. Backslashes are not special in an
/// identifier. Drops NUL characters, as [`literal`] does.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('\0', "").replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literal_escapes_quotes_and_backslashes() {
        assert_eq!(literal(""), "E''");
        assert_eq!(literal("a'b\\c\"d\0e"), r#"E'a''b\\c"de'"#);
    }

    #[test]
    fn identifier_escapes_only_double_quotes() {
        assert_eq!(identifier("a'b\\c\"d\0e"), r#""a'b\c""de""#);
    }
}

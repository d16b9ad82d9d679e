//! Reads cluster configuration documents, and refuses those that are empty or truncated.
//!
//! Every option has a default, so a truncated document would be valid and would reset the options
//! that were cut off. The output of `hactl config show` therefore has an end marker, and a header
//! comment that says to expect it.

use std::io::{self, Read};
use std::path::Path;

use quorate_host::fs;
use toml::Table;

use crate::failure::Failure;

const DOCUMENT_BYTES_MAX: u64 = 1 << 20;
const ANNOUNCEMENT: &str = "# A complete copy has the line \"end of configuration\".";
const END_MARKER: &str = "# end of configuration";

/// Adds the header and end marker comments to a cluster configuration document, by which [`parse`]
/// detects truncation.
pub(crate) fn with_end_marker(document: &str) -> String {
    format!("{ANNOUNCEMENT}\n{}\n{END_MARKER}\n", document.trim_end())
}

/// Reads a file, or standard input for `-`.
pub(crate) fn read(path: &Path) -> Result<String, Failure> {
    let text = match path.as_os_str() == "-" {
        true => read_text(io::stdin().lock()),
        false => fs::open_own(path).and_then(read_text),
    };
    text.map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))
}

fn read_text(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if input.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > DOCUMENT_BYTES_MAX {
        return Err(io::Error::other("the document is larger than 1 MiB"));
    }
    // UTF-16 without a byte order mark is valid UTF-8, with zeros in it.
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| io::Error::other("the document is not UTF-8 text; save it as UTF-8"))
}

/// Parses a cluster configuration document as TOML, refusing an empty or truncated one.
pub(crate) fn parse(text: &str) -> Result<Table, Failure> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let has = |wanted: &str| text.lines().any(|line| line.trim() == wanted);
    if has(ANNOUNCEMENT) && !has(END_MARKER) {
        return Err(Failure::Usage(format!(
            "the document is truncated: it lacks the line \"{END_MARKER}\". Nothing was changed. \
             If you removed the end on purpose, add that line again"
        )));
    }
    let table: Table = text.parse().map_err(|e: toml::de::Error| {
        let at = e.span().map_or(0, |span| span.start);
        let line = text.get(..at).unwrap_or_default().matches('\n').count() + 1;
        let what = e.message().trim().replace('\n', ", ");
        let is_invisible = |c: &char| c.is_whitespace() && !matches!(c, ' ' | '\t');
        let invisible = text.lines().nth(line - 1).and_then(|line| line.chars().find(is_invisible));
        let cause = invisible.map_or_else(String::new, |c| {
            format!("; it contains the invisible character U+{:04X}", u32::from(c))
        });
        Failure::Usage(format!("line {line} of the document is not valid TOML: {what}{cause}"))
    })?;
    if table.values().all(|value| value.as_table().is_some_and(Table::is_empty)) {
        let message = "the document is empty: it sets no option. Nothing was changed. \
                       `hactl config show` prints a complete one";
        return Err(Failure::Usage(message.to_owned()));
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str =
        "write_quorum = 12\nhba = [\"local all all peer\"]\n\n[parameters]\njit = \"off\"\n";

    fn error(text: &str) -> String {
        let Err(Failure::Usage(message)) = parse(text) else { panic!("{text:?} is accepted") };
        message
    }

    #[test]
    fn no_prefix_of_a_shown_document_is_accepted() {
        let shown = format!("# cluster main, revision 2\n{}", with_end_marker(DOCUMENT));
        for length in 0..shown.trim_end().len() {
            let message = error(&shown[..length]);
            assert!(message.contains("is empty") || message.contains("is truncated"), "{message}");
        }
        for complete in [shown.clone(), format!("\u{feff}{}", shown.replace('\n', "\r\n"))] {
            assert_eq!(parse(&complete).unwrap(), parse(DOCUMENT).unwrap());
        }
    }

    #[test]
    fn a_document_without_options_is_empty() {
        for text in ["", " \r\n", "\u{feff}", "# rendering failed\n", "[parameters]\n"] {
            assert!(error(text).contains("is empty"), "{text:?}");
        }
    }

    #[test]
    fn a_syntax_error_names_its_line() {
        assert!(error("a = 1\nb = ").starts_with("line 2 "));
        assert!(error("a = 1\r\nb =\u{a0}2\r\n").ends_with("invisible character U+00A0"));
        assert!(error("a = 1\rb = 2\r").ends_with("invisible character U+000D"));
    }

    #[test]
    fn oversized_input_and_other_encodings_are_refused() {
        let error = |input: &[u8]| read_text(input).unwrap_err().to_string();
        assert!(error(&vec![b'\n'; (1 << 20) + 1]).contains("larger than 1 MiB"));
        assert!(error(b"\xff\xfea\0").contains("not UTF-8") && error(b"a\0").contains("not UTF-8"));
    }
}

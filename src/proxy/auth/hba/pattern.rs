//! Regular expressions in `pg_hba.conf`.
//!
//! PostgreSQL's dialect (ARE) and that of `regex-automata` agree on the POSIX core. An expression
//! that uses anything on which they differ is not compiled, so that it is never given another
//! meaning.

use regex_automata::Input;
use regex_automata::dfa::{Automaton as _, dense};
use regex_automata::nfa::thompson;
use regex_automata::util::syntax;

/// Memory limit in bytes of one compiled regular expression from `pg_hba.conf`.
const BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Pattern(dense::DFA<Vec<u32>>);

impl Pattern {
    pub(super) fn compile(expression: &[u8]) -> Option<Self> {
        let expression = std::str::from_utf8(expression).ok().filter(|text| is_portable(text))?;
        let limits = dense::Config::new().dfa_size_limit(Some(BYTES_MAX));
        // PostgreSQL matches bytes under the C collation.
        let built = dense::Builder::new()
            .configure(limits.determinize_size_limit(Some(BYTES_MAX)))
            .syntax(syntax::Config::new().unicode(false).utf8(false).dot_matches_new_line(true))
            .thompson(thompson::Config::new().utf8(false).nfa_size_limit(Some(BYTES_MAX)))
            .build(expression);
        built.ok().map(Self)
    }

    /// Whether the expression matches anywhere in `name`.
    pub(super) fn matches(&self, name: &[u8]) -> Option<bool> {
        self.0.try_search_fwd(&Input::new(name).earliest(true)).ok().map(|found| found.is_some())
    }
}

fn is_portable(expression: &str) -> bool {
    let mut rest = expression.strip_prefix("(?i)").unwrap_or(expression).as_bytes();
    let mut in_brackets = false;
    while let [byte, after @ ..] = rest {
        rest = match (byte, after) {
            (0x80.., _) => return false,
            (b'\\', [b'<' | b'>', ..]) => return false,
            (b'\\', [b'd' | b'D' | b's' | b'S' | b'w' | b'W', after @ ..]) => after,
            (b'\\', [escaped, after @ ..]) if escaped.is_ascii_punctuation() => after,
            (b'\\', _) => return false,
            (b'[', [b':', ..]) if in_brackets => match class_length(after) {
                Some(length) => &after[length..],
                None => return false,
            },
            (b'[', _) if in_brackets => return false,
            (b'&' | b'-' | b'~', [next, ..]) if in_brackets && next == byte => return false,
            (b'[', _) => {
                in_brackets = true;
                let after = after.strip_prefix(b"^").unwrap_or(after);
                after.strip_prefix(b"]").unwrap_or(after)
            }
            (b']', _) => {
                in_brackets = false;
                after
            }
            (b'(', [b'?', next, ..]) if !in_brackets && *next != b':' => return false,
            // Before anything but a digit, PostgreSQL takes the brace literally.
            (b'{', [next, ..]) if !in_brackets && !next.is_ascii_digit() => return false,
            _ => after,
        };
    }
    true
}

/// The length of a character class such as `:alpha:]` at the start of `text`.
fn class_length(text: &[u8]) -> Option<usize> {
    let classes = "alnum alpha blank cntrl digit graph lower print punct space upper xdigit";
    let mut spelled = classes.split(' ').map(|class| format!(":{class}:]"));
    spelled.find(|class| text.starts_with(class.as_bytes())).map(|class| class.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(expression: &str, name: &[u8]) -> Option<bool> {
        Pattern::compile(expression.as_bytes())?.matches(name)
    }

    #[test]
    fn portable_syntax_is_matched() {
        for (expression, yes, no) in [
            (r"^db\d{2,4}$", &b"db123"[..], &b"db1"[..]),
            ("helpdesk", b"my_helpdesk_2", b"Helpdesk"),
            ("(?i)^(?:app|web)_", b"WEB_1", b"xapp_"),
            ("^[[:lower:]_-]+$", b"a_b-c", b"a1"),
            (r"^.*\.org$", b"\xff\n.org", b"x.org\n"),
            ("^[]a]$", b"]", b"b"),
        ] {
            let found = (matches(expression, yes), matches(expression, no));
            assert_eq!(found, (Some(true), Some(false)), "{expression}");
        }
    }

    #[test]
    fn non_portable_syntax_is_rejected() {
        for expression in [
            r"\bx", r"\mx", r"(a)\1", "(?=a)", "(?x)a b", "[a&&b]", "[[.a.]]", "[[:<:]]a", "ü+",
            "***=a",
        ] {
            assert_eq!(matches(expression, b"x"), None, "{expression}");
        }
    }
}

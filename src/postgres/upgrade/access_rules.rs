//! Finds the access rules that a new major version accepts, but reads differently.

use quorate_domain::spec::hba::{Token, tokenize};

/// The version that added regular expressions to `pg_hba.conf`, and them, `all` and `+role` to the
/// database user in `pg_ident.conf`. Earlier versions take each for a name.
const PATTERNS_MAJOR: u32 = 16;

/// Describes each such name. It omits the rest of the rule, which may hold a password.
pub fn obstacles(hba: &[String], ident: &[String], from: u32, to: u32) -> Vec<String> {
    if from >= PATTERNS_MAJOR || to < PATTERNS_MAJOR {
        return Vec::new();
    }
    let is_pattern = |token: &Token| token.text.starts_with(b"/");
    let is_group =
        |token: &Token| !token.is_quoted && (token.text == b"all" || token.text.starts_with(b"+"));
    let fields = |line: &String| tokenize(line.as_bytes()).into_iter();
    let hba = hba.iter().flat_map(|line| fields(line).skip(1).take(2).flatten()).filter(is_pattern);
    let ident = ident.iter().flat_map(|line| fields(line).skip(2).flatten());
    let ident = ident.filter(|token| is_pattern(token) || is_group(token));
    let describe = |option: &str, token: Token| {
        format!(
            "{:?} in the cluster's {option} option is one name in PostgreSQL {from}, but matches \
             others in {to}; remove it with `hactl config edit`",
            String::from_utf8_lossy(&token.text)
        )
    };
    hba.map(|token| describe("hba", token))
        .chain(ident.map(|token| describe("ident", token)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_become_patterns_are_obstacles() {
        let hba = ["host all +ops ::/0 md5", "local /^a all peer"].map(String::from);
        let ident = ["m /^(.*)$ \\1", "m a \"all\"", "m a all", "m a +ops"].map(String::from);
        let counts =
            [(15, 16), (14, 15), (16, 18)].map(|(a, b)| obstacles(&hba, &ident, a, b).len());
        assert_eq!(counts, [3, 0, 0]);
    }
}
